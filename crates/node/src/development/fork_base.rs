//! The base state of a persistent fork: logs fetched values, and relays upstream calls for members
//! that have no upstream.

use crate::config::PersistentForkOptions;
use alloy_primitives::U64;
use blockraft_pipeline::{
    chain::ReplicatedChain,
    peers::{
        JsonPeerRequest, LeaderRequest, MalformedMessageError, PeerClient, PeerMessageKind,
        TypedPeerRequest, wire_messages,
    },
};
use blockraft_primitives::{
    ForkBaseValue, LogEntry,
    limits::{FORK_BASE_VALUES_ENTRY_BYTES, NO_LEADER_TIMEOUT_MS, UPSTREAM_REQUEST_COUNT_MAX},
};
use blockraft_raft::{PeerHandlerError, RaftNode};
use blockraft_replica::AppliedEntryResult;
use blockraft_storage::Store;
use blockraft_upstream::{
    BaseValueLogQueue, ForkBackend, ForkOriginBlock, RelayedUpstreamRequest, UpstreamCall,
    UpstreamCallResult, UpstreamClient, UpstreamRetryPolicy, UpstreamStateKey,
};
use bytes::Bytes;
use futures::{StreamExt, stream};
use serde_json::json;
use std::{sync::Arc, time::Duration};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep},
};

/// Delay before proposing again the values read from a fork's upstream that no leader has accepted.
const LOG_RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long another member may take for relayed upstream calls, including its retries.
const RELAY_TIMEOUT: Duration = Duration::from_secs(120);

/// A request to the leader to append values read from a fork's upstream to the log. The response is
/// the index of their entry, or `None` if the member could not commit it.
struct LogBaseValuesRequest(Vec<ForkBaseValue>);

impl TypedPeerRequest for LogBaseValuesRequest {
    const KIND: PeerMessageKind = PeerMessageKind::BaseValues;
    type Response = Option<u64>;

    fn timeout(&self) -> Duration {
        Duration::from_millis(NO_LEADER_TIMEOUT_MS)
    }

    fn encode(&self) -> Bytes {
        wire_messages::to_postcard(&self.0)
    }

    fn decode_response(bytes: Bytes) -> Result<Option<u64>, MalformedMessageError> {
        wire_messages::from_postcard(&bytes)
    }
}

impl LeaderRequest for LogBaseValuesRequest {
    const IS_IDEMPOTENT: bool = true;

    fn should_retry(index: &Option<u64>) -> bool {
        index.is_none()
    }
}

/// A request to another member to send these calls to its upstream.
#[derive(serde::Serialize)]
struct UpstreamRelayRequest(Vec<UpstreamCall>);

impl JsonPeerRequest for UpstreamRelayRequest {
    const KIND: PeerMessageKind = PeerMessageKind::Upstream;
    type Response = Vec<UpstreamCallResult>;

    fn timeout(&self) -> Duration {
        RELAY_TIMEOUT
    }
}

/// The background task that maintains a persistent fork's base, the state read from its upstream
/// chain.
#[derive(Debug)]
pub(crate) struct ForkBaseTask {
    base: ForkBackend,
    unlogged_values: BaseValueLogQueue,
    /// The calls to relay through other members, if this one has no upstream.
    relayed_calls: Option<mpsc::Receiver<RelayedUpstreamRequest>>,
    /// The state keys to fetch at the start; see [`PersistentForkOptions::preload_keys`].
    preload_keys: Vec<UpstreamStateKey>,
}

impl ForkBaseTask {
    /// Opens the base state of a store's fork, and returns it with its task. Returns `None` if the
    /// chain is not a fork.
    pub(crate) fn open(
        store: &Store,
        options: PersistentForkOptions,
    ) -> Option<(ForkBackend, Self)> {
        let origin = ForkOriginBlock::from_genesis(&store.genesis())?;
        let (upstream, relayed_calls) = match options.upstream {
            Some(upstream) => (upstream, None),
            None => {
                tracing::info!(
                    "--fork-url is not set; this member will fetch the forked chain's state through other members"
                );
                let (upstream, relayed_calls) = UpstreamClient::new_relayed();
                (Arc::new(upstream), Some(relayed_calls))
            }
        };
        let stored = store.fork_base_values();
        let (base, unlogged_values) = ForkBackend::new_persistent(
            origin,
            upstream,
            options.genesis_base_values,
            Box::new(move |key| stored.get(key)),
        );
        Some((
            base.clone(),
            Self { base, unlogged_values, relayed_calls, preload_keys: options.preload_keys },
        ))
    }

    /// Runs the task that maintains the fork's upstream state, until the node stops.
    pub(crate) async fn run(self, peers: PeerClient) {
        let upstream = async {
            match self.relayed_calls {
                Some(calls) => relay_upstream_calls(calls, &peers).await,
                None => preload_base_values(&self.base, self.preload_keys).await,
            }
        };
        tokio::join!(
            upstream,
            self.unlogged_values
                .replicate_values(|values, tag| commit_base_values(values, tag, &peers))
        );
    }
}

