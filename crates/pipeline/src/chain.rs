//! This member's chain: the store, the trie and the pool that all steps share, with the caches and
//! checks that depend on them.

pub(crate) mod audit_budget;
pub(crate) mod chain_view_adapter;
pub(crate) mod execution_audit;
pub(crate) mod external_block_rules;
pub(crate) mod fault_injection;
pub(crate) mod head_journal;
mod lock_order;
pub(crate) mod proposed_entry_cache;
pub(crate) mod settings_logging;
pub(crate) mod state_divergence;
pub(crate) mod system_contracts;
pub(crate) mod visible_position;
pub(crate) mod witness;

pub use execution_audit::{AuditSkipReason, BlockAuditJob, ExecutionAudit, ExecutionAuditMode};
pub use external_block_rules::{post_merge_spec, spec_for_external_block};
pub use system_contracts::missing_system_contracts;
pub use visible_position::startup_visible_position;

use crate::{
    error::ChainError,
    full_disk::FullDiskWait,
    observe::{block_timeline::TxLifecycleRecorder, remote_work_totals::WorkForPeersTotals},
    peers::request_deadline::InFlightLeaderWrites,
    threads::block_threads::BlockThreadPool,
};
use alloy_primitives::{Address, B256, U256};
use blockraft_api::{BadBlockCache, HeadHistory, TxTimeline, VisibleLogPosition};
use blockraft_membership::AppliedHeadHistory;
use blockraft_primitives::{
    AccountProof, BlockTiming, FinalityHashes, NodeId, StateDiff, Transaction,
};
use blockraft_replica::{
    BaseFeeHistory, LocalBlockOptions, NextBlockOptions, SubmittedPayloadStore, TestOverrides,
};
use blockraft_scheduler::AccountPartitionId;
use blockraft_storage::{StorageError, Store, state_transfer::StagedGeneration};
use blockraft_txpool::TransactionPool;
use blockraft_upstream::ForkBackend;
use parking_lot::{Mutex, RwLock};
use proposed_entry_cache::ProposedEntryCache;
use state_divergence::StateDivergenceReporter;
use std::sync::Arc;
use tokio::sync::{broadcast, watch};
use visible_position::applied_visible_position;

use crate::state_root::HeadStateTrie;

/// This member's replicated state machine: the store, the state trie and the transaction pool, to
/// which committed log entries are applied. `chain/lock_order.rs` gives access to these three.
pub struct ReplicatedChain {
    /// This member's store.
    store: Store,
    /// The replicated pool. Only log entries change it.
    pool: Arc<RwLock<TransactionPool>>,
    /// The threads that execute blocks and compute their roots. Sender recovery uses a different
    /// pool, so that neither queues behind the other.
    pub workers: Arc<BlockThreadPool>,
    /// This node's block-building options, which the replicated settings override.
    pub local_options: LocalBlockOptions,
    /// The recent changes of the head, and the broadcast of new ones.
    pub head_history: Arc<HeadHistory>,
    /// The entries that clients may have seen. It advances before an entry changes anything.
    pub visible_position: Mutex<VisibleLogPosition>,
    /// Broadcasts the pool's transactions that became executable with an `Admit` entry.
    pub pending_transactions: broadcast::Sender<Arc<[Transaction]>>,
    /// The safe and finalized blocks of the last forkchoice update.
    pub finality: watch::Sender<FinalityHashes>,
    /// Counters of the work that this node has done for other members.
    pub shared_work: WorkForPeersTotals,
    /// Payloads and build requests received from a consensus client, as recorded in the log.
    pub submitted_payloads: Mutex<SubmittedPayloadStore>,
    /// Payloads that this member found invalid.
    pub bad_blocks: Arc<BadBlockCache>,
    /// Timestamps of the processing stages of recent blocks and their transactions.
    pub timelines: TxLifecycleRecorder,
    /// Entries that this node proposed as leader and has not applied yet.
    pub(crate) proposed_entries: ProposedEntryCache,
    /// Writes with a deadline that this node accepted as leader and has not applied yet.
    pub pending_writes: InFlightLeaderWrites,
    /// The chain head after each of the most recent log entries. No other lock is acquired while
    /// this one is held.
    pub head_journal: Mutex<AppliedHeadHistory>,
    /// The levels of the base fee after recent blocks.
    pub(crate) base_fee_history: Mutex<BaseFeeHistory>,
    /// The state trie, which may be some blocks ahead on a leader.
    trie: HeadStateTrie,
    /// Stops the node once its state is found to differ from the chain's.
    pub divergence: StateDivergenceReporter,
    /// Pauses the writes of an entry while the disk is full.
    pub full_disk: Arc<FullDiskWait>,
    /// Selects applied blocks to compare with serial execution.
    pub audit: ExecutionAudit,
    /// Access to the upstream chain's state, if this chain is a fork.
    pub(crate) fork_backend: RwLock<Option<ForkBackend>>,
    /// The upstream state that the next `Restart` command switches the fork to.
    pub next_fork_backend: Mutex<Option<ForkBackend>>,
}

/// The options of this member's chain.
#[derive(Clone, Copy, Debug, Default)]
pub struct ChainOptions {
    /// The block time and the fee recipient, unless they are set for all members.
    pub local: LocalBlockOptions,
    /// Number of block threads. Defaults to the number of cores.
    pub threads: Option<usize>,
}

