//! Evidence of members that returned different results for the same work (`blockraft_evidence`).

use alloy_primitives::{B256, Bytes};
use blockraft_primitives::NodeId;
use serde::{Deserialize, Serialize};

/// Two different results for one work unit, which means that one of the two members has faulty
/// execution or storage.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ExecutionDisagreement {
    /// The leader that recorded both results.
    pub leader: NodeId,
    /// The leader's term.
    pub term: u64,
    /// Number of the block that was being built.
    pub block_number: u64,
    /// Hash of that block's parent.
    pub parent_hash: B256,
    /// Hashes of the transactions that were run.
    pub transactions: Vec<B256>,
    /// The two results that differ.
    pub answers: Vec<DisagreeingMemberResult>,
}

/// One member's result for a work unit on which two members disagreed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DisagreeingMemberResult {
    /// The member that returned the result.
    pub node: NodeId,
    /// The execution outcomes, as the member encoded them.
    pub outcomes: Bytes,
}