/// Fetches the fork's origin block, which clients request first, and the keys that every block
/// reads, unless the log has them.
async fn preload_base_values(base: &ForkBackend, keys: Vec<UpstreamStateKey>) {
    let head =
        UpstreamCall::new("eth_getBlockByNumber", json!([U64::from(base.origin().number), false]));
    // A client that requests the block gets the error.
    let (_, fetched) = tokio::join!(base.call_cached(head, |_| true), base.fetch(keys));
    if let Err(error) = fetched {
        tracing::warn!(
            %error,
            "failed to prefetch the forked chain's state that every block needs; check that --fork-url is reachable"
        );
    }
}

/// Has the leader commit values read from the fork's upstream, and waits until this member has
/// applied them. After a failure it returns with a delay, and the rest stays unlogged.
async fn commit_base_values(
    mut values: Vec<ForkBaseValue>,
    origin_tag: ForkBaseValue,
    peers: &PeerClient,
) {
    while !values.is_empty() {
        let mut size = 0;
        let fits = |value: &&ForkBaseValue| {
            let has_room = size < FORK_BASE_VALUES_ENTRY_BYTES;
            size += value.key.len() + value.bytes.len();
            has_room
        };
        let count = values.iter().take_while(fits).count();
        let request =
            LogBaseValuesRequest(values.drain(..count).chain([origin_tag.clone()]).collect());
        let deadline = Instant::now() + Duration::from_millis(NO_LEADER_TIMEOUT_MS);
        let index = peers
            .request_from_leader(
                &request,
                || propose_base_values(&peers.raft, request.0.clone()),
                deadline,
            )
            .await;
        let Ok(Some(index)) = index else { return sleep(LOG_RETRY_DELAY).await };
        if peers.wait_for_index(index, deadline).await.is_err() {
            return sleep(LOG_RETRY_DELAY).await;
        }
    }
}

async fn propose_base_values(raft: &RaftNode, values: Vec<ForkBaseValue>) -> Option<u64> {
    match raft.propose(LogEntry::BaseValues(values).encode().into()).await.ok()?.downcast()? {
        AppliedEntryResult::Accepted { index } => Some(index),
        _ => None,
    }
}

/// Relays each batch of upstream calls to the first member that can serve it.
async fn relay_upstream_calls(
    mut queue: mpsc::Receiver<RelayedUpstreamRequest>,
    peers: &PeerClient,
) {
    let relay_batch = |(calls, responder): RelayedUpstreamRequest| async move {
        let request = UpstreamRelayRequest(calls);
        for member in peers.other_member_ids() {
            if let Ok(outcomes) = peers.request(member, &request).await {
                // The caller may have stopped waiting.
                let _ = responder.send(outcomes);
                return;
            }
        }
    };
    stream::poll_fn(|context| queue.poll_recv(context))
        .for_each_concurrent(UPSTREAM_REQUEST_COUNT_MAX, relay_batch)
        .await;
}

/// Proposes the upstream state values that another member has fetched, and responds with their log
/// index.
pub(crate) async fn respond_to_base_values(
    raft: &RaftNode,
    request: &[u8],
) -> Result<Bytes, PeerHandlerError> {
    Ok(wire_messages::to_postcard(
        &propose_base_values(raft, wire_messages::from_postcard(request)?).await,
    ))
}

/// Sends another member's calls to the upstream and responds with their outcomes. Fails if this
/// member has no upstream URL.
pub(crate) async fn respond_to_relayed_calls(
    chain: &ReplicatedChain,
    request: &[u8],
) -> Result<Bytes, PeerHandlerError> {
    let upstream = chain
        .fork_backend()
        .map(|base| base.upstream())
        .filter(|upstream| upstream.urls().next().is_some());
    let upstream = upstream.ok_or_else(|| {
        PeerHandlerError(
            "this member cannot fetch the forked chain's state, because it has no --fork-url"
                .to_owned(),
        )
    })?;
    let calls: Vec<UpstreamCall> = wire_messages::from_json(request)?;
    Ok(wire_messages::to_json(&upstream.call_all(&calls, UpstreamRetryPolicy::Full).await))
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloy_primitives::B256;
    use blockraft_upstream::UpstreamError;

    #[test]
    fn fork_request_wire_format_is_stable() {
        let values = LogBaseValuesRequest(vec![ForkBaseValue {
            key: B256::repeat_byte(1),
            bytes: vec![2].into(),
        }]);
        blockraft_test_support::assert_golden_bytes(
            PeerMessageKind::BaseValues,
            "request",
            &values.encode(),
        );
        blockraft_test_support::assert_golden_bytes(
            PeerMessageKind::BaseValues,
            "response",
            &wire_messages::to_postcard(&Some(7_u64)),
        );
        blockraft_test_support::assert_golden_bytes(
            PeerMessageKind::Upstream,
            "request",
            &UpstreamRelayRequest(vec![UpstreamCall::new("eth_chainId", json!([]))]).encode(),
        );
        let result = serde_json::value::to_raw_value("0x1").unwrap();
        let refused = UpstreamError::Refused {
            host: "http://a".to_owned(),
            status: 403,
            reason: String::new(),
        };
        let response = wire_messages::to_json(&[Ok(result), Err(refused)]);
        blockraft_test_support::assert_golden_bytes(
            PeerMessageKind::Upstream,
            "response",
            &response,
        );
        assert_eq!(
            UpstreamRelayRequest::decode_response(response).unwrap()[0].as_ref().unwrap().get(),
            r#""0x1""#
        );
    }
}
