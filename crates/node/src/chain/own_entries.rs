//! Caches the entries that this node proposed as leader until they are applied, so that they need
//! not be decoded.
//!
//! An entry is recognised by the address of its bytes. They are kept alive here, so no other entry
//! has that address. An entry that was read from disk has another one and is decoded.

use alloy_primitives::Bytes;
use blockraft_primitives::{LogEntry, StateDiff, limits::OWN_ENTRY_COUNT_MAX};
use parking_lot::Mutex;
use std::{collections::VecDeque, sync::Arc};

/// Decoded entries that this node has proposed and not applied.
#[derive(Debug, Default)]
pub(crate) struct OwnEntries {
    /// The encoded and the decoded form of each entry, in proposal order.
    entries: Mutex<VecDeque<(Bytes, LogEntry)>>,
}

impl OwnEntries {
    /// Caches an entry whose encoding is `bytes`. Call it in the order of the proposals.
    pub(crate) fn keep(&self, bytes: Bytes, entry: LogEntry) {
        let mut entries = self.entries.lock();
        if entries.len() >= OWN_ENTRY_COUNT_MAX {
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
    /// block.
    pub(crate) fn instant_diff(&self, bytes: &[u8]) -> Option<Arc<StateDiff>> {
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
    use blockraft_primitives::AdmitBatch;

    fn keep(cache: &OwnEntries) -> Bytes {
        let batch = AdmitBatch::default();
        let bytes = batch.encode_entry();
        cache.keep(bytes.clone(), LogEntry::Admit(batch));
        bytes
    }

    #[test]
    fn proposal_cache_returns_identical_entries_once_and_in_order() {
        let cache = OwnEntries::default();
        let [first, second, third] = [(); 3].map(|()| keep(&cache));
        let elsewhere = Bytes::copy_from_slice(&second);
        assert_eq!(cache.take(&elsewhere), None);
        assert_eq!(cache.take(&second), Some(LogEntry::Admit(AdmitBatch::default())));
        assert_eq!(cache.take(&second), None);
        assert_eq!(cache.take(&first), None, "it came to nothing");
        cache.clear();
        assert_eq!(cache.take(&third), None);
    }

    #[test]
    fn proposal_cache_is_bounded() {
        let cache = OwnEntries::default();
        let all: Vec<Bytes> = (0..=OWN_ENTRY_COUNT_MAX).map(|_| keep(&cache)).collect();
        assert_eq!(cache.take(&all[0]), None);
        assert!(cache.take(&all[1]).is_some());
    }
}
