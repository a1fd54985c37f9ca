//! Bootstrapping a cluster, joining it, and changing its members.

pub(crate) mod bootstrap;
mod change_probes;
pub mod changes;
pub(crate) mod discovery_handshake;
pub(crate) mod error;
pub(crate) mod leader_discovery;
pub(crate) mod peer_version_check;
pub(crate) mod raft_options;
pub(crate) mod reconcile;
pub(crate) mod relocation;
pub(crate) mod split_brain;

pub use bootstrap::{
    ClusterBootstrapTask, assign_new_raft_id, check_configured_members, is_new_or_single_member,
    random_raft_id, renew_raft_id_if_needed,
};
pub use changes::{MembershipCommand, MembershipCommandResponse};
pub use discovery_handshake::PeerAddressAnnouncer;
pub use error::{ChainAbandoned, MemberStartError};
pub use leader_discovery::LeaderDiscoveryTask;
pub use peer_version_check::PeerVersionFilter;
pub use raft_options::{DEFAULT_RAFT_ELECTION_TIMEOUT_MS, DEFAULT_RAFT_HEARTBEAT_MS, RaftOptions};
pub use reconcile::MembershipReconciler;
pub use relocation::RelocationTracker;
pub use split_brain::{
    SplitBrainDetector, advance_mark_if_unused, current_usage_mark, is_cluster_built_chain,
};
