//! Requests to other members, other than Raft's own messages.
//!
//! A request is a type that implements [`TypedPeerRequest`], next to the service that responds to
//! it. It names its [`PeerMessageKind`], which `services/peer_handler.rs` dispatches on.
//! [`PeerClient::request`] sends it to one member, [`PeerClient::request_from_leader`] to the
//! current leader.

mod client;
pub(crate) mod entry_size;
mod leader_clock;
mod leader_requests;
pub(crate) mod request_deadline;
pub(crate) mod state_download;
mod typed_requests;
pub(crate) mod wire_messages;

pub(crate) use client::{PeerClient, PeerRequestError, send_peer_request};
pub(crate) use leader_requests::{LeaderRequest, LeaderRequestError, serve_read_barrier};
pub(crate) use typed_requests::{TxAdmissionConditions, TxAdmissionResultsFuture, serve_proposal};
pub(crate) use wire_messages::{MalformedMessageError, PeerMessageKind, TypedPeerRequest};
