//! Copies and empties data directories.

use anyhow::ensure;
use std::{fs, path::Path, process::Command};

/// Replaces the content of `to`, which may be a mount point, by that of `from`.
pub(crate) fn replace_dir_contents(from: &Path, to: &Path) -> anyhow::Result<()> {
    ensure_empty_dir(to)?;
    let copied = Command::new("cp").arg("-a").arg(from.join(".")).arg(to).status()?;
    ensure!(copied.success(), "cannot copy {} to {}", from.display(), to.display());
    Ok(())
}

/// Creates `dir` if it is missing, and removes everything in it.
pub(crate) fn ensure_empty_dir(dir: &Path) -> anyhow::Result<()> {
    fs::create_dir_all(dir)?;
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() { fs::remove_dir_all(&path) } else { fs::remove_file(&path) }?;
    }
    Ok(())
}
