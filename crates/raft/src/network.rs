//! Raft's own messages over the [`Transport`](crate::Transport): [`client`] sends them, [`handler`]
//! answers them, [`snapshot`] is the transfer of a snapshot.

mod client;
mod contact;
mod handler;
mod message;
mod probe;
mod snapshot;
mod wire;

pub(crate) use client::NetworkFactory;
pub(crate) use contact::Contact;
pub(crate) use handler::RaftHandler;
pub(crate) use probe::{Probes, Report};
pub(crate) use snapshot::Receiver;

#[cfg(test)]
pub(crate) use message::{PRE_VOTE, VOTE};
