//! Evidence of members that returned different results for the same work (`blockraft_evidence`).

use alloy_primitives::{B256, Bytes};
use blockraft_primitives::NodeId;
use serde::{Deserialize, Serialize};

/// Two different results for one unit of work, which means that one of the two members has faulty
/// execution or storage.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Disagreement {
    /// The leader, which kept both results.
    pub leader: NodeId,
    /// The leader's term.
    pub term: u64,
    /// Number of the block that was being built.
    pub block_number: u64,
    /// Hash of the block before it.
    pub parent_hash: B256,
    /// Hashes of the transactions that were run.
    pub transactions: Vec<B256>,
    /// The two results.
    pub answers: Vec<DisagreementAnswer>,
}

/// The result of one member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DisagreementAnswer {
    /// The member.
    pub node: NodeId,
    /// The outcomes as it encoded them.
    pub outcomes: Bytes,
}
