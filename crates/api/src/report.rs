//! The cluster-wide report shown by the live page and `blockraft top` (`blockraft_clusterReport`,
//! `blockraft_txTimelines`).

use crate::{LocalReason, NodeStatus};
use alloy_primitives::B256;
use blockraft_primitives::NodeId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The result of `blockraft_clusterReport`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ClusterReport {
    /// The reporting node.
    pub node_id: NodeId,
    /// The reporting member's clock, in milliseconds since 1970.
    pub unix_ms: u64,
    /// The chain id.
    pub chain_id: u64,
    /// Milliseconds between blocks; 0 makes one as soon as there is a transaction.
    pub block_time_ms: u64,
    /// The leader, as far as this node knows.
    pub leader: Option<NodeId>,
    /// The leader's term.
    pub term: u64,
    /// All members, by id.
    pub members: Vec<MemberReport>,
    /// The last blocks, oldest first.
    pub blocks: Vec<BlockReport>,
    /// The last blocks that have transactions, newest first. They may be older than `blocks`, and
    /// have neither `build` nor `changed_partitions`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub transaction_blocks: Vec<BlockReport>,
    /// The last changes of the leader that this node saw, oldest first.
    pub elections: Vec<ElectionReport>,
    /// The map by which the leader planned its last block; `None` if it has none or does not
    /// respond.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub partition_map: Option<PartitionMapReport>,
}

/// The members that own the 256 partitions of the accounts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PartitionMapReport {
    /// The version of the map, counted from 1 in each term.
    pub epoch: u64,
    /// The owner of each partition.
    pub owners: Vec<NodeId>,
    /// Whether every group of transactions goes to the owner of one of its accounts' partitions.
    /// Otherwise owners are only preferred.
    pub is_binding: bool,
}

/// A member.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct MemberReport {
    /// The member's id.
    pub id: NodeId,
    /// The member's Raft address.
    pub raft_addr: String,
    /// The member's JSON-RPC address.
    pub rpc_addr: String,
    /// Whether it votes.
    pub voter: bool,
    /// Log entries that it lacks; only a leader knows.
    pub lag: Option<u64>,
    /// Milliseconds since the leader heard it, or since it heard the leader.
    pub heard_ms: Option<u64>,
    /// The round-trip time from this node, microseconds.
    pub round_trip_us: Option<u64>,
    /// The member's own report; `None` if it does not respond.
    pub node: Option<NodeReport>,
}

/// A node's report on itself.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct NodeReport {
    /// The result of `blockraft_status`; it lists members only on the leader.
    #[serde(flatten)]
    pub status: NodeStatus,
    /// Milliseconds since it heard others: a leader hears all members, any other node its leader.
    pub heard_ms: BTreeMap<NodeId, u64>,
    /// The lengths of its queues.
    pub queues: QueueReport,
    /// Recent durations of each stage.
    pub stages: Vec<StageReport>,
    /// Work done for other members since the start.
    pub helped: HelpReport,
    /// Processor time since the start, milliseconds.
    pub cpu_ms: u64,
    /// Resident memory, bytes.
    pub memory_bytes: u64,
}

/// Lengths of the queues in the transaction pipeline.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct QueueReport {
    /// Requests with transactions that the gateway has not taken up.
    pub gateway: u64,
    /// Batches that wait for admission, where the node leads.
    pub admission: u64,
    /// Own blocks that are proposed and not applied.
    pub proposed_blocks: u64,
    /// Units of work of other members.
    pub units: u64,
    /// Applied blocks that are not on disk yet.
    pub unwritten_blocks: u64,
}

/// The time that a stage took, over the last blocks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct StageReport {
    /// `gateway` and `pool` for transactions; `cut`, `execute`, `root`, `propose`, `replicate` and
    /// `apply` for blocks.
    pub stage: String,
    /// Transactions or blocks that passed it.
    pub count: u64,
    /// Median, microseconds.
    pub p50_us: u64,
    /// 99th percentile, microseconds.
    pub p99_us: u64,
}

/// Work that a node has done for others.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct HelpReport {
    /// Transactions that it ran for blocks of others, without probes.
    pub transactions: u64,
    /// Senders that it recovered for the gateway of another member.
    pub senders: u64,
    /// Always 0: members no longer hash parts of the state for others.
    pub subtries: u64,
}

/// A block.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct BlockReport {
    /// The reporting node's count of blocks that have become visible since it started.
    pub sequence: u64,
    /// The block number. A repeated number replaces the earlier block and those above it.
    pub number: u64,
    /// The block hash.
    pub hash: B256,
    /// Seconds since 1970, as in its header.
    pub timestamp: u64,
    /// When it became visible, milliseconds since 1970.
    pub applied_unix_ms: u64,
    /// Number of its transactions.
    pub transaction_count: u64,
    /// The block's gas used.
    pub gas_used: u64,
    /// The block's gas limit.
    pub gas_limit: u64,
    /// The member that built it; `None` for a block of a consensus client.
    pub builder_id: Option<NodeId>,
    /// How it was built; `None` if its builder did not report that.
    pub build: Option<BuildReport>,
    /// The partitions whose state it changed. They are recorded only while reports are being
    /// requested.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub changed_partitions: Vec<u8>,
}

/// How a block was built.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct BuildReport {
    /// Microseconds to take transactions from the pool.
    pub cut_us: u64,
    /// Microseconds to run them.
    pub execute_us: u64,
    /// Microseconds to compute the state root.
    pub root_us: u64,
    /// Microseconds to write the log entry and give it to Raft.
    pub propose_us: u64,
    /// Microseconds until it was committed.
    pub replicate_us: u64,
    /// The parts that members ran before the block was put together. Without parts the builder ran
    /// all.
    pub parts: Vec<PartReport>,
    /// Why no transaction was dispatched to another member.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub local_reason: Option<LocalReason>,
}

/// The part of a block that one member ran.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PartReport {
    /// The member.
    pub node_id: NodeId,
    /// Number of transactions.
    pub transaction_count: u64,
    /// Number of those whose outcomes went into the block; `None` from a builder of an earlier
    /// release.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kept_count: Option<u64>,
}

/// A change of the leader.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ElectionReport {
    /// The new leader's term.
    pub term: u64,
    /// The leader before; `None` for the first one since this node started.
    pub from: Option<NodeId>,
    /// The new leader.
    pub to: NodeId,
    /// When this node knew the new leader, milliseconds since 1970.
    pub unix_ms: u64,
    /// How long no leader was heard before, milliseconds.
    pub silence_ms: u64,
    /// The last block before the change.
    pub last_block: Option<u64>,
    /// From that block to the first one after the change, milliseconds; `None` until there is one.
    pub block_gap_ms: Option<u64>,
}

impl ClusterReport {
    /// Returns the number of the reporting node's head. Blocks above it, which an earlier report
    /// may have listed, were unwound. `None` if the node is not a member.
    pub fn head_number(&self) -> Option<u64> {
        let own = self.members.iter().find(|member| member.id == self.node_id)?;
        Some(own.node.as_ref()?.status.block_number)
    }

    /// Returns a copy with only the blocks after a [sequence number](BlockReport::sequence).
    pub fn with_blocks_after(&self, sequence: u64) -> Self {
        let newer = self.blocks.partition_point(|block| block.sequence <= sequence);
        let Self { members, elections, partition_map, .. } = self;
        Self {
            blocks: self.blocks[newer..].to_vec(),
            transaction_blocks: self.transaction_blocks.clone(),
            members: members.clone(),
            elections: elections.clone(),
            partition_map: partition_map.clone(),
            ..*self
        }
    }
}
