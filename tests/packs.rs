//! Finds and reads the packs of the public test suites, for the tests of every crate. See `tests/suites/README.md`.

#![allow(dead_code, reason = "each test program uses some of the functions")]

#[path = "skip.rs"]
pub(crate) mod skip;

use std::{
    env,
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    sync::mpsc::{SyncSender, sync_channel},
    thread,
};

const MANIFEST: &str = include_str!("suites/manifest.toml");

/// The path of a file within its pack, and its content.
pub(crate) type PackedFile = (String, Vec<u8>);

/// Streams the files of a pack whose path is wanted, in the order of the pack. Reports a skip and returns `None` if the pack is
/// missing.
#[allow(
    clippy::disallowed_methods,
    reason = "a thread decompresses the pack while the test reads it"
)]
pub(crate) fn files<F: Fn(&str) -> bool + Send + 'static>(
    pack: &str,
    is_wanted: F,
) -> Option<impl Iterator<Item = PackedFile> + Send + use<F>> {
    let path = find(pack)?;
    let (sender, files) = sync_channel(64);
    thread::spawn(move || {
        if let Err(error) = send_files(&path, is_wanted, &sender) {
            let _ = sender.send(Err(error));
        }
    });
    Some(files.into_iter().map(|file| file.expect("the pack is readable")))
}

/// Unpacks the files of a pack whose path is wanted into `target`, and returns their paths there, sorted. Reports a skip and
/// returns `None` if the pack is missing.
pub(crate) fn unpack(
    pack: &str,
    target: &Path,
    mut is_wanted: impl FnMut(&str) -> bool,
) -> Option<Vec<PathBuf>> {
    let mut paths = Vec::new();
    let unpacked = visit_files(&find(pack)?, |name, content| {
        if is_wanted(&name) {
            let path = target.join(name);
            fs::create_dir_all(path.parent().unwrap_or(target))?;
            io::copy(content, &mut File::create(&path)?)?;
            paths.push(path);
        }
        Ok(())
    });
    unpacked.expect("the pack can be unpacked");
    paths.sort_unstable();
    Some(paths)
}

/// Sends the wanted files of a pack, until the receiver is dropped.
fn send_files(
    pack: &Path,
    is_wanted: impl Fn(&str) -> bool,
    sender: &SyncSender<io::Result<PackedFile>>,
) -> io::Result<()> {
    visit_files(pack, |name, content| {
        if is_wanted(&name) {
            let mut bytes = Vec::new();
            content.read_to_end(&mut bytes)?;
            sender.send(Ok((name, bytes))).map_err(|_| io::ErrorKind::BrokenPipe)?;
        }
        Ok(())
    })
}

/// Calls `visit` with the path and the content of each regular file of a pack.
fn visit_files(
    pack: &Path,
    mut visit: impl FnMut(String, &mut dyn io::Read) -> io::Result<()>,
) -> io::Result<()> {
    for entry in tar::Archive::new(zstd::Decoder::new(File::open(pack)?)?).entries()? {
        let mut entry = entry?;
        if entry.header().entry_type().is_file() {
            visit(entry.path()?.to_string_lossy().into_owned(), &mut entry)?;
        }
    }
    Ok(())
}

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
