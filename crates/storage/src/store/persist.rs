//! Persists queued blocks in batches, coalesced and sorted.
//!
//! Write order: first all shards are written and synced, in parallel on the caller's rayon pool.
//! Then the chain and its position are written durably. A shard on disk is therefore never behind
//! the chain, and one that is ahead after a crash is unwound when the directory is opened.
//! In-memory data is released only after both writes.

use crate::{
    BufferUsage, PersistReport, StateMachineUpdate, StorageError,
    chain::ChainMeta,
    log::format_version::set_journal_fence,
    state::shard::{StateShard, StateShardCheckpoint, SweepPlan},
    store::{
        database::GenerationDatabase,
        hashed_state_diffs::{HashedStateDiffs, ShardWriteBatch},
    },
    types::TxPoolRecordUpdate,
};
use blockraft_primitives::{CommittedBlock, PoolAdmissionId, StateDiff, StoredPoolChange};
use rayon::prelude::*;
use std::sync::{Arc, atomic::Ordering};

/// Maximum number of changed keys in one persisted batch; the last step may exceed it. This bounds
/// the memory of an MDBX write transaction.
const PERSIST_KEYS_MAX: usize = 500_000;
/// Maximum number of applied state machine steps that are written to disk in one batch.
const PERSIST_STEPS_MAX: usize = 10_000;
/// How many more blocks of history a batch may prune than it writes. A shortened retention
/// therefore takes effect gradually.
const EXTRA_PRUNED_BLOCKS_MAX: u64 = 256;
/// Maximum number of shards that are written at once. On macOS, MDBX locks with System V
/// semaphores, of which a process may hold ten (`kern.sysv.semume`).
const CONCURRENT_SHARD_WRITES_MAX: usize = if cfg!(target_os = "macos") { 4 } else { usize::MAX };

impl GenerationDatabase {
    /// Writes a bounded batch of applied state machine steps to disk. See
    /// [`crate::Store::persist`].
    pub(crate) fn persist(&self) -> Result<PersistReport, StorageError> {
        let _writer = self.lock_for_write()?;
        let report = self.persist_locked()?;
        self.write_trie_flushes()?;
        Ok(report)
    }

    /// Writes the applied state machine steps up to the last block to disk. See
    /// [`crate::Store::persist_blocks`].
    pub(crate) fn persist_blocks(&self) -> Result<PersistReport, StorageError> {
        let _writer = self.lock_for_write()?;
        let mut steps = self.next_persist_batch();
        // Stop at the last block unless the batch is full, which keeps the queue bounded.
        if steps.len() < PERSIST_STEPS_MAX {
            let last = steps.iter().rposition(|step| step.block.is_some());
            steps.truncate(last.map_or(0, |last| last + 1));
        }
        let report = self.write_steps(&steps)?;
        self.write_trie_flushes()?;
        Ok(report)
    }

    /// Writes a bounded batch of applied state machine steps to disk. The caller must hold the
    /// guard of [`Self::lock_for_write`].
    pub(crate) fn persist_locked(&self) -> Result<PersistReport, StorageError> {
        self.write_steps(&self.next_persist_batch())
    }

    /// Writes a bounded range of each shard's buffered rows to their tables. See
    /// [`crate::Store::sweep_buffers`].
    pub(crate) fn sweep_buffers(&self) -> Result<(), StorageError> {
        let _writer = self.lock_for_write()?;
        for shard in self.shards.iter().filter(|shard| shard.buffer_usage().journal_bytes > 0) {
            shard.sweep_buffers()?;
            shard.env().sync()?;
        }
        self.update_journal_fence()
    }

    /// Makes the directory's format number say whether a shard has a journal.
    pub(super) fn update_journal_fence(&self) -> Result<(), StorageError> {
        self.set_journal_fence(self.buffer_usage().journal_bytes > 0)
    }

