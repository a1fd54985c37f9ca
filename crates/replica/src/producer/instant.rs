//! Instant blocks in the producer: which batches qualify, how their entry is proposed, and how its
//! outcome is reported.

use super::{Action, Context, Producer, ProposalId};
use crate::{
    AdmitId, BuildId, ChainView, EntryResult, Proposal, ProposalFailure, view::applied_index,
};
use alloy_consensus::Transaction as _;
use alloy_eips::Typed2718;
use blockraft_primitives::{
    AdmitBatch, ClusterVersion, InstantBlockEntry, LogEntry, Transaction,
    limits::{INSTANT_BATCH_GAS_MAX, INSTANT_TX_COUNT_MAX},
};

impl<C> Producer<C> {
    /// Returns whether to build a block from the batch before it is admitted. `last_log_index` is
    /// the end of this member's log.
    pub(super) fn is_instant<V: ChainView>(
        &self,
        cx: &Context<'_, V, C>,
        batch: &[Transaction],
        last_log_index: u64,
    ) -> bool {
        self.builds_from_batches
            && self.leader.can_begin_instant_block(cx.now.tick)
            && is_small(batch)
            && cx.chain.settings().version() >= ClusterVersion::V3
            && last_log_index <= applied_index(cx.chain)
            && !self.has_executable(cx.chain)
    }

    pub(super) fn propose_instant_block<V: ChainView>(
        &mut self,
        cx: &mut Context<'_, V, C>,
        proposal_id: AdmitId,
        batch: AdmitBatch,
        build_id: BuildId,
    ) {
        let (_, mut block) = self.mark_proposed(build_id);
        block.transactions.clear();
        let id = Some(ProposalId::InstantBlock {
            admit: proposal_id,
            build: build_id,
            count: batch.transactions.len(),
        });
        let entry = LogEntry::InstantBlock(Box::new(InstantBlockEntry { batch, block: *block }));
        cx.actions.push(Action::Propose { id, bytes: entry.encode(), entry });
    }

    /// Reports the outcome of an `InstantBlock` entry to the leader as two outcomes: that of its
    /// block, and that of its batch.
    pub(super) fn on_instant_block<V: ChainView>(
        &mut self,
        cx: &mut Context<'_, V, C>,
        proposal_id: AdmitId,
        tx_count: usize,
        build_id: BuildId,
        outcome: Result<EntryResult, ProposalFailure>,
    ) {
        let (verdicts, block) = match outcome {
            Ok(EntryResult::AdmittedWithoutBlock { verdicts, rejection }) => {
                (Ok(verdicts), Ok(EntryResult::Rejected(rejection)))
            }
            Ok(result) if result.is_accepted() => (Ok(vec![Ok(()); tx_count]), Ok(result)),
            Ok(result) => (Err(ProposalFailure::Unknown), Ok(result)),
            Err(failure) => (Err(failure), Err(failure)),
        };
        self.on_block(cx, build_id, block);
        self.on_admit(cx, proposal_id, verdicts);
    }
}

/// Turns the block of an overdue build into an ordinary one, by looking its transactions up by
/// hash. Returns `false` unless the pool has them all.
pub(super) fn bind_to_pool(chain: &impl ChainView, proposal: &mut Proposal) -> bool {
    let ids = {
        let pool = chain.pool();
        let transactions = proposal.block.transactions.iter();
        transactions.map(|tx| pool.by_hash(tx.tx_hash()).map(|(id, _)| id)).collect()
    };
    let Some(ids) = ids else { return false };
    proposal.content.transactions = ids;
    proposal.entry = proposal.content.encode_entry();
    true
}

/// Returns whether a batch is too small to gain from other members' execution. Blobs are excluded,
/// because only the pool keeps their sidecars.
fn is_small(batch: &[Transaction]) -> bool {
    let gas = || batch.iter().map(|tx| tx.gas_limit()).fold(0, u64::saturating_add);
    (1..=INSTANT_TX_COUNT_MAX).contains(&batch.len())
        && (batch.len() == 1 || gas() <= INSTANT_BATCH_GAS_MAX)
        && !batch.iter().any(|tx| tx.is_eip4844())
}
