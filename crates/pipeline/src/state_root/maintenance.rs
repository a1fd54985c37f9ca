//! Trie maintenance between blocks, in the node and during an import: evicts nodes to stay within
//! the memory limit, and flushes records to keep the table recent.
//!
//! Partitions are flushed round-robin, at a rate proportional to the changed keys, so a start after
//! a crash has half a round to catch up on. Above seven eighths of the limit, partitions are
//! evicted round-robin. The caller waits for the disk only if that is not enough.

use super::database_node_source::to_trie_table_write;
use crate::error::ChainError;
use alloy_primitives::B256;
use blockraft_storage::{StorageError, Store, TrieStore, TrieWriteKind};
use blockraft_trie::{StateTrie, TrieLogicalTime};
use std::{collections::VecDeque, time::Duration};

/// Number of changed state keys after which one more trie partition is flushed to disk. A full
/// round takes 256 times as many.
const KEYS_PER_PARTITION_FLUSH: u64 = 1024;
/// Minimum number of trie partitions that are flushed together.
const FLUSH_PARTITION_COUNT_MIN: u64 = 8;
/// Number of changed keys that each block counts as when trie flushes are scheduled, so that the
/// partitions' last flushed blocks stay within the retained history on an idle chain too.
const KEYS_COUNTED_PER_BLOCK: u64 = 8;
/// Approximate memory that one key adds to the trie, with the nodes that are read back around it.
const TRIE_MEMORY_PER_KEY_BYTES: u64 = 2048;
/// The trie's memory is measured whenever new keys may have added this fraction of the limit (1/n).
const MEMORY_MEASUREMENT_DIVISOR: u64 = 32;
/// Maximum number of keys between measurements of the trie's memory, which keeps the metric
/// current.
const KEYS_PER_MEMORY_MEASUREMENT_MAX: u64 = 65_536;

/// The bookkeeping of one trie's flushes and evictions.
#[derive(Debug)]
pub struct TrieMaintenance {
    trie_store: TrieStore,
    /// The trie's memory limit.
    memory_bytes_max: usize,
    /// The trie's logical timestamps for the blocks that were not on disk yet, oldest first.
    unpersisted_ticks: VecDeque<TrieClockAtBlock>,
    /// The trie's logical timestamp up to which the flat state on disk has all changes.
    persisted_tick: TrieLogicalTime,
    /// The number of keys that the trie had written or proved when its memory was last measured.
    keys_at_last_measurement: Option<u64>,
    /// The number of keys that the trie had written or proved, and its block number, at the last
    /// round-robin flush.
    flushed_at: (u64, u64),
    /// The number of keys that the trie had written or proved when all partitions were last flushed
    /// together.
    keys_at_last_full_flush: u64,
    next_flush_partition: u8,
    is_above_limit: bool,
}

/// A block, and the tick of the trie's logical clock at which the trie held that block's state.
#[derive(Clone, Copy, Debug)]
struct TrieClockAtBlock {
    tick: TrieLogicalTime,
    number: u64,
    hash: B256,
}

impl TrieMaintenance {
    /// Creates the bookkeeping for a trie that was just opened at block `number`.
    pub(super) fn new(trie_store: TrieStore, number: u64, memory_bytes_max: usize) -> Self {
        Self {
            trie_store,
            memory_bytes_max,
            unpersisted_ticks: VecDeque::new(),
            persisted_tick: TrieLogicalTime::INITIAL,
            keys_at_last_measurement: None,
            flushed_at: (0, number),
            keys_at_last_full_flush: 0,
            next_flush_partition: 0,
            is_above_limit: false,
        }
    }

    /// Returns whether [`Self::run`] has work, given the trie's touched key count and its block
    /// number.
    pub(super) fn is_due(&self, keys: u64, number: u64) -> bool {
        self.is_measuring_due(keys) || self.due_flush_count(keys, number) > 0
    }