/// Opens the state machine on a store. Loads the trie, checks it against the head, and loads the
/// pool.
pub fn open_chain(
    store: Store,
    options: ChainOptions,
    trie_memory_bytes: usize,
) -> Result<Arc<ReplicatedChain>, ChainError> {
    system_contracts::warn_of_missing_system_contracts(&store)?;
    let thread_count =
        options.threads.unwrap_or_else(|| blockraft_storage::ResourceBudget::current().cores);
    let workers = Arc::new(BlockThreadPool::start(thread_count)?);
    let full_disk = Arc::new(FullDiskWait::default());
    let trie =
        HeadStateTrie::open(store.clone(), workers.clone(), full_disk.clone(), trie_memory_bytes)?;
    let chain = Arc::new(ReplicatedChain {
        pool: Arc::default(),
        local_options: options.local,
        head_history: Arc::new(HeadHistory::new(&store)),
        visible_position: Mutex::new(startup_visible_position(&store)),
        pending_transactions: broadcast::channel(16 * 1024).0,
        shared_work: WorkForPeersTotals::default(),
        finality: watch::Sender::new(store.finality()),
        submitted_payloads: Mutex::default(),
        bad_blocks: Arc::default(),
        timelines: TxLifecycleRecorder::new(),
        proposed_entries: ProposedEntryCache::default(),
        pending_writes: InFlightLeaderWrites::default(),
        head_journal: Mutex::default(),
        base_fee_history: Mutex::default(),
        trie,
        workers,
        divergence: StateDivergenceReporter::new(store.clone()),
        full_disk,
        audit: ExecutionAudit::default(),
        fork_backend: RwLock::default(),
        next_fork_backend: Mutex::default(),
        store,
    });
    *chain.pool.write() = chain.load_stored_pool()?;
    chain.restart_base_fee_history();
    Ok(chain)
}

impl ReplicatedChain {
    /// Returns the options of the block that follows the head.
    pub fn next_block_context(&self) -> NextBlockOptions {
        NextBlockOptions::new(
            &self.store.settings(),
            &self.local_options,
            &TestOverrides::read(self),
        )
    }

    /// Returns the intervals between the blocks that this node builds.
    pub fn block_timing(&self) -> BlockTiming {
        self.next_block_context().block_timing()
    }

    /// Returns when a transaction of a recent block passed each stage, as this node observed it.
    pub fn transaction_timeline(
        &self,
        transaction: B256,
        node_id: NodeId,
    ) -> Result<Option<TxTimeline>, StorageError> {
        let Some(location) = self.store.transaction_location(&transaction)? else {
            return Ok(None);
        };
        let Some(block) = self.store.block(location.block)? else { return Ok(None) };
        let Some(tx) = block.transactions.get(location.index) else { return Ok(None) };
        let partition = AccountPartitionId::of_address(tx.signer());
        let found =
            self.timelines.transaction_timeline(&block.hash(), location.index, partition, node_id);
        Ok(found.map(|timeline| TxTimeline {
            transaction_hash: transaction,
            shard: Some(self.store.shard_of_partition(partition.0) as u64),
            state_root: Some(block.header.state_root),
            ..timeline
        }))
    }

    /// Starts the history of the base fee at the head, whose ancestors it has not recorded.
    pub(crate) fn restart_base_fee_history(&self) {
        let history = BaseFeeHistory::starting_at_head(self);
        *self.base_fee_history.lock() = history;
    }

    /// Proves an account and some of its slots (EIP-1186) in the state that a block's header
    /// commits to, with `changes` on top.
    pub fn prove_account(
        &self,
        number: u64,
        changes: Option<&StateDiff>,
        address: Address,
        slots: &[U256],
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<AccountProof, ChainError> {
        let proof = self.trie.prove_account(number, changes, address, slots, is_cancelled);
        proof.inspect_err(|error| self.divergence.report_if_wrong_state(error, None))
    }

    /// Returns the state root that results from applying `changes` to the state of block `number`.
    pub fn simulated_state_root(
        &self,
        number: u64,
        changes: &StateDiff,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<B256, ChainError> {
        let edits = self
            .store
            .development_state()
            .account_edits_at_block(number)?
            .map(|edits| edits.merged_diff());
        let edited = edits.map(|edits| edits.merged_with_later(changes));
        let root = self.trie.simulated_state_root(
            number,
            edited.as_ref().unwrap_or(changes),
            is_cancelled,
        );
        root.inspect_err(|error| self.divergence.report_if_wrong_state(error, None))
    }

    /// Installs a state snapshot from another member, replacing the local state, and notifies
    /// subscribers of the changes.
    pub(crate) fn install_snapshot(&self, staged: StagedGeneration) -> Result<(), ChainError> {
        let mut trie = self.trie.lock();
        let mut pool = self.write_pool_after(&trie);
        let _replacement = self.head_history.begin_replacement();
        *self.visible_position.lock() = applied_visible_position(staged.store());
        self.install_store_and_fork_backend(staged)?;
        self.restart_base_fee_history();
        self.finality.send_replace(self.store.finality());
        let before = std::mem::replace(&mut *pool, self.load_stored_pool()?);
        let executable = pool.content().into_values().flat_map(|sender| sender.executable);
        let arrived: Arc<[Transaction]> =
            executable.filter(|tx| before.get_by_hash(tx.tx_hash()).is_none()).collect();
        drop(pool);

        self.trie.reopen(&mut trie)?;
        tracing::info!(block = self.store.head_number(), "snapshot installed");
        // Sending fails only if there are no subscribers.
        if !arrived.is_empty() {
            let _ = self.pending_transactions.send(arrived);
        }
        self.head_history.record_state_transfer(&self.store);
        Ok(())
    }
}

impl std::fmt::Debug for ReplicatedChain {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ReplicatedChain")
            .field("head", &self.store.head().number)
            .finish_non_exhaustive()
    }
}
