//! Entries that this node proposed as leader, kept decoded until they are applied, so that they are
//! not decoded again.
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
    /// In the order in which they were proposed.
    entries: Mutex<VecDeque<(Bytes, LogEntry)>>,
}

impl OwnEntries {
    /// Keeps an entry whose encoding is `bytes`. Call it in the order of the proposals.
    pub(crate) fn keep(&self, bytes: Bytes, entry: LogEntry) {
        let mut entries = self.entries.lock();
        if entries.len() >= OWN_ENTRY_COUNT_MAX {
            entries.pop_front();
        }
        entries.push_back((bytes, entry));
    }

    /// Takes the entry with these bytes, if it was kept. Drops the entries before it: they were not
    /// applied.
    pub(crate) fn take(&self, bytes: &[u8]) -> Option<LogEntry> {
        let mut entries = self.entries.lock();
        let at = entries.iter().position(|(own, _)| std::ptr::eq::<[u8]>(&own[..], bytes))?;
        entries.drain(..=at).next_back().map(|(_, entry)| entry)
    }

    /// Returns the state changes of the entry with these bytes, if it was kept and is an instant
    /// block.
    pub(crate) fn instant_diff(&self, bytes: &[u8]) -> Option<Arc<StateDiff>> {
        match self.entries.lock().iter().find(|(own, _)| std::ptr::eq::<[u8]>(&own[..], bytes))? {
            (_, LogEntry::InstantBlock(entry)) => Some(entry.block.diff.clone()),
            _ => None,
        }
    }

    /// Drops all kept entries once they are no longer being proposed.
    pub(crate) fn clear(&self) {
        self.entries.lock().clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use blockraft_primitives::AdmitBatch;

    fn keep(own: &OwnEntries) -> Bytes {
        let batch = AdmitBatch::default();
        let bytes = batch.encode_entry();
        own.keep(bytes.clone(), LogEntry::Admit(batch));
        bytes
    }

    #[test]
    fn proposal_cache_returns_identical_entries_once_and_in_order() {
        let own = OwnEntries::default();
        let [first, second, third] = [(); 3].map(|()| keep(&own));
        let elsewhere = Bytes::copy_from_slice(&second);
        assert_eq!(own.take(&elsewhere), None);
        assert_eq!(own.take(&second), Some(LogEntry::Admit(AdmitBatch::default())));
        assert_eq!(own.take(&second), None);
        assert_eq!(own.take(&first), None, "it came to nothing");
        own.clear();
        assert_eq!(own.take(&third), None);
    }

    #[test]
    fn proposal_cache_is_bounded() {
        let own = OwnEntries::default();
        let all: Vec<Bytes> = (0..=OWN_ENTRY_COUNT_MAX).map(|_| keep(&own)).collect();
        assert_eq!(own.take(&all[0]), None);
        assert!(own.take(&all[1]).is_some());
    }
}
