//! Unwinds blocks from the tip of the chain.
//!
//! Blocks that are not yet persisted are only removed from memory. Otherwise the queue is persisted
//! first, then the chain is truncated durably with the new position, and finally the shards are
//! unwound. After a crash in between, opening the directory unwinds the shards that are ahead of
//! the chain.

use crate::{
    ChainHistoryEpoch, StateMachineUpdate, StorageError, Store,
    chain::ChainMeta,
    store::{database::GenerationDatabase, persist::net_pool_effects},
};
use alloy_primitives::B256;
use std::sync::Arc;

impl Store {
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
    /// Unwinds to block `to` and applies `step`. See [`crate::Store::unwind`].
    pub(crate) fn unwind(&self, to: u64, step: StateMachineUpdate) -> Result<(), StorageError> {
        let _writer = self.write_lock.lock();
        if to >= self.persisted_meta.read().head.0 {
            return self.unwind_in_memory(to, &step);
        }
        self.wait_until_entry_durable(&step)?;
        while !self.live_state.read().unpersisted_steps.is_empty() {
            self.persist_locked()?;
        }
        let durable = self.persisted_meta.read().clone();
        let oldest = self.oldest_state_block();
        if to < oldest || to > durable.head.0 {
            let head = durable.head.0;
            return Err(StorageError::UnwindOutOfRange { to, oldest, head });
        }
        let header = self.chain.header(to)?.ok_or_else(missing_block_error)?;
        let hash = header.hash();
        let applied = step.applied_position.clone();
        let development = step.dev_chain_state.clone();
        let steps = [Arc::new(step)];
        let effects = net_pool_effects(&steps, durable.applied.next_admission);
        let meta = ChainMeta { head: (to, hash), applied: applied.clone(), ..durable };

        self.unwind_tracker.record_unwind(to);
        {
            let mut live = self.live_state.write();
            live.head = header.into();
            live.set_applied(applied);
        }
        self.recent_blocks.write().truncate(to);
        self.chain.truncate_and_write(&effects, None, development.as_deref(), &meta)?;
        fail::fail_point!("unwind-chain-written", |_| Err(StorageError::Injected {
            point: "unwind-chain-written"
        }));
        self.unwind_shards(to, hash)?;
        *self.persisted_meta.write() = meta;
        Ok(())
    }

    /// Unwinds blocks that are not yet persisted. The steps queued since the first of them are
    /// merged with `step` into one, so that they are persisted atomically.
    fn unwind_in_memory(&self, to: u64, step: &StateMachineUpdate) -> Result<(), StorageError> {
        let header = self.header(to)?;
        let Some(header) =
            header.filter(|header| header.number <= self.live_state.read().head.number)
        else {
            let oldest = self.oldest_state_block();
            let head = self.live_state.read().head.number;
            return Err(StorageError::UnwindOutOfRange { to, oldest, head });
        };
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
        Ok(())
    }

    fn unwind_shards(&self, to: u64, hash: B256) -> Result<(), StorageError> {
        for shard in &self.shards {
            shard.unwind(to, hash)?;
            fail::fail_point!("unwind-shard-written", |_| Err(StorageError::Injected {
                point: "unwind-shard-written"
            }));
        }
        self.shards.iter().try_for_each(|shard| shard.env().sync())
    }
}

fn missing_block_error() -> StorageError {
    StorageError::corrupt("headers", "a block is missing")
}
