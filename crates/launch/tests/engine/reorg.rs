//! Tests reorgs through the Engine API. After the head moves to another branch, reads behave as if
//! that branch had always been canonical.

use crate::{
    client::{ConsensusClient, NewPayloadArgs, forkchoice_state, syncing_status, valid_status},
    harness::{BOB, EngineCluster, osaka_genesis, payload_attributes, raw_transfer},
};
use alloy_primitives::{Address, B256};
use blockraft_primitives::limits::ENGINE_REORG_BLOCK_COUNT_MAX;
use serde_json::json;
use std::sync::atomic::{AtomicBool, Ordering};

const FEE_RECIPIENT: Address = Address::repeat_byte(0xfe);

/// Builds blocks on `parent`, and makes each the head. `time_offset` is added to their timestamps
/// to distinguish branches.
async fn extend_chain(
    client: &ConsensusClient,
    parent: B256,
    numbers: std::ops::RangeInclusive<u64>,
    time_offset: u64,
) -> Vec<NewPayloadArgs> {
    let mut payloads: Vec<NewPayloadArgs> = Vec::new();
    for number in numbers {
        let parent = payloads.last().map_or(parent, NewPayloadArgs::hash);
        payloads.push(
            client
                .build_payload(parent, payload_attributes(12 * number + time_offset, FEE_RECIPIENT))
                .await,
        );
    }
    let tip = payloads.last().unwrap().hash();
    assert_eq!(client.set_head(tip).await, valid_status(tip));
    payloads
}

