//! Raft's own messages over the [`PeerTransport`](crate::PeerTransport): [`client`] sends them,
//! [`handler`] responds to them.

mod append_backlog;
mod client;
mod commit_index_delay;
mod handler;
mod health_probe;
mod leader_contact;
mod message;
mod wire_format;

pub(crate) use client::RaftClientFactory;
pub(crate) use commit_index_delay::CommitAnnouncer;
pub(crate) use handler::{RaftRequestHandler, SnapshotRequestHandler};
pub(crate) use health_probe::{HealthProbeResponse, HealthProber};
pub(crate) use leader_contact::LastLeaderContact;

#[cfg(test)]
pub(crate) use message::{decode_append_request, encode_append_request};
