//! The state that is shared by all work that adds or deletes segment files and index runs.

use super::index_merge::SearchIndexMerge;
use crate::datadir;
use std::path::Path;

/// The state of the background work that seals, indexes and prunes stored blocks.
#[derive(Debug)]
pub(super) struct BlockMaintenanceState {
    pub(super) next_file_id: u64,
    pub(super) merge: Option<SearchIndexMerge>,
    /// Whether the block and index files that the catalog does not list, other than the current
    /// merge's output, have been deleted.
    pub(super) are_unlisted_files_removed: bool,
    /// Whether the block files have been moved to a database that was set aside, so that their
    /// paths are no longer valid.
    pub(super) is_frozen: bool,
}

impl BlockMaintenanceState {
    pub(super) fn new(next_file_id: u64) -> Self {
        Self { next_file_id, merge: None, are_unlisted_files_removed: false, is_frozen: false }
    }

    /// Abandons the merge of index files in progress, because its inputs are about to change.
    pub(super) fn abandon_merge(&mut self) {
        if let Some(merge) = self.merge.take() {
            remove_unlisted_file(&merge.path);
        }
    }

    pub(super) fn allocate_file_id(&mut self) -> u64 {
        self.next_file_id += 1;
        self.next_file_id - 1
    }
}

/// Deletes a file that the catalog does not list. If that fails, the cleanup after the next start
/// tries again.
pub(super) fn remove_unlisted_file(path: &Path) {
    if let Err(error) = datadir::remove_file_if_exists(path) {
        tracing::warn!(
            %error,
            "failed to delete an obsolete block storage file; will retry after the next start"
        );
    }
}
