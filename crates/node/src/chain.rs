//! This node's chain: the store, the trie and the pool, to which the `replica` crate's decisions
//! are applied.
//!
//! [`Chain`] applies log entries in log order. [`HeadTrie`] keeps the state trie, which may be some
//! blocks ahead on a leader. [`BlockBuilder`] executes the blocks that the leader plans.

pub(crate) mod application;
pub(crate) mod donor;
pub(crate) mod gap;
pub(crate) mod own_entries;
pub(crate) mod persister;
pub(crate) mod read_only;
pub(crate) mod trie;

use crate::{
    chain::own_entries::OwnEntries,
    error::NodeError,
    observe::{shared_work::SharedWorkTotals, timeline::Timelines},
    peers::deadline::PendingWrites,
};
use alloy_primitives::{Address, B256, U256};
use blockraft_api::{BadBlocks, HeadChange, HeadHistory, TxTimeline};
use blockraft_membership::Journal;
use blockraft_primitives::{
    AccountProof, BlockTiming, Finality, NodeId, StateDiff, StateError, Transaction,
};
use blockraft_replica::{LocalOptions, NextBlockContext, PayloadStore};
use blockraft_scheduler::PartitionId;
use blockraft_storage::{StorageError, Store, transfer::Staged};
use blockraft_txpool::{Pool, PrecheckedBatch};
use blockraft_upstream::Base;
use parking_lot::{Mutex, RwLock};
use std::sync::Arc;
use tokio::sync::{broadcast, watch};

pub(crate) use build::{BlockBuilder, BlockOptions, ParentAccess};
pub(crate) use contracts::missing_contracts;
pub(crate) use mode::ChainMode;
pub(crate) use replay::ReplayError;
pub(crate) use trie::HeadTrie;

use divergence::Divergence;
use pool_threads::PoolThreads;
use read_ahead::ReadAhead;

/// This member's replicated state machine: the store, the state trie and the transaction pool, to
/// which committed log entries are applied.
pub(crate) struct Chain {
    pub(crate) store: Store,
    pub(crate) pool: Arc<RwLock<Pool>>,
    pool_threads: Option<PoolThreads>,
    /// This node's block-building options, which the replicated settings override.
    pub(crate) local: LocalOptions,
    /// Broadcasts each block that is added to or removed from the canonical chain.
    pub(crate) heads: broadcast::Sender<HeadChange>,
    /// The recent changes of the head, for subscriptions that continue here after a failover.
    pub(crate) head_history: HeadHistory,
    /// Broadcasts the pool's transactions that became executable with an `Admit` entry.
    pub(crate) pending: broadcast::Sender<Arc<[Transaction]>>,
    /// The safe and finalized blocks of the last forkchoice update.
    pub(crate) finality: watch::Sender<Finality>,
    /// Counters of the work that this node has done for other members.
    pub(crate) shared_work: SharedWorkTotals,
    /// Payloads and build requests received from a consensus client, as recorded in the log.
    pub(crate) named: Mutex<PayloadStore>,
    /// Payloads that this member found invalid.
    pub(crate) bad_blocks: Arc<BadBlocks>,
    /// Timestamps of the processing stages of recent blocks and their transactions.
    pub(crate) timelines: Timelines,
    /// Entries that this node proposed as leader and has not applied yet.
    pub(crate) own_entries: OwnEntries,
    /// Writes with a deadline that this node accepted as leader and has not applied yet.
    pub(crate) pending_writes: PendingWrites,
    /// The chain head after each of the most recent log entries. No other lock is acquired while
    /// this one is held.
    pub(crate) journal: Mutex<Journal>,
    pub(crate) trie: HeadTrie,
    pub(crate) divergence: Divergence,
    pub(crate) read_ahead: ReadAhead,
    /// Access to the upstream chain's state, if this chain is a fork.
    base: RwLock<Option<Base>>,
    /// The upstream state that the next `Restart` command switches the fork to.
    pub(crate) next_base: Mutex<Option<Base>>,
}

/// Opens the state machine and the block builder on a store. Loads the trie, checks
/// it against the head, and loads the pool.
pub(crate) fn open(
    store: Store,
    options: BlockOptions,
    trie_memory_bytes: usize,
) -> Result<(Arc<Chain>, Arc<BlockBuilder>), NodeError> {
    contracts::warn_of_missing(&store)?;
    let workers = Arc::new(build::workers(options.threads)?);
    let trie = HeadTrie::open(store.clone(), workers.clone(), trie_memory_bytes)?;
    let chain = Arc::new(Chain {
        pool: Arc::default(),
        pool_threads: PoolThreads::start(workers.current_num_threads())?,
        local: options.local,
        heads: broadcast::channel(1024).0,
        head_history: HeadHistory::new(&store),
        pending: broadcast::channel(16 * 1024).0,
        shared_work: SharedWorkTotals::default(),
        finality: watch::Sender::new(store.finality()),
        named: Mutex::default(),
        bad_blocks: Arc::default(),
        timelines: Timelines::new(),
        own_entries: OwnEntries::default(),
        pending_writes: PendingWrites::default(),
        journal: Mutex::default(),
        trie,
        divergence: Divergence::new(store.clone()),
        read_ahead: ReadAhead::default(),
        base: RwLock::default(),
        next_base: Mutex::default(),
        store,
    });
    *chain.pool.write() = chain.stored_pool()?;
    let builder = Arc::new(BlockBuilder::new(chain.clone(), workers));
    Ok((chain, builder))
}

