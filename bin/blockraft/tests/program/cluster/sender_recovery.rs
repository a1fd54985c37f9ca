//! Tests that a leader delegates sender recovery to its peers while they are available.

use crate::cluster::{
    distributed_execution::{read_metric, wait_for_agreed_leader},
    harness::{Devnet, send_signal, signed_transfer, wait_for_receipt},
};
use alloy_primitives::Address;
use jsonrpsee::{
    core::{client::ClientT, params::BatchRequestBuilder},
    http_client::HttpClient,
    rpc_params,
};
use serde_json::{Value, json};

const RECOVERED_BY_PEER_METRIC: &str = r#"blockraft_gateway_recovered_total{where="peer"}"#;
/// The number of transactions in one batch request.
const BATCH_SIZE: u64 = 100;

/// Sends transfers of one account in one batch request. Asserts that all are accepted, and that
/// their receipts name the sender.
async fn send_batch(net: &Devnet, client: &HttpClient, first_nonce: u64) {
    let key = &net.keys[0];
    let signed: Vec<_> = (first_nonce..first_nonce + BATCH_SIZE)
        .map(|nonce| signed_transfer(key, nonce, Address::repeat_byte(9)))
        .collect();
    let mut batch = BatchRequestBuilder::new();
    for (_, raw) in &signed {
        batch.insert("eth_sendRawTransaction", rpc_params![raw]).unwrap();
    }
    let responses = client.batch_request::<Value>(batch).await.unwrap();
    let responses: Vec<Value> = responses.into_iter().map(|response| response.unwrap()).collect();
    let hashes: Vec<Value> = signed.iter().map(|(hash, _)| json!(hash)).collect();
    assert_eq!(responses, hashes);
    for (hash, _) in signed {
        let sender = format!("{:#x}", key.address());
        assert_eq!(wait_for_receipt(client, hash).await["from"], sender);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_delegates_sender_recovery_and_falls_back_to_local_recovery() {
    let dir = tempfile::tempdir().unwrap();
    let mut net = Devnet::start(dir.path(), &["--block-time", "0.1"]);
    let first = wait_for_agreed_leader(&net).await;
    let client = net.node(first).client();
    send_batch(&net, &client, 0).await;
    let by_peer =
        net.nodes.iter().map(|node| read_metric(&node.url, RECOVERED_BY_PEER_METRIC)).sum::<u64>();
    assert!(by_peer > 0, "nobody recovered for the leader");

    // First a member is paused, then another one is killed.
    let mut others = net.nodes.iter().filter(|node| node.id != first).map(|node| node.id);
    let paused = others.next().unwrap();
    let killed = others.next().unwrap();
    send_signal(net.node(paused).pid, "STOP");
    send_batch(&net, &client, BATCH_SIZE).await;
    send_signal(net.node(paused).pid, "CONT");
    net.node(killed).kill();
    send_batch(&net, &client, 2 * BATCH_SIZE).await;
}
