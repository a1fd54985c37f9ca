//! The in-memory index of the Raft log: its metadata and the file position of each entry.

use super::frame::{Action, EntryInfo, Frame, Marks, Place};
use crate::LogBounds;
use std::{collections::VecDeque, ops::Range};

/// The log's state in memory: the result of applying all frames so far.
#[derive(Debug, Default)]
pub(crate) struct Index {
    pub(super) marks: Marks,
    /// The index of the first of `entries`.
    first: u64,
    entries: VecDeque<Location>,
}

/// The file position, length and checksum of a log entry.
#[derive(Clone, Copy, Debug)]
pub(super) struct Location {
    pub(super) place: Place,
    pub(super) info: EntryInfo,
    /// The total size of all entries up to and including this one, counted from an arbitrary
    /// origin.
    total: u64,
}

impl Index {
    /// Applies a frame whose first entry is at `position`. Its entries must follow the log: see
    /// [`Self::next_index`].
    pub(super) fn apply(&mut self, frame: Frame, mut position: Place) {
        if frame.action == Action::Seal {
            return;
        }
        self.marks = frame.marks;
        if let Some((purged, _)) = self.marks.purged {
            let count = self.count_below(purged + 1);
            self.entries.drain(..count);
            self.first += count as u64;
        }
        let Action::WriteFrom(from) = frame.action else { return };
        self.entries.truncate(self.count_below(from));
        if self.entries.is_empty() {
            self.first = from;
        }
        for info in frame.entries {
            let cumulative_bytes =
                self.entries.back().map_or(0, |last| last.total) + u64::from(info.length);
            self.entries.push_back(Location { place: position, info, total: cumulative_bytes });
            position.offset += u64::from(info.length);
        }
    }

    /// Returns the range of the indices of the entries in the log.
    pub(super) fn range(&self) -> Range<u64> {
        self.first..self.first + self.entries.len() as u64
    }

    pub(super) fn bounds(&self) -> LogBounds {
        LogBounds { first: self.range().next(), last: self.range().next_back() }
    }

    /// Returns the index at which the next append must begin, or `None` if any is allowed.
    pub(super) fn next_index(&self) -> Option<u64> {
        let purged = self.marks.purged.as_ref().map(|(index, _)| *index);
        self.bounds().last.or(purged).map(|index| index + 1)
    }

    pub(super) fn get(&self, index: u64) -> Option<Location> {
        self.entries.get(usize::try_from(index.checked_sub(self.first)?).ok()?).copied()
    }

    /// Returns the total size of all entries in bytes.
    pub(super) fn size_bytes(&self) -> u64 {
        let ends = self.entries.front().zip(self.entries.back());
        ends.map_or(0, |(first, last)| last.total - first.before())
    }

    /// See [`super::RaftLog::start_of_last`].
    pub(super) fn start_of_last(&self, bytes: u64) -> Option<u64> {
        let end = self.entries.back()?.total;
        Some(self.first + self.entries.partition_point(|entry| end - entry.before() > bytes) as u64)
    }

    fn count_below(&self, index: u64) -> usize {
        index.saturating_sub(self.first).min(self.entries.len() as u64) as usize
    }
}

impl Location {
    fn before(&self) -> u64 {
        self.total - u64::from(self.info.length)
    }
}
