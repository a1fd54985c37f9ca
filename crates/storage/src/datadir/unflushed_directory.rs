//! Directories that are deleted when the process exits, and whose content is therefore not flushed.
//! Creating a data directory takes dozens of flushes, and each is slow on macOS.

use parking_lot::RwLock;
use std::path::{Path, PathBuf, absolute};

/// The absolute paths of all [`UnflushedDirectory`] guards.
static UNFLUSHED_PATHS: RwLock<Vec<PathBuf>> = RwLock::new(Vec::new());

/// While this guard exists, durable writes and MDBX commits below its directory do not wait for the
/// disk. They stay atomic if the process is killed, but not if the machine crashes.
#[derive(Debug)]
#[must_use = "flushes resume when the guard is dropped"]
pub struct UnflushedDirectory(PathBuf);

impl UnflushedDirectory {
    /// Suspends the flushes below `path`.
    pub fn new(path: &Path) -> Self {
        // A path that cannot be resolved matches nothing, so it is still flushed.
        let path = absolute(path).unwrap_or_else(|_| PathBuf::from("."));
        UNFLUSHED_PATHS.write().push(path.clone());
        Self(path)
    }
}

impl Drop for UnflushedDirectory {
    fn drop(&mut self) {
        UNFLUSHED_PATHS.write().retain(|path| *path != self.0);
    }
}

/// Returns whether `path` is an [`UnflushedDirectory`] or lies below one.
pub(crate) fn is_unflushed(path: &Path) -> bool {
    let directories = UNFLUSHED_PATHS.read();
    directories.iter().any(|directory| absolute(path).is_ok_and(|path| path.starts_with(directory)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sync_dir;

    #[test]
    fn flushes_are_skipped_only_below_the_directory_and_while_its_guard_exists() {
        let parent = tempfile::tempdir().unwrap();
        let guard = UnflushedDirectory::new(&parent.path().join("data"));
        // None of these exists, so an attempt to flush it fails.
        let is_skipped = |name: &str| sync_dir(&parent.path().join(name)).is_ok();
        assert_eq!(["data", "data/log", "data-2"].map(is_skipped), [true, true, false]);
        drop(guard);
        assert!(!is_skipped("data"));
    }
}
