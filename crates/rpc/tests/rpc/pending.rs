//! Tests the methods that expose the pending block and the pool.

use crate::fixture::{BOB, NOBODY, NOW, STORE, call, cheap_transfer, node, payment, raw, transfer};
use alloy_primitives::{B256, U64};
use serde_json::json;

/// Bytecode that returns the block's number and timestamp.
const CLOCK: &str = "0x435f524260205260405ff3";

#[tokio::test]
async fn pending_state_includes_pooled_transactions() {
    let node = node().await;
    let store = node.deploy(0, STORE);
    let client = node.client;
    let word = B256::with_last_byte(9);
    for (nonce, balance) in [(1, "0x7"), (2, "0xe")] {
        client.result("eth_sendRawTransaction", json!([raw(&payment(nonce, NOBODY, 7))])).await;
        assert_eq!(client.result("eth_getBalance", json!([NOBODY, "pending"])).await, balance);
    }
    client.result("eth_sendRawTransaction", json!([raw(&call(3, store, word.as_slice()))])).await;
    for (tag, value) in [("latest", B256::ZERO), ("pending", word)] {
        assert_eq!(
            client.result("eth_getStorageAt", json!([store, "0x0", tag])).await,
            json!(value)
        );
    }
    let spend = json!({"from": NOBODY, "to": BOB, "value": "0xe"});
    assert_eq!(client.result("eth_estimateGas", json!([spend, "pending"])).await, "0x5208");
    assert_eq!(client.refusal("eth_estimateGas", json!([spend])).await.0, -32000);
}

#[tokio::test]
async fn estimates_and_pending_calls_use_the_next_block_number_and_timestamp() {
    let node = node().await;
    let clock = node.deploy(0, CLOCK);
    let client = node.client;
    let seen = client.result("eth_call", json!([{"to": clock}, "pending"])).await;
    assert_eq!(seen, format!("0x{:064x}{NOW:064x}", 2));
    // Reverts while the block's time is below `NOW`.
    let lock = node.deploy(1, &format!("0x63{NOW:08x}4210600b57005b5f5ffd"));
    assert_eq!(client.refusal("eth_call", json!([{"to": lock}])).await.0, 3);
    for params in
        [json!([{"to": lock}]), json!([{"to": lock}, "latest"]), json!([{"to": lock}, "pending"])]
    {
        client.result("eth_estimateGas", params).await;
    }
    assert_eq!(client.refusal("eth_estimateGas", json!([{"to": lock}, "0x2"])).await.0, 3);
}

#[tokio::test]
async fn transaction_status_reports_why_it_is_waiting() {
    let node = node().await;
    node.append(&[transfer(0, 1)]);
    let queued = |reason| json!({"status": "queued", "reason": reason});
    let status = async |hash: &B256| node.client.result("blockraft_txStatus", json!([hash])).await;
    assert_eq!(status(&B256::ZERO).await, json!({"status": "unknown"}));
    let included = json!({"status": "included", "blockNumber": U64::from(1)});
    assert_eq!(status(transfer(0, 1).tx_hash()).await, included);
    for (tx, expected) in [
        (transfer(1, 1), json!({"status": "pending"})),
        (cheap_transfer(2), queued("baseFee")),
        (transfer(500, 1), queued("nonceGap")),
    ] {
        node.client.result("eth_sendRawTransaction", json!([raw(&tx)])).await;
        assert_eq!(status(tx.tx_hash()).await, expected);
    }
}
