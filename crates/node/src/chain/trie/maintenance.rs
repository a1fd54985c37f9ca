//! Trie maintenance between blocks, in the node and during an import: evicts nodes to stay within
//! the memory limit, and flushes records to keep the table recent.
//!
//! Partitions are flushed round-robin, at a rate proportional to the changed keys, so a start after
//! a crash has half a round to catch up on. Above seven eighths of the limit, partitions are
//! evicted round-robin. The caller waits for the disk only if that is not enough.

use super::source::table_write;
use crate::error::NodeError;
use alloy_primitives::B256;
use blockraft_storage::{StorageError, Store, TrieStore, TrieWriteKind};
use blockraft_trie::{StateTrie, Tick};
use std::{collections::VecDeque, time::Duration};

/// Number of changed keys per partition flush. A full round takes 256 times as many.
const FLUSH_KEY_COUNT: u64 = 1024;
/// Minimum number of partitions that are flushed together.
const FLUSH_PARTITION_COUNT_MIN: u64 = 8;
/// Number of keys that each block counts as, so that flush markers stay within the retained history
/// on an idle chain too.
const BLOCK_KEY_COUNT: u64 = 8;
/// Approximate memory that one key adds, with the nodes that are read back around it.
const KEY_BYTES: u64 = 2048;
/// Memory is measured whenever new keys may have added this fraction of the limit (1/n).
const MEASURE_DIVISOR: u64 = 32;
/// Maximum number of keys between memory measurements, which keeps the metric current.
const MEASURE_KEY_COUNT_MAX: u64 = 65_536;

/// The bookkeeping of one trie's flushes and evictions.
#[derive(Debug)]
pub(crate) struct TrieMaintenance {
    disk: TrieStore,
    /// The trie's memory limit.
    memory_bytes_max: usize,
    /// The recorded ticks whose blocks were not on disk yet, oldest first.
    moments: VecDeque<Moment>,
    /// The flat state has all changes up to this tick.
    persisted: Tick,
    /// The trie's touched key count when its memory was last measured.
    measured_keys: Option<u64>,
    /// The trie's touched key count and block number at the last round-robin flush.
    flushed_at: (u64, u64),
    /// The trie's touched key count when all partitions were last flushed together.
    all_flushed_keys: u64,
    next_flush: u8,
    is_above_limit: bool,
}

/// A block, and the tick of the trie's logical clock at which the trie held that block's state.
#[derive(Clone, Copy, Debug)]
struct Moment {
    tick: Tick,
    number: u64,
    hash: B256,
}

impl TrieMaintenance {
    /// Creates the bookkeeping for a trie that was just opened at block `number`.
    pub(super) fn new(trie_store: TrieStore, number: u64, memory_bytes_max: usize) -> Self {
        Self {
            disk: trie_store,
            memory_bytes_max,
            moments: VecDeque::new(),
            persisted: Tick::LOADED,
            measured_keys: None,
            flushed_at: (0, number),
            all_flushed_keys: 0,
            next_flush: 0,
            is_above_limit: false,
        }
    }

    /// Returns whether [`Self::run`] has work, given the trie's touched key count and its block
    /// number.
    pub(super) fn is_due(&self, keys: u64, number: u64) -> bool {
        self.is_measuring_due(keys) || self.flushes_due(keys, number) > 0
    }

    /// Runs the flushes and evictions that are due. The trie holds the state after `block`: the
    /// store's head, or a block on top of it. The head must not change meanwhile.
    pub(crate) fn run(
        &mut self,
        trie: &mut StateTrie,
        store: &Store,
        block: (u64, B256),
    ) -> Result<(), NodeError> {
        let keys = trie.touched_keys();
        if !self.is_due(keys, block.0) {
            return Ok(());
        }
        let now = self.note_moment(trie, block);
        for _ in 0..self.flushes_due(keys, block.0) {
            self.flush_unless_queued(trie, self.next_flush, now);
            self.next_flush = self.next_flush.wrapping_add(1);
            self.flushed_at = (keys, block.0);
        }
        if self.is_measuring_due(keys) {
            self.measured_keys = Some(keys);
            self.shrink(trie, store, now)?;
        }
        Ok(())
    }

    /// Returns an upper bound on the number of changed keys that the trie table lacks.
    pub(super) const fn unflushed_keys(&self, trie: &StateTrie) -> u64 {
        trie.touched_keys().saturating_sub(self.all_flushed_keys)
    }

    /// Queues a flush of every partition of a trie that holds the state after `block`.
    pub(super) fn queue_all(&mut self, trie: &mut StateTrie, block: (u64, B256)) {
        let now = self.note_moment(trie, block);
        for (prefix, since) in (0..=u8::MAX).zip(self.flushed()) {
            self.flush(trie, prefix, since, now);
        }
        self.all_flushed_keys = trie.touched_keys();
        self.flushed_at = (trie.touched_keys(), block.0);
    }

    /// Writes all records of a trie that holds the state of the store's head, which is on disk, and
    /// syncs them: the next start has nothing to catch up on.
    pub(crate) fn finish(&mut self, trie: &mut StateTrie, store: &Store) -> Result<(), NodeError> {
        let head = store.head();
        self.queue_all(trie, (head.number, head.hash()));
        let table = self.disk.lock();
        table.write_queued()?;
        Ok(table.sync()?)
    }

