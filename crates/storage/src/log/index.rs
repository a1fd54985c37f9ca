//! The in-memory index of the Raft log: its metadata and the file position of each entry.

use super::frame::{
    LogEntryInfo, LogFilePosition, RaftLogFrame, RaftLogFrameAction, RaftLogMetadata,
};
use crate::RaftLogBounds;
use std::{collections::VecDeque, ops::Range};

/// The Raft log's metadata and the file position of each entry, held in memory: the result of
/// applying all frames (writes) so far.
#[derive(Debug, Default)]
pub(crate) struct LogEntryLocationIndex {
    pub(super) metadata: RaftLogMetadata,
    /// The index of the first of `entries`.
    first_index: u64,
    entries: VecDeque<LogEntryLocation>,
}

/// The file position, length and checksum of a log entry.
#[derive(Clone, Copy, Debug)]
pub(super) struct LogEntryLocation {
    pub(super) position: LogFilePosition,
    pub(super) info: LogEntryInfo,
    /// The total size of all entries up to and including this one, counted from an arbitrary
    /// origin.
    cumulative_bytes: u64,
}

impl LogEntryLocationIndex {
    /// Updates the in-memory index with a frame (one write to the Raft log) whose first entry is at
    /// `position`. Its entries must follow the log: see [`Self::next_index`].
    pub(super) fn apply(&mut self, frame: RaftLogFrame, mut position: LogFilePosition) {
        if frame.action == RaftLogFrameAction::Seal {
            return;
        }
        self.metadata = frame.marks;
        if let Some((purged, _)) = self.metadata.purged {
            let count = self.count_below(purged + 1);
            self.entries.drain(..count);
            self.first_index += count as u64;
        }
        let RaftLogFrameAction::WriteFrom(from) = frame.action else { return };
        self.entries.truncate(self.count_below(from));
        if self.entries.is_empty() {
            self.first_index = from;
        }
        for info in frame.entries {
            let cumulative_bytes = self.entries.back().map_or(0, |last| last.cumulative_bytes)
                + u64::from(info.length);
            self.entries.push_back(LogEntryLocation { position, info, cumulative_bytes });
            position.offset += u64::from(info.length);
        }
    }

    /// Returns the range of the indices of the entries in the log.
    pub(super) fn range(&self) -> Range<u64> {
        self.first_index..self.first_index + self.entries.len() as u64
    }

    pub(super) fn bounds(&self) -> RaftLogBounds {
        RaftLogBounds { first: self.range().next(), last: self.range().next_back() }
    }

    /// Returns the index at which the next append must begin, or `None` if any is allowed.
    pub(super) fn next_index(&self) -> Option<u64> {
        let purged = self.metadata.purged.as_ref().map(|(index, _)| *index);
        self.bounds().last.or(purged).map(|index| index + 1)
    }

    pub(super) fn get(&self, index: u64) -> Option<LogEntryLocation> {
        self.entries.get(usize::try_from(index.checked_sub(self.first_index)?).ok()?).copied()
    }

    /// Returns the total size of all entries in bytes.
    pub(super) fn size_bytes(&self) -> u64 {
        let ends = self.entries.front().zip(self.entries.back());
        ends.map_or(0, |(first, last)| last.cumulative_bytes - first.bytes_before())
    }

    /// Returns the lowest log index from which the remaining entries total at most `bytes`. See
    /// [`super::RaftLog::first_index_within_bytes`].
    pub(super) fn first_index_within_bytes(&self, bytes: u64) -> Option<u64> {
        let end = self.entries.back()?.cumulative_bytes;
        Some(
            self.first_index
                + self.entries.partition_point(|entry| end - entry.bytes_before() > bytes) as u64,
        )
    }

    fn count_below(&self, index: u64) -> usize {
        index.saturating_sub(self.first_index).min(self.entries.len() as u64) as usize
    }
}

impl LogEntryLocation {
    fn bytes_before(&self) -> u64 {
        self.cumulative_bytes - u64::from(self.info.length)
    }
}
