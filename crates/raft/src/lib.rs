//! Raft for BlockRaFT: a facade over openraft, with its log store, its state machine adapter and
//! the node-to-node transport.
//!
//! # Public API
//!
//! [`RaftNode`] is the consensus engine of one member: it is started over a [`LogDevice`] (the log
//! on disk), an [`Application`] (the replicated state machine) and a [`Transport`] (framed TCP to
//! the other members), and then takes proposals, read barriers, membership changes and a transfer
//! of leadership. [`RaftStatus`] is its published status. No type of openraft leaves this crate.
//!
//! # Invariants
//!
//! - An entry or a vote is acknowledged only after the log device has made it durable.
//! - One thread writes to the log device, in the order in which Raft issued the writes; a
//!   vote never overtakes an append.
//! - The application sees each entry once per process, in log order, on one worker thread. After a
//!   restart the entries after [`Application::applied`] are applied again.
//! - A Raft id belongs to one log. A member whose log is new or has lost entries starts under a new
//!   id ([`needs_new_id`]), so that no vote and no acknowledgement of an id is ever forgotten.
//! - A member whose committed entries a leader contradicts neither acknowledges nor votes until a
//!   majority confirms its log ([`RaftStatus::is_quarantined`]).
//! - The log is purged only up to [`Application::persisted`], and never past the position of a
//!   member that is catching up ([`StateTransfer`]).
//! - The first failed write to the log device, and the first failed apply, stop the node:
//!   [`RaftNode::failed`] resolves, and nothing is acknowledged afterwards.
//! - Votes and heartbeats, log replication, snapshots, the data plane and work units use
//!   separate connections: bulk traffic cannot delay a heartbeat.
//! - Clock, tasks, threads and sockets come from `runtime.rs`, so that the simulator runs the
//!   production code.
//! - The length of network input is checked before memory is allocated for it.
//!
//! # Terms
//!
//! *Entry*: one slot of the Raft log. *Proposal*: bytes submitted to the leader to become an entry.
//! *Plane*: the traffic class of a connection ([`Plane`]). *Read barrier*: waiting until a
//! confirmed read index is applied locally. *Log hold*: a member's request that others retain the
//! log after a position.

mod application;
mod codec;
mod config;
mod error;
mod identity;
mod log;
mod metric;
mod network;
mod node;
mod quarantine;
mod runtime;
mod state_machine;
mod state_transfer;
mod status;
mod survivor;
mod transport;
mod types;

pub use application::{Application, ApplicationError, AppliedEntry, Output, Payload};
pub use blockraft_membership::{Member, MemberStatus, StateRelation};
pub use codec::{application_entry, application_part};
pub use config::RaftConfig;
pub use error::{BarrierError, MembershipChangeError, ProposeError, RaftError, TransferError};
pub use identity::{has_lost_entries, needs_new_id, skip_lost_entries};
pub use log::{LogDevice, logged_entries};
pub use node::{Proposal, RaftNode};
pub use state_transfer::{
    TransferStatus,
    receiver::{PulledState, StateTransfer, pull},
};
pub use status::{LeaderChange, RaftStatus, Role, Stall};
pub use survivor::{Survivor, committed_index, go_alone, members_at, members_ever, survey};
pub use transport::{
    Guard, Handler, HandlerError, PROTOCOL_VERSION, Plane, Rejection, Resolver, Security, Spawner,
    TlsOptions, Transport, TransportConfig, TransportError,
};

#[cfg(test)]
mod tests;
