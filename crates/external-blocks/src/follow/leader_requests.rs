//! The requests that members send to the leader of a following cluster, and their responses.

use alloy_primitives::{B256, Bytes};
use blockraft_pipeline::peers::{JsonPeerRequest, LeaderRequest, PeerMessageKind};
use blockraft_upstream::{UpstreamCall, UpstreamRpcError};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::time::Duration;

/// The time that the leader may take to forward transactions, over all upstream URLs.
pub(super) const FORWARD_TIMEOUT: Duration = Duration::from_secs(25);
/// The time that a read may wait for the upstream before local data is used.
pub(super) const UPSTREAM_READ_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a member waits for the leader to finish taking over the followed chain.
const TAKE_OVER_TIMEOUT: Duration = Duration::from_secs(300);

/// A member's request to the leader of a cluster that follows another chain.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum FollowModeLeaderRequest {
    /// Forwards raw transactions to the upstream. `is_repeat` says that an earlier attempt may have
    /// reached the upstream.
    Send { raw: Vec<Bytes>, is_repeat: bool },
    /// Makes a read-only call to the upstream node that receives the transactions.
    Ask(UpstreamCall),
    /// Stops following and takes the chain over, optionally at a given block.
    TakeOver(Option<B256>),
    /// Requests the last block that the leader found invalid.
    BadBlock,
}

/// The leader's response to a [`FollowModeLeaderRequest`].
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum FollowModeLeaderResponse {
    /// This member does not lead. The request had no effect.
    NotLeader,
    /// The cluster builds its own blocks.
    NotFollowing,
    /// The transactions were forwarded, but this member could not confirm that it still leads.
    Unconfirmed,
    /// The outcome of each forwarded transaction.
    Sent(Vec<TxForwardOutcome>),
    /// The result of a read-only upstream call, which is null if the upstream gave none.
    Answer(Value),
    /// The result of taking over the followed chain, or the reason for its refusal.
    TakenOver(Result<ChainTakeOverReport, String>),
    /// The RLP of an invalid block.
    BadBlock(Option<Bytes>),
}

/// The upstream's response to one forwarded transaction.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum TxForwardOutcome {
    Accepted(B256),
    Refused(UpstreamRpcError),
    /// No upstream URL has responded.
    Unanswered,
}

/// The result of taking over a followed or imported chain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ChainTakeOverReport {
    /// The number of the old chain's last block.
    pub number: u64,
    /// The hash of the old chain's last block.
    pub hash: B256,
    /// The number of transactions that were copied from the upstream's pool.
    pub copied_transactions: usize,
    /// Checks that could not be made, and transactions that could not be copied.
    pub warnings: Vec<String>,
    /// The old chain's settings that do not apply to the cluster's blocks.
    #[serde(default)]
    pub not_carried: Vec<String>,
}

impl JsonPeerRequest for FollowModeLeaderRequest {
    const KIND: PeerMessageKind = PeerMessageKind::Follow;
    type Response = FollowModeLeaderResponse;

    fn timeout(&self) -> Duration {
        match self {
            Self::Send { .. } => 2 * FORWARD_TIMEOUT,
            Self::Ask(_) | Self::BadBlock => UPSTREAM_READ_TIMEOUT,
            Self::TakeOver(_) => TAKE_OVER_TIMEOUT,
        }
    }
}

impl LeaderRequest for FollowModeLeaderRequest {
    const IS_IDEMPOTENT: bool = false;

    fn should_retry(response: &FollowModeLeaderResponse) -> bool {
        matches!(response, FollowModeLeaderResponse::NotLeader)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use blockraft_pipeline::peers::{TypedPeerRequest, wire_messages};

    #[test]
    fn upstream_sync_message_wire_format_is_stable() {
        let request =
            FollowModeLeaderRequest::Send { raw: vec![Bytes::from_static(&[2])], is_repeat: false };
        blockraft_test_support::assert_golden_bytes(
            PeerMessageKind::Follow,
            "send_request",
            &request.encode(),
        );
        let response = FollowModeLeaderResponse::Sent(vec![TxForwardOutcome::Unanswered]);
        blockraft_test_support::assert_golden_bytes(
            PeerMessageKind::Follow,
            "send_response",
            &wire_messages::to_json(&response),
        );
    }
}
