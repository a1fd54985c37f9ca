//! The inputs that the [`Producer`](crate::Producer) handles, and the actions that it returns.

use crate::{
    AdmitId, BuildId, BuildOrder, ChainView, EntryResult, Proposal, ProposalFailure, is_known,
};
use alloy_primitives::{B256, Bytes};
use blockraft_primitives::{LogEntry, NodeId, Tick};
use blockraft_txpool::{PoolError, PrecheckedBatch, Refusal};

/// The leader's response to a batch: a verdict on each transaction, or the reason why the batch was
/// not admitted.
pub type Verdicts = Result<Vec<Result<(), PoolError>>, Refusal>;

/// Identifies a proposed entry whose outcome the producer needs.
#[derive(Clone, Copy, Debug)]
pub enum ProposalId {
    /// An `Admit` entry.
    Admit(AdmitId),
    /// A `Block` entry.
    Block(BuildId),
    /// An `InstantBlock` entry.
    InstantBlock {
        /// The id of the entry's batch.
        admit: AdmitId,
        /// The id of the entry's block.
        build: BuildId,
        /// The number of transactions in the block.
        count: usize,
    },
}

/// An input of the [`Producer`](crate::Producer). `C` identifies the gateway that waits for a
/// batch.
#[derive(Debug)]
pub enum Input<C> {
    /// This member's Raft role, term or known leader has changed.
    Role {
        /// The term in which this member leads, if it does.
        term: Option<u64>,
        /// The leader, if known.
        leader: Option<NodeId>,
    },
    /// The barrier of a term was passed, and the member's clock was compared with a majority's.
    CaughtUp {
        /// The barrier's term.
        term: u64,
        /// Whether the member is fit to lead.
        is_fit: bool,
    },
    /// A term ended before its barrier was passed.
    BarrierFailed {
        /// The barrier's term.
        term: u64,
        /// The leader, if known.
        leader: Option<NodeId>,
    },
    /// The member's fitness to lead was checked.
    Fitness {
        /// Whether the member's clock is accurate and its disks have free space.
        is_fit: bool,
    },
    /// Clients can now reach this member.
    Serving,
    /// One or more entries were applied.
    Applied,
    /// A gateway submitted a batch.
    Submitted {
        /// The gateway that waits for the response.
        client: C,
        /// The result of [`precheck`](crate::precheck).
        batch: PrecheckedBatch,
        /// The index of the last entry in this member's log.
        last_index: u64,
    },
    /// A build has ended, with a block or with a failure.
    Built(BuildId, Option<Proposal>),
    /// A proposed entry was applied on this member, or its proposal has failed.
    Outcome(ProposalId, Result<EntryResult, ProposalFailure>),
    /// The timer set by the last [`Action::Wake`] has fired.
    Timer,
    /// Sent about twice a second, for the checks that depend on time alone.
    Tick,
}

/// An output of the [`Producer`](crate::Producer). The caller performs the actions in order.
#[derive(Debug)]
pub enum Action<C> {
    /// Wait until all committed entries are applied, and report [`Input::CaughtUp`] or
    /// [`Input::BarrierFailed`].
    Barrier {
        /// The term in which this member was elected.
        term: u64,
    },
    /// Append an entry to the Raft log.
    Propose {
        /// If present, the caller reports [`Input::Outcome`] with it.
        id: Option<ProposalId>,
        /// The encoded entry.
        bytes: Bytes,
        /// The decoded entry, which spares this member the decoding when it applies it.
        entry: LogEntry,
    },
    /// Build a block and report [`Input::Built`].
    Build(BuildId, BuildOrder),
    /// Remove the changes of the block with this hash, and of its descendants, from the trie.
    Abandon(B256),
    /// Send a gateway the verdicts on its batch.
    Respond(C, PendingVerdicts),
    /// Notify a gateway that its batch was not admitted.
    Refuse(C, Refusal),
    /// Report [`Input::Timer`] at this time. It replaces any earlier timer.
    Wake(Tick),
    /// Transfer leadership, because this member cannot make progress.
    StepDown {
        /// The term to give up.
        term: u64,
    },
}

/// The verdicts of the precheck and of the pool on a batch, before they are merged into one list.
/// Merging searches the chain for each refused transaction, so it may be slow.
#[derive(Debug)]
pub struct PendingVerdicts {
    pub(super) batch: PrecheckedBatch,
    /// The pool's verdicts on the transactions that were proposed.
    pub(super) proposed: Vec<Result<(), PoolError>>,
}

impl PendingVerdicts {
    /// Returns the number of refused transactions.
    pub fn refused_count(&self) -> usize {
        self.batch.refused_count() + self.proposed.iter().filter(|verdict| verdict.is_err()).count()
    }

    /// Returns whether a majority must confirm the leader before the verdicts are sent. A refusal
    /// writes no log entry, and a paused or partitioned leader may have a stale log.
    pub fn needs_confirmation(&self) -> bool {
        self.refused_count() > 0
    }

    /// Returns one verdict for each transaction of the batch.
    pub fn merge(self, chain: &impl ChainView) -> Vec<Result<(), PoolError>> {
        self.batch.verdicts(self.proposed, |hash| is_known(chain, hash))
    }
}
