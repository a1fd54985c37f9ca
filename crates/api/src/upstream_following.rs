//! A chain that follows another one: its status, and the requests that the RPC server passes on to
//! the upstream.

use crate::{TxSubmitResult, async_trait};
use alloy_primitives::{B256, Bytes};
use blockraft_primitives::FinalityHashes;
use blockraft_upstream::UpstreamCall;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::fmt;

/// The status of a chain that follows an upstream chain, as the leader last reported it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ChainFollowStatus {
    /// Scheme, host and port of the upstream URL in use; `None` if the leader has no URL.
    pub host: Option<String>,
    /// Whether any upstream URL responds.
    pub upstream_up: bool,
    /// The local head's number when the chain was last in sync with the upstream.
    pub starting_block: u64,
    /// The number of the upstream's head, or the local one if no higher head is known.
    pub highest_block: u64,
    /// The number of blocks by which the leader is behind the upstream.
    pub lag_blocks: u64,
    /// The time by which the leader is behind the upstream, in milliseconds.
    pub lag_ms: u64,
    /// The reason why the chain cannot advance, or is too far behind the upstream. A member is not
    /// ready while there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fault: Option<String>,
    /// The hash of the invalid block that the chain has stopped before.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub invalid_block: Option<B256>,
    /// The error of the upstream, while its requests keep failing.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

impl fmt::Display for ChainFollowStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.host, self.upstream_up, self.lag_blocks) {
            (None, ..) => f.write_str("follows another chain, but no member has --follow"),
            (Some(host), false, _) => write!(f, "follows {host}, which does not answer"),
            (Some(host), true, 1) => write!(f, "follows {host}, 1 block behind"),
            (Some(host), true, count) => write!(f, "follows {host}, {count} blocks behind"),
        }
    }
}

/// The node's services that the RPC server calls while the chain follows an upstream chain.
#[async_trait]
pub trait ChainFollowBackend: Send + Sync {
    /// Returns the safe and finalized blocks that were taken from the upstream.
    fn finality(&self) -> FinalityHashes;

    /// Forwards raw transactions to the upstream, and returns its result for each. Returns `None`
    /// if following has ended, in which case the transactions belong in the local pool.
    async fn forward_transactions(&self, raw: &[Bytes]) -> Option<Vec<TxSubmitResult>>;

    /// Sends a JSON-RPC call to the upstream node to which transactions are forwarded. Returns
    /// `None` if no result arrives in time.
    async fn query_upstream(&self, call: UpstreamCall) -> Option<Value>;
}
