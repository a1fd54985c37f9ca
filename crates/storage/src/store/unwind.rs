//! Unwinds blocks from the tip of the chain.
//!
//! An unwind first takes effect in memory. If the disk has none of its blocks, that is all.
//! Otherwise the chain is then truncated durably with the new position, and finally the shards are
//! unwound. Every other write waits for these, so a full disk only delays them. After a crash in
//! between, opening the directory unwinds the shards that are ahead of the chain.

use crate::{
    ChainHistoryEpoch, StateMachineUpdate, StorageError, Store,
    chain::ChainMeta,
    state::shard::StateShard,
    store::{database::GenerationDatabase, persist::net_pool_effects},
};
use alloy_eips::BlockNumHash;
use parking_lot::MutexGuard;
use std::sync::Arc;

impl Store {
    /// Unwinds to block `to`, deleting all data that refers to later blocks, and then applies
    /// `step`, which has no block. If any unwound block was persisted, the result is on disk when
    /// this returns. See [`Self::begin_unwind`] for the conditions.
    pub fn unwind(&self, to: u64, step: StateMachineUpdate) -> Result<(), StorageError> {
        self.begin_unwind(to, step)?;
        self.finish_unwind()
    }

    /// Makes an unwind visible without writing anything. Only the thread that calls
    /// [`Self::apply`] may call this, and it applies nothing until [`Self::finish_unwind`] has
    /// succeeded. Views of unwound blocks return
    /// [`blockraft_primitives::StateReadError::UnknownBlock`] afterwards.
    ///
    /// # Errors
    /// [`StorageError::UnwindOutOfRange`] if block `to` does not exist or is older than the
    /// retained history.
    pub fn begin_unwind(&self, to: u64, step: StateMachineUpdate) -> Result<(), StorageError> {
        let database = self.database_with_log();
        let mut pending = database.lock_for_write()?;
        *pending = database.unwind_in_memory(to, &step)?;
        // A write may delete what only the earlier development state names.
        self.set_development_state(step.dev_chain_state);
        Ok(())
    }

    /// Removes the blocks of [`Self::begin_unwind`] from the disk. The call may be retried if
    /// [`StorageError::is_out_of_space`] is true.
    pub fn finish_unwind(&self) -> Result<(), StorageError> {
        self.database().lock_for_write().map(drop)
    }

    /// Returns the number of unwinds since the store was opened. An unwind is counted before it
    /// changes anything.
    pub fn unwind_count(&self) -> usize {
        self.database().unwind_tracker.count()
    }

    /// Returns a value that changes whenever stored states may be replaced: by an unwind, a reset
    /// or a state transfer.
    pub fn chain_history_epoch(&self) -> ChainHistoryEpoch {
        let database = self.database();
        ChainHistoryEpoch {
            generation: database.generation.number,
            unwind_count: database.unwind_tracker.count(),
        }
    }

    /// Returns the lowest block that the chain was unwound to since [`Self::unwind_count`] returned
    /// `count`. The blocks above it were replaced, even if the new ones have the same hashes.
    pub fn lowest_unwind_target_since(&self, count: usize) -> Option<u64> {
        self.database().unwind_tracker.lowest_target_since(count)
    }
}

