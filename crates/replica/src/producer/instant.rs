//! The producer's part in instant blocks: which batches qualify, their entry, and its outcome.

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
    /// Returns whether to build a block from the batch before it is admitted. `last_index` is the
    /// end of this member's log.
    pub(super) fn is_instant<V: ChainView>(
        &self,
        cx: &Context<'_, V, C>,
        batch: &[Transaction],
        last_index: u64,
    ) -> bool {
        self.builds_from_batches
            && self.leader.can_begin_instant_block(cx.now.tick)
            && is_small(batch)
            && cx.chain.settings().version() >= ClusterVersion::V3
            && last_index <= applied_index(cx.chain)
            && !self.has_executable(cx.chain)
    }

    pub(super) fn propose_instant_block<V: ChainView>(
        &mut self,
        cx: &mut Context<'_, V, C>,
        admit: AdmitId,
        batch: AdmitBatch,
        build: BuildId,
    ) {
        let (_, mut block) = self.mark_proposed(build);
        block.transactions.clear();
        let id = Some(ProposalId::InstantBlock { admit, build, count: batch.transactions.len() });
        let entry = LogEntry::InstantBlock(Box::new(InstantBlockEntry { batch, block: *block }));
        cx.actions.push(Action::Propose { id, bytes: entry.encode(), entry });
    }

    /// Reports the outcome of an `InstantBlock` entry with `count` transactions as those of its
    /// batch and its block.
    pub(super) fn on_instant_block<V: ChainView>(
        &mut self,
        cx: &mut Context<'_, V, C>,
        admit: AdmitId,
        count: usize,
        build: BuildId,
        outcome: Result<EntryResult, ProposalFailure>,
    ) {
        let (verdicts, block) = match outcome {
            Ok(EntryResult::AdmittedWithoutBlock { verdicts, rejection }) => {
                (Ok(verdicts), Ok(EntryResult::Rejected(rejection)))
            }
            Ok(result) if result.is_accepted() => (Ok(vec![Ok(()); count]), Ok(result)),
            Ok(result) => (Err(ProposalFailure::Unknown), Ok(result)),
            Err(failure) => (Err(failure), Err(failure)),
        };
        self.on_block(cx, build, block);
        self.on_admit(cx, admit, verdicts);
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
