//! Bootstrapping a cluster, joining it, and changing its members.

pub(crate) mod bootstrap;
pub(crate) mod changes;
pub(crate) mod cut_off;
pub(crate) mod gate;
pub(crate) mod introduction;
pub(crate) mod reconcile;
pub(crate) mod split_brain;

pub use changes::MembershipCommand;
