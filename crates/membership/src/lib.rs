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

mod bootstrap;
mod chain_report;
mod client_activity;
mod clock_probes;
mod clock_skew;
mod comparison;
mod database_retirement;
mod disputed_blocks;
mod divergence_inquiry;
mod head_history;
mod leadership_digest;
mod member_replacement;
mod membership_view;
mod node_introduction;
mod quarantine;
mod split_brain;

pub use bootstrap::{ClusterBootstrapPolicy, ClusterBootstrapStep, PeerIntroductionResults};
pub use chain_report::PeerChainReport;
pub use client_activity::ClientActivityCounters;
pub use clock_probes::{LocalClockCheck, PeerClockSample, PeerClockSamples};
pub use clock_skew::ClockSkewVerdict;
pub use comparison::{
    ChainDivergenceDetector, ChainProbeContext, LocalChainStatus, PeerStateRelation,
};
pub use database_retirement::{
    AppliedLogSummary, DatabaseRetirementCause, HeadContinuity, LogContinuity,
    StateTransferComparison,
};
pub use disputed_blocks::find_disputed_blocks;
pub use divergence_inquiry::ChainDivergenceInquiry;
pub use head_history::{AppliedHeadHistory, HeadAtLogIndex};
pub use leadership_digest::LeadershipHistoryDigest;
pub use member_replacement::{
    AutomaticMembershipChange, RejoinDecision, decide_rejoin, has_learner_caught_up,
    is_member_unresponsive, next_membership_change,
};
pub use membership_view::{MemberAddresses, MembershipView, RaftMemberStatus};
pub use node_introduction::{ClientUsageStatus, NodeIntroduction};
pub use quarantine::{
    LeaderMessageHandling, LeaderOfTerm, MemberQuarantineState, RaftEntryId, RaftLogComparison,
    RaftLogIdReader,
};
pub use split_brain::{SplitBrainResolver, SplitBrainSearchOutcome};
