//! The data directory of `dev` and `devnet`, which is a temporary one without `--datadir`.

use crate::system::{output, signals};
use anyhow::Context;
use std::{
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, Ordering::Relaxed},
};

/// The data directory of a `dev` or `devnet` run. On drop, a temporary one is removed if the start
/// failed; otherwise its path is printed.
pub(super) struct RunDirectory {
    pub(super) path: PathBuf,
    command: &'static str,
    is_temporary: bool,
    is_kept: AtomicBool,
}

impl RunDirectory {
    pub(super) fn new(datadir: Option<PathBuf>, command: &'static str) -> anyhow::Result<Self> {
        let is_temporary = datadir.is_none();
        let path = datadir.map_or_else(|| fresh_datadir(&std::env::temp_dir(), command), Ok)?;
        if is_temporary {
            signals::remove_if_start_is_interrupted(path.clone());
        }
        Ok(Self { path, command, is_temporary, is_kept: AtomicBool::new(false) })
    }

    /// Keeps the directory, because it has a chain or logs that the user may need.
    pub(super) fn keep(&self) {
        self.is_kept.store(true, Relaxed);
    }
}

impl Drop for RunDirectory {
    fn drop(&mut self) {
        if self.is_temporary
            && (self.is_kept.load(Relaxed) || std::fs::remove_dir_all(&self.path).is_err())
        {
            output::progress(&format!(
                "the temporary directory was kept; delete it, or continue its chain with: blockraft {} --datadir {}",
                self.command,
                output::shell_word(&self.path)
            ));
        }
    }
}

/// Creates a uniquely named data directory in `folder`. The name includes the process id, by which
/// [`crate::development::anvil`] detects stale directories.
pub(crate) fn fresh_datadir(folder: &Path, kind: &str) -> anyhow::Result<PathBuf> {
    for _ in 0..1000 {
        // Containers that share the folder may all have process id 1.
        let suffix = alloy_primitives::B64::random();
        let name = format!("blockraft-{kind}-{}-{suffix:x}", std::process::id());
        let datadir = folder.join(name);
        match std::fs::create_dir(&datadir) {
            Ok(()) => return Ok(datadir),
            Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => {}
            Err(error) => {
                return Err(error).context(format!(
                    "cannot create a temporary data directory in {}; set TMPDIR to a writable directory, or mount a tmpfs there",
                    folder.display()
                ));
            }
        }
    }
    anyhow::bail!(
        "cannot find an unused name for a temporary data directory in {}: remove old ones, or set TMPDIR",
        folder.display()
    )
}
