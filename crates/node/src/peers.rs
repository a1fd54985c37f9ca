//! Requests to other members, other than Raft's own messages.
//!
//! A request is a type that implements [`TypedPeerRequest`], next to the service that responds to
//! it. It names its [`PeerMessageKind`], which `services/peer_handler.rs` dispatches on.
//! [`Peers::request`] sends it to one member, [`Peers::request_from_leader`] to the current leader.

mod client;
pub(crate) mod deadline;
mod leader;
mod protocol;
pub(crate) mod pull;
pub(crate) mod wire;

pub(crate) use client::{PeerClient, PeerRequestError, send_peer_request};
pub(crate) use leader::{LeaderRequest, LeaderRequestError, serve_read_barrier};
pub(crate) use protocol::{AdmissionResultsFuture, serve_proposal};
pub(crate) use wire::{MalformedMessageError, PeerMessageKind, TypedPeerRequest};
