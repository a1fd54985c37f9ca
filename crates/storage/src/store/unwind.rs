//! Unwinds blocks from the tip of the chain.
//!
//! Blocks that are not yet persisted are only removed from memory. Otherwise the queue is persisted
//! first, then the chain is truncated durably with the new position, and finally the shards are
//! unwound. After a crash in between, opening the directory unwinds the shards that are ahead of
//! the chain.

use crate::{
    AppliedStep, HistoryVersion, StorageError, Store,
    chain::ChainMeta,
    store::{database::Database, persist::net_pool_effects},
};
use alloy_primitives::B256;
use std::sync::Arc;

impl Store {
    /// Returns the number of unwinds since the store was opened. An unwind is counted before it
    /// changes anything.
    pub fn unwind_count(&self) -> usize {
        self.database().unwinds.count()
    }

    /// Returns a value that changes whenever stored states may be replaced: by an unwind, a reset
    /// or a state transfer.
    pub fn history_version(&self) -> HistoryVersion {
        let database = self.database();
        HistoryVersion { generation: database.generation.number, unwinds: database.unwinds.count() }
    }

    /// Returns the lowest block that the chain was unwound to since [`Self::unwind_count`] returned
    /// `count`. The blocks above it were replaced, even if the new ones have the same hashes.
    pub fn unwound_since(&self, count: usize) -> Option<u64> {
        self.database().unwinds.lowest_since(count)
    }
}

impl Database {
    /// Unwinds to block `to` and applies `step`. See [`crate::Store::unwind`].
    pub(crate) fn unwind(&self, to: u64, step: AppliedStep) -> Result<(), StorageError> {
        let _writer = self.writer.lock();
        if to >= self.durable.read().head.0 {
            return self.unwind_in_memory(to, &step);
        }
        self.wait_for_log(&step)?;
        while !self.live.read().queue.is_empty() {
            self.persist_locked()?;
        }
        let durable = self.durable.read().clone();
        let oldest = self.oldest_state();
        if to < oldest || to > durable.head.0 {
            let head = durable.head.0;
            return Err(StorageError::Unwind { to, oldest, head });
        }
        let header = self.chain.header(to)?.ok_or_else(missing_block)?;
        let hash = header.hash();
        let applied = step.applied.clone();
        let development = step.development.clone();
        let steps = [Arc::new(step)];
        let effects = net_pool_effects(&steps, durable.applied.next_admission);
        let meta = ChainMeta { head: (to, hash), applied: applied.clone(), ..durable };

        self.unwinds.push(to);
        {
            let mut live = self.live.write();
            live.head = header.into();
            live.applied = applied;
        }
        self.recent.write().truncate(to);
        self.chain.truncate(&effects, development.as_deref(), &meta)?;
        fail::fail_point!("unwind-chain-written", |_| Err(StorageError::Injected {
            point: "unwind-chain-written"
        }));
        self.unwind_shards(to, hash)?;
        *self.durable.write() = meta;
        Ok(())
    }

    /// Unwinds blocks that are not yet persisted. The steps queued since the first of them are
    /// merged with `step` into one, so that they are persisted atomically.
    fn unwind_in_memory(&self, to: u64, step: &AppliedStep) -> Result<(), StorageError> {
        let header = self.header(to)?;
        let Some(header) = header.filter(|header| header.number <= self.live.read().head.number)
        else {
            let oldest = self.oldest_state();
            let head = self.live.read().head.number;
            return Err(StorageError::Unwind { to, oldest, head });
        };
        self.unwinds.push(to);
        let mut live = self.live.write();
        let is_unwound = |step: &Arc<AppliedStep>| {
            step.block.as_ref().is_some_and(|committed| committed.block.number() > to)
        };
        let first = live.queue.iter().position(is_unwound).unwrap_or(live.queue.len());
        let unwound: Vec<Arc<AppliedStep>> = live.queue.drain(first..).collect();
        let mut merged = AppliedStep::blank(step.applied.clone());
        for step in unwound.iter().map(|step| &**step).chain([step]) {
            merged.pool.extend(step.pool.iter().cloned());
            merged.settings = step.settings.clone().or(merged.settings);
            merged.development = step.development.clone().or(merged.development);
        }
        let blocks = || unwound.iter().filter_map(|step| step.block.as_ref());
        live.backlog.blocks -= blocks().count();
        live.backlog.keys -= blocks().map(|block| block.diff.key_count()).sum::<usize>();
        live.head = header.into();
        live.applied = merged.applied.clone();
        live.queue.push_back(Arc::new(merged));
        drop(live);
        self.recent.write().truncate(to);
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

fn missing_block() -> StorageError {
    StorageError::corrupt("headers", "a block is missing")
}
