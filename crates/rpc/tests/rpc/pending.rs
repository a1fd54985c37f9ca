//! Tests the methods that expose the pending block and the pool.

use crate::fixture::{
    ABSENT_ACCOUNT, BOB, NOW_UNIX_SECONDS, STORE_CODE, contract_call, contract_payment, encode_raw,
    start_node, transfer, underpriced_transfer,
};
use alloy_primitives::{B256, U64};
use serde_json::json;

/// Bytecode that returns the block's number and timestamp.
const NUMBER_AND_TIME_CODE: &str = "0x435f524260205260405ff3";

#[tokio::test]
async fn pending_state_includes_pooled_transactions() {
    let node = start_node().await;
    let store = node.deploy(0, STORE_CODE);
    let client = node.client;
    let word = B256::with_last_byte(9);
    for (nonce, balance) in [(1, "0x7"), (2, "0xe")] {
        client
            .call(
                "eth_sendRawTransaction",
                json!([encode_raw(&contract_payment(nonce, ABSENT_ACCOUNT, 7))]),
            )
            .await;
        assert_eq!(
            client.call("eth_getBalance", json!([ABSENT_ACCOUNT, "pending"])).await,
            balance
        );
    }
    client
        .call(
            "eth_sendRawTransaction",
            json!([encode_raw(&contract_call(3, store, word.as_slice()))]),
        )
        .await;
    for (tag, value) in [("latest", B256::ZERO), ("pending", word)] {
        assert_eq!(client.call("eth_getStorageAt", json!([store, "0x0", tag])).await, json!(value));
    }
    let spend = json!({"from": ABSENT_ACCOUNT, "to": BOB, "value": "0xe"});
    assert_eq!(client.call("eth_estimateGas", json!([spend, "pending"])).await, "0x5208");
    assert_eq!(client.error_code_and_message("eth_estimateGas", json!([spend])).await.0, -32000);
}

#[tokio::test]
async fn estimates_and_pending_calls_use_the_next_block_number_and_timestamp() {
    let node = start_node().await;
    let clock = node.deploy(0, NUMBER_AND_TIME_CODE);
    let client = node.client;
    let seen = client.call("eth_call", json!([{"to": clock}, "pending"])).await;
    assert_eq!(seen, format!("0x{:064x}{NOW_UNIX_SECONDS:064x}", 2));
    // Reverts while the block's time is below `NOW`.
    let lock = node.deploy(1, &format!("0x63{NOW_UNIX_SECONDS:08x}4210600b57005b5f5ffd"));
    assert_eq!(client.error_code_and_message("eth_call", json!([{"to": lock}])).await.0, 3);
    for params in
        [json!([{"to": lock}]), json!([{"to": lock}, "latest"]), json!([{"to": lock}, "pending"])]
    {
        client.call("eth_estimateGas", params).await;
    }
    assert_eq!(
        client.error_code_and_message("eth_estimateGas", json!([{"to": lock}, "0x2"])).await.0,
        3
    );
}

#[tokio::test]
async fn transaction_status_reports_why_it_is_waiting() {
    let node = start_node().await;
    node.append_block(&[transfer(0, 1)]);
    let queued = |reason| json!({"status": "queued", "reason": reason});
    let status = async |hash: &B256| node.client.call("blockraft_txStatus", json!([hash])).await;
    assert_eq!(status(&B256::ZERO).await, json!({"status": "unknown"}));
    let included = json!({"status": "included", "blockNumber": U64::from(1)});
    assert_eq!(status(transfer(0, 1).tx_hash()).await, included);
    for (tx, expected) in [
        (transfer(1, 1), json!({"status": "pending"})),
        (underpriced_transfer(2), queued("baseFee")),
        (transfer(500, 1), queued("nonceGap")),
    ] {
        node.client.call("eth_sendRawTransaction", json!([encode_raw(&tx)])).await;
        assert_eq!(status(tx.tx_hash()).await, expected);
    }
}
