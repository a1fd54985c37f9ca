//! Finds and reads the public test suites, as packs (`.tar.zst` archives) or as upstream checkouts,
//! for the tests of every crate. See `tests/suites/README.md`.

use crate::report_skipped_test;
use serde_json::Value;
use std::{
    env,
    fs::{self, File},
    io::{self, BufRead as _, BufReader},
    path::{Path, PathBuf},
    sync::mpsc::{SyncSender, sync_channel},
    thread,
};

const SUITE_MANIFEST: &str = include_str!("../../../tests/suites/manifest.toml");

/// The size limit for a file in a test suite's Git checkout. Larger files are skipped, as
/// `fetch.py` omits them from a pack.
const CHECKOUT_FILE_BYTES_MAX: u64 = 4 << 20;

/// The first bytes of the placeholder that Git LFS leaves for a file that it has not downloaded.
const LFS_POINTER_PREFIX: &[u8] = b"version https://git-lfs";

/// The location of a public test suite on this machine.
#[derive(Debug)]
pub enum TestSuiteSource {
    /// A pack: the suite's files in a `.tar.zst` archive.
    Archive(PathBuf),
    /// A Git checkout of the test suite's repository.
    Checkout {
        /// The location of the checkout.
        path: PathBuf,
        /// The top folder that the same files have in the suite's archive.
        root: &'static str,
        /// The folders that are read, as if they were below `root`.
        folders: Vec<&'static str>,
    },
}

impl TestSuiteSource {
    /// Looks in `folder` for a test suite's archive `pack`, and then for a Git checkout with the
    /// name of the suite's repository.
    pub fn find_in(folder: &Path, pack: &str) -> Option<Self> {
        if folder.join(pack).exists() {
            return Some(Self::Archive(folder.join(pack)));
        }
        let (_owner, repository) = manifest_values(pack, "repository")?.first()?.split_once('/')?;
        let path = folder.join(repository);
        let root = *manifest_values(pack, "root")?.first()?;
        let mut folders = manifest_values(pack, "folders")?;
        folders.retain(|name| path.join(name).is_dir());
        (!folders.is_empty()).then_some(Self::Checkout { path, root, folders })
    }

    /// Calls `visit` with the path within the test suite and the content of each regular file.
    pub fn visit_files(&self, visit: &mut SuiteFileVisitor<'_>) -> io::Result<()> {
        match self {
            Self::Archive(path) => visit_pack(path, visit),
            Self::Checkout { path, root, folders } => folders.iter().try_for_each(|name| {
                visit_folder(&path.join(name), &Path::new(root).join(name), visit)
            }),
        }
    }
}

/// A callback that takes the path and the content of a file.
pub type SuiteFileVisitor<'a> = dyn FnMut(String, &mut dyn io::Read) -> io::Result<()> + 'a;

/// The path of a file within its test suite, and its content.
pub type TestSuiteFile = (String, Vec<u8>);

/// Streams the files of a test suite archive (a pack) whose paths satisfy `is_wanted`, in archive
/// order. Reports a skip and returns `None` if the pack is missing.
pub fn stream_suite_files<F: Fn(&str) -> bool + Send + 'static>(
    pack: &str,
    is_wanted: F,
) -> Option<impl Iterator<Item = TestSuiteFile> + Send + use<F>> {
    let source = find_suite(pack)?;
    let (sender, files) = sync_channel(64);
    thread::spawn(move || {
        if let Err(error) = send_files(&source, is_wanted, &sender) {
            let _ = sender.send(Err(error));
        }
    });
    Some(files.into_iter().map(|file| file.expect("the pack is readable")))
}

