//! Tests transaction submission and the `txpool_*` methods.

use crate::fixture::{TestNode, UNAPPLIED_TRANSFER_WEI, encode_raw, start_node, transfer};
use serde_json::{Value, json};

async fn send_transfer(node: &TestNode, nonce: u64) -> Value {
    node.client.call("eth_sendRawTransaction", json!([encode_raw(&transfer(nonce, 1))])).await
}

#[tokio::test]
async fn resubmitted_transaction_returns_the_same_hash() {
    let node = start_node().await;
    let tx = transfer(0, 1);
    assert_eq!(send_transfer(&node, 0).await, json!(tx.tx_hash()));
    // Resubmit the transaction while it is in the pool.
    assert_eq!(send_transfer(&node, 0).await, json!(tx.tx_hash()));
    node.append_block(std::slice::from_ref(&tx));
    *node.pool.write() = blockraft_txpool::TransactionPool::new();
    // Resubmit it after a block has included it.
    assert_eq!(send_transfer(&node, 0).await, json!(tx.tx_hash()));
    // A different transaction with the same nonce is refused.
    let refusal = node
        .client
        .error_code_and_message("eth_sendRawTransaction", json!([encode_raw(&transfer(0, 2))]))
        .await;
    assert_eq!(refusal, (-32000, "nonce too low: next nonce 1, tx nonce 0".to_owned()));
}

#[tokio::test]
async fn transaction_rejection_messages_match_geth() {
    let node = start_node().await;
    let rows = [
        (json!(["0x"]), -32000, "typed transaction too short"),
        (json!(["0x7f01"]), -32000, "transaction type not supported"),
        (json!(["0xf86c"]), -32000, "rlp: "),
        (json!(["nothex"]), -32602, "invalid argument 0: "),
        (json!([]), -32602, "missing value for required argument 0"),
        (json!([encode_raw(&transfer(u64::MAX, 1))]), -32000, "nonce has max value"),
    ];
    for (params, code, text) in rows {
        let refusal = node.client.error_code_and_message("eth_sendRawTransaction", params).await;
        assert!(refusal.0 == code && refusal.1.starts_with(text), "{text}: {refusal:?}");
    }
}

#[tokio::test]
async fn send_without_a_leader_returns_a_retry_delay() {
    let node = start_node().await;
    node.cluster_status.send_modify(|status| status.leader = None);
    let tx = transfer(0, 1);
    let error = node.client.call_error("eth_sendRawTransaction", json!([encode_raw(&tx)])).await;
    let expected = json!({
        "code": -32002, "message": "no leader",
        "data": {
            "term": 3, "lastLeader": 2, "retryAfterMs": 250,
            "cause": "noLeader", "reason": blockraft_api::WriteStop::no_leader().reason,
        },
    });
    assert_eq!(error, expected);
    let error =
        node.client.call_error("eth_sendRawTransactionSync", json!([encode_raw(&tx)])).await;
    assert_eq!(error, json!({"code": 5, "message": "no leader", "data": tx.tx_hash()}));
}

#[tokio::test]
async fn a_synchronous_send_waits_for_the_receipt() {
    let node = start_node().await;
    let tx = transfer(0, 1);
    let wait = async {
        // The timeout may be hexadecimal as well as decimal.
        node.client.call("eth_sendRawTransactionSync", json!([encode_raw(&tx), "0x2710"])).await
    };
    let include = async {
        while node.pool.read().is_empty() {
            tokio::task::yield_now().await;
        }
        node.append_block(&[]);
        *node.pool.write() = blockraft_txpool::TransactionPool::new();
        node.append_block(std::slice::from_ref(&tx));
    };
    let (receipt, ()) = tokio::join!(wait, include);
    let same = node.client.call("eth_getTransactionReceipt", json!([tx.tx_hash()])).await;
    assert_eq!(receipt, same);
    assert_eq!(receipt["blockNumber"], "0x2");
    // Resending an included transaction returns its receipt at once.
    let again = node.client.call("eth_sendRawTransactionSync", json!([encode_raw(&tx)])).await;
    assert_eq!(again, receipt);
}

#[tokio::test]
async fn synchronous_send_timeout_returns_the_transaction_hash() {
    let node = start_node().await;
    let first = transfer(0, 1);
    let error =
        node.client.call_error("eth_sendRawTransactionSync", json!([encode_raw(&first), 1])).await;
    let text = "the transaction was added to the pool but was not included within 1 ms";
    assert_eq!(error, json!({"code": 4, "message": text, "data": first.tx_hash()}));
    let gapped = transfer(7, 1);
    let error =
        node.client.call_error("eth_sendRawTransactionSync", json!([encode_raw(&gapped), 1])).await;
    let text = format!("{text}: it waits for an earlier nonce");
    assert_eq!(error, json!({"code": 4, "message": text, "data": gapped.tx_hash()}));
}

