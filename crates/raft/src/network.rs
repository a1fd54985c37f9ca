//! Raft's own messages over the [`Transport`](crate::Transport): [`client`] sends them, [`handler`]
//! responds to them.

mod client;
mod commit;
mod contact;
mod handler;
mod message;
mod probe;
mod wire;

pub(crate) use client::NetworkFactory;
pub(crate) use commit::CommitAnnouncer;
pub(crate) use contact::Contact;
pub(crate) use handler::{RaftHandler, SnapshotHandler};
pub(crate) use message::{COMPARE, HOLD, OFFER, PULL};
pub(crate) use probe::{Probes, Report};

#[cfg(test)]
pub(crate) use message::{APPEND, PRE_VOTE, VOTE, decode_append, encode_append};
