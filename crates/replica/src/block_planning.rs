//! Plans a leader's next block, and turns the executed block into a log entry.
//!
//! The caller creates a [`BlockBuildPlan`], executes its candidates, completes the diff, computes
//! the state root and seals the block. It repeats this with a smaller [`TxSelectionLimit`] while
//! [`BlockSizeLimits::reduced_selection_limit`] returns one.

mod instant_block;

use crate::{
    BlockProposer, ChainView, LocalBlockOptions, NextBlockOptions, ReplicaError, TestOverrides,
    TxPoolLockStage, UnappliedBlock,
    chain_view::{applied_index_or_zero, to_stored_diff},
    next_block_attributes::{BlockBuildTime, next_block_attributes},
    unapplied_blocks_above_head,
};
use alloy_consensus::{Header, Sealed, Transaction as _};
use alloy_eips::eip1559::{DEFAULT_ELASTICITY_MULTIPLIER, MIN_PROTOCOL_BASE_FEE};
use alloy_primitives::{B256, Bytes};
use blockraft_execution::{BlockAttributes, BlockBuildInput, BuiltBlock, next_block_header};
use blockraft_primitives::{
    BlockLogEntry, DroppedTransaction, PoolAdmissionId, ReplicatedSettings, StateDiff,
    StateReadError, StateReader, Transaction, TransactionDropReason, encode_state_diff,
    limits::{
        BLOCK_ENTRY_BYTES_MAX, BLOCK_EVENT_LOG_BYTES_MAX, BLOCK_TX_COUNT_MAX,
        RPC_BLOCK_RESPONSE_BYTES_MAX,
    },
    receipt_json_bytes_max, undo_empty_account_clearing, without_blob_sidecar,
};
use blockraft_txpool::{CandidateTxOrder, InFlightNonces, TxAdmissionRules};
use std::{
    collections::BTreeSet,
    sync::{Arc, OnceLock},
    time::Duration,
};

/// A leader's request to build a block.
#[derive(Clone, Debug)]
pub struct BlockBuildRequest {
    /// The hash of the head, or of the last of `unapplied_blocks`.
    pub parent_hash: B256,
    /// The block's timestamp, unless test RPC methods control the chain's clock.
    pub timestamp: u64,
    /// The leader's clock, in milliseconds since 1970.
    pub now_ms: u64,
    /// The leader and its term, which the block's extra data records.
    pub proposer: BlockProposer,
    /// The block options from the leader's command-line flags.
    pub local_options: LocalBlockOptions,
    /// The blocks that were proposed and not applied when the request was made, oldest first.
    pub unapplied_blocks: Vec<Arc<UnappliedBlock>>,
    /// The sender nonces that the unapplied blocks use.
    pub in_flight_nonces: Arc<InFlightNonces>,
    /// The execution time after which no further candidate transaction starts. `None` fills the
    /// block regardless of time.
    pub execution_time_max: Option<Duration>,
    /// The log index of the last test RPC command (such as `anvil_*`) that the leader had seen.
    pub last_dev_command_index: u64,
    /// The transactions of an instant block, which are not in the pool. See
    /// [`BlockBuildPlan::select_instant_batch`].
    pub instant_mining_batch: Option<Vec<Transaction>>,
}

impl BlockBuildRequest {
    /// Returns whether a failure of this build says nothing about the member's fitness to lead.
    pub fn is_failure_expected(&self, chain: &impl ChainView) -> bool {
        // After an instant build has failed, the batch is admitted. An ordinary build then reports
        // any persistent error.
        if self.instant_mining_batch.is_some() {
            return true;
        }

        let overrides = TestOverrides::read_locked(chain);
        if overrides.last_command_index() != self.last_dev_command_index {
            return true;
        }

        // Loading a saved state moves the head before its last step records the command's index,
        // and a loaded block may have taken the place of a proposed parent.
        if self.unapplied_blocks.is_empty() {
            overrides.head().hash() != self.parent_hash
        } else {
            overrides.controls().load_term.is_some()
        }
    }
}

/// The limit on the transactions that one build attempt selects from the pool.
#[derive(Clone, Copy, Debug)]
pub enum TxSelectionLimit {
    /// At most this number of transactions.
    First(usize),
    /// Select no transactions, and drop the given one from the pool, which exceeds the limits even
    /// when it is alone in a block.
    Without(PoolAdmissionId),
}

impl TxSelectionLimit {
    /// The limit of the first build attempt, which allows a full block.
    pub const FULL_BLOCK: Self = Self::First(BLOCK_TX_COUNT_MAX);
}

