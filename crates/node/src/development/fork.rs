//! The base state of a persistent fork: logs fetched values, and relays upstream calls for members
//! that have no upstream.

use crate::{
    ForkOptions,
    chain::Chain,
    error::NodeError,
    peers::{Kind, LeaderRequest, Malformed, PeerRequest, Peers, wire},
};
use alloy_primitives::U64;
use blockraft_primitives::{
    BaseValue, LogEntry,
    limits::{FORK_ENTRY_BYTES, LEADER_WAIT_MS, UPSTREAM_REQUEST_COUNT_MAX},
};
use blockraft_raft::{HandlerError, RaftNode};
use blockraft_replica::EntryResult;
use blockraft_storage::Store;
use blockraft_upstream::{
    Base, Call, Key, Origin, Outcome, RelayedCalls, Retry, UnloggedValues, Upstream,
};
use bytes::Bytes;
use futures::{StreamExt, stream};
use serde_json::json;
use std::{sync::Arc, time::Duration};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep},
};

/// Delay before retrying values that no leader has accepted.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// How long another member may take for relayed upstream calls, including its retries.
const RELAY_TIMEOUT: Duration = Duration::from_secs(120);

/// A request to the leader to append fetched base values to the log. The response is the index of
/// their entry, or `None` if the member could not commit it.
struct LogValues(Vec<BaseValue>);

impl PeerRequest for LogValues {
    const KIND: Kind = Kind::BaseValues;
    type Response = Option<u64>;

    fn timeout(&self) -> Duration {
        Duration::from_millis(LEADER_WAIT_MS)
    }

    fn encode(&self) -> Bytes {
        wire::to_postcard(&self.0)
    }

    fn decode_response(bytes: Bytes) -> Result<Option<u64>, Malformed> {
        wire::from_postcard(&bytes)
    }
}

impl LeaderRequest for LogValues {
    const IS_IDEMPOTENT: bool = true;

    fn should_retry(index: &Option<u64>) -> bool {
        index.is_none()
    }
}

/// A request to another member to send these calls to its upstream.
struct MakeCalls(Vec<Call>);

impl PeerRequest for MakeCalls {
    const KIND: Kind = Kind::Upstream;
    type Response = Vec<Outcome>;

    fn timeout(&self) -> Duration {
        RELAY_TIMEOUT
    }

    fn encode(&self) -> Bytes {
        wire::to_json(&self.0)
    }

    fn decode_response(bytes: Bytes) -> Result<Vec<Outcome>, Malformed> {
        wire::from_json(&bytes)
    }
}

/// The background task that maintains a persistent fork's base.
#[derive(Debug)]
pub(crate) struct BaseMaintenance {
    base: Base,
    unlogged: UnloggedValues,
    /// The calls to relay through other members, if this one has no upstream.
    relayed: Option<mpsc::Receiver<RelayedCalls>>,
    /// The state keys to fetch at the start; see [`ForkOptions::preload`].
    preload: Vec<Key>,
}

impl BaseMaintenance {
    /// Opens the base state of a store's fork, and returns it with its task. Returns `None` if the
    /// chain is not a fork.
    pub(crate) fn open(
        store: &Store,
        options: ForkOptions,
    ) -> Result<Option<(Base, Self)>, NodeError> {
        let Some(origin) = Origin::of_genesis(&store.genesis()) else {
            return options.upstream.map_or(Ok(None), |_| Err(NodeError::NoFork));
        };
        let (upstream, relayed_calls) = match options.upstream {
            Some(upstream) => (upstream, None),
            None => {
                tracing::info!(
                    "--fork-url is not set; this member will fetch the forked chain's state through other members"
                );
                let (upstream, relayed_calls) = Upstream::relayed();
                (Arc::new(upstream), Some(relayed_calls))
            }
        };
        let stored = store.base_values();
        let (base, unlogged_values) =
            Base::lasting(origin, upstream, options.known, Box::new(move |key| stored.get(key)));
        Ok(Some((
            base.clone(),
            Self {
                base,
                unlogged: unlogged_values,
                relayed: relayed_calls,
                preload: options.preload,
            },
        )))
    }

    /// Runs until the node stops.
    pub(crate) async fn run(self, peers: Peers) {
        let upstream = async {
            match self.relayed {
                Some(calls) => relay(calls, &peers).await,
                None => preload(&self.base, self.preload).await,
            }
        };
        tokio::join!(upstream, self.unlogged.keep_logged(|values, tag| log(values, tag, &peers)));
    }
}