    /// Runs the trie's flushes and evictions that are due. The trie holds the state after `block`:
    /// the store's head, or a block on top of it. The head must not change meanwhile.
    pub fn run(
        &mut self,
        trie: &mut StateTrie,
        store: &Store,
        block: (u64, B256),
    ) -> Result<(), ChainError> {
        let keys = trie.touched_key_count();
        if !self.is_due(keys, block.0) {
            return Ok(());
        }
        let now = self.record_block_tick(trie, block);
        for _ in 0..self.due_flush_count(keys, block.0) {
            self.flush_unless_queued(trie, self.next_flush_partition, now);
            self.next_flush_partition = self.next_flush_partition.wrapping_add(1);
            self.flushed_at = (keys, block.0);
        }
        if self.is_measuring_due(keys) {
            self.keys_at_last_measurement = Some(keys);
            self.enforce_memory_limit(trie, store, now)?;
        }
        Ok(())
    }

    /// Returns an upper bound on the number of changed keys that the trie table lacks.
    pub(super) const fn unflushed_key_count(&self, trie: &StateTrie) -> u64 {
        trie.touched_key_count().saturating_sub(self.keys_at_last_full_flush)
    }

    /// Queues a flush of every partition of a trie that holds the state after `block`.
    pub(super) fn queue_full_flush(&mut self, trie: &mut StateTrie, block: (u64, B256)) {
        let now = self.record_block_tick(trie, block);
        for (prefix, since) in (0..=u8::MAX).zip(self.flushed_ticks()) {
            self.queue_partition_flush(trie, prefix, since, now);
        }
        self.keys_at_last_full_flush = trie.touched_key_count();
        self.flushed_at = (trie.touched_key_count(), block.0);
    }

    /// Writes all records of a trie that holds the state of the store's head, which is on disk, and
    /// syncs them: the next start has nothing to catch up on.
    pub fn flush_and_sync(
        &mut self,
        trie: &mut StateTrie,
        store: &Store,
    ) -> Result<(), ChainError> {
        let head = store.head();
        self.queue_full_flush(trie, (head.number, head.hash()));
        let table = self.trie_store.lock();
        table.write_queued_flushes()?;
        Ok(table.sync()?)
    }

    fn is_measuring_due(&self, keys: u64) -> bool {
        let interval =
            (self.memory_bytes_max as u64 / MEMORY_MEASUREMENT_DIVISOR / TRIE_MEMORY_PER_KEY_BYTES)
                .clamp(1, KEYS_PER_MEMORY_MEASUREMENT_MAX);
        self.keys_at_last_measurement.is_none_or(|measured| keys.abs_diff(measured) >= interval)
    }

    /// Returns the number of trie partitions to flush now.
    fn due_flush_count(&self, keys: u64, number: u64) -> u64 {
        let (flushed_keys, flushed_number) = self.flushed_at;
        let work = keys.abs_diff(flushed_keys)
            + number.saturating_sub(flushed_number) * KEYS_COUNTED_PER_BLOCK;
        Some(work / KEYS_PER_PARTITION_FLUSH)
            .filter(|due| *due >= FLUSH_PARTITION_COUNT_MIN)
            .map_or(0, |due| due.min(256))
    }

    fn record_block_tick(&mut self, trie: &mut StateTrie, block: (u64, B256)) -> TrieClockAtBlock {
        let (number, hash) = block;
        let now = TrieClockAtBlock { tick: trie.advance_logical_clock(), number, hash };
        self.unpersisted_ticks.retain(|block_tick| block_tick.number < number);
        self.unpersisted_ticks.push_back(now);
        now
    }

    /// Advances [`Self::persisted_tick`] to the last recorded logical timestamp whose block is on
    /// disk.
    fn update_persisted_tick(&mut self, store: &Store) -> Result<(), StorageError> {
        let on_disk = store.persisted_head_number();
        while let Some(block_tick) =
            self.unpersisted_ticks.pop_front_if(|block_tick| block_tick.number <= on_disk)
        {
            if store
                .header(block_tick.number)?
                .is_some_and(|header| header.hash() == block_tick.hash)
            {
                self.persisted_tick = block_tick.tick;
            }
        }
        Ok(())
    }