    fn set_journal_fence(&self, is_fenced: bool) -> Result<(), StorageError> {
        set_journal_fence(&self.dir_lock.datadir().log_folder(), self.options, is_fenced)
    }

    pub(crate) fn buffer_usage(&self) -> BufferUsage {
        self.shards.iter().map(StateShard::buffer_usage).sum()
    }

    /// Blocks until the step's entry is durable in the log, so that the database on disk is never
    /// ahead of the log.
    pub(crate) fn wait_until_entry_durable(
        &self,
        step: &StateMachineUpdate,
    ) -> Result<(), StorageError> {
        let logged = self.raft_log.get().zip(step.applied_position.position);
        logged.map_or(Ok(()), |(log, position)| log.wait_until_durable(position.index))
    }

    fn write_steps(
        &self,
        steps: &[Arc<StateMachineUpdate>],
    ) -> Result<PersistReport, StorageError> {
        let durable = self.persisted_meta.read().clone();
        let Some(last) = steps.last() else {
            return Ok(PersistReport {
                applied_position: durable.applied,
                block_count: 0,
                key_count: 0,
            });
        };
        self.wait_until_entry_durable(last)?;
        let committed = || steps.iter().filter_map(|step| step.block.as_ref());
        let blocks: Vec<&CommittedBlock> = committed().collect();
        if let Some(first) = blocks.first() {
            let parent = (first.block.number() - 1, first.block.header.parent_hash);
            assert_eq!(parent, durable.head, "a written batch continues the head on disk");
        }

        let diffs: Vec<(u64, &StateDiff)> =
            committed().map(|block| (block.block.number(), &*block.diff)).collect();
        let key_count = diffs.iter().map(|(_, diff)| diff.key_count()).sum();
        let head =
            blocks.last().map_or(durable.head, |last| (last.block.number(), last.block.hash()));
        let pool = net_pool_effects(steps, durable.applied.next_admission);
        let settings = steps.iter().rev().find_map(|step| step.settings.as_deref());
        let development = steps.iter().rev().find_map(|step| step.dev_chain_state.as_deref());
        let meta = ChainMeta { head, applied: last.applied_position.clone(), ..durable };

        self.write_shards(&diffs, key_count, head, durable.head.0)?;
        fail::fail_point!("persist-shards-synced", |_| Err(StorageError::Injected {
            point: "persist-shards-synced"
        }));
        self.chain.write(&blocks, &pool, settings, development, &meta)?;
        fail::fail_point!("persist-chain-written", |_| Err(StorageError::Injected {
            point: "persist-chain-written"
        }));
        let persisted = PersistReport {
            applied_position: meta.applied.clone(),
            block_count: blocks.len(),
            key_count,
        };
        self.evict_persisted(steps, meta);
        Ok(persisted)
    }

    /// Returns the oldest state machine steps that are not on disk, as many as fit into one batch.
    fn next_persist_batch(&self) -> Vec<Arc<StateMachineUpdate>> {
        let live = self.live_state.read();
        let mut keys = 0;
        let fits_in_batch = |step: &&Arc<StateMachineUpdate>| {
            let fits = keys < PERSIST_KEYS_MAX;
            keys += step.block.as_ref().map_or(0, |block| block.diff.key_count());
            fits
        };
        live.unpersisted_steps
            .iter()
            .take(PERSIST_STEPS_MAX)
            .take_while(fits_in_batch)
            .cloned()
            .collect()
    }

