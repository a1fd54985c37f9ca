//! Raft's own messages over the [`Transport`](crate::Transport): [`client`] sends them, [`handler`]
//! answers them, [`snapshot`] receives snapshot files of earlier releases.

mod client;
mod contact;
mod handler;
mod message;
mod probe;
mod snapshot;
mod wire;

pub(crate) use client::NetworkFactory;
pub(crate) use contact::Contact;
pub(crate) use handler::{RaftHandler, SnapshotHandler};
pub(crate) use message::{COMPARE, HOLD, OFFER, PULL};
pub(crate) use probe::{Probes, Report};
pub(crate) use snapshot::Receiver;

#[cfg(test)]
pub(crate) use message::{
    APPEND, PRE_VOTE, SNAPSHOT_BEGIN, SNAPSHOT_CHUNK, SNAPSHOT_END, SnapshotBegin, VOTE,
    decode_append, encode_append, encode_chunk,
};
