//! Raft's own messages over the [`PeerTransport`](crate::PeerTransport): [`client`] sends them,
//! [`handler`] responds to them.

mod client;
mod commit;
mod contact;
mod handler;
mod message;
mod probe;
mod wire;

pub(crate) use client::RaftClientFactory;
pub(crate) use commit::CommitAnnouncer;
pub(crate) use contact::LeaderContact;
pub(crate) use handler::{RaftRequestHandler, SnapshotRequestHandler};
pub(crate) use message::{
    LOG_COMPARISON_KIND, LOG_HOLD_KIND, SNAPSHOT_OFFER_KIND, STATE_PULL_KIND,
};
pub(crate) use probe::{HealthProbeResponse, HealthProber};

#[cfg(test)]
pub(crate) use message::{
    APPEND_REQUEST_KIND, PRE_VOTE_REQUEST_KIND, VOTE_REQUEST_KIND, decode_append_request,
    encode_append_request,
};
