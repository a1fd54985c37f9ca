//! The messages that the machines of a recovery run exchange.

use crate::{
    raft::SimulatedRaftMessage, raft_membership::Members, simulated_storage::SimulatedDisk,
};
use blockraft_membership::{
    ChainProbeContext, HeadAtLogIndex, NodeIntroduction, PeerChainReport, RaftEntryId,
    RaftLogComparison,
};
use std::rc::Rc;

/// A message between the machines of a cluster recovery simulation.
#[derive(Clone, Debug)]
pub(super) enum RecoveryRunPacket {
    Raft { term: u64, message: SimulatedRaftMessage },
    Request { round: u64, request: Box<MembershipProbeRequest> },
    Response { round: u64, response: Box<MembershipProbeResponse> },
    PullState,
    State { disk: Rc<SimulatedDisk>, members: Rc<Members> },
}

#[derive(Clone, Debug)]
pub(super) enum MembershipProbeRequest {
    Introduce,
    ReportChain(ChainProbeContext),
    CompareLog(Vec<RaftEntryId>),
    InquireDivergence(HeadAtLogIndex),
}

#[derive(Clone, Debug)]
pub(super) enum MembershipProbeResponse {
    Introduction(NodeIntroduction),
    ChainReported(ChainProbeContext, PeerChainReport),
    LogCompared(RaftLogComparison),
    WitnessReport(PeerChainReport),
}