impl Chain {
    /// Returns the options of the block that follows the head.
    pub(crate) fn next_block(&self) -> NextBlockContext {
        NextBlockContext::of(self, &self.local)
    }

    /// Returns the intervals between the blocks that this node builds.
    pub(crate) fn timing(&self) -> BlockTiming {
        self.next_block().timing()
    }

    /// Returns when a transaction of a recent block passed each stage, as this node observed it.
    pub(crate) fn timeline(
        &self,
        transaction: B256,
        node_id: NodeId,
    ) -> Result<Option<TxTimeline>, StorageError> {
        let Some(location) = self.store.transaction(&transaction)? else { return Ok(None) };
        let Some(block) = self.store.block(location.block)? else { return Ok(None) };
        let Some(tx) = block.transactions.get(location.index) else { return Ok(None) };
        let partition = PartitionId::of(tx.signer());
        let found = self.timelines.find(&block.hash(), location.index, partition, node_id);
        Ok(found.map(|timeline| TxTimeline {
            transaction_hash: transaction,
            shard: Some(self.store.shard_of(partition.0) as u64),
            state_root: Some(block.header.state_root),
            ..timeline
        }))
    }

    /// Checks a batch against pool and state before it is proposed.
    pub(crate) fn precheck(
        &self,
        transactions: Vec<Transaction>,
    ) -> Result<PrecheckedBatch, StateError> {
        self.read_ahead.senders(&transactions);
        blockraft_replica::precheck(self, transactions)
    }

    /// Returns for each transaction whether it is in the pool or in a block.
    pub(crate) fn are_known(&self, transactions: &[Transaction]) -> Vec<bool> {
        self.read_ahead.senders(transactions);
        blockraft_replica::are_known(self, transactions)
    }

    /// Loads the pool that was stored with the applied position.
    fn stored_pool(&self) -> Result<Pool, NodeError> {
        Ok(blockraft_replica::restore_pool(self, self.store.pool_records()?)?)
    }

    /// Proves an account and some of its slots at a block (EIP-1186).
    pub(crate) fn prove(
        &self,
        number: u64,
        address: Address,
        slots: &[U256],
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<AccountProof, NodeError> {
        let edits = self.store.development().edits_on(number).map(|edits| edits.diff());
        let proof = self.trie.prove(number, edits.as_deref(), address, slots, is_cancelled);
        proof.inspect_err(|error| self.divergence.check(error, None))
    }

    /// Returns the state root that results from applying `changes` to the state of block `number`.
    pub(crate) fn simulated_root(
        &self,
        number: u64,
        changes: &StateDiff,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<B256, NodeError> {
        let edits = self.store.development().edits_on(number).map(|edits| edits.diff());
        let edited = edits.map(|edits| edits.followed_by(changes));
        let root =
            self.trie.simulated_root(number, edited.as_ref().unwrap_or(changes), is_cancelled);
        root.inspect_err(|error| self.divergence.check(error, None))
    }

    /// Installs a state snapshot from another member, replacing the local state, and notifies
    /// subscribers of the changes.
    pub(crate) fn install(&self, staged: Staged) -> Result<(), NodeError> {
        let mut trie = self.trie.lock();
        let mut pool = self.pool.write();
        let from = self.store.head().number;
        self.install_with_base(staged)?;
        self.finality.send_replace(self.store.finality());
        self.trie.reopen(&mut trie)?;
        let before = std::mem::replace(&mut *pool, self.stored_pool()?);
        let to = self.store.head().number;
        tracing::info!(block = to, "snapshot installed");
        let executable = pool.content().into_values().flat_map(|sender| sender.executable);
        let arrived: Arc<[Transaction]> =
            executable.filter(|tx| before.by_hash(tx.tx_hash()).is_none()).collect();
        // Sending fails only if there are no subscribers.
        if !arrived.is_empty() {
            let _ = self.pending.send(arrived);
        }
        self.head_history.record_transfer(&self.store, from);
        if to > from {
            let _ = self.heads.send(HeadChange::Jumped { from, to });
        }
        Ok(())
    }
}

impl std::fmt::Debug for Chain {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Chain").field("head", &self.store.head().number).finish_non_exhaustive()
    }
}

mod apply;
mod build;
mod capacity;
mod contracts;
mod divergence;
mod fork;
mod journal;
mod listed;
mod mode;
mod payload;
mod pool_threads;
mod prefetch;
mod read_ahead;
mod replay;
mod settings;
mod staged_block;
#[cfg(test)]
pub(crate) mod tests;
mod units;
mod view;
mod witness;
mod wrong_root;
