//! Decides the next step that brings a cluster's machines closer to their description.
//!
//! **Public API:** [`ObservedCluster::decide`] returns a [`RolloutDecision`], and
//! [`ObservedCluster::preview`] the steps that follow if each succeeds. A machine checks
//! [`ObservedMembership::missing_voters`] and [`FolderRevision::continues`] itself as well.
//!
//! **Invariants:** a decision depends only on the observation, so a command that is killed and
//! repeated continues where it was. No step stops a voter that the majority needs, founds a second
//! chain or deletes data, and only a confirmed restore replaces a chain. `tests.rs` simulates that
//! with failing machines.
//!
//! **Terms:** a *leaving* member has been taken out of the description, and may still be in the
//! membership. Each restore begins a new *generation* of the cluster, which has another identity.

mod observation;
mod planner;
mod preview;
mod restore;
mod revision;
#[cfg(test)]
mod tests;

pub use observation::{
    ChainOrigin, MachineData, MachineRole, ObservedCluster, ObservedMachine, ObservedMember,
    ObservedMembership, ObservedRestore, ObservedState,
};
pub use planner::{RolloutDecision, RolloutObstacle, RolloutStep};
pub use restore::{InterruptedRestore, RepeatedRestore};
pub use revision::FolderRevision;
