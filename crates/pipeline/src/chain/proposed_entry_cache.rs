//! Caches the entries that this node proposed as leader until they are applied, so that they need
//! not be decoded.
//!
//! An entry is recognised by the address of its bytes. They are kept alive here, so no other entry
//! has that address. An entry that was read from disk has another one and is decoded.

use alloy_primitives::Bytes;
use blockraft_primitives::{LogEntry, StateDiff, limits::PROPOSED_ENTRY_CACHE_LEN_MAX};
use parking_lot::Mutex;
use std::{collections::VecDeque, sync::Arc};

/// A cache of the decoded log entries that this node has proposed and not applied.
#[derive(Debug, Default)]
pub(crate) struct ProposedEntryCache {
    /// The encoded and the decoded form of each entry, in proposal order.
    entries: Mutex<VecDeque<(Bytes, LogEntry)>>,
}

impl ProposedEntryCache {
    /// Caches an entry whose encoding is `bytes`. Call it in the order of the proposals.
    pub(crate) fn insert(&self, bytes: Bytes, entry: LogEntry) {
        let mut entries = self.entries.lock();
        if entries.len() >= PROPOSED_ENTRY_CACHE_LEN_MAX {
            entries.pop_front();
        }
        entries.push_back((bytes, entry));
    }

    /// Removes and returns the entry with these bytes, if it is cached. Drops the entries before
    /// it: they were not applied.
    pub(crate) fn take(&self, bytes: &[u8]) -> Option<LogEntry> {
        let mut entries = self.entries.lock();
        let at = entries.iter().position(|(cached, _)| std::ptr::eq::<[u8]>(&cached[..], bytes))?;
        entries.drain(..=at).next_back().map(|(_, entry)| entry)
    }

    /// Returns the state changes of the entry with these bytes, if it is cached and is an instant
    /// block (a block logged together with its new transactions).
    pub(crate) fn instant_block_diff(&self, bytes: &[u8]) -> Option<Arc<StateDiff>> {
        match self
            .entries
            .lock()
            .iter()
            .find(|(cached, _)| std::ptr::eq::<[u8]>(&cached[..], bytes))?
        {
            (_, LogEntry::InstantBlock(entry)) => Some(entry.block.diff.clone()),
            _ => None,
        }
    }

    /// Drops all cached entries once they are no longer being proposed.
    pub(crate) fn clear(&self) {
        self.entries.lock().clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use blockraft_primitives::TxAdmissionBatch;

    fn insert_empty_batch(cache: &ProposedEntryCache) -> Bytes {
        let batch = TxAdmissionBatch::default();
        let bytes = batch.encode_entry();
        cache.insert(bytes.clone(), LogEntry::Admit(batch));
        bytes
    }

    #[test]
    fn proposal_cache_returns_identical_entries_once_and_in_order() {
        let cache = ProposedEntryCache::default();
        let [first, second, third] = [(); 3].map(|()| insert_empty_batch(&cache));
        let elsewhere = Bytes::copy_from_slice(&second);
        assert_eq!(cache.take(&elsewhere), None);
        assert_eq!(cache.take(&second), Some(LogEntry::Admit(TxAdmissionBatch::default())));
        assert_eq!(cache.take(&second), None);
        assert_eq!(cache.take(&first), None, "it came to nothing");
        cache.clear();
        assert_eq!(cache.take(&third), None);
    }

    #[test]
    fn proposal_cache_is_bounded() {
        let cache = ProposedEntryCache::default();
        let all: Vec<Bytes> =
            (0..=PROPOSED_ENTRY_CACHE_LEN_MAX).map(|_| insert_empty_batch(&cache)).collect();
        assert_eq!(cache.take(&all[0]), None);
        assert!(cache.take(&all[1]).is_some());
    }
}
