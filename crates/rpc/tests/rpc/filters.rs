//! Tests polled filters with oversized results and with reorgs.

use crate::fixture::{
    BOB, STORE_CODE, TestNode, contract_call, high_gas_call, start_node, start_node_with_config,
};
use blockraft_primitives::FinalityHashes;
use serde_json::{Value, json};
use std::time::Duration;
use tokio::{sync::watch, time::timeout};

/// Bytecode that emits empty logs in a loop until little gas is left.
const LOG_LOOP_CODE: &str = "0x5b5f5fa06150005a115f5700";

async fn poll_filter(node: &TestNode, id: &Value) -> Vec<Value> {
    let changes = node.client.call("eth_getFilterChanges", json!([id])).await;
    changes.as_array().unwrap().clone()
}

#[tokio::test]
async fn oversized_filter_results_continue_in_the_next_poll() {
    let node = start_node().await;
    // Building these blocks stalls the runtime, after which a member with peers responds to polls
    // with no events.
    node.cluster_status.send_modify(|status| status.members.truncate(1));
    let logger = node.deploy(0, LOG_LOOP_CODE);
    let id = node.client.call("eth_newFilter", json!([{ "address": logger }])).await;
    let counts: Vec<usize> = (1..=2)
        .map(|nonce| node.append_block(&[high_gas_call(nonce, logger)]).receipts[0].logs.len())
        .collect();
    assert!(counts.iter().all(|count| (10_001..20_000).contains(count)), "{counts:?}");
    for (count, block) in [(counts[0], "0x2"), (counts[1], "0x3")] {
        let logs = poll_filter(&node, &id).await;
        assert_eq!((logs.len(), &logs[0]["blockNumber"]), (count, &json!(block)));
    }
    assert_eq!(poll_filter(&node, &id).await, Vec::<Value>::new());
}

#[tokio::test]
async fn filter_reports_a_reorged_block() {
    let (_finality_sender, finality) = watch::channel(FinalityHashes::default());
    let node = start_node_with_config(|config| config.finality_hashes = Some(finality)).await;
    let store = node.deploy(0, STORE_CODE);
    let logs = node.client.call("eth_newFilter", json!([{}])).await;
    let blocks = node.client.call("eth_newBlockFilter", json!([])).await;
    let first =
        node.append_block(&[contract_call(1, store, &[5; 32]), contract_call(2, store, &[6; 32])]);
    let mut reported = poll_filter(&node, &logs).await;
    assert_eq!((reported.len(), poll_filter(&node, &blocks).await), (2, vec![json!(first.hash())]));

    node.unwind_block();
    let second = node.append_block(&[contract_call(1, store, &[7; 32])]);
    reported.reverse();
    for log in &mut reported {
        log["removed"] = json!(true);
    }
    let changes = poll_filter(&node, &logs).await;
    assert_eq!(changes[..2], reported);
    assert_eq!((changes.len(), &changes[2]["blockHash"]), (3, &json!(second.hash())));
    assert_eq!(poll_filter(&node, &blocks).await, [json!(second.hash())]);
}

#[tokio::test]
async fn filter_reports_a_reapplied_block_again() {
    let (_finality_sender, finality) = watch::channel(FinalityHashes::default());
    let node = start_node_with_config(|config| config.finality_hashes = Some(finality)).await;
    let store = node.deploy(0, STORE_CODE);
    let logs = node.client.call("eth_newFilter", json!([{}])).await;
    let blocks = node.client.call("eth_newBlockFilter", json!([])).await;
    let hash = node.append_block(&[contract_call(1, store, &[5; 32])]).hash();
    let log = poll_filter(&node, &logs).await.remove(0);
    assert_eq!(poll_filter(&node, &blocks).await, [json!(hash)]);

    node.unwind_block();
    assert_eq!(node.append_block(&[contract_call(1, store, &[5; 32])]).hash(), hash);
    let mut removed = log.clone();
    removed["removed"] = json!(true);
    assert_eq!(poll_filter(&node, &logs).await, [removed, log]);
    assert_eq!(poll_filter(&node, &blocks).await, [json!(hash)]);
    assert_eq!(poll_filter(&node, &logs).await, Vec::<Value>::new());
}

#[tokio::test]
async fn filter_reports_replacements_of_blocks_older_than_itself() {
    let (_finality_sender, finality) = watch::channel(FinalityHashes::default());
    let node = start_node_with_config(|config| config.finality_hashes = Some(finality)).await;
    let store = node.deploy(0, STORE_CODE);
    node.append_block(&[contract_call(1, store, &[5; 32])]);
    (0..3).for_each(|_| drop(node.append_block(&[])));
    let logs = node.client.call("eth_newFilter", json!([{}])).await;
    let blocks = node.client.call("eth_newBlockFilter", json!([])).await;
    (0..3).for_each(|_| node.unwind_block());
    let hashes = [2, 3]
        .map(|nonce| json!(node.append_block(&[contract_call(nonce, store, &[6; 32])]).hash()));
    assert_eq!(poll_filter(&node, &blocks).await, hashes);
    let logs = poll_filter(&node, &logs).await;
    assert_eq!(logs.iter().map(|log| log["blockHash"].clone()).collect::<Vec<_>>(), hashes);
}

#[tokio::test]
async fn excess_pending_transactions_arrive_in_later_polls() {
    let node = start_node().await;
    let id = node.client.call("eth_newPendingTransactionFilter", json!([true])).await;
    // 28 MiB of JSON.
    let sent: Vec<_> = (0..7).map(|nonce| contract_call(nonce, BOB, &vec![1; 2 << 20])).collect();
    node.pending_transactions.send(sent.clone().into()).unwrap();
    for part in sent.chunks(3).chain([&[][..]]) {
        let hashes: Vec<_> =
            poll_filter(&node, &id).await.iter().map(|tx| tx["hash"].clone()).collect();
        assert_eq!(hashes, part.iter().map(|tx| json!(tx.tx_hash())).collect::<Vec<_>>());
    }
}

#[tokio::test]
async fn removing_the_last_pending_filter_unsubscribes_from_the_pool() {
    let node = start_node().await;
    let id = node.client.call("eth_newPendingTransactionFilter", json!([])).await;
    assert_eq!(node.pending_transactions.receiver_count(), 1);
    node.client.call("eth_uninstallFilter", json!([id])).await;
    timeout(Duration::from_secs(30), node.pending_transactions.closed()).await.expect("a sweep");
}
