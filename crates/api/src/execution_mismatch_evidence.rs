//! Evidence of members that returned different results for the same work (`blockraft_evidence`).

use alloy_primitives::{B256, Bytes};
use blockraft_primitives::NodeId;
use serde::{Deserialize, Serialize};

/// Two different results for the same transactions on the same state, which means that one of the
/// two members has faulty execution or storage.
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
    /// Hashes of the transactions on whose results the members disagree.
    pub transactions: Vec<B256>,
    /// The two members' execution results, which differ.
    pub answers: Vec<DisagreeingMemberResult>,
}

/// One member's execution result for transactions on which two members disagreed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DisagreeingMemberResult {
    /// The member that returned the result.
    pub node: NodeId,
    /// The transactions' execution results, as the member encoded them.
    pub outcomes: Bytes,
}
