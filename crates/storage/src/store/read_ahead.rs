//! Requests the pages of many state keys at once. The disk then reads them concurrently, and each
//! costs half the CPU time of a page fault.

use crate::{
    StorageError, Store, TrieStore, budgeted_cache_bytes,
    cold_state::count_requested_pages,
    state::{
        reverse_diff::HashedStateKey,
        shard::{StateShard, hash_contract_address, hash_slot, shard_index_of},
    },
    store::database::GenerationDatabase,
};
use alloy_primitives::{Address, U256};
use rayon::prelude::*;

/// The most page cache that one batch may fill. Further pages could evict its first ones.
const BATCH_BYTES_MAX: usize = 512 << 20;
/// The page cache that one key of a batch counts as.
const BYTES_PER_KEY: usize = 8 << 10;
/// The number of keys whose trie paths one thread requests together.
const CHUNK_KEY_COUNT: usize = 512;

/// An account, or one of its storage slots.
pub type StateKey = (Address, Option<U256>);

impl Store {
    /// Requests the pages that hold the values of `keys`, without waiting for them. It runs on the
    /// calling thread.
    pub fn prefetch_values(&self, keys: &[StateKey]) {
        let keys = hash_and_sort(keys);
        count_requested_pages(1, || self.database().prefetch(&keys, StateShard::prefetch_values));
    }
}

impl TrieStore {
    /// Requests the pages from which a trie reloads its evicted nodes above `keys`. A large batch
    /// runs on the caller's rayon pool.
    pub fn prefetch_paths(&self, keys: &[StateKey]) {
        hash_and_sort(keys)
            .par_chunks(CHUNK_KEY_COUNT)
            .for_each(|keys| self.prefetch_hashed_paths(keys));
    }

    /// Like [`Self::prefetch_paths`] for sorted hashes of keys, on the calling thread.
    pub fn prefetch_hashed_paths(&self, keys: &[HashedStateKey]) {
        count_requested_pages(1, || self.database.prefetch(keys, StateShard::prefetch_paths));
    }

    /// Requests the paths of every `step`th key, so that [`crate::is_state_cold`] knows what all of
    /// them would read from disk.
    pub fn sample_paths(&self, keys: impl Iterator<Item = StateKey>, step: usize) {
        let sample = hash_and_sort(&keys.step_by(step).collect::<Vec<_>>());
        count_requested_pages(step as u64, || {
            self.database.prefetch(&sample, StateShard::prefetch_paths);
        });
    }
}

impl GenerationDatabase {
    /// Calls `request` with each shard and its part of the sorted `keys`.
    fn prefetch(
        &self,
        keys: &[HashedStateKey],
        request: impl Fn(&StateShard, &[HashedStateKey]) -> Result<(), StorageError>,
    ) {
        let shard_of = |key: &HashedStateKey| shard_index_of(&key.0, self.shards.len());
        for keys in keys.chunk_by(|a, b| shard_of(a) == shard_of(b)) {
            // The read that needs a page reports any error.
            let _ = request(&self.shards[shard_of(&keys[0])], keys);
        }
    }
}

/// Returns the distinct hashes of as many keys as one batch may have, in order.
fn hash_and_sort(keys: &[StateKey]) -> Vec<HashedStateKey> {
    let mut hashed: Vec<_> = keys
        .iter()
        .take(budgeted_cache_bytes(BATCH_BYTES_MAX) / BYTES_PER_KEY)
        .map(|(address, slot)| (hash_contract_address(address), slot.map(hash_slot)))
        .collect();
    hashed.sort_unstable();
    hashed.dedup();
    hashed
}