    /// Returns, for each partition, the logical timestamp up to which the trie table has its
    /// changes.
    fn flushed_ticks(&self) -> [TrieLogicalTime; 256] {
        self.trie_store
            .written_flush_tags()
            .map(|tag| tag.map_or(TrieLogicalTime::INITIAL, TrieLogicalTime))
    }

    fn queue_partition_flush(
        &self,
        trie: &mut StateTrie,
        prefix: u8,
        since: TrieLogicalTime,
        now: TrieClockAtBlock,
    ) {
        let kind = TrieWriteKind::Flushed(now.number, now.hash);
        self.trie_store.queue_flush(
            to_trie_table_write(trie.branch_records_since(prefix, since), kind),
            now.tick.0,
        );
    }

    /// Queues a flush of a trie partition unless one is already queued. A flush that was replaced
    /// after every block would never be written.
    fn flush_unless_queued(&self, trie: &mut StateTrie, prefix: u8, now: TrieClockAtBlock) {
        if self.trie_store.queued_flush_block(prefix).is_none_or(|queued| queued > now.number) {
            self.queue_partition_flush(
                trie,
                prefix,
                self.flushed_ticks()[usize::from(prefix)],
                now,
            );
        }
    }

    fn enforce_memory_limit(
        &mut self,
        trie: &mut StateTrie,
        store: &Store,
        now: TrieClockAtBlock,
    ) -> Result<(), ChainError> {
        let bytes_max = self.memory_bytes_max;
        let target_bytes = bytes_max - bytes_max / 8;
        self.update_persisted_tick(store)?;
        // Light nodes need no record, and a flush of a large contract rewrites all of its records.
        let mut bytes = self.evict(trie, None, trie.memory_bytes(), target_bytes);
        if bytes > target_bytes {
            // The rest is not on disk yet, but a write that is running may suffice.
            store.wait_for_running_write();
            self.update_persisted_tick(store)?;
            bytes = self.evict(trie, Some(now), bytes, target_bytes);
        }
        if bytes > target_bytes {
            // Every partition has queued a flush by now.
            match self.persist_blocks_and_flushes(store) {
                Err(error) if !error.is_out_of_space() => return Err(error.into()),
                _ => self.update_persisted_tick(store)?,
            }
            bytes = self.evict(trie, Some(now), bytes, target_bytes);
        }
        metrics::counter!("blockraft_trie_reads_total").absolute(self.trie_store.read_count());
        metrics::gauge!("blockraft_trie_memory_bytes").set(bytes as f64);
        if !std::mem::replace(&mut self.is_above_limit, bytes > bytes_max) && bytes > bytes_max {
            tracing::warn!(
                bytes,
                "the state trie is above its memory limit even after evicting cached nodes: raise --trie-memory"
            );
        }
        Ok(())
    }

    /// Evicts trie partitions round-robin until the trie uses at most `target_bytes` or every
    /// partition was visited. With `flush_at`, each is also flushed, so that its heavy branches
    /// can be evicted in the next round. Returns the bytes that remain in use.
    fn evict(
        &self,
        trie: &mut StateTrie,
        flush_at: Option<TrieClockAtBlock>,
        mut bytes: usize,
        target_bytes: usize,
    ) -> usize {
        let flushed = self.flushed_ticks();
        let mut visited = 0;
        // The first partition may be half done.
        while bytes > target_bytes && visited <= 256 {
            let step = trie.evict(self.persisted_tick, &flushed);
            bytes = bytes.saturating_sub(step.freed_bytes);
            if let Some(prefix) = step.finished_partition {
                visited += 1;
                if let Some(now) = flush_at
                    && flushed[usize::from(prefix)] < now.tick
                {
                    self.flush_unless_queued(trie, prefix, now);
                }
            }
        }
        bytes
    }

    /// Writes the applied blocks and the queued trie flushes to disk, without waiting for a reader
    /// of the trie table.
    fn persist_blocks_and_flushes(&self, store: &Store) -> Result<(), StorageError> {
        while store.unpersisted_backlog().block_count > 0 {
            store.persist_blocks()?;
        }
        self.trie_store
            .try_lock_for(Duration::ZERO)
            .map_or(Ok(()), |table| table.write_queued_flushes())
    }
}