async fn balance_of_bob(client: &ConsensusClient) -> u64 {
    let text = client.call("eth_getBalance", json!([BOB, "latest"])).await;
    u64::from_str_radix(text.as_str().unwrap().trim_start_matches("0x"), 16).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn head_reorgs_to_a_side_branch_and_back() {
    let genesis = osaka_genesis();
    let cluster = EngineCluster::start(&genesis, 1).await;
    let client = cluster.consensus_client(1);
    let trunk = extend_chain(&client, genesis.hash(), 1..=2, 0).await;
    let common_ancestor = trunk[1].hash();

    // Branch a pays Bob once.
    client.call("eth_sendRawTransaction", json!([raw_transfer(0, 100)])).await;
    let branch_a = extend_chain(&client, common_ancestor, 3..=5, 0).await;
    assert_eq!(balance_of_bob(&client).await, 100);
    let paid = branch_a[0].payload["transactions"][0].as_str().unwrap().to_owned();
    assert_eq!(paid, raw_transfer(0, 100));

    // Unwinding to the common ancestor returns the transaction of branch a to the pool.
    assert_eq!(client.set_head(common_ancestor).await, valid_status(common_ancestor));
    assert_eq!((client.head().await, balance_of_bob(&client).await), ((2, common_ancestor), 0));
    let pool = client.call("txpool_status", json!([])).await;
    assert_eq!(pool, json!({"pending": "0x1", "queued": "0x0"}));
    for payload in &branch_a {
        let unwound_block = client.call("eth_getBlockByHash", json!([payload.hash(), false])).await;
        assert!(unwound_block.is_null());
    }

    // Branch b pays him twice.
    client.call("eth_sendRawTransaction", json!([raw_transfer(1, 1000)])).await;
    let branch_b = extend_chain(&client, common_ancestor, 3..=4, 1).await;
    assert_eq!(branch_b[0].transaction_count(), 2);
    assert_eq!(
        (client.head().await, balance_of_bob(&client).await),
        ((4, branch_b[1].hash()), 1100)
    );

    // Both branches are known, so the head can switch between them. Branch a does not include the
    // second transfer.
    let tip = branch_a[2].hash();
    assert_eq!(client.set_head(tip).await, valid_status(tip));
    assert_eq!((client.head().await, balance_of_bob(&client).await), ((5, tip), 100));
    let pool = client.call("txpool_status", json!([])).await;
    assert_eq!(pool, json!({"pending": "0x1", "queued": "0x0"}));
    assert_eq!(client.set_head(branch_b[0].hash()).await, valid_status(branch_b[0].hash()));
    assert_eq!(
        (client.head().await, balance_of_bob(&client).await),
        ((3, branch_b[0].hash()), 1100)
    );

    // The state at every height is that of the canonical branch.
    let balance_at = |id: &'static str| client.call("eth_getBalance", json!([BOB, id]));
    assert_eq!((balance_at("0x2").await, balance_at("0x3").await), (json!("0x0"), json!("0x44c")));
    // The chain can be extended on that branch.
    let extension = extend_chain(&client, branch_b[0].hash(), 4..=6, 2).await;
    assert_eq!(client.head().await, (6, extension[2].hash()));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn payloads_of_any_known_branch_are_executed() {
    let genesis = osaka_genesis();
    let cluster = EngineCluster::start(&genesis, 1).await;
    let client = cluster.consensus_client(1);
    client.call("eth_sendRawTransaction", json!([raw_transfer(0, 100)])).await;
    let branch_a = extend_chain(&client, genesis.hash(), 1..=4, 0).await;
    assert_eq!(client.set_head(genesis.hash()).await, valid_status(genesis.hash()));
    let branch_b = extend_chain(&client, genesis.hash(), 1..=3, 1).await;
    cluster.stop().await;

    // Send the payloads of both branches to another cluster without moving its head.
    let cluster = EngineCluster::start(&genesis, 1).await;
    let client = cluster.consensus_client(1);
    assert_eq!(client.new_payload(&branch_a[1]).await, syncing_status());
    for payload in [
        &branch_a[0],
        &branch_b[0],
        &branch_a[1],
        &branch_a[2],
        &branch_b[1],
        &branch_a[3],
        &branch_b[2],
    ] {
        assert_eq!(client.new_payload(payload).await, valid_status(payload.hash()));
    }
    assert_eq!(client.head().await, (0, genesis.hash()));
    for tip in [&branch_a[3], &branch_b[1], &branch_a[1], &branch_b[2]] {
        assert_eq!(client.set_head(tip.hash()).await, valid_status(tip.hash()));
        assert_eq!(client.head().await, (tip.number(), tip.hash()));
        assert_eq!(balance_of_bob(&client).await, 100);
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn reorg_beyond_the_depth_limit_is_rejected() {
    let genesis = osaka_genesis();
    let cluster = EngineCluster::start(&genesis, 1).await;
    let client = cluster.consensus_client(1);
    let first = client.build_payload(genesis.hash(), payload_attributes(12, FEE_RECIPIENT)).await;
    let sibling = client.build_payload(genesis.hash(), payload_attributes(13, FEE_RECIPIENT)).await;
    let count = ENGINE_REORG_BLOCK_COUNT_MAX + 1;
    extend_chain(&client, first.hash(), 2..=count, 0).await;
    let state = forkchoice_state(sibling.hash(), B256::ZERO, B256::ZERO);
    let too_deep = forkchoice_state(genesis.hash(), B256::ZERO, B256::ZERO);
    assert_eq!(client.error_code("engine_forkchoiceUpdatedV3", json!([too_deep])).await, -38006);
    // Whether or not the node still knows the sibling block, it must not become the head.
    let response = client.call_raw("engine_forkchoiceUpdatedV3", json!([state])).await;
    let refused = response["error"]["code"] == -38006
        || response["result"]["payloadStatus"]["status"] == "SYNCING";
    assert!(refused, "{response}");
    let status = client.call(sibling.method(), sibling.params()).await;
    assert!(status["status"] == "ACCEPTED" || status["status"] == "VALID", "{status}");
    assert_eq!(client.head().await.0, count);
    // A reorg of the maximum depth succeeds.
    assert_eq!(client.set_head(first.hash()).await, valid_status(first.hash()));
    assert_eq!(client.head().await, (1, first.hash()));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn reorg_is_atomic_for_rpc_clients() {
    let genesis = osaka_genesis();
    let cluster = EngineCluster::start(&genesis, 1).await;
    let client = cluster.consensus_client(1);
    let branch_a = extend_chain(&client, genesis.hash(), 1..=4, 0).await;
    assert_eq!(client.set_head(genesis.hash()).await, valid_status(genesis.hash()));
    let branch_b = extend_chain(&client, genesis.hash(), 1..=6, 1).await;
    let tips = [(4, branch_a[3].hash()), (6, branch_b[5].hash())];

    let is_finished = AtomicBool::new(false);
    let read_heads = async {
        let mut seen = Vec::new();
        while !is_finished.load(Ordering::Relaxed) {
            let head = client.head().await;
            assert!(tips.contains(&head), "{head:?}");
            let number = client.call("eth_blockNumber", json!([])).await;
            assert!(number == "0x4" || number == "0x6", "{number}");
            seen.push(head);
        }
        seen.len()
    };
    let switch_heads = async {
        for round in 0..8 {
            let tip = tips[round % 2].1;
            assert_eq!(client.set_head(tip).await, valid_status(tip));
        }
        is_finished.store(true, Ordering::Relaxed);
    };
    let (read_count, ()) = tokio::join!(read_heads, switch_heads);
    assert!(read_count > 0);
    cluster.stop().await;
}
