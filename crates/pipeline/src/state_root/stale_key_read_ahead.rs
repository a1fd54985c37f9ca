//! Reads ahead of a start after a crash. The trie hashes the leaves around each stale key again,
//! and on a cold state it would wait for one page after the other.

use blockraft_storage::{
    HashedStateKey, StaleTrieKeys, TrieStore, is_state_cold, record_used_state_keys,
};
use parking_lot::Mutex;
use std::{collections::BTreeSet, ops::RangeInclusive};

/// The number of stale keys whose pages are requested together.
const WINDOW_KEY_COUNT: usize = 256;

/// The stale keys whose pages have not been requested yet.
pub(super) struct StaleKeyReadAhead(Mutex<BTreeSet<HashedStateKey>>);

impl StaleKeyReadAhead {
    pub(super) fn new(stale_keys: &StaleTrieKeys) -> Self {
        Self(Mutex::new(stale_keys.iter().flatten().flatten().copied().collect()))
    }

    /// Announces a read of the leaves in `range`.
    pub(super) fn before_read(&self, store: &TrieStore, range: RangeInclusive<HashedStateKey>) {
        let window = self.take_window(range);
        if window.is_empty() {
            return;
        }

        record_used_state_keys(window.len());
        if is_state_cold() {
            store.prefetch_hashed_paths(&window);
        }
    }

    /// Removes and returns the keys from the first one in `range` on. There are none if all keys in
    /// the range were requested.
    fn take_window(&self, range: RangeInclusive<HashedStateKey>) -> Vec<HashedStateKey> {
        let mut keys = self.0.lock();
        let Some(first) = keys.range(range).next().copied() else { return Vec::new() };
        keys.extract_if(first.., |_| true).take(WINDOW_KEY_COUNT).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloy_primitives::{B256, U256};

    fn slot(number: usize) -> HashedStateKey {
        (B256::ZERO, Some(U256::from(number).into()))
    }

    #[test]
    fn each_stale_key_is_requested_once_from_wherever_a_thread_begins() {
        let read_ahead = StaleKeyReadAhead::new(&vec![None, Some((100..700).map(slot).collect())]);
        for (read, expected) in [
            (0..=99, 0..0),
            (600..=610, 600..700),
            (90..=110, 100..356),
            (350..=355, 0..0),
            (350..=360, 356..600),
            (0..=999, 0..0),
        ] {
            let window = read_ahead.take_window(slot(*read.start())..=slot(*read.end()));
            assert_eq!(window, expected.map(slot).collect::<Vec<_>>(), "{read:?}");
        }
    }
}
