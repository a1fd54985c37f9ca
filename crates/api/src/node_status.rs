//! A node's view of itself and its cluster, as `blockraft_status` and `/readyz` report it.

use crate::{ChainFollowStatus, WriteStop};
use alloy_primitives::B256;
use blockraft_primitives::{DevelopmentChainState, NodeId, limits::DEVELOPMENT_LOAD_LEASE_SECONDS};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeSet, fmt};
use tokio::time::Instant;

/// A node's current Raft role.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NodeRole {
    /// The node leads the cluster and accepts writes.
    Leader,
    /// The node replicates the leader's log and votes.
    #[default]
    Follower,
    /// The node requests votes to become the leader.
    Candidate,
    /// The node replicates the leader's log but does not vote.
    Learner,
}

impl NodeRole {
    /// Returns the role's name as used in output and HTTP headers.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Leader => "leader",
            Self::Follower => "follower",
            Self::Candidate => "candidate",
            Self::Learner => "learner",
        }
    }
}

impl fmt::Display for NodeRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

/// One node's view of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ClusterStatus {
    /// The id of the node whose view this is.
    pub node_id: NodeId,
    /// This node's Raft role.
    pub role: NodeRole,
    /// This node's Raft term.
    pub term: u64,
    /// The leader: this node, if a majority has confirmed it recently, or another one that has
    /// reported such a confirmation to this node.
    pub leader: Option<NodeId>,
    /// Index of the last entry in this node's log.
    pub last_log_index: u64,
    /// Index of the last entry that this node knows to be committed.
    pub committed_index: u64,
    /// Index of the last entry that this node has applied.
    pub applied_index: u64,
    /// All members, by id.
    pub members: Vec<MemberStatus>,
    /// The local failure that keeps this node from leading, if there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fault: Option<String>,
    /// The reason why a write that is sent to this node cannot succeed now.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub write_stop: Option<WriteStop>,
    /// The pause of timed blocks while a saved state is loaded. It does not affect readiness.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mining_pause: Option<MiningPause>,
    /// The members that this node does not dial, because their addresses are from before the
    /// cluster was moved or copied.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub not_dialled: Vec<NodeId>,
    /// Whether this node's disk is full or nearly so. Writes must not depend on such a node.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_disk_space: bool,
    /// A warning about this node's disk or a risky configuration, or about a block that failed its
    /// execution audit. It does not affect readiness.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
    /// The range of blocks still to be synced; `None` while this node is in sync with its leader.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub syncing: Option<SyncBlockRange>,
    /// Members that need a state transfer because the leader's log no longer reaches them: this
    /// node, or on the leader any member.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub transfers: Vec<StateTransferStatus>,
    /// The status of following the upstream; `None` unless the chain follows another one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub follow: Option<ChainFollowStatus>,
    /// The time at which the last confirmation of the leader by a majority expires. After it, no
    /// leader is known and blocks may be missing.
    #[serde(skip)]
    pub valid_until: Option<Instant>,
}

/// A pause of mining on a development chain, for the load of a saved state or for `anvil_reorg`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MiningPause {
    /// The member that serves the load; `None` below cluster version 9.
    pub node: Option<NodeId>,
    /// The cause of the pause and its end, as text for an operator.
    pub reason: String,
}

impl MiningPause {
    /// Returns the pause that a development chain has, if any.
    pub fn from_state(state: &DevelopmentChainState) -> Option<Self> {
        state.controls.load_term?;
        let node = state.load_lease.map(|lease| lease.owner.member);
        let subject = node.map_or_else(|| "a member".to_owned(), |node| format!("node {node}"));
        let cause = if state.controls.pauses_instant_blocks {
            "is replacing blocks: instant blocks resume when the call ends"
        } else {
            "is loading a saved state: timed blocks resume when the load ends"
        };
        let reason =
            format!("{subject} {cause}, or has been silent for {DEVELOPMENT_LOAD_LEASE_SECONDS} s");
        Some(Self { node, reason })
    }
}

