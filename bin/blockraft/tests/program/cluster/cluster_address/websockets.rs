//! Tests of WebSockets and filters at the cluster address when the serving member fails.

use super::{
    ALICE, OPERATION_TIMEOUT, emit_log, expect_result, json_rpc_request, raw_post_request,
    send_raw_http, serving_member_id, start_forwarder, start_lossy_forwarder, start_unrelated_node,
    wait_for_new_leader, wait_until_ready,
};
use crate::cluster::harness::{
    Devnet, eventually, http_client_with_timeout, parse_quantity, send_signal,
};
use jsonrpsee::http_client::HttpClient;
use serde_json::{Value, json};
use soketto::{
    Incoming,
    connection::{CloseReason, Receiver, Sender},
    handshake::{Client, ServerResponse},
};
use std::collections::BTreeMap;
use tokio::{net::TcpStream, time::timeout};
use tokio_util::compat::{Compat, TokioAsyncReadCompatExt};

/// A WebSocket client that reads only on demand, and records the notifications that it receives.
pub(super) struct WebSocketClient {
    sender: Sender<Compat<TcpStream>>,
    receiver: Receiver<Compat<TcpStream>>,
    /// Received notifications, by subscription id.
    events: BTreeMap<String, Vec<Value>>,
}

impl WebSocketClient {
    pub(super) async fn connect(url: &str, path: &str) -> Self {
        let host = url.trim_start_matches("http://");
        let mut client = Client::new(TcpStream::connect(host).await.unwrap().compat(), host, path);
        assert!(matches!(client.handshake().await.unwrap(), ServerResponse::Accepted { .. }));
        let (sender, receiver) = client.into_builder().finish();
        Self { sender, receiver, events: BTreeMap::new() }
    }

    /// Returns the next message, or the close frame.
    pub(super) async fn receive(&mut self) -> Result<Value, CloseReason> {
        let mut bytes = Vec::new();
        let incoming =
            timeout(OPERATION_TIMEOUT, self.receiver.receive(&mut bytes)).await.unwrap().unwrap();
        if let Incoming::Closed(reason) = incoming {
            return Err(reason);
        }
        let message: Value = serde_json::from_slice(&bytes).unwrap();
        if let Some(result) = message["params"].get("result") {
            let id = message["params"]["subscription"].as_str().unwrap();
            // A list of receipts counts as one event for each.
            let events = result.as_array().cloned().unwrap_or_else(|| vec![result.clone()]);
            self.events.entry(id.to_owned()).or_default().extend(events);
        }
        Ok(message)
    }

    /// Sends a message without waiting for its response.
    pub(super) async fn send(&mut self, request: Value) {
        self.sender.send_text(request.to_string()).await.unwrap();
        self.sender.flush().await.unwrap();
    }

    /// Sends a message, and returns its response.
    pub(super) async fn send_request(&mut self, request: Value) -> Value {
        self.send(request).await;
        self.next_response().await
    }

    /// Returns the next message that is not a notification.
    pub(super) async fn next_response(&mut self) -> Value {
        loop {
            let message = self.receive().await.unwrap();
            if message.get("method").is_none() {
                return message;
            }
        }
    }

    pub(super) async fn call(&mut self, method: &str, params: Value) -> Value {
        let mut response = self.send_request(json_rpc_request(method, params)).await;
        assert_eq!(response.get("error"), None, "{method}");
        response["result"].take()
    }

    pub(super) async fn subscribe(&mut self, params: Value) -> String {
        self.call("eth_subscribe", params).await.as_str().unwrap().to_owned()
    }

    /// Subscribes to heads `count` times in one batch.
    async fn subscribe_many(&mut self, count: usize) -> Vec<String> {
        let batch = vec![json_rpc_request("eth_subscribe", json!(["newHeads"])); count];
        let responses = self.send_request(batch.into()).await;
        let responses = responses.as_array().unwrap().iter();
        responses.map(|response| response["result"].as_str().unwrap().to_owned()).collect()
    }

    /// Reads until a subscription has an event with this value in `field`, and returns all its
    /// events.
    pub(super) async fn events_until(
        &mut self,
        id: &str,
        field: &str,
        value: &Value,
    ) -> Vec<Value> {
        while !self.events.get(id).is_some_and(|all| all.iter().any(|it| it[field] == *value)) {
            self.receive().await.unwrap();
        }
        self.events[id].clone()
    }
}

/// Waits until the member at `url` has applied everything that is committed.
async fn pass_read_barrier(url: &str) {
    let read = raw_post_request("", "x-blockraft-consistency: linearizable\r\n", "eth_chainId", 0);
    let probe = async || send_raw_http(url, &read).await.filter(|response| response.0 == 200);
    eventually("a read barrier", OPERATION_TIMEOUT, probe).await;
}

