//! When a transaction passed the stages of its way (`blockraft_txTimeline`).

use alloy_primitives::B256;
use blockraft_primitives::NodeId;
use serde::{Deserialize, Serialize};

/// Microseconds after the first stage that the node saw; `None` where it did not look on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct StageTimes {
    /// A client's request with it was taken up: by the node that it was sent to.
    pub received: Option<u64>,
    /// Its `Admit` entry was applied.
    pub admitted: Option<u64>,
    /// Its block was begun: this and the next four by the node that built the block.
    pub begun: Option<u64>,
    /// It was taken from the pool.
    pub in_block: Option<u64>,
    /// The block's transactions had run.
    pub executed: Option<u64>,
    /// The block's state root was known.
    pub rooted: Option<u64>,
    /// The block was given to Raft.
    pub proposed: Option<u64>,
    /// The node learnt that the block is committed.
    pub committed: Option<u64>,
    /// The block became visible.
    pub applied: Option<u64>,
}

/// The result of `blockraft_txTimeline`: what one node saw.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct TxTimeline {
    /// The transaction.
    pub transaction_hash: B256,
    /// Number of its block.
    pub block_number: u64,
    /// Hash of its block.
    pub block_hash: B256,
    /// Its place in the block.
    pub transaction_index: u64,
    /// The node that says this.
    pub node_id: NodeId,
    /// The node that built the block, which knows how it was made.
    pub builder_id: Option<NodeId>,
    /// The node that ran the transaction, where the builder had others run parts of the block.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub executor_id: Option<NodeId>,
    /// The origin of the stage times: microseconds since 1970 on the node's clock.
    pub start_unix_micros: u64,
    /// The stages.
    pub stages: StageTimes,
}