/// A built block that is ready to be proposed.
#[derive(Debug)]
pub struct BlockProposal {
    /// The block in the form on which the next block is built.
    pub block: Arc<UnappliedBlock>,
    /// The encoded log entry.
    pub encoded_entry: Bytes,
    /// The decoded log entry.
    pub block_entry: Box<BlockLogEntry>,
    /// Whether the block neither removes a transaction from the pool nor brings a waiting one
    /// closer to inclusion.
    pub is_empty: bool,
    overrides: TestOverrides,
}

impl BlockProposal {
    /// Returns the selection that keeps this block at its gas target, if it would otherwise price
    /// out its own senders for ever. EIP-1559 never lowers a base fee below 7 wei, so a fee of 0
    /// does not return. A block that a test mines on demand stays whole.
    pub fn selection_that_keeps_base_fee(
        &self,
        chain: &impl ChainView,
        request: &BlockBuildRequest,
    ) -> Option<TxSelectionLimit> {
        let header = &self.block.header;
        let base_fee = header.base_fee_per_gas.filter(|fee| *fee < MIN_PROTOCOL_BASE_FEE)?;
        let settings = chain.settings();
        let next_fee = settings.spec().next_base_fee(header).filter(|fee| *fee > base_fee)?;
        let options = NextBlockOptions::new(&settings, &request.local_options, &self.overrides);
        if !settings.spec().rules().mines_empty_blocks_for_waiting_txs
            || options.block_timing().mines_on_demand
            || !self.block.transactions.iter().any(|tx| tx.max_fee_per_gas() < next_fee.into())
        {
            return None;
        }

        let target = header.gas_limit / DEFAULT_ELASTICITY_MULTIPLIER;
        let receipts = &self.block_entry.receipts;
        let count = receipts.partition_point(|receipt| receipt.cumulative_gas_used <= target);
        (1..receipts.len()).contains(&count).then_some(TxSelectionLimit::First(count))
    }
}

/// The inputs of a new block, read from the chain at one log index.
#[derive(Debug)]
pub struct BlockBuildPlan<'a> {
    /// The number of the head. The block executes on its state and the changes of
    /// `unapplied_blocks`.
    pub head_number: u64,
    /// The blocks between the head and the new block, oldest first.
    pub unapplied_blocks: &'a [Arc<UnappliedBlock>],
    /// The index of the last entry that was applied when the candidates were selected.
    pub applied_log_index: u64,
    /// The overrides of test methods for this block.
    pub overrides: TestOverrides,
    settings: Arc<ReplicatedSettings>,
    parent: Sealed<Header>,
    attributes: BlockAttributes,
    /// The pool's sequence number of each candidate transaction.
    admission_ids: Vec<PoolAdmissionId>,
    candidates: Vec<Transaction>,
    /// Transactions that the block drops without executing them.
    dropped: Vec<(PoolAdmissionId, Transaction, TransactionDropReason)>,
    /// Whether a pooled transaction waits only for a lower base fee.
    waits_for_base_fee: bool,
}

impl<'a> BlockBuildPlan<'a> {
    /// Plans a new block: selects its candidate transactions from the pool, and its header
    /// attributes.
    pub fn new(
        chain: &impl ChainView,
        request: &'a BlockBuildRequest,
        limit: TxSelectionLimit,
    ) -> Result<Self, ReplicaError> {
        // The pool's lock keeps the head, the settings and the overrides at one log index.
        let pool = chain.pool_for_stage(TxPoolLockStage::SelectCandidates);
        let head = chain.head();
        let settings = chain.settings();
        let applied_log_index = applied_index_or_zero(chain);
        let unapplied_blocks =
            unapplied_blocks_above_head(&request.unapplied_blocks, &head, request.parent_hash)?;
        let parent = unapplied_blocks.last().map_or(&*head, |block| &block.header).clone();

        let overrides = TestOverrides::read(chain).after_blocks(unapplied_blocks.len());
        let attributes = next_block_attributes(
            chain,
            &request.local_options,
            &parent,
            &overrides,
            BlockBuildTime { timestamp: request.timestamp, now_ms: request.now_ms },
            request.proposer.to_extra_data(),
        );

        let spec = settings.spec();
        let in_flight = &*request.in_flight_nonces;
        let base_fee =
            next_block_header(spec, &parent, &attributes).base_fee_per_gas.unwrap_or(0).into();
        let count_max = match limit {
            TxSelectionLimit::First(count) => count,
            TxSelectionLimit::Without(_) => 0,
        };
        let priority = CandidateTxOrder::for_chain(spec, overrides.controls());
        let gas_max = attributes.gas_limit.max(parent.gas_limit);
        let selected =
            pool.candidates_after_in_flight(in_flight, priority, base_fee, count_max, gas_max);
        let waits_for_base_fee = pool.waits_for_base_fee(in_flight, base_fee);

        let mut dropped = Vec::new();
        if let TxSelectionLimit::Without(id) = limit
            && let Some(tx) = pool.get_by_admission_id(id)
        {
            dropped.push((id, tx.clone(), TransactionDropReason::Poison));
        }
        if let Some(rules) = TxAdmissionRules::for_new_hardfork(spec, &parent, attributes.timestamp)
        {
            for (id, tx) in pool.invalidated_by_hardfork(in_flight, &rules) {
                dropped.push((id, tx, TransactionDropReason::Invalid));
            }
        }
        drop(pool);

        let (admission_ids, candidates) = selected
            .into_iter()
            .map(|(id, tx)| (id, if tx.is_eip4844() { without_blob_sidecar(&tx) } else { tx }))
            .unzip();
        Ok(Self {
            head_number: head.number,
            unapplied_blocks,
            applied_log_index,
            overrides,
            settings,
            parent,
            attributes,
            admission_ids,
            candidates,
            dropped,
            waits_for_base_fee,
        })
    }

