//! Removes data directories from the page cache.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
};

/// Removes the files in a folder and below it from the page cache.
pub(crate) fn evict_folder(folder: &Path) -> anyhow::Result<()> {
    for path in list_files_recursively(folder)? {
        let file = File::open(path)?;
        // The kernel keeps dirty pages.
        file.sync_data()?;
        #[cfg(target_os = "linux")]
        nix::fcntl::posix_fadvise(
            &file,
            0,
            0,
            nix::fcntl::PosixFadviseAdvice::POSIX_FADV_DONTNEED,
        )?;
    }
    Ok(())
}

/// Returns whether files in a folder can be removed from the page cache.
#[cfg(target_os = "linux")]
pub(crate) fn can_evict_page_cache(dir: &Path) -> anyhow::Result<bool> {
    use nix::sys::statfs::{TMPFS_MAGIC, statfs};
    Ok(statfs(dir)?.filesystem_type() != TMPFS_MAGIC)
}

/// Returns false, because only Linux has the call that removes a file from the page cache.
#[cfg(not(target_os = "linux"))]
pub(crate) fn can_evict_page_cache(_: &Path) -> anyhow::Result<bool> {
    Ok(false)
}

/// Returns the regular files in a folder and below it.
pub(crate) fn list_files_recursively(folder: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let mut all = Vec::new();
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        if path.is_dir() {
            all.extend(list_files_recursively(&path)?);
        } else if path.is_file() {
            all.push(path);
        }
    }
    Ok(all)
}
