//! Bootstrapping a cluster, joining it, and changing its members.

pub(crate) mod bootstrap;
pub(crate) mod changes;
pub(crate) mod introduction;
pub(crate) mod leader_discovery;
pub(crate) mod reconcile;
pub(crate) mod release_gate;
pub(crate) mod split_brain;

pub use changes::MembershipCommand;
