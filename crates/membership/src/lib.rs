//! The decisions about cluster membership, as pure state machines: bootstrap, member replacement,
//! divergence of chains, and the clock checks that decide whether a member may lead. The node and
//! the simulators both run them.
//!
//! **Public API**:
//!
//! - Bootstrap: a [`ClusterBootstrapPolicy`] decides whether a node without a log bootstraps a
//!   cluster or joins one, and a [`SplitBrainResolver`] whether a single-member cluster yields to
//!   another cluster. A [`ClusterFounding`] orders a restored cluster after the one that it
//!   replaces.
//! - Replacement: [`next_membership_change`] and [`decide_rejoin`] replace members that have lost
//!   their log.
//! - Relocation: a [`PeerAddressHistory`] gives a moved or copied cluster a [`PeerDialPolicy`] that
//!   keeps it away from its former addresses.
//! - Clocks: [`PeerClockSamples`] compares this member's clock with those of the other voters, and
//!   returns a [`ClockSkewVerdict`]. A member with a skewed clock must not lead.
//! - Divergence: a [`ChainDivergenceDetector`] relates the other members' chains to the local
//!   [`AppliedHeadHistory`], a [`DivergedMemberQuarantine`] keeps a contradicted member out of
//!   Raft, and an [`ChainDivergenceInquiry`] decides whether that member abandons its chain.
//! - State transfer: the receiver verifies the blocks that [`find_disputed_blocks`] returns, and a
//!   [`StateTransferComparison`] decides whether it may delete the database that it replaces.
//!
//! **Invariants**: a member of a cluster abandons its chain only if a majority of the voters, each
//! queried directly, holds one and the same other chain. A single-member cluster abandons only a
//! chain that no client has used, and a restored one never yields to the cluster that it replaces.
//! A lagging member, a half-applied entry and a state transfer are never reported as a divergence.
//! A clock is judged only once those of a majority of the voters are known.
//!
//! **Terms**: a *point* is a member's head at a log index. It is *exact* if no step of the next
//! entry has been applied.

mod applied_heads;
mod bootstrap;
mod chain_comparison;
mod chain_divergence_check;
mod chain_usage_check;
mod clock_skew;
mod clock_skew_probes;
mod cluster_founding;
mod discovery_handshake;
mod diverged_member_quarantine;
mod divergent_block_selection;
mod leadership_digest;
mod member_chain_summary;
mod member_replacement;
mod membership_view;
mod relocation;
mod replaced_database_retention;
mod split_brain;

pub use applied_heads::{AppliedHeadHistory, HeadAtLogIndex};
pub use bootstrap::{ClusterBootstrapPolicy, ClusterBootstrapStep, PeerDiscoveryResponses};
pub use chain_comparison::{
    ChainDivergenceDetector, DivergenceProbeContext, LocalChainStatus, PeerStateComparison,
};
pub use chain_divergence_check::ChainDivergenceInquiry;
pub use chain_usage_check::ClientActivityCounters;
pub use clock_skew::ClockSkewVerdict;
pub use clock_skew_probes::{LocalClockCheck, PeerClockSample, PeerClockSamples};
pub use cluster_founding::ClusterFounding;
pub use discovery_handshake::{ClusterUsageByClients, NodeDiscoveryInfo};
pub use diverged_member_quarantine::{
    DivergedMemberQuarantine, LeaderMessageVerdict, LeaderOfTerm, RaftEntryId, RaftLogComparison,
    RaftLogIdReader,
};
pub use divergent_block_selection::find_disputed_blocks;
pub use leadership_digest::LeadershipHistoryDigest;
pub use member_chain_summary::PeerChainReport;
pub use member_replacement::{
    AutomaticMembershipChange, RejoinDecision, decide_rejoin, has_learner_caught_up,
    is_member_unresponsive, next_membership_change,
};
pub use membership_view::{MemberAddresses, MembershipView, RaftMemberStatus};
pub use relocation::{PeerAddressHistory, PeerDialPolicy, StartupAddresses};
pub use replaced_database_retention::{
    AppliedLogSummary, DatabaseRetirementCause, StateTransferComparison,
    TransferredChainContinuity, TransferredLogContinuity,
};
pub use split_brain::{SplitBrainResolver, SplitBrainSearchOutcome};
