//! Extends the pending state with newly admitted transactions, without executing the earlier ones
//! again.
//!
//! The new transactions run as a block of their own, with the same header, on the pending state.
//! That equals a new build if they would come last in it, if they fit, and if repeating the block's
//! system calls changes nothing. Otherwise the block is rebuilt.

use super::PendingBlock;
use crate::context::RpcApi;
use alloy_consensus::{Header, Transaction as _};
use alloy_eips::eip2718::Encodable2718;
use alloy_evm::block::calc::base_block_reward;
use alloy_hardforks::EthereumHardforks;
use blockraft_execution::{
    BlockAttributes, BlockBuildInput, BuiltBlock, execution_request_contracts,
};
use blockraft_primitives::{
    ChainSpec, DevelopmentChainState, PoolAdmissionId, ReplicatedSettings, StateDiffIndex,
    Transaction, limits::BLOCK_TX_COUNT_MAX,
};
use blockraft_txpool::{CandidateTxOrder, TransactionPool};
use std::sync::Arc;

/// The maximum number of times that a pending block is extended before it is rebuilt. Each adds a
/// layer that every read searches.
const EXTENSION_LAYER_COUNT_MAX: usize = 128;
/// The maximum size of the transactions in an extended block, safely below the limit of EIP-7934.
const EXTENDED_BLOCK_TX_BYTES_MAX: usize = 7 * 1024 * 1024;
/// The maximum gas that the pool assumes for a transaction when it selects candidates for a block.
const CANDIDATE_GAS_MAX: u64 = 21_000;

/// The chain settings and the pool's state from which a pending state was computed.
#[derive(Debug)]
pub(super) struct PendingBlockInputs {
    settings: Arc<ReplicatedSettings>,
    development: Arc<DevelopmentChainState>,
    unwind_count: usize,
    next_admission_id: PoolAdmissionId,
    /// The numbers of executable and of queued transactions.
    pool_counts: (usize, usize),
}

/// The totals of a pending block that decide whether further transactions can be appended.
#[derive(Debug)]
pub(super) struct PendingBlockTotals {
    inputs: PendingBlockInputs,
    attributes: BlockAttributes,
    /// The pending block's state changes on top of the head's state.
    changes: Arc<StateDiffIndex>,
    layer_count: usize,
    tx_count: usize,
    tx_bytes: usize,
    gas_left: u64,
    /// The lowest ordering fee of any candidate transaction so far.
    priority_min: u128,
    /// Whether every candidate transaction so far was included in the pending block.
    includes_all_candidates: bool,
    /// Whether building the pending block stopped at its time limit.
    has_timed_out: bool,
}

impl PendingBlockInputs {
    /// Returns the fee by which the pool orders a transaction. Equal ones are ordered by age.
    fn priority(&self, header: &Header, tx: &Transaction) -> u128 {
        match CandidateTxOrder::for_chain(self.settings.spec(), &self.development.controls) {
            CandidateTxOrder::Age | CandidateTxOrder::FirstExecutable => 0,
            CandidateTxOrder::Tip => {
                tx.effective_tip_per_gas(header.base_fee_per_gas.unwrap_or(0)).unwrap_or(0)
            }
            CandidateTxOrder::FeeCap => tx.max_fee_per_gas(),
        }
    }

    /// Returns the transactions that were admitted since `earlier`; `None` if anything else has
    /// changed.
    fn admitted_since(&self, earlier: &Self, pool: &TransactionPool) -> Option<Vec<Transaction>> {
        let count = self.next_admission_id.0.checked_sub(earlier.next_admission_id.0)? as usize;
        // A replacement, an eviction or a closed nonce gap gives other counts.
        let has_only_grown = Arc::ptr_eq(&self.settings, &earlier.settings)
            && Arc::ptr_eq(&self.development, &earlier.development)
            && self.unwind_count == earlier.unwind_count
            && self.pool_counts == (earlier.pool_counts.0 + count, earlier.pool_counts.1);
        let ids =
            has_only_grown.then_some(earlier.next_admission_id.0..self.next_admission_id.0)?;
        ids.map(|id| pool.get_by_admission_id(PoolAdmissionId(id)).cloned()).collect()
    }
}

impl PendingBlockTotals {
    /// Returns the totals of a pending block that was just built; `None` if it cannot be extended.
    pub(super) fn new(
        inputs: PendingBlockInputs,
        input: &BlockBuildInput<'_>,
        built: &BuiltBlock,
        reached_deadline: bool,
        changes: Arc<StateDiffIndex>,
    ) -> Option<Self> {
        let priorities =
            input.candidate_transactions.iter().map(|tx| inputs.priority(&built.header, tx));
        let priority_min = priorities.min().unwrap_or(u128::MAX);
        let includes_all_candidates =
            built.included_indices.len() == input.candidate_transactions.len();
        has_idempotent_system_steps(input.spec, built).then(|| Self {
            inputs,
            attributes: input.attributes.clone(),
            changes,
            layer_count: 0,
            tx_count: built.transactions.len(),
            tx_bytes: encoded_len(&built.transactions),
            gas_left: built.header.gas_limit.saturating_sub(built.gas_used),
            priority_min,
            includes_all_candidates,
            has_timed_out: reached_deadline && !includes_all_candidates,
        })
    }