/// Unpacks the files of a test suite archive (a pack) whose paths satisfy `is_wanted` into
/// `target`, and returns their paths there, sorted. Reports a skip and returns `None` if the pack
/// is missing.
pub fn unpack_suite_files(
    pack: &str,
    target: &Path,
    mut is_wanted: impl FnMut(&str) -> bool,
) -> Option<Vec<PathBuf>> {
    let mut paths = Vec::new();
    let unpacked = find_suite(pack)?.visit_files(&mut |name, content| {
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

/// Parses an unpacked JSON file. This crate is optimised even where the calling test is not, which
/// matters for large suites.
pub fn read_json(path: &Path) -> Value {
    serde_json::from_slice(&fs::read(path).expect("the file is readable"))
        .expect("the file is JSON")
}

/// Sends the selected files of a test suite to a channel, until the receiver is dropped.
fn send_files(
    source: &TestSuiteSource,
    is_wanted: impl Fn(&str) -> bool,
    sender: &SyncSender<io::Result<TestSuiteFile>>,
) -> io::Result<()> {
    source.visit_files(&mut |name, content| {
        if is_wanted(&name) {
            let mut bytes = Vec::new();
            content.read_to_end(&mut bytes)?;
            sender.send(Ok((name, bytes))).map_err(|_| io::ErrorKind::BrokenPipe)?;
        }
        Ok(())
    })
}

/// Visits the regular files of a test suite's `.tar.zst` archive.
fn visit_pack(pack: &Path, visit: &mut SuiteFileVisitor<'_>) -> io::Result<()> {
    for entry in tar::Archive::new(zstd::Decoder::new(File::open(pack)?)?).entries()? {
        let mut entry = entry?;
        if entry.header().entry_type().is_file() {
            visit(entry.path()?.to_string_lossy().into_owned(), &mut entry)?;
        }
    }
    Ok(())
}

/// Visits the files below `folder` in the order of their names, with `prefix` in place of the
/// folder's path.
fn visit_folder(folder: &Path, prefix: &Path, visit: &mut SuiteFileVisitor<'_>) -> io::Result<()> {
    let mut entries = fs::read_dir(folder)?.collect::<io::Result<Vec<_>>>()?;
    entries.sort_by_key(fs::DirEntry::file_name);
    for entry in entries {
        let name = prefix.join(entry.file_name());
        let metadata = entry.metadata()?;
        if metadata.is_dir() {
            visit_folder(&entry.path(), &name, visit)?;
        } else if metadata.is_file() && metadata.len() < CHECKOUT_FILE_BYTES_MAX {
            let mut file = BufReader::new(File::open(entry.path())?);
            if !file.fill_buf()?.starts_with(LFS_POINTER_PREFIX) {
                visit(name.to_string_lossy().into_owned(), &mut file)?;
            }
        }
    }
    Ok(())
}

/// Returns the strings of a key in the test suite manifest's section for `pack`, or `None` if the
/// pack is not public.
fn manifest_values(pack: &str, key: &str) -> Option<Vec<&'static str>> {
    let (_, section) =
        SUITE_MANIFEST.split_once(&format!("[{}]", pack.trim_end_matches(".tar.zst")))?;
    let value = section.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(" = "))?;
    Some(value.split('"').skip(1).step_by(2).collect())
}

/// Returns the archive or checkout that holds a test suite's files. Reports a skip and returns
/// `None` if there is none.
fn find_suite(pack: &str) -> Option<TestSuiteSource> {
    let folder =
        env::var_os("BLOCKRAFT_FIXTURES").map(PathBuf::from).or_else(|| test_cache_path("suites"));
    let found = folder.and_then(|folder| TestSuiteSource::find_in(&folder, pack));
    if found.is_none() {
        let is_public = manifest_values(pack, "repository").is_some();
        let requirement = format!("{pack} (see tests/suites/README.md)");
        report_skipped_test(&requirement, is_public.then_some("tests/suites/fetch.py"));
    }
    found
}

/// Returns a path in the cache that the scripts in `tests/` fill.
pub fn test_cache_path(name: &str) -> Option<PathBuf> {
    let cache = env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
    Some(cache.or_else(|| Some(env::home_dir()?.join(".cache")))?.join("blockraft").join(name))
}
