//! The recent part of the log in memory: everything that is not durable yet, and as much of the
//! rest as fits, so that replication and apply seldom read from disk.

use crate::{
    codec::estimate_entry_bytes,
    config::{LOG_CACHE_BYTES_MAX, LOG_CACHE_OLD_BYTES_MAX, LOG_CACHE_RECENT_ENTRY_COUNT},
    types::{EntryData, EntryPayload, LogId, RaftEntry, Vote},
};
use std::{collections::VecDeque, ops::Range};

/// The in-memory log state, shared by the store (which appends), its writer (which marks entries
/// durable) and the readers.
#[derive(Debug, Default)]
pub(crate) struct RaftLogCache {
    /// The cached entries, contiguous and ending at `last_log_id`.
    entries: VecDeque<RaftEntry>,
    /// The membership entries that were appended since the log was opened, including evicted ones.
    memberships: Vec<RaftEntry>,
    /// Total size of `entries`, in bytes.
    cached_bytes: usize,
    /// The index of the first entry that is not durable. All earlier entries are on disk.
    next_durable_index: u64,
    /// Index of the first entry of the log, or of the next one when it is empty.
    first_index: u64,
    /// The last entry of the log, or the last purged entry if the log is empty.
    last_log_id: Option<LogId>,
    /// The last entry that was purged.
    last_purged_id: Option<LogId>,
    /// The last saved vote.
    pub(crate) vote: Option<Vote>,
    /// The last saved commit position.
    pub(crate) committed: Option<LogId>,
    /// The first entry of each term in the log, ascending. The first of them may have been purged.
    pub(super) term_starts: Vec<LogId>,
}

impl RaftLogCache {
    /// Creates the cache of a log that was just opened. It holds no entries yet.
    pub(super) fn new(
        first_index: Option<u64>,
        last_log_id: Option<LogId>,
        last_purged_id: Option<LogId>,
        vote: Option<Vote>,
        committed: Option<LogId>,
    ) -> Self {
        let last_log_id = last_log_id.or(last_purged_id);
        let next_durable_index = next_log_index(&last_log_id);
        let first_index = first_index.unwrap_or(next_durable_index);
        let entries = VecDeque::new();
        let cached_bytes = 0;
        let term_starts = Vec::new();
        Self {
            entries,
            memberships: Vec::new(),
            cached_bytes,
            next_durable_index,
            first_index,
            last_log_id,
            last_purged_id,
            vote,
            committed,
            term_starts,
        }
    }

    pub(crate) fn last_log_id(&self) -> Option<LogId> {
        self.last_log_id
    }

    pub(crate) fn last_purged_id(&self) -> Option<LogId> {
        self.last_purged_id
    }

    /// Returns the indexes of the committed entries after `applied`. The range is empty if the log
    /// does not continue from there.
    pub(crate) fn committed_after(&self, applied: Option<LogId>) -> Range<u64> {
        if applied < self.last_purged_id || applied >= self.committed {
            return 0..0;
        }
        next_log_index(&applied)..next_log_index(&self.committed)
    }

    /// Returns the id of the entry at `index`, if it is in the log or was purged last.
    pub(crate) fn log_id_at(&self, index: u64) -> Option<LogId> {
        let in_log = || Some(LogId::new(*self.term_start(index)?.committed_leader_id(), index));
        self.last_purged_id.filter(|purged| purged.index == index).or_else(in_log)
    }

    /// Returns the entry at `index` with an empty payload. A membership that this process may have
    /// proposed stays whole, because openraft copies it into the response.
    pub(super) fn placeholder_at(&self, index: u64) -> Option<RaftEntry> {
        if let Ok(at) = self.memberships.binary_search_by_key(&index, |entry| entry.log_id.index) {
            return Some(self.memberships[at].clone());
        }
        let payload = EntryPayload::Normal(EntryData::default());
        Some(RaftEntry { log_id: self.log_id_at(index)?, payload })
    }

    /// Returns the first known entry of the term of the entry at `index`, if that entry is in the
    /// log.
    pub(crate) fn term_start(&self, index: u64) -> Option<LogId> {
        let start = self.term_starts.iter().rev().find(|start| start.index <= index);
        start
            .copied()
            .filter(|_| (self.first_index..next_log_index(&self.last_log_id)).contains(&index))
    }

    /// Returns the index of the first cached entry. All later entries are cached too.
    fn first_cached_index(&self) -> u64 {
        self.entries
            .front()
            .map_or_else(|| next_log_index(&self.last_log_id), |entry| entry.log_id.index)
    }