/// The status of a member that is receiving a state transfer, or needs one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct StateTransferStatus {
    /// The member that receives the state.
    pub id: NodeId,
    /// The estimated percentage of the state transfer that is complete.
    pub percent: u8,
    /// The estimated remaining seconds of the state transfer, once its rate is known.
    pub seconds_left: Option<u64>,
    /// Whether the member's release is too old for this cluster, so that it gets neither entries
    /// nor the state.
    pub needs_upgrade: bool,
    /// Whether the receiver's disk lacks room for the state.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub waits_for_space: bool,
}

/// The sync progress of a node that is catching up with its leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SyncBlockRange {
    /// The node's head block when it started to sync.
    pub starting_block: u64,
    /// The highest block that the node knows to exist.
    pub highest_block: u64,
}

impl ClusterStatus {
    /// Returns the number of committed entries that this node has not applied yet.
    pub fn applied_lag(&self) -> u64 {
        self.committed_index.saturating_sub(self.applied_index)
    }

    /// Returns the ids of the members that vote.
    pub fn voters(&self) -> BTreeSet<NodeId> {
        self.members.iter().filter(|member| member.voter).map(|member| member.id).collect()
    }

    /// Returns the ids of the other members.
    pub fn peers(&self) -> BTreeSet<NodeId> {
        self.members.iter().map(|member| member.id).filter(|id| *id != self.node_id).collect()
    }

    /// Returns the status that is still valid at `now` on a node whose head is `block`. A paused
    /// process resumes with a stale status.
    pub fn still_valid_at(&self, now: Instant, block: u64) -> Self {
        let mut status = self.clone();
        if self.valid_until.is_some_and(|until| until < now) {
            status.leader = None;
            status.write_stop.get_or_insert_with(WriteStop::no_leader);
            status
                .syncing
                .get_or_insert(SyncBlockRange { starting_block: block, highest_block: block });
        }
        status
    }

    /// Returns the reasons why a load balancer should not send clients here; empty when the node is
    /// ready (`GET /readyz`).
    pub fn unready_reasons(&self) -> Vec<String> {
        let mut reasons: Vec<String> = self.fault.iter().cloned().collect();
        reasons.extend(self.follow.as_ref().and_then(|follow| follow.fault.clone()));
        if let Some(stop) = &self.write_stop
            && stop.cause.fails_readiness()
            && !reasons.contains(&stop.reason)
        {
            reasons.push(stop.reason.clone());
        }
        if self.leader.is_none() {
            reasons.push("no leader is known".to_owned());
        }
        if let Some(SyncBlockRange { highest_block, .. }) = self.syncing {
            reasons.push(format!(
                "this node may be behind: the highest block that it knows of is {highest_block}"
            ));
        }
        reasons
    }
}

/// The status of one member, as the reporting node sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MemberStatus {
    /// The member's id.
    pub id: NodeId,
    /// The member's Raft address.
    pub raft_addr: String,
    /// The member's JSON-RPC address.
    pub rpc_addr: String,
    /// Whether the member is a voter.
    pub voter: bool,
    /// The highest log index known to be replicated on the member; only the leader knows.
    pub matched: Option<u64>,
    /// Whether the member has responded to the leader recently; only the leader knows.
    pub answers: Option<bool>,
    /// Whether the member is ready for clients. Only `member list` reports it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ready: Option<bool>,
    /// The reasons why [`Self::ready`] is false.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unready_reasons: Vec<String>,
}

/// The result of `blockraft_status`: a node's Raft status, head block and pool size.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeStatus {
    /// The Raft status.
    #[serde(flatten)]
    pub cluster: ClusterStatus,
    /// Number of the last visible block.
    pub block_number: u64,
    /// The hash of the head block.
    pub block_hash: B256,
    /// Number of pooled transactions that could go into the next block.
    pub pool_pending: u64,
    /// Number of pooled transactions that wait for an earlier nonce.
    pub pool_queued: u64,
    /// The result of `web3_clientVersion`.
    pub client_version: String,
    /// On a fork of another chain: why the last fetch from the upstream node has failed, if it has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub upstream_failure: Option<String>,
    /// The names of the chain databases that this node has abandoned and still retains on disk.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub retired_generations: Vec<String>,
}