async fn latest_block(client: &HttpClient) -> Value {
    expect_result(client, "eth_getBlockByNumber", json!(["latest", false])).await
}

/// Polls a filter until it returns changes. A member that has just resumed from a pause returns
/// empty results.
async fn wait_for_filter_changes(client: &HttpClient, filter: &Value) -> Value {
    eventually("the filter reports", OPERATION_TIMEOUT, async || {
        Some(expect_result(client, "eth_getFilterChanges", filter.clone()).await)
            .filter(|it| *it != json!([]))
    })
    .await
}

fn block_numbers(heads: &[Value]) -> Vec<u64> {
    heads.iter().map(|head| parse_quantity(&head["number"])).collect()
}

/// Member 3 never fails, so its subscribers show what a client of the address must get.
#[tokio::test(flavor = "multi_thread")]
async fn subscriptions_and_filters_get_each_event_once_when_the_chain_unwinds_during_a_failover() {
    let dir = tempfile::tempdir().unwrap();
    let key = [("BLOCKRAFT_TEST_KEY", "the-test-key")];
    let mut net = Devnet::start_with_env(dir.path(), &["--block-time", "0"], &key);
    let urls: Vec<_> = net.nodes.iter().map(|node| node.url.clone()).collect();
    let url = start_forwarder(&[&urls[0], &urls[1]]).await;
    let stable_url = &urls[2];
    let cluster = http_client_with_timeout(&url, OPERATION_TIMEOUT);
    let stable = http_client_with_timeout(&format!("{stable_url}/the-test-key"), OPERATION_TIMEOUT);
    // With a fixed interval, a block that the same leader mines again has the same hash.
    expect_result(&stable, "anvil_setBlockTimestampInterval", json!([1])).await;
    let mut socket = WebSocketClient::connect(&url, "/the-test-key").await;
    let mut unauthenticated = WebSocketClient::connect(&url, "/").await;
    let mut direct = WebSocketClient::connect(stable_url, "/").await;
    let mut pairs = Vec::new();
    for (kind, field) in
        [("newHeads", "hash"), ("logs", "blockHash"), ("transactionReceipts", "blockHash")]
    {
        let ids = [socket.subscribe(json!([kind])).await, direct.subscribe(json!([kind])).await];
        pairs.push((ids, field));
    }
    let pending = socket.subscribe(json!(["newPendingTransactions", true])).await;
    let unsubscribed = socket.subscribe(json!(["newHeads"])).await;
    assert_eq!(socket.call("eth_unsubscribe", json!([unsubscribed])).await, true);
    let filter = json!([expect_result(&cluster, "eth_newBlockFilter", json!([])).await]);

    for (fault, unwinds) in [("STOP", true), ("KILL", false), ("KILL", true), ("STOP", false)] {
        let snapshot = expect_result(&stable, "evm_snapshot", json!([])).await;
        emit_log(&stable).await;
        let first = latest_block(&stable).await["hash"].clone();
        pass_read_barrier(&url).await;
        assert_eq!(wait_for_filter_changes(&cluster, &filter).await, json!([first]));
        let failed = net.node(serving_member_id(&cluster).await);
        match fault {
            "KILL" => failed.kill(),
            _ => send_signal(failed.pid, fault),
        }
        let mut expected = Vec::new();
        wait_for_new_leader(stable_url, failed.id).await;
        if unwinds {
            expect_result(&stable, "evm_revert", json!([snapshot])).await;
            emit_log(&stable).await;
            expected.push(latest_block(&stable).await["hash"].clone());
        }
        pass_read_barrier(&urls[2 - failed.id as usize]).await;
        // The socket keeps its key. A non-idempotent request is not sent to the failed member.
        let payment = json!([{ "from": ALICE, "data": "0x5f5fa0" }]);
        let sent = socket.call("eth_sendTransaction", payment).await;
        let last =
            socket.call("eth_getBlockByNumber", json!(["latest", false])).await["hash"].take();
        for ([forwarded, reference], field) in &pairs {
            assert_eq!(
                socket.events_until(forwarded, field, &last).await,
                direct.events_until(reference, field, &last).await,
                "{fault}"
            );
        }
        socket.events_until(&pending, "hash", &sent).await;
        expected.push(last);
        let polled = wait_for_filter_changes(&cluster, &filter).await;
        assert_eq!(polled, json!(expected), "{fault}, unwinds: {unwinds}");
        let refusal = unauthenticated.send_request(json_rpc_request("evm_mine", json!([]))).await;
        assert!(refusal.to_string().contains("test key"), "{refusal}");
        match fault {
            "KILL" => failed.restart(),
            _ => send_signal(failed.pid, "CONT"),
        }
        wait_until_ready(&failed.url).await;
        wait_until_ready(&url).await;
    }
    let removed = socket.events[&pairs[1].0[0]].iter().filter(|log| log["removed"] == true);
    assert_eq!(removed.count(), 2);
    assert!(!socket.events.contains_key(&unsubscribed));
    assert_eq!(socket.call("eth_unsubscribe", json!([pending])).await, true);
}

