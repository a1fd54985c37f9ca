//! Bootstrapping a cluster, joining it, and changing its members.

pub(crate) mod bootstrap;
mod change_probes;
pub(crate) mod changes;
pub(crate) mod discovery_handshake;
pub(crate) mod error;
pub(crate) mod leader_discovery;
pub(crate) mod peer_version_check;
pub(crate) mod raft_options;
pub(crate) mod reconcile;
pub(crate) mod relocation;
pub(crate) mod split_brain;

pub use changes::MembershipCommand;