#[tokio::test]
async fn synchronous_send_waits_at_a_member_that_is_behind() {
    let node = start_node().await;
    let tx = transfer(0, UNAPPLIED_TRANSFER_WEI);
    let error = node.client.call_error("eth_sendRawTransaction", json!([encode_raw(&tx)])).await;
    assert_eq!(error["code"], -32002);

    let params = json!([encode_raw(&tx), 1]);
    let error = node.client.call_error("eth_sendRawTransactionSync", params).await;
    let text = "the transaction was added to the pool but was not included within 1 ms";
    assert_eq!(error, json!({"code": 4, "message": text, "data": tx.tx_hash()}));
}

#[tokio::test]
async fn txpool_content_is_grouped_by_sender_and_nonce() {
    let node = start_node().await;
    let client = node.client;
    for nonce in [0, 2] {
        send_transfer(&node, nonce).await;
    }
    let status = client.call("txpool_status", json!([])).await;
    assert_eq!(status, json!({"pending": "0x1", "queued": "0x1"}));
    let sender = crate::fixture::alice().address();
    let line = "0x70997970C51812dc3A010C7d01b50e0d17dc79C8: 1 wei + 21000 gas × 2000000000 wei";
    let inspect = client.call("txpool_inspect", json!([])).await;
    let name = sender.to_string();
    let expected = json!({"pending": {&name: {"0": line}}, "queued": {&name: {"2": line}}});
    assert_eq!(inspect, expected);

    let content = client.call("txpool_content", json!([])).await;
    let from = client.call("txpool_contentFrom", json!([sender])).await;
    let by_hash = json!([transfer(2, 1).tx_hash()]);
    let queued = client.call("eth_getTransactionByHash", by_hash).await;
    assert_eq!(content["queued"][&name]["2"], queued);
    assert_eq!(
        from,
        json!({"pending": content["pending"][&name], "queued": content["queued"][&name]})
    );
    let empty = client.call("txpool_contentFrom", json!([crate::fixture::ABSENT_ACCOUNT])).await;
    assert_eq!(empty, json!({"pending": {}, "queued": {}}));
}

#[tokio::test]
async fn each_batched_transaction_gets_its_own_result() {
    let node = start_node().await;
    let call = |id: u64, params: Value| json!({"jsonrpc": "2.0", "id": id, "method": "eth_sendRawTransaction", "params": params});
    let params = [
        json!([encode_raw(&transfer(0, 1))]),
        json!(["nothex"]),
        json!([encode_raw(&transfer(1, 1))]),
        json!([encode_raw(&transfer(u64::MAX, 1))]),
        json!([]),
        json!([encode_raw(&transfer(0, 1))]),
    ];
    let batch: Vec<Value> = params.iter().zip(0..).map(|(p, id)| call(id, p.clone())).collect();
    let response = node.client.post(&Value::from(batch).to_string()).await.json();
    for (id, params) in params.iter().enumerate() {
        // Each response equals the one that the request gets outside a batch.
        let body = call(id as u64, params.clone()).to_string();
        assert_eq!(response[id], node.client.post(&body).await.json(), "{params}");
    }
    assert_eq!(response[0]["result"], json!(transfer(0, 1).tx_hash()));
    assert_eq!(response[1]["error"]["code"], -32602);
    assert_eq!(node.pool.read().len(), 2);
}

#[tokio::test]
async fn batched_transaction_responses_keep_request_order() {
    let node = start_node().await;
    let call = |id: u64| {
        json!({
            "jsonrpc": "2.0", "id": id, "method": "eth_sendRawTransaction",
            "params": [encode_raw(&transfer(id, 1))],
        })
    };
    let mut batch: Vec<Value> = (0..40).map(call).collect();
    let sender = crate::fixture::alice().address();
    batch.push(json!({
        "jsonrpc": "2.0", "id": 40, "method": "eth_getTransactionCount", "params": [sender, "pending"],
    }));
    let response = node.client.post(&Value::from(batch).to_string()).await.json();
    let hash = |id: u64| json!({"jsonrpc": "2.0", "id": id, "result": transfer(id, 1).tx_hash()});
    let mut expected: Vec<Value> = (0..40).map(hash).collect();
    // A read after the writes sees them.
    expected.push(json!({"jsonrpc": "2.0", "id": 40, "result": "0x28"}));
    assert_eq!(response, Value::from(expected));
}
