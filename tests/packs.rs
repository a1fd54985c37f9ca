//! Finds the packs of the public test suites, for the tests of every crate. See `tests/suites/README.md`.

#[path = "skip.rs"]
pub(crate) mod skip;

use std::{
    env,
    path::{Path, PathBuf},
};

const MANIFEST: &str = include_str!("suites/manifest.toml");

/// Returns the path of a pack. Reports a skip and returns `None` if it is missing.
pub(crate) fn find(pack: &str) -> Option<PathBuf> {
    let found = folders().into_iter().map(|folder| folder.join(pack)).find(|path| path.exists());
    if found.is_none() {
        let is_public = MANIFEST.contains(&format!("[{}]", pack.trim_end_matches(".tar.zst")));
        let requirement = format!("{pack} (see tests/suites/README.md)");
        skip::skip(&requirement, is_public.then_some("tests/suites/fetch.py"));
    }
    found
}

/// Returns the folder that `BLOCKRAFT_FIXTURES` names, or else one beside the checkout and that of `fetch.py`.
fn folders() -> Vec<PathBuf> {
    if let Some(folder) = env::var_os("BLOCKRAFT_FIXTURES") {
        return vec![folder.into()];
    }
    let cache = env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
    let cache = cache.or_else(|| Some(env::home_dir()?.join(".cache")));
    let beside = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../shared/fixtures");
    [beside].into_iter().chain(cache.map(|cache| cache.join("blockraft/suites"))).collect()
}
