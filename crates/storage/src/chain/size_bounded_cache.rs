//! A concurrent cache that is bounded in bytes.

use quick_cache::{OptionsBuilder, Weighter};
use std::{fmt, hash::Hash, sync::Arc};

/// The share of a cache that is reserved for values which were used more than once.
const HOT_ENTRY_SHARE: f64 = 0.75;
/// The memory of an entry apart from its value: key, links and allocation headers.
const ENTRY_OVERHEAD_BYTES: usize = 192;

/// A cache that is bounded by the estimated memory of its values. It may exceed the limit by one
/// oversized value, so that repeated reads of a huge block stay cheap.
pub struct BoundedCache<K, V> {
    entries: quick_cache::sync::Cache<K, (Arc<V>, usize), CappedBytesWeighter>,
}

/// Weighs a cache entry by its size in bytes, capped at the largest weight that the cache admits.
#[derive(Clone)]
struct CappedBytesWeighter(u64);

impl<K, V> Weighter<K, (V, usize)> for CappedBytesWeighter {
    fn weight(&self, _: &K, entry: &(V, usize)) -> u64 {
        let (_, bytes) = entry;
        self.0.min(*bytes as u64)
    }
}

impl<K: Clone + Eq + Hash, V> BoundedCache<K, V> {
    /// Creates a cache of at most `bytes_max`, or less on a node with little memory.
    pub fn within_budget(bytes_max: usize) -> Self {
        Self::new(crate::budgeted_cache_bytes(bytes_max))
    }

    fn new(bytes_max: usize) -> Self {
        // Each shard has its own limit, which large values would exceed.
        let options = OptionsBuilder::new()
            .shards(1)
            .weight_capacity(bytes_max as u64)
            .hot_allocation(HOT_ENTRY_SHARE)
            .build()
            .expect("all required options are set");
        let weighter = CappedBytesWeighter((bytes_max as f64 * HOT_ENTRY_SHARE) as u64);
        let (hasher, lifecycle) = Default::default();
        Self {
            entries: quick_cache::sync::Cache::with_options(options, weighter, hasher, lifecycle),
        }
    }

    /// Creates a cache of at most `count_max` values, which are inserted with zero bytes.
    pub(super) fn with_count_limit(count_max: usize) -> Self {
        Self::new(count_max * ENTRY_OVERHEAD_BYTES)
    }

    /// Returns a cached value.
    pub fn get(&self, key: &K) -> Option<Arc<V>> {
        self.entries.get(key).map(|(value, _)| value)
    }

    /// Adds or replaces a value whose memory is about `bytes`.
    pub fn insert(&self, key: K, value: Arc<V>, bytes: usize) {
        self.entries.insert(key, (value, bytes + ENTRY_OVERHEAD_BYTES));
    }

    /// Removes a value, and returns it.
    pub(super) fn remove(&self, key: &K) -> Option<Arc<V>> {
        self.entries.remove(key).map(|(_, (value, _))| value)
    }

    /// Returns a cached value, or else caches the one that `load` returns with its bytes.
    /// Concurrent callers do not wait for each other, so a cancelled or descheduled reader delays
    /// no other.
    pub fn get_or_load<E>(
        &self,
        key: K,
        load: impl FnOnce() -> Result<(V, usize), E>,
    ) -> Result<Arc<V>, E> {
        if let Some(value) = self.get(&key) {
            return Ok(value);
        }
        let (value, bytes) = load()?;
        let value = Arc::new(value);
        self.insert(key, value.clone(), bytes);
        Ok(value)
    }

    /// Returns the estimated memory of all entries, in bytes.
    pub fn memory_bytes(&self) -> usize {
        self.entries.iter().map(|(_, (_, bytes))| bytes).sum()
    }

    pub(super) fn clear(&self) {
        self.entries.clear();
    }
}

impl<K, V> fmt::Debug for BoundedCache<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BoundedCache").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cache_memory_is_bounded_and_the_newest_value_is_kept() {
        let cache = BoundedCache::new(100_000);
        for key in 0..1000_usize {
            cache.insert(key, Arc::new(key), key * 7919 % 30_000);
            assert_eq!(cache.get(&key).as_deref(), Some(&key));
            assert!(cache.memory_bytes() <= 100_000);
        }
        for key in 1000..1010 {
            cache.insert(key, Arc::new(key), 1_000_000);
            assert!(
                (1_000_000..1_100_000).contains(&cache.memory_bytes()),
                "one oversized value stays"
            );
        }
    }
}
