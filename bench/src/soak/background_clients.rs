//! Clients that use the cluster alongside the load. Each client runs until it detects an error.

use alloy_primitives::{B256, U64, U128};
use anyhow::{Context, ensure};
use blockraft_harness::{http_client::HttpEndpoint, rpc::JsonRpcClient};
use jsonrpsee::{
    core::client::{Subscription, SubscriptionClientT},
    rpc_params,
    ws_client::WsClientBuilder,
};
use serde::{Deserialize, de::IgnoredAny};
use serde_json::json;
use std::{convert::Infallible, time::Duration};

/// Interval between two `eth_getFilterChanges` polls of a client's filters.
const FILTER_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between two rounds of read calls.
const READ_INTERVAL: Duration = Duration::from_millis(100);
/// Number of polls after which a client abandons its filters and installs new ones, as a crashed
/// client would.
const POLLS_PER_FILTER: u32 = 60;
/// Maximum number of notifications that a subscription buffers. The logs of a large block arrive at
/// once.
const BUFFERED_NOTIFICATIONS_MAX: usize = 100_000;
/// A funded development account, which the read calls query.
const FUNDED_ACCOUNT: &str = "0xf39Fd6e51aad88F6F4ce6aB8827279cffFb92266";

/// The block number from a `newHeads` notification.
#[derive(Debug, Deserialize)]
struct SubscribedBlockHeader {
    number: U64,
}

/// Subscribes to blocks, logs and pending transactions over WebSocket. Fails if a block is skipped.
pub(super) async fn run_subscriber(endpoint: HttpEndpoint) -> anyhow::Result<Infallible> {
    let (host, port) = endpoint.host_and_port();
    let client = WsClientBuilder::default()
        .max_buffer_capacity_per_subscription(BUFFERED_NOTIFICATIONS_MAX)
        .build(format!("ws://{host}:{port}"))
        .await?;
    let mut heads: Subscription<SubscribedBlockHeader> =
        client.subscribe("eth_subscribe", rpc_params!["newHeads"], "eth_unsubscribe").await?;
    let mut logs: Subscription<IgnoredAny> = client
        .subscribe("eth_subscribe", rpc_params!["logs", json!({})], "eth_unsubscribe")
        .await?;
    let params = rpc_params!["newPendingTransactions"];
    let mut pending_txs: Subscription<B256> =
        client.subscribe("eth_subscribe", params, "eth_unsubscribe").await?;
    let mut last = None;
    loop {
        tokio::select! {
            head = heads.next() => {
                let number = head.context("the subscription to newHeads ended; lower --tps if this program cannot keep up")??.number.to::<u64>();
                ensure!(
                    last.is_none_or(|last| number == last + 1),
                    "{endpoint} announced block {number} out of order, after block {last:?}"
                );
                last = Some(number);
            }
            log = logs.next() => drop(log.context("the subscription to logs ended; lower --tps if this program cannot keep up")??),
            hash = pending_txs.next() => drop(hash.context("the subscription to newPendingTransactions ended; lower --tps if this program cannot keep up")??),
        }
    }
}

/// Polls a block, a log and a pending transaction filter. Fails if the block filter misses a block.
pub(super) async fn run_filter_poller(endpoint: HttpEndpoint) -> anyhow::Result<Infallible> {
    let mut client = JsonRpcClient::new(endpoint);
    loop {
        let before: U64 = client.call("eth_blockNumber", json!([])).await?;
        let blocks: U128 = client.call("eth_newBlockFilter", json!([])).await?;
        let logs: U128 = client.call("eth_newFilter", json!([{}])).await?;
        let pending_txs: U128 = client.call("eth_newPendingTransactionFilter", json!([])).await?;
        let after: U64 = client.call("eth_blockNumber", json!([])).await?;
        let mut seen = 0;
        for _ in 0..POLLS_PER_FILTER {
            tokio::time::sleep(FILTER_POLL_INTERVAL).await;
            let new: Vec<B256> = client.call("eth_getFilterChanges", json!([blocks])).await?;
            seen += new.len() as u64;
            let _: Vec<IgnoredAny> = client.call("eth_getFilterChanges", json!([logs])).await?;
            let _: Vec<B256> = client.call("eth_getFilterChanges", json!([pending_txs])).await?;
        }
        let head: U64 = client.call("eth_blockNumber", json!([])).await?;
        let last: Vec<B256> = client.call("eth_getFilterChanges", json!([blocks])).await?;
        seen += last.len() as u64;
        let expected_min = (head - after).to::<u64>();
        ensure!(
            seen >= expected_min,
            "a block filter reported {seen} blocks, but at least {expected_min} were produced since block {before}"
        );
    }
}

/// Repeatedly makes the read calls that are typical of wallets and explorers.
pub(super) async fn run_reader(endpoint: HttpEndpoint) -> anyhow::Result<Infallible> {
    let mut client = JsonRpcClient::new(endpoint);
    loop {
        let _: IgnoredAny = client.call("eth_getBlockByNumber", json!(["latest", true])).await?;
        let _: IgnoredAny =
            client.call("eth_getBalance", json!([FUNDED_ACCOUNT, "latest"])).await?;
        let _: IgnoredAny = client.call("eth_feeHistory", json!(["0x5", "latest", [50]])).await?;
        let _: IgnoredAny = client.call("eth_getBlockReceipts", json!(["latest"])).await?;
        let call = json!([{ "to": FUNDED_ACCOUNT, "data": "0x" }, "latest"]);
        let _: IgnoredAny = client.call("eth_call", call).await?;
        tokio::time::sleep(READ_INTERVAL).await;
    }
}