#[tokio::test(flavor = "multi_thread")]
async fn thousand_subscriptions_continue_after_a_failover_beside_a_client_that_does_not_read() {
    let dir = tempfile::tempdir().unwrap();
    let mut net = Devnet::start(dir.path(), &["--block-time", "0"]);
    let url = net.cluster_url.clone().unwrap();
    let cluster = http_client_with_timeout(&url, OPERATION_TIMEOUT);
    let mut sockets =
        [WebSocketClient::connect(&url, "/").await, WebSocketClient::connect(&url, "/").await];
    let ids = [sockets[0].subscribe_many(1000).await, sockets[1].subscribe_many(1000).await];
    expect_result(&cluster, "anvil_mine", json!([2])).await;
    let failed = net.node(serving_member_id(&cluster).await);
    failed.kill();
    wait_for_new_leader(&url, failed.id).await;
    expect_result(&cluster, "anvil_mine", json!([2])).await;
    for id in &ids[0] {
        assert_eq!(
            block_numbers(&sockets[0].events_until(id, "number", &json!("0x4")).await),
            [1, 2, 3, 4]
        );
    }
    // The second client has read nothing so far. It gets every event, unless it is disconnected for
    // being too slow.
    for _ in 0..4 * 1000 {
        if let Err(close) = sockets[1].receive().await {
            assert_eq!(
                (close.code, close.descr.as_deref()),
                (1013, Some("subscriber is too slow"))
            );
            break;
        }
    }
    for heads in sockets[1].events.values() {
        assert_eq!(block_numbers(heads), [1, 2, 3, 4][..heads.len()]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn request_on_a_socket_is_retried_after_a_lost_response_only_if_it_may_be_repeated() {
    let dir = tempfile::tempdir().unwrap();
    let net = Devnet::start_nodes(1, dir.path(), &["--block-time", "0"], &[]);
    let (url, method_to_lose) = start_lossy_forwarder(&net.nodes[0].url).await;
    let mut socket = WebSocketClient::connect(&url, "/").await;
    let filter = json!([socket.call("eth_newBlockFilter", json!([])).await]);
    *method_to_lose.lock() = Some("eth_subscribe");
    let heads = socket.subscribe(json!(["newHeads"])).await;
    assert_eq!(method_to_lose.lock().replace("evm_mine"), None);
    let error = socket.send_request(json_rpc_request("evm_mine", json!([]))).await;
    assert!(error.to_string().contains("the outcome is unknown"), "{error}");
    let first = socket.events_until(&heads, "number", &json!("0x1")).await[0]["hash"].take();

    // The batch's events are in its first response, and are returned once.
    *method_to_lose.lock() = Some("eth_getFilterChanges");
    let poll = json_rpc_request("eth_getFilterChanges", filter.clone());
    let polls = socket.send_request(json!([poll, poll])).await;
    let hashes = polls.as_array().unwrap().iter().flat_map(|it| it["result"].as_array().unwrap());
    assert_eq!(hashes.collect::<Vec<_>>(), [&first]);
    assert_eq!(method_to_lose.lock().replace("eth_getFilterChanges"), None);
    assert_eq!(socket.call("eth_getFilterChanges", filter).await, json!([]));

    socket.call("evm_mine", json!([])).await;
    assert_eq!(block_numbers(&socket.events_until(&heads, "number", &json!("0x2")).await), [1, 2]);
    assert_eq!((socket.events.len(), *method_to_lose.lock()), (1, None));
}

#[tokio::test(flavor = "multi_thread")]
async fn socket_is_closed_with_a_reason_when_another_chain_takes_the_only_address() {
    let dir = tempfile::tempdir().unwrap();
    let mut net = Devnet::start_nodes(1, &dir.path().join("first"), &[], &[]);
    let url = start_forwarder(&[&net.nodes[0].url]).await;
    let mut socket = WebSocketClient::connect(&url, "/").await;
    net.stop();
    let _unrelated_node = start_unrelated_node(&net.nodes[0].url, &dir.path().join("second"));
    let close = socket.receive().await.unwrap_err();
    // On a slow machine, the forwarder gives up before the other chain has started.
    let reasons = ["now serves a different chain", "no member of the cluster is available"];
    assert!(reasons.iter().any(|it| close.descr.as_ref().unwrap().ends_with(it)), "{close:?}");
    wait_until_ready(&url).await;
}
