//! Reads the entries that are about to be discarded, so that their transactions can be saved.

use super::RaftLogDevice;
use crate::{CommittedEntry, CommittedEntryPayload};
use blockraft_primitives::{LogEntry, RaftLogPosition};
use std::{error::Error, ops::RangeInclusive};

/// Returns the decoded application entries that the log holds within `indexes`. A damaged entry is
/// skipped with a warning, because it must not prevent the member from replacing it.
pub fn read_application_entries(
    log: &dyn RaftLogDevice,
    indexes: RangeInclusive<u64>,
) -> impl Iterator<Item = (RaftLogPosition, LogEntry)> {
    let bounds = log.bounds().unwrap_or_default();
    let first = bounds.first.unwrap_or(0).max(*indexes.start());
    let end = bounds.last.map_or(0, |last| last.min(*indexes.end()) + 1);
    (first..end).filter_map(move |index| {
        read_application_entry(log, index).unwrap_or_else(|error| {
            tracing::warn!(index, %error, "cannot save the transactions of a discarded log entry");
            None
        })
    })
}

fn read_application_entry(
    log: &dyn RaftLogDevice,
    index: u64,
) -> Result<Option<(RaftLogPosition, LogEntry)>, Box<dyn Error>> {
    let Some(record) = log.read(index..index + 1, usize::MAX)?.pop() else { return Ok(None) };
    let entry = CommittedEntry::decode(index, &record.bytes)?;
    let CommittedEntryPayload::ApplicationData(bytes) = entry.payload else { return Ok(None) };
    Ok(Some((entry.position, LogEntry::decode(&bytes)?)))
}
