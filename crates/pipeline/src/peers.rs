//! Requests to other members, other than Raft's own messages.
//!
//! A request is a type that implements [`TypedPeerRequest`], next to the service that responds to
//! it. It names its [`PeerMessageKind`], on which the node's `peer_handler.rs` dispatches.
//! [`PeerClient::request`] sends it to one member, [`PeerClient::request_from_leader`] to the
//! current leader.

mod client;
pub(crate) mod entry_size;
mod leader_clock;
mod leader_requests;
pub(crate) mod request_deadline;
pub(crate) mod state_download;
mod typed_requests;
pub mod wire_messages;

pub use client::{PeerClient, PeerRequestError, send_peer_request};
pub use entry_size::can_replicate;
pub use leader_requests::{LeaderRequest, LeaderRequestError, serve_read_barrier};
pub use request_deadline::{PeerDeadlineMessage, encode_clock_response};
pub use state_download::{PeerStateSource, StateDownloadError, fetch_transfer_part};
pub(crate) use typed_requests::TxAdmissionResultsFuture;
pub use typed_requests::{TxAdmissionConditions, serve_proposal};
pub use wire_messages::{
    JsonPeerRequest, MalformedMessageError, PeerMessageKind, TypedPeerRequest,
};
