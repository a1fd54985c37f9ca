//! The inputs that the [`BlockProducer`](crate::BlockProducer) handles, and the actions that it
//! returns.

use crate::{
    AppliedEntryResult, BlockBuildId, BlockBuildRequest, BlockProposal, ChainView, ProposalFailure,
    TxBatchProposalId, is_transaction_known,
};
use alloy_primitives::{B256, Bytes};
use blockraft_primitives::{LogEntry, MonotonicMillis, NodeId};
use blockraft_txpool::{PoolError, PrecheckedTxBatch, TxBatchRefusal};

/// The leader's response to a batch: a verdict on each transaction, or the reason why the batch was
/// not admitted.
pub type TxBatchAdmissionResponse = Result<Vec<Result<(), PoolError>>, TxBatchRefusal>;

/// Identifies a proposed entry whose outcome the producer needs.
#[derive(Clone, Copy, Debug)]
pub enum ProposedEntryId {
    /// A log entry with a transaction batch for the pool.
    Admission(TxBatchProposalId),
    /// A log entry with a block.
    Block(BlockBuildId),
    /// A log entry with both a transaction batch and the block built from it.
    InstantBlock {
        /// The id of the entry's batch.
        proposal_id: TxBatchProposalId,
        /// The id of the entry's block.
        build_id: BlockBuildId,
        /// The number of transactions in the block.
        tx_count: usize,
    },
}

/// An input of the [`BlockProducer`](crate::BlockProducer). `C` identifies the gateway that waits
/// for a batch.
#[derive(Debug)]
pub enum BlockProducerInput<C> {
    /// This member's Raft role, term or known leader has changed.
    RoleChanged {
        /// The term in which this member leads, if it does.
        term: Option<u64>,
        /// The leader, if known.
        leader: Option<NodeId>,
    },
    /// The new leader has applied all entries committed in earlier terms, and its clock was
    /// compared with a majority's.
    CaughtUp {
        /// The barrier's term.
        term: u64,
        /// Whether the member is fit to lead.
        is_fit: bool,
    },
    /// A term ended before its leader had applied the entries committed in earlier terms.
    BarrierFailed {
        /// The barrier's term.
        term: u64,
        /// The leader, if known.
        leader: Option<NodeId>,
    },
    /// The member's fitness to lead was checked.
    FitnessChecked {
        /// Whether the member's clock is accurate and its disks have free space.
        is_fit: bool,
    },
    /// Clients can now reach this member.
    ServingClients,
    /// One or more entries were applied.
    EntriesApplied,
    /// A member's RPC gateway submitted a transaction batch.
    BatchSubmitted {
        /// The gateway that waits for the response.
        client: C,
        /// The result of [`precheck_transactions`](crate::precheck_transactions).
        batch: PrecheckedTxBatch,
        /// The index of the last entry in this member's log.
        last_log_index: u64,
    },
    /// A block build has ended, with a block or with a failure.
    BuildFinished(BlockBuildId, Option<BlockProposal>),
    /// A proposed entry was applied on this member, or its proposal has failed.
    ProposalOutcome(ProposedEntryId, Result<AppliedEntryResult, ProposalFailure>),
    /// The timer set by the last [`BlockProducerAction::SetTimer`] has fired.
    TimerFired,
    /// Sent about twice a second, for the checks that depend on time alone.
    Tick,
}

/// An output of the [`BlockProducer`](crate::BlockProducer). The caller performs the actions in
/// order.
#[derive(Debug)]
pub enum BlockProducerAction<C> {
    /// Wait until all committed entries are applied, and report [`BlockProducerInput::CaughtUp`] or
    /// [`BlockProducerInput::BarrierFailed`].
    AwaitBarrier {
        /// The term in which this member was elected.
        term: u64,
    },
    /// Append an entry to the Raft log.
    ProposeEntry {
        /// The id with which the caller reports [`BlockProducerInput::ProposalOutcome`]; `None` if
        /// the outcome is not needed.
        id: Option<ProposedEntryId>,
        /// The encoded entry.
        bytes: Bytes,
        /// The decoded entry, which spares this member the decoding when it applies it.
        entry: LogEntry,
    },
    /// Build a block and report [`BlockProducerInput::BuildFinished`].
    BuildBlock(BlockBuildId, BlockBuildRequest),
    /// Remove the changes of the block with this hash, and of its descendants, from the trie.
    DiscardBlock(B256),
    /// Send the submitting RPC gateway the pool's verdict on each transaction of its batch.
    Respond(C, PrecheckAndPoolVerdicts),
    /// Notify the submitting RPC gateway that its transaction batch was not admitted to the pool.
    Refuse(C, TxBatchRefusal),
    /// Report [`BlockProducerInput::TimerFired`] at this time. It replaces any earlier timer.
    SetTimer(MonotonicMillis),
    /// Transfer leadership, because this member cannot make progress.
    StepDown {
        /// The Raft term whose leadership this member gives up.
        term: u64,
    },
}

/// The verdicts on a transaction batch from the leader's check before proposing it and from the
/// pool, before they are merged into one list. Merging searches the chain for each refused
/// transaction, so it may be slow.
#[derive(Debug)]
pub struct PrecheckAndPoolVerdicts {
    pub(super) batch: PrecheckedTxBatch,
    /// The pool's verdicts on the transactions that were proposed.
    pub(super) pool_verdicts: Vec<Result<(), PoolError>>,
}

impl PrecheckAndPoolVerdicts {
    /// Returns the number of refused transactions.
    pub fn refused_count(&self) -> usize {
        self.batch.refused_count()
            + self.pool_verdicts.iter().filter(|verdict| verdict.is_err()).count()
    }

    /// Returns whether a majority must confirm the leader before the verdicts are sent. A refusal
    /// writes no log entry, and a paused or partitioned leader may have a stale log.
    pub fn needs_leader_confirmation(&self) -> bool {
        self.refused_count() > 0
    }

    /// Returns one verdict for each transaction of the batch.
    pub fn merge(self, chain: &impl ChainView) -> Vec<Result<(), PoolError>> {
        self.batch.merge_verdicts(self.pool_verdicts, |hash| is_transaction_known(chain, hash))
    }
}
