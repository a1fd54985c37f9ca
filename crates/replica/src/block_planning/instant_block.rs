//! Plans an instant block, whose candidates are a batch that is not in the log yet.
//!
//! The block must be the one that admitting the batch and then selecting from the pool would give,
//! with the whole batch in it. In every other case the build fails, and the leader admits the batch
//! first.

use super::{BlockBuildPlan, BlockBuildRequest, TxSelectionLimit};
use crate::{ChainView, ReplicaError, chain_view::head_state, precheck_transactions};
use alloy_consensus::Transaction as _;
use alloy_primitives::{Address, U256};
use blockraft_execution::BuiltBlock;
use blockraft_primitives::{PoolAdmissionId, StateReadError, StateReader, Transaction};
use blockraft_txpool::CandidateTxOrder;
use std::collections::BTreeMap;

impl BlockBuildPlan<'_> {
    /// Uses the build request's instant batch (transactions that bypass the pool) as the block's
    /// candidates, if the request has one. Their ids are their positions in the batch.
    ///
    /// # Errors
    /// [`ReplicaError::BatchNeedsPool`] if the pool could refuse, reorder or add a transaction.
    pub fn select_instant_batch(
        &mut self,
        chain: &impl ChainView,
        request: &BlockBuildRequest,
        cut: TxSelectionLimit,
    ) -> Result<(), ReplicaError> {
        let Some(batch) = &request.instant_mining_batch else { return Ok(()) };
        let is_independent_of_pool = self.candidates.is_empty() && self.dropped.is_empty() && {
            let pool = chain.pool();
            batch.iter().all(|tx| pool.next_nonce(tx.signer()).is_none())
        };
        let priority = CandidateTxOrder::for_chain(self.settings.spec(), self.overrides.controls());
        // The settings may have changed since the batch was prechecked. A change after `pool_index`
        // makes the block stale.
        let is_includable = is_independent_of_pool
            && matches!(cut, TxSelectionLimit::First(count) if count >= batch.len())
            && pool_preserves_order(priority, batch)
            && precheck_transactions(chain, batch.clone())?.refused_count() == 0
            && (batch.len() == 1 || can_senders_pay(&head_state(chain)?, batch)?);
        if !is_includable {
            return Err(ReplicaError::BatchNeedsPool);
        }
        self.admission_ids = (0..batch.len() as u64).map(PoolAdmissionId).collect();
        self.candidates.clone_from(batch);
        Ok(())
    }
}

impl BlockBuildRequest {
    /// Checks that the executed block consists of the build request's instant batch (transactions
    /// that bypass the pool), if it has one.
    ///
    /// # Errors
    /// [`ReplicaError::BatchNeedsPool`] if execution has skipped or dropped a transaction.
    pub fn verify_batch_included(&self, built: &BuiltBlock) -> Result<(), ReplicaError> {
        match &self.instant_mining_batch {
            Some(batch) if !built.included_indices.iter().copied().eq(0..batch.len()) => {
                Err(ReplicaError::BatchNeedsPool)
            }
            _ => Ok(()),
        }
    }
}

/// Returns whether the pool would offer the transactions in the order of their admission.
fn pool_preserves_order(priority: CandidateTxOrder, batch: &[Transaction]) -> bool {
    let fees = |tx: &Transaction| (tx.max_fee_per_gas(), tx.max_priority_fee_per_gas());
    matches!(priority, CandidateTxOrder::Age | CandidateTxOrder::FirstExecutable)
        || batch.iter().all(|tx| tx.signer() == batch[0].signer())
        || batch.iter().all(|tx| fees(tx) == fees(&batch[0]))
}

/// Returns whether each sender can pay the maximum cost of all its transactions at once, as the
/// pool requires.
fn can_senders_pay(
    state: &impl StateReader,
    batch: &[Transaction],
) -> Result<bool, StateReadError> {
    let mut costs = BTreeMap::<Address, U256>::new();
    for tx in batch {
        let gas = U256::from(tx.gas_limit()) * U256::from(tx.max_fee_per_gas());
        let cost = costs.entry(tx.signer()).or_default();
        *cost = cost.saturating_add(gas).saturating_add(tx.value());
    }
    for (sender, cost) in costs {
        if state.account(sender)?.unwrap_or_default().balance < cost {
            return Ok(false);
        }
    }
    Ok(true)
}
