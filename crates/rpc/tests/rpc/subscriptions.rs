//! Tests `eth_subscribe` and its notifications over WebSocket.

use crate::fixture::{STORE_CODE, TestNode, contract_call, encode_raw, start_node, transfer};
use blockraft_api::SyncBlockRange;
use blockraft_primitives::limits::RPC_SUBSCRIPTION_MISSED_BLOCKS_MAX;
use jsonrpsee::{
    core::client::{ClientT, Subscription, SubscriptionClientT},
    rpc_params,
    ws_client::{WsClient, WsClientBuilder},
};
use serde_json::{Value, json};

pub(crate) async fn connect_websocket_client(node: &TestNode) -> WsClient {
    let url = format!("ws://{}", node.server.local_addr());
    WsClientBuilder::default().build(url).await.expect("connects")
}

pub(crate) async fn subscribe(client: &WsClient, params: Vec<Value>) -> Subscription<Value> {
    client.subscribe("eth_subscribe", params, "eth_unsubscribe").await.expect("subscribes")
}

pub(crate) async fn next_notification(subscription: &mut Subscription<Value>) -> Value {
    subscription.next().await.expect("a notification").expect("of JSON")
}

#[tokio::test]
async fn new_heads_subscription_delivers_headers() {
    let node = start_node().await;
    let client = connect_websocket_client(&node).await;
    let mut heads = subscribe(&client, vec![json!("newHeads")]).await;
    assert_eq!(node.pending_transactions.receiver_count(), 0, "no transactions are kept for it");
    node.append_block(&[]);
    node.append_block(&[transfer(0, 1)]);
    for number in ["0x1", "0x2"] {
        let expected = node.client.call("eth_getHeaderByNumber", json!([number])).await;
        assert_eq!(next_notification(&mut heads).await, expected);
    }
    // Ordinary calls go over the same connection.
    let chain: Value = client.request("eth_chainId", rpc_params![]).await.expect("answers");
    assert_eq!(chain, "0x539");
}

#[tokio::test]
async fn log_subscription_delivers_only_matching_logs() {
    let node = start_node().await;
    let store = node.deploy(0, STORE_CODE);
    let client = connect_websocket_client(&node).await;
    let mut matching = subscribe(&client, vec![json!("logs"), json!({"address": store})]).await;
    let mut all = subscribe(&client, vec![json!("logs")]).await;
    node.append_block(&[transfer(1, 1), contract_call(2, store, &[5; 32])]);
    let expected = node.client.call("eth_getLogs", json!([{}])).await;
    assert_eq!(next_notification(&mut matching).await, expected[0]);
    assert_eq!(next_notification(&mut all).await, expected[0]);
}

#[tokio::test]
async fn receipt_subscription_delivers_the_selected_receipts_of_each_block() {
    let node = start_node().await;
    let store = node.deploy(0, STORE_CODE);
    let client = connect_websocket_client(&node).await;
    let calls = [contract_call(1, store, &[5; 32]), contract_call(2, store, &[6; 32])];
    let naming = |count| json!({"transactionHashes": vec![calls[1].tx_hash(); count]});

    let mut subscriptions = Vec::new();
    for (query, first) in [(Value::Null, 0), (json!({}), 0), (naming(0), 0), (naming(200), 1)] {
        subscriptions
            .push((subscribe(&client, vec![json!("transactionReceipts"), query]).await, first));
    }
    node.append_block(&[]);
    node.append_block(&calls);

    let receipts = node.client.call("eth_getBlockReceipts", json!(["latest"])).await;
    for (mut subscription, first) in subscriptions {
        let expected = json!(receipts.as_array().unwrap()[first..]);
        assert_eq!(next_notification(&mut subscription).await, expected);
    }

    let too_many = rpc_params!["transactionReceipts", naming(201)];
    let error = client.request::<Value, _>("eth_subscribe", too_many).await.unwrap_err();
    assert!(error.to_string().contains("exceed max number of transaction hashes"), "{error}");
}

#[tokio::test]
async fn reorged_logs_are_redelivered_as_removed() {
    let node = start_node().await;
    let store = node.deploy(0, STORE_CODE);
    let client = connect_websocket_client(&node).await;
    let mut logs = subscribe(&client, vec![json!("logs")]).await;
    let mut heads = subscribe(&client, vec![json!("newHeads")]).await;
    let unwound =
        node.append_block(&[contract_call(1, store, &[5; 32]), contract_call(2, store, &[6; 32])]);
    node.unwind_block();
    let replacement = node.append_block(&[]);
    let first = next_notification(&mut logs).await;
    let second = next_notification(&mut logs).await;
    for mut log in [second, first] {
        assert_eq!(log["removed"], false);
        log["removed"] = true.into();
        assert_eq!(next_notification(&mut logs).await, log);
    }
    // The unwind is not announced as a new head.
    for block in [unwound, replacement] {
        assert_eq!(next_notification(&mut heads).await["hash"], json!(block.hash()));
    }
}

