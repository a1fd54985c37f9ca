//! The decisions about cluster membership, as pure state machines: bootstrap, member replacement,
//! divergence of chains, and the clock checks that decide whether a member may lead. The node and
//! the simulators both run them.
//!
//! **Public API**:
//!
//! - Bootstrap: a [`ClusterBootstrapPolicy`] decides whether a node without a log bootstraps a
//!   cluster or joins one, and a [`SplitBrainResolver`] whether a single-member cluster yields to
//!   another cluster.
//! - Replacement: [`next_membership_change`] and [`decide_rejoin`] replace members that have lost
//!   their log.
//! - Clocks: [`PeerClockSamples`] compares this member's clock with those of the other voters, and
//!   returns a [`ClockSkewVerdict`]. A member with a skewed clock must not lead.
//! - Divergence: a [`ChainDivergenceDetector`] relates the other members' chains to the local
//!   [`AppliedHeadHistory`], a [`MemberQuarantineState`] keeps a contradicted member out of Raft,
//!   and an [`ChainDivergenceInquiry`] decides whether that member abandons its chain.
//! - State transfer: the receiver verifies the blocks that [`find_disputed_blocks`] returns, and a
//!   [`StateTransferComparison`] decides whether it may delete the database that it replaces.
//!
//! **Invariants**: a member of a cluster abandons its chain only if a majority of the voters, each
//! queried directly, holds one and the same other chain. A single-member cluster abandons only a
//! chain that no client has used. A lagging member, a half-applied entry and a state transfer are
//! never reported as a divergence. A clock is judged only once those of a majority of the voters
//! are known.
//!
//! **Terms**: a *point* is a member's head at a log index. It is *exact* if no step of the next
//! entry has been applied.

mod chain_report;
mod clock_probes;
mod clocks;
mod comparison;
mod dispute;
mod founding;
mod inquiry;
mod introduction;
mod journal;
mod leadership_digest;
mod membership;
mod quarantine;
mod replacement;
mod sole_member;
mod transfer;
mod usage;

pub use chain_report::PeerChainReport;
pub use clock_probes::{LocalClockCheck, PeerClockSample, PeerClockSamples};
pub use clocks::ClockSkewVerdict;
pub use comparison::{
    ChainDivergenceDetector, ChainProbeContext, LocalChainStatus, PeerStateRelation,
};
pub use dispute::find_disputed_blocks;
pub use founding::{ClusterBootstrapPolicy, ClusterBootstrapStep, PeerIntroductionResults};
pub use inquiry::ChainDivergenceInquiry;
pub use introduction::{ClientUsageStatus, NodeIntroduction};
pub use journal::{AppliedHeadHistory, HeadAtLogIndex};
pub use leadership_digest::LeadershipHistoryDigest;
pub use membership::{MemberAddresses, MembershipView, RaftMemberStatus};
pub use quarantine::{
    LeaderMessageHandling, LeaderOfTerm, MemberQuarantineState, RaftEntryId, RaftLogComparison,
    RaftLogIdReader,
};
pub use replacement::{
    AutomaticMembershipChange, RejoinDecision, decide_rejoin, has_learner_caught_up,
    is_member_unresponsive, next_membership_change,
};
pub use sole_member::{SplitBrainResolver, SplitBrainSearchOutcome};
pub use transfer::{
    AppliedLogSummary, DatabaseRetirementCause, HeadContinuity, LogContinuity,
    StateTransferComparison,
};
pub use usage::ClientActivityCounters;
