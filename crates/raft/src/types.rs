//! The types openraft is instantiated with.

use blockraft_membership::MemberAddresses;
use blockraft_primitives::{NodeId, RaftLogPosition};
use bytes::Bytes;
use openraft::vote::leader_id_std;
use serde::{Deserialize, Serialize};
use std::fmt;

use crate::{DownloadedStateSnapshot, StateMachineResponse};

openraft::declare_raft_types!(
    /// BlockRaFT's openraft type configuration: one leader per term, and opaque entries.
    pub(crate) TypeConfig:
        D = EntryData,
        R = StateMachineResponse,
        NodeId = NodeId,
        Node = MemberAddresses,
        LeaderId = leader_id_std::LeaderId<u64, NodeId>,
        AsyncRuntime = crate::runtime_abstraction::Runtime,
);

pub(crate) type CommittedLeaderId = leader_id_std::CommittedLeaderId<u64>;
pub(crate) type LogId = openraft::LogId<CommittedLeaderId>;
pub(crate) type RaftMembership = openraft::Membership<NodeId, MemberAddresses>;
pub(crate) type EntryPayload = openraft::EntryPayload<EntryData, RaftMembership>;
pub(crate) type RaftEntry = openraft::Entry<CommittedLeaderId, EntryPayload>;
pub(crate) type Vote = openraft::Vote<leader_id_std::LeaderId<u64, NodeId>>;
pub(crate) type StoredMembership = openraft::StoredMembership<CommittedLeaderId, RaftMembership>;
pub(crate) type SnapshotMeta = openraft::SnapshotMeta<CommittedLeaderId, RaftMembership>;
pub(crate) type Snapshot = openraft::Snapshot<CommittedLeaderId, RaftMembership, SnapshotData>;

/// The data of an openraft snapshot.
#[derive(Debug)]
pub(crate) enum SnapshotData {
    /// A snapshot without content: the database is the snapshot, and any of these members can serve
    /// it.
    Position { members: Vec<(NodeId, String)> },
    /// State that this member has downloaded from another member.
    Pulled(DownloadedStateSnapshot),
}

/// The bytes of one application entry: opaque here, encoded once by the proposer.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EntryData(pub(crate) Bytes);

impl fmt::Debug for EntryData {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "EntryData({} bytes)", self.0.len())
    }
}

impl fmt::Display for EntryData {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

/// Converts openraft's log id into a log position. A term has one leader, so openraft stores only
/// the term, and `leader` is 0 in every position on every node.
pub(crate) fn to_log_position(id: &LogId) -> RaftLogPosition {
    RaftLogPosition { term: **id.committed_leader_id(), leader: 0, index: id.index }
}

/// Converts a log position into openraft's log id.
pub(crate) fn to_log_id(position: &RaftLogPosition) -> LogId {
    LogId::new(CommittedLeaderId::new(position.term), position.index)
}
