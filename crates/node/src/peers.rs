//! Requests to other members, other than Raft's own messages.
//!
//! A request is a type that implements [`PeerRequest`], next to the service that responds to it. It
//! names its [`Kind`], which `services/peer_handler.rs` dispatches on. [`Peers::ask`] sends it to
//! one member, [`Peers::at_leader`] to the current leader.

mod client;
pub(crate) mod deadline;
mod leader;
mod protocol;
pub(crate) mod pull;
pub(crate) mod wire;

pub(crate) use client::{PeerError, Peers, ask};
pub(crate) use leader::{LeaderError, LeaderRequest, barrier_here};
pub(crate) use protocol::{PendingVerdicts, propose_here};
pub(crate) use wire::{Kind, Malformed, PeerRequest};
