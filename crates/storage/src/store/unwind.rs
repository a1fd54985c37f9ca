//! Taking blocks back from the end of the chain.
//!
//! Blocks that are not on disk yet only leave memory. Else the order is: everything queued goes to disk; then the chain goes back, durably and with the new position;
//! then the shards, which are ahead of the chain until then. A crash in between is what opening heals:
//! it takes shards back that are ahead.

use crate::{
    AppliedStep, StorageError,
    chain::ChainMeta,
    store::{database::Database, persist::net_pool_effects},
};
use alloy_primitives::B256;
use blockraft_primitives::StateError;
use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

/// The heights that the chain went back to, oldest first: a view of a block that is no more says so.
#[derive(Debug, Default)]
pub(crate) struct Unwinds {
    count: AtomicUsize,
    heights: parking_lot::RwLock<Vec<u64>>,
}

impl Unwinds {
    /// How many there were.
    pub(crate) fn count(&self) -> usize {
        self.count.load(Ordering::Acquire)
    }

    fn push(&self, to: u64) {
        let mut heights = self.heights.write();
        heights.push(to);
        self.count.store(heights.len(), Ordering::Release);
    }

    /// Whether block `number`, which was there after the first `since` unwinds, is there still.
    pub(crate) fn check(&self, since: usize, number: u64) -> Result<(), StateError> {
        if self.count() == since || self.heights.read()[since..].iter().all(|to| *to >= number) {
            return Ok(());
        }
        Err(StateError::UnknownBlock(number))
    }
}

impl Database {
    /// See [`crate::Store::unwind`].
    pub(crate) fn unwind(&self, to: u64, step: AppliedStep) -> Result<(), StorageError> {
        let _writer = self.writer.lock();
        if to >= self.durable.read().head.0 {
            return self.unwind_in_memory(to, &step);
        }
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
        let (applied, development) = (step.applied.clone(), step.development.clone());
        let steps = [Arc::new(step)];
        let effects = net_pool_effects(&steps, durable.applied.next_admission);
        let last = durable.head.0;
        let meta = ChainMeta { head: (to, hash), applied: applied.clone(), ..durable };

        self.unwinds.push(to);
        {
            let mut live = self.live.write();
            live.head = header;
            live.applied = applied;
        }
        self.recent.write().truncate(to);
        self.chain.truncate(last, &effects, development.as_deref(), &meta)?;
        fail::fail_point!("unwind-chain-written", |_| Err(StorageError::Injected {
            point: "unwind-chain-written"
        }));
        self.unwind_shards(to, hash)?;
        *self.durable.write() = meta;
        Ok(())
    }

    /// Takes back blocks that are not on disk. What was queued since the first of them becomes one step with this one: half of
    /// it must never be on disk alone.
    fn unwind_in_memory(&self, to: u64, step: &AppliedStep) -> Result<(), StorageError> {
        let header = self.header(to)?;
        let Some(header) = header.filter(|header| header.number <= self.live.read().head.number)
        else {
            let (oldest, head) = (self.oldest_state(), self.live.read().head.number);
            return Err(StorageError::Unwind { to, oldest, head });
        };
        self.unwinds.push(to);
        let mut live = self.live.write();
        let is_gone = |step: &Arc<AppliedStep>| {
            step.block.as_ref().is_some_and(|committed| committed.block.number() > to)
        };
        let first = live.queue.iter().position(is_gone).unwrap_or(live.queue.len());
        let gone: Vec<Arc<AppliedStep>> = live.queue.drain(first..).collect();
        let mut merged = AppliedStep::blank(step.applied.clone());
        for step in gone.iter().map(|step| &**step).chain([step]) {
            merged.pool.extend(step.pool.iter().cloned());
            merged.settings = step.settings.clone().or(merged.settings);
            merged.development = step.development.clone().or(merged.development);
        }
        let blocks = || gone.iter().filter_map(|step| step.block.as_ref());
        live.backlog.blocks -= blocks().count();
        live.backlog.keys -= blocks().map(|block| block.diff.key_count()).sum::<usize>();
        live.head = header;
        live.applied = merged.applied.clone();
        live.queue.push_back(Arc::new(merged));
        drop(live);
        self.recent.write().truncate(to);
        blocks().for_each(|block| self.overlay.take_back(to, &block.diff));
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
