//! The path of a transaction through the cluster, and the times of its stages
//! (`blockraft_txTimeline`).

use alloy_primitives::B256;
use blockraft_primitives::NodeId;
use serde::{Deserialize, Serialize};
use std::fmt;

/// Microseconds after the first stage that the node saw; `None` for a stage that it did not see.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct StageTimes {
    /// The node that received the client's request began to process it.
    pub received: Option<u64>,
    /// When the transaction's `Admit` entry was applied.
    pub admitted: Option<u64>,
    /// Building of its block began. This and the next four stages are recorded by the builder.
    pub begun: Option<u64>,
    /// When the transaction was taken from the pool for a block.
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

/// The reason why the builder of a block executed a transaction itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum LocalReason {
    /// Distribution is switched off.
    Off,
    /// No other member was ready.
    Alone,
    /// The block had too little work.
    Light,
    /// Dispatching was not predicted to save time.
    NoGain,
    /// The builder was no longer the leader.
    Deposed,
    /// The builder owns the partition of the group's anchor.
    OwnPartition,
    /// The block was split by predicted conflicts, and the transaction was in the builder's share.
    OwnShare,
    /// The member that it was dispatched to did not respond in time.
    Late,
    /// Its first outcome could not be used, usually because of a conflict with an earlier
    /// transaction.
    RunAgain,
    /// The block had room for it only after the others were dispatched.
    Unplanned,
    /// Only the builder had the block's inputs: a fork's base values, overrides of test methods, or
    /// a parent outside the chain.
    LocalState,
    /// The sender is the block's fee recipient, and members of 0.3 in the cluster would read
    /// its balance exactly.
    FeeRecipient,
    /// A reason of a later release.
    #[serde(other)]
    Unknown,
}

impl From<blockraft_scheduler::LocalReason> for LocalReason {
    fn from(reason: blockraft_scheduler::LocalReason) -> Self {
        use blockraft_scheduler::LocalReason as Planned;
        match reason {
            Planned::Off => Self::Off,
            Planned::Alone => Self::Alone,
            Planned::Light => Self::Light,
            Planned::NoGain => Self::NoGain,
            Planned::Deposed => Self::Deposed,
            Planned::OwnPartition => Self::OwnPartition,
        }
    }
}

impl fmt::Display for LocalReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Off => "distribution is off",
            Self::Alone => "no member ready to take it",
            Self::Light => "too little work to dispatch",
            Self::NoGain => "no gain from dispatching",
            Self::Deposed => "leadership was changing",
            Self::OwnPartition => "it owns the partition",
            Self::OwnShare => "its own share of the block",
            Self::Late => "the assigned member did not respond in time",
            Self::RunAgain => "run again, because the first outcome was stale",
            Self::Unplanned => "added to the block after dispatch",
            Self::LocalState => "other members did not have the block's state",
            Self::FeeRecipient => "the sender is the fee recipient",
            Self::Unknown => "for a reason that this release does not know",
        })
    }
}

/// The result of `blockraft_txTimeline`: what one node saw. Members of earlier releases leave out
/// the optional fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct TxTimeline {
    /// The transaction.
    pub transaction_hash: B256,
    /// Number of its block.
    pub block_number: u64,
    /// Hash of its block.
    pub block_hash: B256,
    /// The transaction's index in the block.
    pub transaction_index: u64,
    /// The reporting node.
    pub node_id: NodeId,
    /// The node that built the block, which knows how it was made.
    pub builder_id: Option<NodeId>,
    /// The node whose execution of the transaction counted. Only the builder reports it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub executor_id: Option<NodeId>,
    /// Why the builder executed the transaction itself. Only the builder reports it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub local_reason: Option<LocalReason>,
    /// The sender's partition: the first byte of its hashed address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub partition: Option<u8>,
    /// The MDBX shard that stores that partition, from 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shard: Option<u64>,
    /// Number of transactions in its group of predicted conflicts. Only the builder reports it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group_size: Option<u64>,
    /// The partition whose owner was assigned the group. Only the builder reports it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub anchor_partition: Option<u8>,
    /// Number of the block's transactions that other members ran. Only the builder reports it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub block_remote_count: Option<u64>,
    /// Number of other members' outcomes that entered the block. Only the builder reports it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub block_kept_count: Option<u64>,
    /// The node that recovered the sender. Only the gateway reports it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovered_by: Option<NodeId>,
    /// The leader that checked nonce and balance. Only that node reports it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub admitted_by: Option<NodeId>,
    /// Index of the log entry that admitted the transaction.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub admit_log_index: Option<u64>,
    /// Index of the log entry that holds its block.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub block_log_index: Option<u64>,
    /// The block's state root, which this node has checked against its own trie.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state_root: Option<B256>,
    /// The origin of the stage times: microseconds since 1970 on the node's clock.
    pub start_unix_micros: u64,
    /// The stages.
    pub stages: StageTimes,
}
