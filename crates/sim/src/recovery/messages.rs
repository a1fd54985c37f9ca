//! The messages that the machines of a recovery run exchange.

use crate::{members::Members, raft::Message, store::Disk};
use blockraft_membership::{ChainPoint, ChainReport, EntryId, Introduction, LogMatch, Query};
use std::rc::Rc;

/// A message between the machines of a recovery run.
#[derive(Clone, Debug)]
pub(super) enum Packet {
    Raft { term: u64, message: Message },
    Request { round: u64, request: Box<Request> },
    Response { round: u64, response: Box<Response> },
    Pull,
    State { disk: Rc<Disk>, members: Rc<Members> },
}

#[derive(Clone, Debug)]
pub(super) enum Request {
    Introduce,
    Probe(Query),
    Compare(Vec<EntryId>),
    Inquire(ChainPoint),
}

#[derive(Clone, Debug)]
pub(super) enum Response {
    Introduction(Introduction),
    Probe(Query, ChainReport),
    Compare(LogMatch),
    Inquiry(ChainReport),
}