    /// Appends an entry, which must directly follow the last one.
    pub(super) fn push(&mut self, entry: RaftEntry) {
        let expected = next_log_index(&self.last_log_id);
        assert!(
            self.last_log_id.is_none() || entry.log_id.index == expected,
            "entry {} appended to a log that ends before {expected}",
            entry.log_id.index
        );
        // An empty log that was never purged may start at any index.
        if self.last_log_id.is_none() {
            self.first_index = entry.log_id.index;
        }
        let term = entry.log_id.committed_leader_id();
        if self.term_starts.last().is_none_or(|start| start.committed_leader_id() != term) {
            self.term_starts.push(entry.log_id);
        }
        self.last_log_id = Some(entry.log_id);
        if matches!(entry.payload, EntryPayload::Membership(_)) {
            self.memberships.push(entry.clone());
        }
        self.cached_bytes += estimate_entry_bytes(&entry);
        self.entries.push_back(entry);
        self.evict();
    }

    /// The index of the first entry that is not on disk.
    pub(super) fn next_durable_index(&self) -> u64 {
        self.next_durable_index
    }

    /// Records that all entries below `next` are on disk, so that they may be evicted.
    pub(super) fn mark_durable_below(&mut self, next: u64) {
        self.next_durable_index = self.next_durable_index.max(next);
        self.evict();
        crate::telemetry::record_log_cache_bytes(self.cached_bytes);
    }

    fn evict(&mut self) {
        while self.cached_bytes > self.bytes_max()
            && self.first_cached_index() < self.next_durable_index
        {
            self.pop_front();
        }
    }

    /// Returns the size above which the oldest entry is evicted.
    fn bytes_max(&self) -> usize {
        let first_uncommitted = next_log_index(&self.committed);
        if self.first_cached_index() + LOG_CACHE_RECENT_ENTRY_COUNT < first_uncommitted {
            LOG_CACHE_OLD_BYTES_MAX
        } else {
            blockraft_storage::budgeted_cache_bytes(LOG_CACHE_BYTES_MAX)
        }
    }

    fn pop_front(&mut self) {
        if let Some(entry) = self.entries.pop_front() {
            self.cached_bytes -= estimate_entry_bytes(&entry);
        }
    }

    /// Drops all entries after `last`.
    pub(super) fn truncate_after(&mut self, last: Option<LogId>) {
        let next = next_log_index(&last);
        while self.entries.back().is_some_and(|entry| entry.log_id.index >= next) {
            let entry = self.entries.pop_back().expect("there is a last one");
            self.cached_bytes -= estimate_entry_bytes(&entry);
        }
        self.next_durable_index = self.next_durable_index.min(next);
        self.term_starts.retain(|start| start.index < next);
        self.memberships.retain(|entry| entry.log_id.index < next);
        if next < next_log_index(&self.last_log_id) {
            self.last_log_id = last.or(self.last_purged_id);
        }
    }

    /// Drops all entries up to `upto`. Returns `false` if they were already purged.
    pub(super) fn purge(&mut self, upto: LogId) -> bool {
        if self.last_purged_id.is_some_and(|purged| purged.index >= upto.index) {
            return false;
        }
        while self.entries.front().is_some_and(|entry| entry.log_id.index <= upto.index) {
            self.pop_front();
        }
        self.memberships.retain(|entry| entry.log_id.index > upto.index);
        self.last_purged_id = Some(upto);
        self.first_index = upto.index + 1;
        let started_term_count =
            self.term_starts.partition_point(|start| start.index <= self.first_index);
        self.term_starts.drain(..started_term_count.saturating_sub(1));
        if next_log_index(&self.last_log_id) <= upto.index {
            self.last_log_id = Some(upto);
            self.next_durable_index = upto.index + 1;
        }
        true
    }

    /// Returns the cached entries of `range`, up to `bytes_max` but at least one, and the preceding
    /// part of the range that must be read from disk.
    pub(super) fn read(&self, range: Range<u64>, bytes_max: usize) -> RaftLogCacheLookup {
        let start = range.start.max(self.first_index);
        let end = range.end.min(next_log_index(&self.last_log_id));
        let first_cached = self.first_cached_index();
        let on_disk = start..end.min(first_cached);
        let mut entries = Vec::new();
        if start.max(first_cached) < end {
            let skip = (start.max(first_cached) - first_cached) as usize;
            let mut bytes = 0;
            for entry in self.entries.iter().skip(skip) {
                bytes += estimate_entry_bytes(entry);
                if entry.log_id.index >= end || (bytes > bytes_max && !entries.is_empty()) {
                    break;
                }
                entries.push(entry.clone());
            }
        }
        RaftLogCacheLookup { on_disk, cached: entries }
    }
}

/// The result of a cache lookup: the index range to read from disk, and the cached entries after
/// it.
#[derive(Debug, PartialEq)]
pub(crate) struct RaftLogCacheLookup {
    /// The indexes that must be read from disk. The range may be empty.
    pub(super) on_disk: Range<u64>,
    /// The cached entries that follow `on_disk`.
    pub(super) cached: Vec<RaftEntry>,
}

