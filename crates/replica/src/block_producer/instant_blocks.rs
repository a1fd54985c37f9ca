//! Instant blocks in the producer: which batches qualify, how their entry is proposed, and how its
//! outcome is reported.

use super::{BlockProducer, BlockProducerAction, BlockProducerStepContext, ProposedEntryId};
use crate::{
    AppliedEntryResult, BlockBuildId, BlockProposal, ChainView, ProposalFailure, TxBatchProposalId,
    chain_view::applied_index_or_zero,
};
use alloy_consensus::Transaction as _;
use alloy_eips::Typed2718;
use blockraft_primitives::{
    InstantBlockLogEntry, LogEntry, Transaction, TxAdmissionBatch,
    limits::{INSTANT_BLOCK_GAS_MAX, INSTANT_BLOCK_TX_COUNT_MAX},
};

impl<C> BlockProducer<C> {
    /// Returns whether to build a block directly from a submitted transaction batch, before the
    /// batch enters the pool. `last_log_index` is the end of this member's log.
    pub(super) fn qualifies_for_instant_block<V: ChainView>(
        &self,
        cx: &BlockProducerStepContext<'_, V, C>,
        batch: &[Transaction],
        last_log_index: u64,
    ) -> bool {
        self.allows_instant_blocks
            && self.leader.can_start_instant_block(cx.now.monotonic)
            && is_small_batch(batch)
            && last_log_index <= applied_index_or_zero(cx.chain)
            && !self.has_executable_transactions(cx.chain)
    }

    pub(super) fn propose_instant_block<V: ChainView>(
        &mut self,
        cx: &mut BlockProducerStepContext<'_, V, C>,
        proposal_id: TxBatchProposalId,
        tx_batch: TxAdmissionBatch,
        build_id: BlockBuildId,
    ) {
        let (_, mut block) = self.mark_proposed(build_id);
        block.transactions.clear();
        let id = Some(ProposedEntryId::InstantBlock {
            proposal_id,
            build_id,
            tx_count: tx_batch.transactions.len(),
        });
        let entry =
            LogEntry::InstantBlock(Box::new(InstantBlockLogEntry { tx_batch, block: *block }));
        cx.actions.push(BlockProducerAction::ProposeEntry { id, bytes: entry.encode(), entry });
    }

    /// Reports the outcome of an `InstantBlock` entry to the leader as two outcomes: that of its
    /// block, and that of its batch.
    pub(super) fn on_instant_block_outcome<V: ChainView>(
        &mut self,
        cx: &mut BlockProducerStepContext<'_, V, C>,
        proposal_id: TxBatchProposalId,
        tx_count: usize,
        build_id: BlockBuildId,
        outcome: Result<AppliedEntryResult, ProposalFailure>,
    ) {
        let (verdicts, block) = match outcome {
            Ok(AppliedEntryResult::AdmittedWithoutBlock { verdicts, rejection }) => {
                (Ok(verdicts), Ok(AppliedEntryResult::Rejected(rejection)))
            }
            Ok(result) if result.is_accepted() => (Ok(vec![Ok(()); tx_count]), Ok(result)),
            Ok(result) => (Err(ProposalFailure::OutcomeUnknown), Ok(result)),
            Err(failure) => (Err(failure), Err(failure)),
        };
        self.on_block_outcome(cx, build_id, block);
        self.on_admission_outcome(cx, proposal_id, verdicts);
    }
}

/// Turns an instant block that was built too late into an ordinary block, by looking its
/// transactions up in the pool by hash. Returns `false` unless the pool has them all.
pub(super) fn resolve_admission_ids(chain: &impl ChainView, proposal: &mut BlockProposal) -> bool {
    let ids = {
        let pool = chain.pool();
        let transactions = proposal.block.transactions.iter();
        transactions.map(|tx| pool.get_by_hash(tx.tx_hash()).map(|(id, _)| id)).collect()
    };
    let Some(ids) = ids else { return false };
    proposal.block_entry.transactions = ids;
    proposal.encoded_entry = proposal.block_entry.encode_entry();
    true
}

/// Returns whether a transaction batch is too small to gain from distributing its execution to
/// other members. Blobs are excluded, because only the pool keeps their sidecars.
fn is_small_batch(batch: &[Transaction]) -> bool {
    let gas = || batch.iter().map(|tx| tx.gas_limit()).fold(0, u64::saturating_add);
    (1..=INSTANT_BLOCK_TX_COUNT_MAX).contains(&batch.len())
        && (batch.len() == 1 || gas() <= INSTANT_BLOCK_GAS_MAX)
        && !batch.iter().any(|tx| tx.is_eip4844())
}
