//! Identifiers of members and transactions, positions in the Raft log, and monotonic time.

use alloy_rlp::{RlpDecodableWrapper, RlpEncodableWrapper};
use serde::{Deserialize, Serialize};
use std::fmt;

/// The Raft id of a member. It belongs to one log and is never reused: a machine that lost its log
/// gets a new one ([`generate_raft_id`]). Users identify a member by its
/// [`node_number_from_raft_id`].
pub type NodeId = u64;

/// The bit that marks a Raft id as created by [`generate_raft_id`], as opposed to a plain node
/// number.
const GENERATED_ID_FLAG: u64 = 1 << 63;
/// Number of low bits of a generated Raft id that hold the operator's `--node-id`.
const NODE_NUMBER_BITS: u32 = 32;

/// Returns the Raft id for a new log on the node with this number, or `None` if the number exceeds
/// 32 bits. `random` distinguishes successive logs of one node.
pub const fn generate_raft_id(number: u64, random: u64) -> Option<NodeId> {
    if number >> NODE_NUMBER_BITS != 0 {
        return None;
    }
    Some(GENERATED_ID_FLAG | (random << NODE_NUMBER_BITS) | number)
}

/// Returns the user-facing node number (`--node-id`) of a Raft id. In the first releases, the Raft
/// id was the node number itself.
pub const fn node_number_from_raft_id(id: NodeId) -> u64 {
    if id & GENERATED_ID_FLAG == 0 { id } else { id & ((1 << NODE_NUMBER_BITS) - 1) }
}

/// The cluster-wide sequence number that a transaction gets when it enters the pool, starting at 0.
/// It is the same on every node, because it is assigned when a log entry is applied.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Default,
    Serialize,
    Deserialize,
    RlpEncodableWrapper,
    RlpDecodableWrapper,
)]
pub struct PoolAdmissionId(pub u64);

impl fmt::Display for PoolAdmissionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A time on the local monotonic clock, in milliseconds since the node started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct MonotonicMillis(pub u64);

impl MonotonicMillis {
    /// Returns the time that is `millis` milliseconds later.
    pub const fn plus_millis(self, millis: u64) -> Self {
        Self(self.0 + millis)
    }
}

/// A Raft log id: the term, the leader that proposed the entry, and the entry's index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct RaftLogPosition {
    /// The Raft term in which the entry was proposed.
    pub term: u64,
    /// The Raft id of the leader that proposed the entry.
    pub leader: NodeId,
    /// The entry's index in the Raft log.
    pub index: u64,
}

/// The last Raft log entry that the state machine has applied, with the membership and the pool's
/// next sequence number at that point. It is written to disk in the same MDBX transaction as the
/// data it belongs to.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct AppliedLogPosition {
    /// The position of the last applied log entry; `None` before the first.
    pub position: Option<RaftLogPosition>,
    /// Raft's stored membership, opaque here (the raft crate encodes and decodes it).
    pub membership: Vec<u8>,
    /// The sequence number that the next transaction to enter the pool gets.
    pub next_admission: PoolAdmissionId,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn raft_id_is_unique_per_log_and_embeds_the_node_id() {
        let ids = [0, 1, u64::MAX].map(|random| generate_raft_id(7, random).unwrap());
        assert_eq!(ids, [0x8000_0000_0000_0007, 0x8000_0001_0000_0007, 0xffff_ffff_0000_0007]);
        assert_eq!(ids.map(node_number_from_raft_id), [7, 7, 7]);
        assert_eq!(generate_raft_id(1 << 32, 0), None);
    }

    #[test]
    fn legacy_raft_id_equals_its_node_id() {
        assert_eq!([1, 7, 1 << 40].map(node_number_from_raft_id), [1, 7, 1 << 40]);
    }
}