impl GenerationDatabase {
    /// Acquires [`Self::write_lock`], and first completes an unwind that the disk lacks.
    pub(crate) fn lock_for_write(
        &self,
    ) -> Result<MutexGuard<'_, Option<BlockNumHash>>, StorageError> {
        let mut pending = self.write_lock.lock();
        if let Some(target) = *pending {
            self.truncate_chain(target)?;
            self.unwind_shards(target)?;
            *pending = None;
        }
        Ok(pending)
    }

    /// Removes the blocks above `to` from memory. The steps queued since the first of them are
    /// merged with `step` into one, so that they are persisted atomically. Returns the target if
    /// the disk has later blocks.
    fn unwind_in_memory(
        &self,
        to: u64,
        step: &StateMachineUpdate,
    ) -> Result<Option<BlockNumHash>, StorageError> {
        let oldest = self.oldest_state_block();
        let head = self.live_state.read().head.number;
        if !(oldest..=head).contains(&to) {
            return Err(StorageError::UnwindOutOfRange { to, oldest, head });
        }
        let header = self.header(to)?.ok_or_else(missing_block_error)?;
        let target = BlockNumHash::new(to, header.hash());
        // After a failed write, shards may have blocks that the chain lacks.
        let mut is_on_disk = to < self.persisted_meta.read().head.0;
        for shard in &self.shards {
            is_on_disk |= is_ahead_of(shard, to)?;
        }

        self.unwind_tracker.record_unwind(to);
        let mut live = self.live_state.write();
        let is_unwound = |step: &Arc<StateMachineUpdate>| {
            step.block.as_ref().is_some_and(|committed| committed.block.number() > to)
        };
        let first = live
            .unpersisted_steps
            .iter()
            .position(is_unwound)
            .unwrap_or(live.unpersisted_steps.len());
        let unwound = live.remove_steps(first..);
        let mut merged = StateMachineUpdate::applied_position_only(step.applied_position.clone());
        for step in unwound.iter().map(|step| &**step).chain([step]) {
            merged.pool_changes.extend(step.pool_changes.iter().cloned());
            merged.settings = step.settings.clone().or(merged.settings);
            merged.dev_chain_state = step.dev_chain_state.clone().or(merged.dev_chain_state);
        }
        let blocks = || unwound.iter().filter_map(|step| step.block.as_ref());
        live.head = header.into();
        live.set_applied(merged.applied_position.clone());
        // An unwind restores account edits, and adds none.
        let memory_bytes = merged.memory_bytes(&merged.dev_chain_state.clone().unwrap_or_default());
        live.push_step(Arc::new(merged), memory_bytes);
        drop(live);
        self.recent_blocks.write().truncate(to);
        blocks().for_each(|block| self.overlay.unwind(to, &block.diff));
        Ok(is_on_disk.then_some(target))
    }

    /// Deletes the chain's blocks above `target`, and writes the queued steps with that change.
    fn truncate_chain(&self, target: BlockNumHash) -> Result<(), StorageError> {
        let durable = self.persisted_meta.read().clone();
        if durable.head.0 <= target.number {
            return Ok(());
        }
        let steps: Vec<_> = self.live_state.read().unpersisted_steps.iter().cloned().collect();
        assert!(steps.iter().all(|step| step.block.is_none()), "no block follows a pending unwind");
        let last = steps.last().expect("an unwind queues its step");
        self.wait_until_entry_durable(last)?;

        let pool = net_pool_effects(&steps, durable.applied.next_admission);
        let settings = steps.iter().rev().find_map(|step| step.settings.as_deref());
        let development = steps.iter().rev().find_map(|step| step.dev_chain_state.as_deref());
        let head = (target.number, target.hash);
        let meta = ChainMeta { head, applied: last.applied_position.clone(), ..durable };
        self.chain.truncate_and_write(&pool, settings, development, &meta)?;
        self.live_state.write().remove_steps(..steps.len());
        *self.persisted_meta.write() = meta;
        fail::fail_point!("unwind-chain-written", |_| Err(StorageError::Injected {
            point: "unwind-chain-written"
        }));
        Ok(())
    }

    fn unwind_shards(&self, target: BlockNumHash) -> Result<(), StorageError> {
        for shard in &self.shards {
            if is_ahead_of(shard, target.number)? {
                shard.unwind(target.number, target.hash)?;
            }
            fail::fail_point!("unwind-shard-written", |_| Err(StorageError::Injected {
                point: "unwind-shard-written"
            }));
        }
        self.shards.iter().try_for_each(|shard| shard.env().sync())
    }
}

fn is_ahead_of(shard: &StateShard, block: u64) -> Result<bool, StorageError> {
    Ok(shard.marker()?.is_some_and(|marker| marker.number > block))
}

fn missing_block_error() -> StorageError {
    StorageError::corrupt("headers", "a block is missing")
}
