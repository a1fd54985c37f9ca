//! The rule by which a cluster is known to have the history of a backup.
//!
//! An image of whole disks may look like its original in everything but the log. Every leader logs
//! a random id, so two logs differ from the first election after the image was taken.

use blockraft_primitives::LeadershipTable;
use blockraft_storage::{StorageError, state_transfer::StateMachineMetadata};
use serde::{Deserialize, Serialize};

/// An entry of one cluster's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LogEntryId {
    pub(crate) index: u64,
    /// The random id of the leadership that has logged it.
    pub(crate) leadership: u64,
}

/// The entries that a member has applied.
#[derive(Clone, Debug)]
pub(crate) struct AppliedLog {
    pub(crate) last_index: u64,
    pub(crate) leaderships: LeadershipTable,
}

/// Whether a member has applied an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EntryPresence {
    /// It has, or nothing contradicts that.
    Applied,
    /// Its log is shorter: it lags, or another cluster has continued that log.
    NotReached,
    /// Its log has another entry at that index.
    Replaced,
}

impl AppliedLog {
    pub(crate) fn at(position: &StateMachineMetadata) -> Result<Self, StorageError> {
        Ok(Self {
            last_index: position.applied.position.map_or(0, |entry| entry.index),
            leaderships: position.decode_settings()?.leaderships,
        })
    }

    /// Returns `None` before the log's first leadership.
    pub(crate) fn last_entry(&self) -> Option<LogEntryId> {
        let leadership = self.leaderships.id_at_index(self.last_index)?;
        Some(LogEntryId { index: self.last_index, leadership })
    }

    /// Looks for the entry that a record names, if it names one.
    pub(crate) fn find(&self, entry: Option<LogEntryId>) -> EntryPresence {
        let Some(LogEntryId { index, leadership }) = entry else { return EntryPresence::Applied };
        if self.last_index < index {
            EntryPresence::NotReached
        } else if self.leaderships.id_at_index(index).is_some_and(|id| id != leadership) {
            EntryPresence::Replaced
        } else {
            EntryPresence::Applied
        }
    }
}