#[tokio::test]
async fn blocks_from_a_snapshot_install_are_notified_individually() {
    let node = start_node().await;
    let client = connect_websocket_client(&node).await;
    let mut heads = subscribe(&client, vec![json!("newHeads")]).await;
    node.append_block(&[]);
    node.append_as_snapshot(5);
    node.append_block(&[]);
    for number in 1..=7 {
        assert_eq!(next_notification(&mut heads).await["number"], format!("{number:#x}"));
    }
}

#[tokio::test]
async fn log_subscription_without_recent_matches_continues_after_a_snapshot_install() {
    let node = start_node().await;
    let store = node.deploy(0, STORE_CODE);
    let client = connect_websocket_client(&node).await;
    let mut logs = subscribe(&client, vec![json!("logs"), json!({"address": store})]).await;
    for _ in 0..62 {
        node.append_block(&[]);
    }
    node.append_as_snapshot(1024);
    let block = node.append_block(&[contract_call(1, store, &[5; 32])]);
    assert_eq!(next_notification(&mut logs).await["blockHash"], json!(block.hash()));
}

#[tokio::test]
async fn subscription_closes_when_too_many_blocks_arrive_at_once() {
    let node = start_node().await;
    let client = connect_websocket_client(&node).await;
    let mut heads = subscribe(&client, vec![json!("newHeads")]).await;
    node.append_as_snapshot(RPC_SUBSCRIPTION_MISSED_BLOCKS_MAX + 1);
    assert!(
        heads.next().await.is_none_or(|notification| notification.is_err()),
        "the client learns that it misses blocks"
    );
}

#[tokio::test]
async fn syncing_subscription_reports_start_and_end_of_sync() {
    let node = start_node().await;
    let client = connect_websocket_client(&node).await;
    let mut sync = subscribe(&client, vec![json!("syncing")]).await;
    let syncing = SyncBlockRange { starting_block: 0, highest_block: 244 };
    node.cluster_status.send_modify(|status| status.syncing = Some(syncing));
    let status = json!({ "startingBlock": "0x0", "currentBlock": "0x0", "highestBlock": "0xf4" });
    assert_eq!(next_notification(&mut sync).await, json!({ "syncing": true, "status": status }));
    assert_eq!(node.client.call("eth_syncing", json!([])).await, status);
    node.cluster_status.send_modify(|status| status.syncing = None);
    assert_eq!(next_notification(&mut sync).await, false);
    assert_eq!(node.client.call("eth_syncing", json!([])).await, false);
}

#[tokio::test]
async fn pending_subscription_delivers_hashes_or_full_transactions() {
    let node = start_node().await;
    let client = connect_websocket_client(&node).await;
    let kind = json!("newPendingTransactions");
    let mut hashes = subscribe(&client, vec![kind.clone()]).await;
    let mut whole = subscribe(&client, vec![kind, json!(true)]).await;
    let tx = transfer(0, 1);
    let hash: Value =
        client.request("eth_sendRawTransaction", rpc_params![encode_raw(&tx)]).await.expect("sent");
    assert_eq!(next_notification(&mut hashes).await, hash);
    let expected = node.client.call("eth_getTransactionByHash", json!([hash])).await;
    assert_eq!(next_notification(&mut whole).await, expected);
}

#[tokio::test]
async fn subscription_ids_are_hex_and_unknown_kinds_are_rejected() {
    let node = start_node().await;
    let client = connect_websocket_client(&node).await;
    let heads = subscribe(&client, vec![json!("newHeads")]).await;
    let jsonrpsee::core::client::SubscriptionKind::Subscription(id) = heads.kind() else {
        panic!("a subscription")
    };
    let id = serde_json::to_value(id).unwrap();
    let digits = id.as_str().expect("a string").strip_prefix("0x").expect("hex");
    assert!(digits.len() <= 32 && digits.chars().all(|c| c.is_ascii_hexdigit()), "{digits}");

    let refused = client
        .subscribe::<Value, _>("eth_subscribe", rpc_params!["newCats"], "eth_unsubscribe")
        .await;
    let text = refused.expect_err("no such kind").to_string();
    assert!(
        text.contains(r#"no \"newCats\" subscription in eth namespace"#)
            || text.contains(r#"no "newCats" subscription"#),
        "{text}"
    );
}

#[tokio::test]
async fn subscriptions_are_rejected_over_http() {
    let node = start_node().await;
    let refusal = node.client.error_code_and_message("eth_subscribe", json!(["newHeads"])).await;
    assert_eq!(refusal, (-32601, "notifications not supported".to_owned()));
}
