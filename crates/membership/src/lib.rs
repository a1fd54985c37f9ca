//! The decisions about cluster membership, as pure state machines: bootstrap, member replacement,
//! divergence of chains, and the clock checks that decide whether a member may lead. The node and
//! the simulators both run them.
//!
//! **Public API**:
//!
//! - Bootstrap: a [`Founder`] decides whether a node without a log bootstraps a cluster or joins
//!   one, and a [`SoleMember`] whether a single-member cluster yields to another cluster.
//! - Replacement: [`due_change`] and [`classify`] replace members that have lost their log.
//! - Clocks: [`ClockProbes`] compares this member's clock with those of the other voters, and
//!   returns a [`ClockVerdict`]. A member with a skewed clock must not lead.
//! - Divergence: a [`Comparison`] relates the other members' chains to the local [`Journal`], a
//!   [`Quarantine`] keeps a contradicted member out of Raft, and an [`Inquiry`] decides whether
//!   that member abandons its chain.
//! - State transfer: the receiver verifies the blocks that [`disputed_blocks`] returns, and a
//!   [`PulledComparison`] decides whether it may delete the database that it replaces.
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

pub use chain_report::ChainReport;
pub use clock_probes::{ClockCheck, ClockProbes, ClockSample};
pub use clocks::ClockVerdict;
pub use comparison::{Comparison, LocalChain, Query, StateRelation};
pub use dispute::disputed_blocks;
pub use founding::{Founder, FoundingStep, Introductions};
pub use inquiry::Inquiry;
pub use introduction::{Introduction, Usage};
pub use journal::{ChainPoint, Journal};
pub use leadership_digest::LeadershipDigest;
pub use membership::{Member, MemberStatus, MembershipView};
pub use quarantine::{Admission, EntryId, LeaderId, LogMatch, LogView, Quarantine};
pub use replacement::{DueChange, Verdict, classify, due_change, has_caught_up, is_missing};
pub use sole_member::{SearchOutcome, SoleMember};
pub use transfer::{AppliedLog, Continuity, HeadStatus, PulledComparison, RetirementCause};
pub use usage::UsageMark;
