//! A cache of a few dozen values that evicts the least recently used one.

use parking_lot::Mutex;
use std::{collections::VecDeque, sync::Arc};

/// A cache that is bounded by the number and by the bytes of its values.
#[derive(Debug)]
pub(super) struct Cache<K, V> {
    /// Key, value and bytes; the most recently used first.
    entries: Mutex<VecDeque<(K, Arc<V>, usize)>>,
    count_max: usize,
    bytes_max: usize,
}

impl<K: PartialEq, V> Cache<K, V> {
    pub(super) fn new(count_max: usize, bytes_max: usize) -> Self {
        Self { entries: Mutex::default(), count_max, bytes_max }
    }

    pub(super) fn get(&self, key: &K) -> Option<Arc<V>> {
        let mut entries = self.entries.lock();
        let position = entries.iter().position(|entry| entry.0 == *key)?;
        let entry = entries.remove(position)?;
        let value = entry.1.clone();
        entries.push_front(entry);
        Some(value)
    }

    /// Adds a value. It stays until the next one comes, even if it alone exceeds the limit.
    pub(super) fn insert(&self, key: K, value: V, bytes: usize) -> Arc<V> {
        let value = Arc::new(value);
        let mut entries = self.entries.lock();
        let mut total = bytes;
        let fit = entries.iter().take(self.count_max - 1).take_while(|entry| {
            total += entry.2;
            total <= self.bytes_max
        });
        let kept = fit.count();
        let evicted = entries.split_off(kept);
        entries.push_front((key, value.clone(), bytes));
        // Freeing a block takes long enough to do it outside the lock.
        drop(entries);
        drop(evicted);
        value
    }

    pub(super) fn clear(&self) {
        self.entries.lock().clear();
    }
}
