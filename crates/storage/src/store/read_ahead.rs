//! Requests the pages of many state keys at once. The disk then reads them concurrently, and each
//! costs half the CPU time of a page fault.

use crate::{
    StorageError, Store, TrieStore, budgeted_cache_bytes,
    datadir::system_resources::{major_page_fault_count, thread_page_read_count},
    state::{
        reverse_diff::HashedStateKey,
        shard::{StateShard, hash_contract_address, hash_slot, shard_index_of},
    },
    store::database::GenerationDatabase,
};
use alloy_primitives::{Address, U256};
use rayon::prelude::*;
use std::sync::atomic::{AtomicU64, Ordering};

/// The most page cache that one batch may fill. Further pages could evict its first ones.
const BATCH_BYTES_MAX: usize = 512 << 20;
/// The page cache that one key of a batch counts as.
const BYTES_PER_KEY: usize = 8 << 10;
/// The number of keys whose trie paths one thread requests together.
const CHUNK_KEY_COUNT: usize = 512;

/// The number of pages that this process has read from disk for batches of keys.
static REQUESTED_PAGE_COUNT: AtomicU64 = AtomicU64::new(0);

/// An account, or one of its storage slots.
pub type StateKey = (Address, Option<U256>);

/// Returns an upper bound on the pages that this process has read from disk for state keys: its
/// major page faults, and the pages that it has prefetched in their place.
pub fn state_page_read_count() -> u64 {
    major_page_fault_count() + REQUESTED_PAGE_COUNT.load(Ordering::Relaxed)
}

impl Store {
    /// Requests the pages that hold the values of `keys`, without waiting for them. It runs on the
    /// calling thread.
    pub fn prefetch_values(&self, keys: &[StateKey]) {
        self.database().prefetch(&hash_and_sort(keys), StateShard::prefetch_values);
    }
}

impl TrieStore {
    /// Requests the pages from which a trie reloads its evicted nodes above `keys`. A large batch
    /// runs on the caller's rayon pool.
    pub fn prefetch_paths(&self, keys: &[StateKey]) {
        hash_and_sort(keys)
            .par_chunks(CHUNK_KEY_COUNT)
            .for_each(|keys| self.database.prefetch(keys, StateShard::prefetch_paths));
    }
}

impl GenerationDatabase {
    /// Calls `request` with each shard and its part of the sorted `keys`.
    fn prefetch(
        &self,
        keys: &[HashedStateKey],
        request: impl Fn(&StateShard, &[HashedStateKey]) -> Result<(), StorageError>,
    ) {
        let pages_before = thread_page_read_count();
        let shard_of = |key: &HashedStateKey| shard_index_of(&key.0, self.shards.len());
        for keys in keys.chunk_by(|a, b| shard_of(a) == shard_of(b)) {
            // The read that needs a page reports any error.
            let _ = request(&self.shards[shard_of(&keys[0])], keys);
        }

        let pages = thread_page_read_count().saturating_sub(pages_before);
        REQUESTED_PAGE_COUNT.fetch_add(pages, Ordering::Relaxed);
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
