//! Turns a retired generation into a backup.

use super::{OfflineError, log_catch_up::catch_up_with_log};
use blockraft_primitives::RaftLogPosition;
use blockraft_raft::summarize_member_log;
use blockraft_storage::{
    RetiredGenerationCopy, Store, StoreOptions,
    state_transfer::{
        StateTransferProgress,
        backup::{SavedBackup, save_backup_to_file},
    },
};
use std::path::Path;

/// The backup of a retired generation, a replaced database that was set aside.
#[derive(Debug)]
pub struct RetiredGenerationBackup {
    /// The backup file's last block and size.
    pub backup: SavedBackup,
    /// The last entry of the retired database's Raft log. Among several members, the greatest
    /// position has the most complete chain.
    pub last_entry: RaftLogPosition,
    /// The error that kept the end of the log out of the backup, if there was one.
    pub log_error: Option<OfflineError>,
}

impl RetiredGenerationBackup {
    /// Returns whether the backup may lack valid blocks that were committed.
    pub const fn may_lack_blocks(&self) -> bool {
        match &self.log_error {
            None | Some(OfflineError::UncommittedUnwind { .. }) => false,
            // No client has seen a block that its member could not apply.
            Some(OfflineError::Chain(error)) => !error.is_state_divergence(),
            Some(_) => true,
        }
    }
}

/// Writes a backup of the retired generation (a replaced database that was set aside) in `folder`.
/// If its disk is full, the work is done on a copy beside `file`. A fork needs a tokio runtime.
pub fn back_up_retired_generation(
    folder: &Path,
    file: &Path,
    progress: &mut dyn FnMut(StateTransferProgress),
) -> Result<RetiredGenerationBackup, OfflineError> {
    match back_up_in_place(folder, file, progress) {
        Err(error) if error.is_disk_full() => {
            let copy = RetiredGenerationCopy::create(folder, file)?.ok_or(error)?;
            back_up_in_place(copy.path(), file, progress)
        }
        result => result,
    }
}

fn back_up_in_place(
    folder: &Path,
    file: &Path,
    progress: &mut dyn FnMut(StateTransferProgress),
) -> Result<RetiredGenerationBackup, OfflineError> {
    let options = StoreOptions { state_history_blocks: u64::MAX, ..StoreOptions::default() };
    let store = Store::open_with_options(folder, options)?;
    let log_error = match catch_up_with_log(&store) {
        Err(error) if error.is_disk_full() => return Err(error),
        result => result.err(),
    };
    let applied = store.applied_position();
    // A damaged log is reported as `log_error`.
    let last_entry = summarize_member_log(&store.raft_log(), &applied)
        .map_or_else(|_| applied.position.unwrap_or_default(), |survivor| survivor.last_position);
    let backup =
        save_backup_to_file(&mut store.state_transfer_donor().for_backup(), file, progress)?;
    Ok(RetiredGenerationBackup { backup, last_entry, log_error })
}
