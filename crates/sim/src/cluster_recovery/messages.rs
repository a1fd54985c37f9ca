//! The messages that the machines of a recovery run exchange.

use crate::{
    raft::SimulatedRaftMessage, raft_membership::SimulatedRaftMembership,
    simulated_storage::SimulatedDisk,
};
use blockraft_membership::{
    DivergenceProbeContext, HeadAtLogIndex, NodeDiscoveryInfo, PeerChainReport, RaftEntryId,
    RaftLogComparison,
};
use std::rc::Rc;

/// A message between the machines of a cluster recovery simulation.
#[derive(Clone, Debug)]
pub(super) enum RecoverySimulationPacket {
    Raft { term: u64, message: SimulatedRaftMessage },
    Request { round: u64, request: Box<MembershipProbeRequest> },
    Response { round: u64, response: Box<MembershipProbeResponse> },
    PullState,
    State { disk: Rc<SimulatedDisk>, members: Rc<SimulatedRaftMembership> },
}

#[derive(Clone, Debug)]
pub(super) enum MembershipProbeRequest {
    Introduce,
    ReportChain(DivergenceProbeContext),
    CompareLog(Vec<RaftEntryId>),
    InquireDivergence(HeadAtLogIndex),
}

#[derive(Clone, Debug)]
pub(super) enum MembershipProbeResponse {
    Introduction(NodeDiscoveryInfo),
    ChainReported(DivergenceProbeContext, PeerChainReport),
    LogCompared(RaftLogComparison),
    WitnessReport(PeerChainReport),
}
