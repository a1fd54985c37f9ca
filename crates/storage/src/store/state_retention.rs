//! The retention of states that a directory has recorded, so that only an explicit value shortens
//! it.
//!
//! A backup carries the record, so a restored archive is an archive too.

use super::Store;
use crate::{
    StorageError,
    datadir::{DataDir, layout::RETENTION_FILE, read_text_if_exists, write_file_durably},
    store::state_transfer::BackupAttachment,
};
use blockraft_primitives::limits::STATE_HISTORY_BLOCK_COUNT_DEFAULT;
use std::{path::Path, sync::Arc};

/// The number of blocks by which the first pruning of a directory may be late, for example during
/// a backup.
const PRUNING_LAG_BLOCK_COUNT_MAX: u64 = 128;
/// The record of a directory that retains all states. Any other record is a number of blocks.
const FULL_RETENTION: &str = "full";
/// The kind of the backup attachment that holds the record.
const ATTACHMENT_KIND: &str = "state-retention";

/// Returns the number of blocks whose state a data directory has retained in its last run;
/// `u64::MAX` for all. Does not lock the directory.
pub fn read_recorded_state_retention(datadir: &Path) -> Option<u64> {
    DataDir::new(datadir).read_state_retention()
}

impl Store {
    /// Sets the number of blocks whose state is retained to `given`. Without one, it is the longer
    /// of the directory's retention and the default, but at most the retention of blocks.
    ///
    /// # Panics
    /// If the store is shared or in use.
    pub fn choose_state_retention(&mut self, given: Option<u64>) {
        let first = self.genesis().header.number;
        let block_count = match given {
            Some(given) => given,
            None => self
                .dir()
                .implied_state_retention(first, self.oldest_state_block(), self.head_number())
                .min(self.retained_block_count()),
        };

        let inner = Arc::get_mut(&mut self.inner).expect("the store is not shared yet");
        let database = Arc::get_mut(inner.database.get_mut()).expect("the store is not in use yet");
        database.options.state_history_blocks = block_count;
        inner.options.state_history_blocks = block_count;
    }

    /// Records the retention of states durably. A command calls this before it writes blocks, and
    /// after its checks, so that a refused command shortens nothing.
    pub fn record_state_retention(&self) -> Result<(), StorageError> {
        let block_count = self.state_retention_blocks();
        // An unreadable record may stay, because it retains all states.
        let Ok(text) = self.dir().read_retention_record() else { return Ok(()) };
        if !self.inner.options.is_durable || text == Some(format_record(block_count)) {
            return Ok(());
        }
        self.dir().write_state_retention(block_count)
    }
}

impl DataDir {
    /// Returns the longer of the directory's retention and the default. The arguments are the
    /// numbers of its genesis block, of its oldest state and of its head.
    pub(super) fn implied_state_retention(&self, first: u64, oldest_state: u64, head: u64) -> u64 {
        let recorded = self.read_state_retention();
        let retention = recorded.unwrap_or_else(|| unrecorded_retention(first, oldest_state, head));
        retention.max(STATE_HISTORY_BLOCK_COUNT_DEFAULT)
    }

    /// Returns the attachment that gives a restored directory this one's retention, if that
    /// exceeds the default.
    pub(super) fn state_retention_attachment(&self) -> Option<BackupAttachment> {
        let recorded = self.read_state_retention();
        let longer = recorded.filter(|count| *count > STATE_HISTORY_BLOCK_COUNT_DEFAULT);
        longer.map(|count| BackupAttachment {
            kind: ATTACHMENT_KIND.to_owned(),
            content: format_record(count).into_bytes().into(),
        })
    }

    /// Records the retention in an attachment of a backup. Ignores attachments of other kinds.
    pub(super) fn restore_state_retention(
        &self,
        attachment: &BackupAttachment,
    ) -> Result<(), StorageError> {
        if attachment.kind != ATTACHMENT_KIND {
            return Ok(());
        }
        self.write_state_retention(parse_record(&String::from_utf8_lossy(&attachment.content)))
    }

    /// Returns the recorded retention. An unreadable record counts as a damaged one.
    fn read_state_retention(&self) -> Option<u64> {
        let text = self.read_retention_record().unwrap_or_else(|_| Some(String::new()));
        text.as_deref().map(parse_record)
    }

    fn read_retention_record(&self) -> Result<Option<String>, StorageError> {
        read_text_if_exists(&self.root().join(RETENTION_FILE))
    }

    fn write_state_retention(&self, block_count: u64) -> Result<(), StorageError> {
        write_file_durably(&self.root().join(RETENTION_FILE), format_record(block_count).as_bytes())
    }
}

/// Returns the retention of a directory without a record. It is an archive if it has the state of
/// its `first` block, although the default would have pruned that long ago.
const fn unrecorded_retention(first: u64, oldest_state: u64, head: u64) -> u64 {
    let age = head.saturating_sub(first);
    let is_overdue = age > STATE_HISTORY_BLOCK_COUNT_DEFAULT + PRUNING_LAG_BLOCK_COUNT_MAX;
    if oldest_state <= first && is_overdue { u64::MAX } else { STATE_HISTORY_BLOCK_COUNT_DEFAULT }
}

fn format_record(block_count: u64) -> String {
    if block_count == u64::MAX { format!("{FULL_RETENTION}\n") } else { format!("{block_count}\n") }
}

/// Returns the number of blocks in a record. A damaged or truncated one retains all states.
fn parse_record(text: &str) -> u64 {
    let line = text.strip_suffix('\n');
    if line == Some(FULL_RETENTION) {
        return u64::MAX;
    }
    line.and_then(|line| line.parse().ok()).unwrap_or_else(|| {
        tracing::warn!(
            "the file {RETENTION_FILE} is damaged or unreadable, so all states are retained: \
             give --history to limit them"
        );
        u64::MAX
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_without_a_record_is_an_archive_only_if_pruning_is_long_overdue() {
        for (first, oldest_state, head, expected) in [
            (0, 0, 0, 100_000),
            (0, 0, 100_050, 100_000),
            (0, 0, 100_200, u64::MAX),
            (0, 1, 900_000, 100_000),
            (700_000, 700_000, 700_010, 100_000),
            (700_000, 700_000, 900_000, u64::MAX),
        ] {
            assert_eq!(unrecorded_retention(first, oldest_state, head), expected, "{head}");
        }
    }

    #[test]
    fn damaged_record_retains_all_states() {
        for (text, expected) in
            [("500000\n", 500_000), ("full\n", u64::MAX), ("500", u64::MAX), ("", u64::MAX)]
        {
            assert_eq!(parse_record(text), expected, "{text:?}");
        }
    }
}