    /// Returns the chain spec, parent, attributes and candidates for executing the block.
    pub fn execution_input(&self) -> BlockBuildInput<'_> {
        let Self { settings, parent, attributes, candidates: candidate_transactions, .. } = self;
        BlockBuildInput { spec: settings.spec(), parent, attributes, candidate_transactions }
    }

    /// Returns the pool's sequence number of each candidate transaction.
    pub fn admission_ids(&self) -> &[PoolAdmissionId] {
        &self.admission_ids
    }

    /// Removes candidate transactions from the planned block before execution. With a `reason` the
    /// block drops them; otherwise they stay in the pool.
    pub fn exclude_candidates(
        &mut self,
        is_excluded: impl Fn(&Transaction) -> bool,
        reason: Option<TransactionDropReason>,
    ) {
        let all = self.admission_ids.drain(..).zip(self.candidates.drain(..));
        let (excluded, kept): (Vec<_>, Vec<_>) = all.partition(|(_, tx)| is_excluded(tx));
        (self.admission_ids, self.candidates) = kept.into_iter().unzip();
        self.dropped.extend(excluded.into_iter().filter_map(|(id, tx)| Some((id, tx, reason?))));
    }

    /// Returns the block's whole diff as the chain stores it: the edits of test methods, then the
    /// `executed` changes on `state`.
    pub fn complete_diff(
        &self,
        chain: &impl ChainView,
        mut executed: StateDiff,
        state: &impl StateReader,
    ) -> Result<StateDiff, StateReadError> {
        if self.settings.spec().rules().keeps_empty_accounts {
            undo_empty_account_clearing(&mut executed, state)?;
        }
        let diff = match self.overrides.account_edits()? {
            Some(edits) => edits.merged_with_later(&executed),
            None => executed,
        };
        to_stored_diff(chain, diff, state)
    }

    /// Encodes the log entry of an executed block. Its diff must be complete, and `state_root` the
    /// root after it.
    pub fn seal(self, built: BuiltBlock, state_root: B256) -> BlockProposal {
        let BuiltBlock {
            mut header, included_indices, transactions, receipts, access_list, ..
        } = built;
        header.state_root = state_root;

        let failed = built.dropped_transactions.iter();
        let failed =
            failed.map(|&(at, reason)| (self.admission_ids[at], &self.candidates[at], reason));
        let planned =
            self.dropped.iter().map(|(admission_id, tx, reason)| (*admission_id, tx, *reason));
        let mut seen = BTreeSet::new();
        let mut dropped = Vec::new();
        let mut dropped_transactions = Vec::new();
        for (admission_id, tx, reason) in failed.chain(planned) {
            let is_new = seen.insert(admission_id);
            if is_new {
                dropped.push(DroppedTransaction { admission_id, reason });
                dropped_transactions.push(tx.clone());
            }
        }
        let is_empty = included_indices.is_empty()
            && dropped.is_empty()
            && !self.helps_waiting_transaction(&header);

        let diff = Arc::new(built.diff);
        let block = Arc::new(UnappliedBlock {
            header: Sealed::new(header.clone()),
            transactions,
            dropped_transactions,
            diff: diff.clone(),
            diff_index: OnceLock::new(),
        });
        let block_entry = Box::new(BlockLogEntry {
            header,
            transactions: included_indices.iter().map(|at| self.admission_ids[*at]).collect(),
            dropped_transactions: dropped,
            receipts,
            diff,
            pool_log_index: self.applied_log_index,
            legacy_subtrie_roots: Bytes::new(),
            access_list,
        });
        debug_assert!(names_each_id_once(&block_entry), "a built block names each id once");
        debug_assert_eq!(
            block_entry.receipts.len(),
            block_entry.transactions.len(),
            "a built block has one receipt per included transaction"
        );
        let encoded_entry = block_entry.encode_entry();
        BlockProposal { block, encoded_entry, block_entry, is_empty, overrides: self.overrides }
    }

    /// Returns whether an empty block brings a waiting transaction closer to inclusion. Fees and
    /// the gas limit change only with blocks, so a chain without empty blocks would keep such a
    /// transaction waiting forever.
    fn helps_waiting_transaction(&self, header: &Header) -> bool {
        let spec = self.settings.spec();
        if !spec.rules().mines_empty_blocks_for_waiting_txs {
            return false;
        }
        let parent = Sealed::new_unchecked(header.clone(), B256::ZERO);
        let next = next_block_header(spec, &parent, &self.attributes);
        let base_fee_falls = next.base_fee_per_gas < header.base_fee_per_gas;
        let blob_fee = spec.blob_params(header.timestamp).and_then(|blobs| header.blob_fee(blobs));
        // A high base fee keeps the blob fee from falling (EIP-7918).
        let blob_fee_falls = next.excess_blob_gas < header.excess_blob_gas || base_fee_falls;
        let is_helped = |tx: &Transaction| {
            (blob_fee_falls && tx.max_fee_per_blob_gas().is_some_and(|cap| Some(cap) < blob_fee))
                || (next.gas_limit > header.gas_limit && tx.gas_limit() > header.gas_limit)
        };
        (base_fee_falls && self.waits_for_base_fee) || self.candidates.iter().any(is_helped)
    }
}