pub(super) fn next_log_index(id: &Option<LogId>) -> u64 {
    id.as_ref().map_or(0, |id| id.index + 1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::CommittedLeaderId;
    use bytes::Bytes;

    fn id(index: u64) -> LogId {
        LogId::new(CommittedLeaderId::new(1), index)
    }

    fn entry(index: u64, bytes: usize) -> RaftEntry {
        let payload = EntryPayload::Normal(EntryData(Bytes::from(vec![0; bytes])));
        RaftEntry { log_id: id(index), payload }
    }

    fn cache(range: Range<u64>) -> RaftLogCache {
        let mut cache = RaftLogCache::new(None, None, None, None, None);
        for index in range {
            cache.push(entry(index, 10));
        }
        cache
    }

    #[track_caller]
    fn check(
        cache: &RaftLogCache,
        range: Range<u64>,
        bytes_max: usize,
        disk: Range<u64>,
        mem: Range<u64>,
    ) {
        let read = cache.read(range, bytes_max);
        let cached: Vec<u64> = read.cached.iter().map(|entry| entry.log_id.index).collect();
        assert_eq!(cached, mem.collect::<Vec<u64>>());
        assert_eq!(read.on_disk.is_empty(), disk.is_empty());
        assert!(disk.is_empty() || read.on_disk == disk, "{:?}", read.on_disk);
    }

    #[test]
    fn log_read_is_clamped_to_available_entries_and_the_byte_limit() {
        let cache = cache(3..10);
        check(&cache, 0..100, usize::MAX, 0..0, 3..10);
        check(&cache, 5..7, usize::MAX, 0..0, 5..7);
        check(&cache, 5..9, 45, 0..0, 5..7);
        check(&cache, 5..9, 1, 0..0, 5..6);
        check(&cache, 10..20, 1, 0..0, 0..0);
    }

    #[test]
    fn entries_from_before_startup_are_read_from_disk() {
        let mut cache = RaftLogCache::new(Some(2), Some(id(5)), Some(id(1)), None, None);
        check(&cache, 0..100, usize::MAX, 2..6, 0..0);
        cache.push(entry(6, 10));
        check(&cache, 0..100, usize::MAX, 2..6, 6..7);
        check(&cache, 6..7, usize::MAX, 0..0, 6..7);
    }

    #[test]
    fn truncate_and_purge_update_the_log_bounds() {
        let mut cache = cache(0..10);
        cache.truncate_after(Some(id(6)));
        assert_eq!(cache.last_log_id(), Some(id(6)));
        assert!(cache.purge(id(3)));
        assert!(!cache.purge(id(3)), "done before");
        check(&cache, 0..100, usize::MAX, 0..0, 4..7);
        // After a snapshot beyond the log's end, the log continues from the snapshot's index.
        assert!(cache.purge(id(20)));
        assert_eq!((cache.last_log_id(), cache.last_purged_id()), (Some(id(20)), Some(id(20))));
        cache.push(entry(21, 10));
        check(&cache, 0..100, usize::MAX, 0..0, 21..22);
        cache.truncate_after(Some(id(30)));
        assert_eq!(cache.last_log_id(), Some(id(21)));
        cache.truncate_after(None);
        assert_eq!(cache.last_log_id(), Some(id(20)));
    }

    #[test]
    fn only_durable_entries_are_evicted_from_the_cache() {
        let third = LOG_CACHE_BYTES_MAX / 3;
        let mut cache = RaftLogCache::new(None, None, None, None, None);
        for index in 0..6 {
            cache.push(entry(index, third));
        }
        check(&cache, 0..6, usize::MAX, 0..0, 0..6);
        cache.mark_durable_below(2);
        check(&cache, 0..6, usize::MAX, 0..2, 2..6);
        cache.mark_durable_below(6);
        check(&cache, 0..6, usize::MAX, 0..4, 4..6);
    }

    #[test]
    fn only_old_committed_entries_are_evicted_at_the_lower_limit() {
        // Of the 13 large entries, two fit into the lower limit, and eleven into the upper one.
        let large_bytes = LOG_CACHE_OLD_BYTES_MAX / 3;
        let end = 13 + LOG_CACHE_RECENT_ENTRY_COUNT;
        for (durable_count, committed, first_cached) in [
            (end, None, 2),
            (end, Some(12), 2),
            (end, Some(4 + LOG_CACHE_RECENT_ENTRY_COUNT), 5),
            (end, Some(end - 1), 11),
            (3, Some(end - 1), 3),
            (0, Some(end - 1), 0),
        ] {
            let mut cache = RaftLogCache::new(None, None, None, None, None);
            for index in 0..end {
                cache.push(entry(index, if index < 13 { large_bytes } else { 1 }));
            }
            cache.committed = committed.map(id);
            cache.mark_durable_below(durable_count);
            check(&cache, 0..end, usize::MAX, 0..first_cached, first_cached..end);
        }
    }
}
