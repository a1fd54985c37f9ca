//! The folder that holds the temporary files of seeding, and shows that it was interrupted.

use crate::system::{
    datadir::{DEVNET_NODE_COUNT_MAX, devnet_node_dirs},
    terminal_output,
};
use anyhow::{Context, ensure};
use blockraft_storage::{
    StagingDataDir, create_dirs_durably, datadir_has_chain, remove_file_if_exists, sync_dir,
    write_file_durably,
};
use std::{
    fs::{self, File, TryLockError},
    path::{Path, PathBuf},
};

const WORK_DIR_NAME: &str = ".blockraft-seeding";
/// The file that exists while the members' directories are incomplete. No member has run on them,
/// so they may be replaced.
const INSTALLING_FILE_NAME: &str = "installing";
const SCRATCH_DIR_NAME: &str = "scratch";

/// The locked folder of one run. Its temporary files are deleted on drop.
pub(super) struct SeedWorkDirectory {
    root: PathBuf,
    _lock: File,
}

impl SeedWorkDirectory {
    /// Creates the folder in the directory of a new chain. If that has a chain, reports that `flag`
    /// does not apply, and returns `None`.
    pub(super) fn begin(root: &Path, flag: &str) -> anyhow::Result<Option<Self>> {
        let is_complete = || has_chain(root) && !installing_file(root).exists();
        if is_complete() {
            terminal_output::print_progress(&format!(
                "{flag} is ignored: continuing the existing chain in {}; give a new --datadir to start again",
                root.display()
            ));
            return Ok(None);
        }

        StagingDataDir::ensure_no_hidden_chain(root)?;
        for id in 1..=DEVNET_NODE_COUNT_MAX {
            StagingDataDir::ensure_no_hidden_chain(&root.join(format!("node-{id}")))?;
        }
        let work = Self::lock(root)?;
        ensure!(!is_complete(), "another process has created a chain in {}", root.display());

        let scratch = work.scratch();
        if scratch.exists() {
            fs::remove_dir_all(&scratch)
                .with_context(|| format!("cannot remove {}", scratch.display()))?;
        }
        create_dirs_durably(&scratch)?;
        Ok(Some(work))
    }

    /// Returns the directory of the chain.
    pub(super) fn root(&self) -> &Path {
        &self.root
    }

    /// Returns the folder for temporary files.
    pub(super) fn scratch(&self) -> PathBuf {
        self.root.join(WORK_DIR_NAME).join(SCRATCH_DIR_NAME)
    }

    /// Marks the chain as incomplete. It must precede any change of a member's directory.
    pub(super) fn mark_installing(&self) -> anyhow::Result<()> {
        if !installing_file(&self.root).exists() {
            ensure!(
                !has_chain(&self.root),
                "another process has created a chain in {}",
                self.root.display()
            );
            write_file_durably(&installing_file(&self.root), &[])?;
        }
        Ok(())
    }

    /// Marks the chain as complete. It must precede the start of any member.
    pub(super) fn finish(self) -> anyhow::Result<()> {
        remove_file_if_exists(&installing_file(&self.root))?;
        Ok(sync_dir(&self.root.join(WORK_DIR_NAME))?)
    }

    fn lock(root: &Path) -> anyhow::Result<Self> {
        let path = root.join(WORK_DIR_NAME);
        create_dirs_durably(&path)?;
        let lock = File::open(&path).with_context(|| format!("cannot open {}", path.display()))?;
        // Some network file systems cannot lock a folder. Each member's directory has its own lock.
        ensure!(
            !matches!(lock.try_lock(), Err(TryLockError::WouldBlock)),
            "another process is creating a chain in {}: wait for it, or use another --datadir",
            root.display()
        );
        Ok(Self { root: root.to_owned(), _lock: lock })
    }
}

impl Drop for SeedWorkDirectory {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(self.scratch());
        // This fails while the chain is marked as incomplete.
        let _ = fs::remove_dir(self.root.join(WORK_DIR_NAME));
    }
}

/// Fails if seeding has left an incomplete chain in `root`, and removes its other leftovers.
pub(super) fn ensure_not_interrupted(root: &Path) -> anyhow::Result<()> {
    if !root.join(WORK_DIR_NAME).exists() {
        return Ok(());
    }
    let work = SeedWorkDirectory::lock(root)?;
    ensure!(
        !(has_chain(root) && installing_file(root).exists()),
        "{} is incomplete, because --load-state or --restore did not finish: repeat that command, \
         or use a new --datadir",
        root.display()
    );
    work.finish()
}

fn installing_file(root: &Path) -> PathBuf {
    root.join(WORK_DIR_NAME).join(INSTALLING_FILE_NAME)
}

fn has_chain(root: &Path) -> bool {
    datadir_has_chain(root) || devnet_node_dirs(root).next().is_some()
}