    fn is_measuring_due(&self, keys: u64) -> bool {
        let interval = (self.memory_bytes_max as u64 / MEASURE_DIVISOR / KEY_BYTES)
            .clamp(1, MEASURE_KEY_COUNT_MAX);
        self.measured_keys.is_none_or(|measured| keys.abs_diff(measured) >= interval)
    }

    /// Returns the number of partitions to flush now.
    fn flushes_due(&self, keys: u64, number: u64) -> u64 {
        let (flushed_keys, flushed_number) = self.flushed_at;
        let work =
            keys.abs_diff(flushed_keys) + number.saturating_sub(flushed_number) * BLOCK_KEY_COUNT;
        Some(work / FLUSH_KEY_COUNT)
            .filter(|due| *due >= FLUSH_PARTITION_COUNT_MIN)
            .map_or(0, |due| due.min(256))
    }

    fn note_moment(&mut self, trie: &mut StateTrie, block: (u64, B256)) -> Moment {
        let (number, hash) = block;
        let now = Moment { tick: trie.tick(), number, hash };
        self.moments.retain(|block_tick| block_tick.number < number);
        self.moments.push_back(now);
        now
    }

    /// Advances [`Self::persisted`] to the last recorded tick whose block is on disk.
    fn note_persisted(&mut self, store: &Store) -> Result<(), StorageError> {
        let on_disk = store.persisted_head();
        while let Some(block_tick) =
            self.moments.pop_front_if(|block_tick| block_tick.number <= on_disk)
        {
            if store
                .header(block_tick.number)?
                .is_some_and(|header| header.hash() == block_tick.hash)
            {
                self.persisted = block_tick.tick;
            }
        }
        Ok(())
    }

    /// Returns, for each partition, the tick up to which the trie table has its changes.
    fn flushed(&self) -> [Tick; 256] {
        self.disk.written_tags().map(|tag| tag.map_or(Tick::LOADED, Tick))
    }

    fn flush(&self, trie: &mut StateTrie, prefix: u8, since: Tick, now: Moment) {
        let kind = TrieWriteKind::Flushed(now.number, now.hash);
        self.disk.queue(table_write(trie.records(prefix, since), kind), now.tick.0);
    }

    /// Queues a flush of a partition unless one is already queued. A flush that was replaced after
    /// every block would never be written.
    fn flush_unless_queued(&self, trie: &mut StateTrie, prefix: u8, now: Moment) {
        if self.disk.queued_block(prefix).is_none_or(|queued| queued > now.number) {
            self.flush(trie, prefix, self.flushed()[usize::from(prefix)], now);
        }
    }

    fn shrink(
        &mut self,
        trie: &mut StateTrie,
        store: &Store,
        now: Moment,
    ) -> Result<(), NodeError> {
        let bytes_max = self.memory_bytes_max;
        let target_bytes = bytes_max - bytes_max / 8;
        self.note_persisted(store)?;
        let mut bytes = self.evict(trie, now, trie.memory_bytes(), target_bytes);
        if bytes > target_bytes {
            // The rest is not on disk yet. Every partition has queued a flush by now.
            match self.write_now(store) {
                Err(error) if !error.is_full() => return Err(error.into()),
                _ => self.note_persisted(store)?,
            }
            bytes = self.evict(trie, now, bytes, target_bytes);
        }
        metrics::counter!("blockraft_trie_reads_total").absolute(self.disk.read_count());
        metrics::gauge!("blockraft_trie_memory_bytes").set(bytes as f64);
        if !std::mem::replace(&mut self.is_above_limit, bytes > bytes_max) && bytes > bytes_max {
            tracing::warn!(
                bytes,
                "the state trie is above its memory limit even after evicting cached nodes: raise --trie-memory"
            );
        }
        Ok(())
    }

    /// Evicts partitions round-robin until the trie uses at most `target_bytes` or every partition
    /// was visited. Each is also flushed, so that its heavy branches can be evicted in the next
    /// round. Returns the bytes that remain in use.
    fn evict(
        &self,
        trie: &mut StateTrie,
        now: Moment,
        mut bytes: usize,
        target_bytes: usize,
    ) -> usize {
        let flushed = self.flushed();
        let mut visited = 0;
        // The first partition may be half done.
        while bytes > target_bytes && visited <= 256 {
            let step = trie.evict(self.persisted, &flushed);
            bytes = bytes.saturating_sub(step.freed_bytes);
            if let Some(prefix) = step.finished {
                visited += 1;
                if flushed[usize::from(prefix)] < now.tick {
                    self.flush_unless_queued(trie, prefix, now);
                }
            }
        }
        bytes
    }

    /// Writes the applied blocks and the queued flushes, without waiting for a reader of the table.
    fn write_now(&self, store: &Store) -> Result<(), StorageError> {
        while store.backlog().blocks > 0 {
            store.persist_blocks()?;
        }
        self.disk.try_lock_for(Duration::ZERO).map_or(Ok(()), |table| table.write_queued())
    }
}
