//! Raft for BlockRaFT: a facade over openraft, with its log store, its state machine adapter and
//! the node-to-node transport.
//!
//! # Public API
//!
//! [`RaftNode`] is the consensus engine of one member: it is started over a [`RaftLogDevice`] (the
//! log on disk), an [`RaftApplication`] (the replicated state machine) and a [`PeerTransport`]
//! (framed TCP to the other members), and then takes proposals, read barriers, membership changes
//! and a transfer of leadership. [`RaftStatus`] is its published status. No type of openraft leaves
//! this crate.
//!
//! # Invariants
//!
//! - An entry or a vote is acknowledged only after the log device has made it durable.
//! - One thread writes to the log device, in the order in which Raft issued the writes; a
//!   vote never overtakes an append.
//! - The application sees each entry once per process, in log order, on one worker thread. After a
//!   restart the entries after [`RaftApplication::applied_position`] are applied again.
//! - A Raft id belongs to one log. A member whose log is new or has lost entries starts under a new
//!   id ([`needs_new_raft_id`]), so that no vote and no acknowledgement of an id is ever forgotten.
//! - A member whose committed entries a leader contradicts neither acknowledges nor votes until a
//!   majority confirms its log ([`RaftStatus::is_quarantined`]).
//! - The log is purged only up to [`RaftApplication::persisted_position`], and never past the
//!   position of a member that is catching up ([`StateTransferHandle`]).
//! - The first failed write to the log device, and the first failed apply, stop the node:
//!   [`RaftNode::wait_for_failure`] resolves, and nothing is acknowledged afterwards.
//! - Votes and heartbeats, log replication, snapshots, the data plane and work units use
//!   separate connections: bulk traffic cannot delay a heartbeat.
//! - Clock, tasks, threads and sockets come from `runtime_abstraction.rs`, so that the simulator
//!   runs the production code.
//! - The length of network input is checked before memory is allocated for it.
//!
//! # Terms
//!
//! *Entry*: one slot of the Raft log. *Proposal*: bytes submitted to the leader to become an entry.
//! *Plane*: the traffic class of a connection ([`PeerTrafficClass`]). *Read barrier*: waiting until
//! a confirmed read index is applied locally. *Log hold*: a member's request that others retain the
//! log after a position.

mod cluster_recovery;
mod codec;
mod config;
mod diverged_log_quarantine;
mod error;
mod fatal_error;
mod log;
mod member_id;
mod message_kinds;
mod network;
mod node;
mod runtime_abstraction;
mod state_machine;
mod state_machine_trait;
mod state_transfer;
mod status;
mod telemetry;
mod transport;
mod types;

pub use blockraft_membership::{MemberAddresses, PeerStateComparison, RaftMemberStatus};
pub use cluster_recovery::{
    MemberRaftLogSummary, all_addresses_in_log, all_members_in_log, applied_cluster_members,
    force_membership, force_single_member_cluster, read_committed_index, summarize_member_log,
};
pub use codec::{decode_application_payload, partial_application_payload};
pub use config::RaftConfig;
pub use error::{
    LeadershipTransferError, MembershipChangeError, ProposeError, RaftError, ReadBarrierError,
};
pub use log::{RaftLogDevice, read_application_entries};
pub use member_id::{log_has_lost_entries, needs_new_raft_id, skip_lost_log_entries};
pub use node::{PendingProposal, RaftNode};
pub use state_machine_trait::{
    CommittedEntry, CommittedEntryPayload, DownloadedStateSnapshot, RaftApplication,
    StateMachineError, StateMachineResponse,
};
pub use state_transfer::receiver::{StateTransferHandle, pull_state_from};
pub use status::{LeaderChange, RaftRole, RaftStateTransferStatus, RaftStatus, StalledRaftWorker};
pub use transport::{
    CachingDnsResolver, HandshakeRejection, PEER_PROTOCOL_VERSION, PeerHandlerError,
    PeerRequestHandler, PeerTlsOptions, PeerTrafficClass, PeerTransport, PeerTransportConfig,
    PeerTransportError, TaskExitGuard, TaskSpawner, TransportSecurity,
};

#[cfg(test)]
mod tests;