    /// Writes the diffs up to `head` to all shards and syncs them.
    fn write_shards(
        &self,
        diffs: &[(u64, &StateDiff)],
        key_count: usize,
        head: (u64, alloy_primitives::B256),
        durable_head: u64,
    ) -> Result<(), StorageError> {
        if diffs.is_empty() {
            return Ok(());
        }
        let mut oldest_block = self.oldest_state_block();
        let (number, hash) = head;
        // Keep the history that is needed to unwind to the persisted head.
        let retention_start =
            number.saturating_sub(self.options.state_history_blocks).min(durable_head);
        let step_limit = oldest_block + diffs.len() as u64 + EXTRA_PRUNED_BLOCKS_MAX;
        if self.history_hold_count.load(Ordering::Acquire) == 0 {
            oldest_block = oldest_block.max(retention_start.min(step_limit));
        }

        let hashed = HashedStateDiffs::new(diffs.to_vec());
        let work = hashed.split_by_shard(self.shards.len());
        let target = StateShardCheckpoint { number, hash, oldest_block };
        let plan =
            SweepPlan::for_batch(key_count, self.buffer_usage(), self.options.row_buffer_bytes);
        if plan.is_large_batch {
            self.large_batch_count.fetch_add(1, Ordering::Relaxed);
            for shard in &self.shards {
                if shard.may_begin_journal(plan)? {
                    self.set_journal_fence(true)?;
                    break;
                }
            }
        }

        let shards_per_task = self.shards.len().div_ceil(CONCURRENT_SHARD_WRITES_MAX);
        let shards = self.shards.par_iter().zip(work).with_min_len(shards_per_task);
        let written = shards.map(|(shard, work)| write_shard(shard, work, target, plan));
        // Let every write finish, even if one fails.
        let results: Vec<_> = written.collect();
        // A shard may have pruned its history although this write or the chain's fails.
        self.oldest_state_block.fetch_max(oldest_block, Ordering::AcqRel);
        results.into_iter().collect()
    }

    /// Evicts the blocks and state changes that have been written to disk from memory.
    fn evict_persisted(&self, steps: &[Arc<StateMachineUpdate>], meta: ChainMeta) {
        self.live_state.write().remove_steps(..steps.len());
        // Drop overlay entries at or below the persisted head. Each is removed by the first of
        // these blocks that touches it.
        for block in steps.iter().filter_map(|step| step.block.as_ref()) {
            self.overlay.evict(meta.head.0, &block.diff);
        }
        self.recent_blocks.write().evict_persisted(meta.head.0);
        *self.persisted_meta.write() = meta;
    }
}

/// Writes one shard up to `target` and syncs it. The write is skipped if an earlier, failed attempt
/// has already completed it.
fn write_shard(
    shard: &StateShard,
    mut work: ShardWriteBatch<'_>,
    target: StateShardCheckpoint,
    plan: SweepPlan,
) -> Result<(), StorageError> {
    let marker = shard.marker()?;
    if marker.is_none_or(|marker| marker.number < target.number) {
        let oldest_block = marker
            .map_or(target.oldest_block, |marker| marker.oldest_block.max(target.oldest_block));
        work.sort();
        let target = StateShardCheckpoint { oldest_block, ..target };
        shard.write_changes_by_plan(&work.changes, &work.codes, target, plan)?;
        fail::fail_point!("persist-shard-written", |_| Err(StorageError::Injected {
            point: "persist-shard-written"
        }));
    }
    shard.env().sync()
}

/// Returns the net changes to the stored pool. The pool on disk has no id from `first_unstored_id`
/// on. Most transactions are added and removed between two calls, and never reach the disk.
pub(crate) fn net_pool_effects(
    steps: &[Arc<StateMachineUpdate>],
    first_unstored_id: PoolAdmissionId,
) -> Vec<TxPoolRecordUpdate<'_>> {
    let effect = |change| match change {
        &StoredPoolChange::Remove(id) => (id, None),
        StoredPoolChange::Put(record) => (record.admission_id, Some(record)),
    };
    let mut effects: Vec<TxPoolRecordUpdate<'_>> =
        steps.iter().flat_map(|step| &step.pool_changes).map(effect).collect();
    // The sort is stable, so each record's changes stay in order.
    effects.sort_by_key(|(id, _)| *id);
    let last = effects.chunk_by(|a, b| a.0 == b.0).filter_map(|changes| changes.last().copied());
    last.filter(|(id, record)| record.is_some() || *id < first_unstored_id).collect()
}