/// The size limits of a block, beyond its gas limit.
#[derive(Clone, Copy, Debug)]
pub struct BlockSizeLimits {
    /// The longest log entry that other members accept, in bytes.
    pub entry_bytes_max: usize,
    /// The longest JSON of a block's receipts that clients can fetch, in bytes.
    pub receipts_bytes_max: usize,
}

impl Default for BlockSizeLimits {
    fn default() -> Self {
        Self {
            entry_bytes_max: BLOCK_ENTRY_BYTES_MAX,
            receipts_bytes_max: RPC_BLOCK_RESPONSE_BYTES_MAX,
        }
    }
}

impl BlockSizeLimits {
    /// Returns the smaller transaction selection with which an oversized block is built again, or
    /// `None` if the block may be proposed.
    pub fn reduced_selection_limit(&self, proposal: &BlockProposal) -> Option<TxSelectionLimit> {
        let BlockLogEntry { receipts, transactions, .. } = &*proposal.block_entry;
        let logs = receipts.iter().flat_map(|receipt| &receipt.logs);
        let log_bytes = logs.map(|log| log.data.data.len() + 32 * log.data.topics().len());
        let receipts_bytes: usize = receipts.iter().map(receipt_json_bytes_max).sum();
        let fits = self.fits_entry(proposal)
            && log_bytes.sum::<usize>() <= BLOCK_EVENT_LOG_BYTES_MAX
            // A transaction is never dropped only because its receipt is large.
            && (receipts.len() <= 1 || receipts_bytes <= self.receipts_bytes_max);
        if fits {
            return None;
        }

        match transactions[..] {
            [] => None,
            [only] => Some(TxSelectionLimit::Without(only)),
            [..] => Some(TxSelectionLimit::First(transactions.len() / 2)),
        }
    }

    /// Returns whether the log entry of a block is short enough. Edits by test methods
    /// cannot be left out of a block, so large ones still leave room for transactions, which would
    /// otherwise be dropped as too large for any block.
    fn fits_entry(&self, proposal: &BlockProposal) -> bool {
        let bytes = proposal.encoded_entry.len();
        if bytes <= self.entry_bytes_max {
            return true;
        }

        let Ok(Some(edits)) = proposal.overrides.account_edits() else { return false };
        bytes <= encode_state_diff(&edits).len() + self.entry_bytes_max / 8
    }
}

/// Returns whether no transaction is included or dropped twice, or both included and dropped.
fn names_each_id_once(entry: &BlockLogEntry) -> bool {
    let dropped = entry.dropped_transactions.iter().map(|dropped| &dropped.admission_id);
    let mut seen = BTreeSet::new();
    entry.transactions.iter().chain(dropped).all(|id| seen.insert(id))
}