    /// Adds transactions to the pending block's totals, and returns whether they certainly fit into
    /// it.
    fn try_reserve(&mut self, header: &Header, admitted: &[Transaction]) -> bool {
        self.layer_count += 1;
        self.tx_count += admitted.len();
        self.tx_bytes += encoded_len(admitted);
        self.includes_all_candidates
            && self.layer_count <= EXTENSION_LAYER_COUNT_MAX
            && self.tx_count <= BLOCK_TX_COUNT_MAX
            && self.tx_count as u64 * CANDIDATE_GAS_MAX <= header.gas_limit
            && self.tx_bytes <= EXTENDED_BLOCK_TX_BYTES_MAX
            && !admitted.iter().any(|tx| tx.is_eip4844())
            && admitted
                .iter()
                .try_fold(self.gas_left, |left, tx| left.checked_sub(tx.gas_limit()))
                .is_some()
    }
}

impl RpcApi {
    /// Returns the current inputs of the pending block. The caller holds the pool's lock.
    pub(super) fn pending_block_inputs(&self, pool: &TransactionPool) -> PendingBlockInputs {
        PendingBlockInputs {
            settings: self.store.settings(),
            development: self.store.development_state(),
            unwind_count: self.store.unwind_count(),
            next_admission_id: pool.next_admission_id(),
            pool_counts: pool.executable_and_queued_counts(),
        }
    }

    /// Brings the pending state up to date. Returns `None` if it must be rebuilt; the rebuild then
    /// reports any error.
    pub(super) fn extend_pending(&self, pending: &mut PendingBlock) -> Option<()> {
        let mut extension = pending.extension.take()?;
        let spec = self.chain_spec();
        let watermark = self.applied_watermark();
        let header = &pending.executed.block.header;
        let pool = self.pool.read();
        let parent =
            Some(self.store.head_arc()).filter(|head| head.hash() == header.parent_hash)?;
        let inputs = self.pending_block_inputs(&pool);
        let admitted = inputs.admitted_since(&extension.inputs, &pool)?;
        drop(pool);
        for tx in &admitted {
            extension.priority_min =
                Some(inputs.priority(header, tx)).filter(|it| *it <= extension.priority_min)?;
        }
        // From Amsterdam on, `gas_left` is only a lower bound (EIP-8037).
        let is_full = !spec.is_amsterdam_active_at_timestamp(header.timestamp)
            && admitted.iter().all(|tx| tx.gas_limit() > extension.gas_left);
        if is_full || extension.has_timed_out {
            extension.includes_all_candidates &= admitted.is_empty();
        } else {
            extension.try_reserve(header, &admitted).then_some(())?;
            let input = BlockBuildInput {
                spec: &spec,
                parent: &parent,
                attributes: &extension.attributes,
                candidate_transactions: &admitted,
            };
            let (built, _) = self.execute_pending(&input, pending.view.clone()).ok()?;
            if built.included_indices.len() < admitted.len()
                || !has_idempotent_system_steps(&spec, &built)
            {
                return None;
            }
            extension.gas_left = extension.gas_left.saturating_sub(built.gas_used);
            extension.changes =
                Arc::new(StateDiffIndex::stacked_on(Some(extension.changes), &built.diff));
            pending.view = self
                .store
                .state_view_with_edits(parent.number, Some(extension.changes.clone()))
                .ok()?;
        }
        pending.state_watermark = watermark;
        pending.extension = Some(PendingBlockTotals { inputs, ..extension });
        Some(())
    }
}

/// Returns whether the steps before and after a block's transactions can run again without effect:
/// the block pays no reward, installs no contract and dequeues no request.
fn has_idempotent_system_steps(spec: &ChainSpec, built: &BuiltBlock) -> bool {
    let header = &built.header;
    let reward = spec.fixed_block_reward(header).or_else(|| base_block_reward(spec, header.number));
    let request_queues = execution_request_contracts(spec, header.timestamp);
    reward.unwrap_or(0) == 0
        && !spec.installs_system_contracts_at(header.number)
        && !built.diff.accounts.iter().any(|account| request_queues.contains(&account.address))
}

fn encoded_len(transactions: &[Transaction]) -> usize {
    transactions.iter().map(|tx| tx.encode_2718_len()).sum()
}