/// Fetches the fork's origin block, which clients request first, and the keys that every block
/// reads, unless the log has them.
async fn preload(base: &Base, keys: Vec<Key>) {
    let head = Call::new("eth_getBlockByNumber", json!([U64::from(base.origin().number), false]));
    // A client that requests the block gets the error.
    let (_, fetched) = tokio::join!(base.call_cached(head, |_| true), base.fetch(keys));
    if let Err(error) = fetched {
        tracing::warn!(
            %error,
            "failed to prefetch the forked chain's state that every block needs; check that --fork-url is reachable"
        );
    }
}

/// Has the leader commit base values, and waits until this member has applied them. After a failure
/// it returns with a delay, and the rest stays unlogged.
async fn log(mut values: Vec<BaseValue>, origin_tag: BaseValue, peers: &Peers) {
    while !values.is_empty() {
        let mut size = 0;
        let fits = |value: &&BaseValue| {
            let has_room = size < FORK_ENTRY_BYTES;
            size += value.key.len() + value.bytes.len();
            has_room
        };
        let count = values.iter().take_while(fits).count();
        let request = LogValues(values.drain(..count).chain([origin_tag.clone()]).collect());
        let deadline = Instant::now() + Duration::from_millis(LEADER_WAIT_MS);
        let index =
            peers.at_leader(&request, || propose(&peers.raft, request.0.clone()), deadline).await;
        let Ok(Some(index)) = index else { return sleep(RETRY_PAUSE).await };
        if peers.wait_for_index(index, deadline).await.is_err() {
            return sleep(RETRY_PAUSE).await;
        }
    }
}

async fn propose(raft: &RaftNode, values: Vec<BaseValue>) -> Option<u64> {
    match raft.propose(LogEntry::BaseValues(values).encode().into()).await.ok()?.downcast()? {
        EntryResult::Accepted { index } => Some(index),
        _ => None,
    }
}

/// Relays each batch of upstream calls to the first member that can serve it.
async fn relay(mut queue: mpsc::Receiver<RelayedCalls>, peers: &Peers) {
    let relay_batch = |(calls, responder): RelayedCalls| async move {
        let request = MakeCalls(calls);
        for member in peers.others() {
            if let Ok(outcomes) = peers.ask(member, &request).await {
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

/// Proposes the base values that another member has fetched, and responds with their log index.
pub(crate) async fn respond_to_values(
    raft: &RaftNode,
    request: &[u8],
) -> Result<Bytes, HandlerError> {
    Ok(wire::to_postcard(&propose(raft, wire::from_postcard(request)?).await))
}

/// Sends another member's calls to the upstream and responds with their outcomes. Fails if this
/// member has no upstream URL.
pub(crate) async fn respond_to_calls(chain: &Chain, request: &[u8]) -> Result<Bytes, HandlerError> {
    let upstream = chain
        .fork()
        .map(|base| base.upstream())
        .filter(|upstream| upstream.urls().next().is_some());
    let upstream =
        upstream.ok_or_else(|| HandlerError("this member has no upstream".to_owned()))?;
    let calls: Vec<Call> = wire::from_json(request)?;
    Ok(wire::to_json(&upstream.call_all(&calls, Retry::Full).await))
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloy_primitives::B256;
    use blockraft_upstream::ForkError;

    #[test]
    fn fork_request_wire_format_is_stable() {
        let values =
            LogValues(vec![BaseValue { key: B256::repeat_byte(1), bytes: vec![2].into() }]);
        wire::golden(Kind::BaseValues, "request", &values.encode());
        wire::golden(Kind::BaseValues, "response", &wire::to_postcard(&Some(7_u64)));
        wire::golden(
            Kind::Upstream,
            "request",
            &MakeCalls(vec![Call::new("eth_chainId", json!([]))]).encode(),
        );
        let result = serde_json::value::to_raw_value("0x1").unwrap();
        let refused =
            ForkError::Refused { host: "http://a".to_owned(), status: 403, reason: String::new() };
        let response = wire::to_json(&[Ok(result), Err(refused)]);
        wire::golden(Kind::Upstream, "response", &response);
        assert_eq!(
            MakeCalls::decode_response(response).unwrap()[0].as_ref().unwrap().get(),
            r#""0x1""#
        );
    }
}
