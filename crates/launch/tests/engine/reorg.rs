//! Tests reorgs through the Engine API. After the head moves to another branch, reads behave as if
//! that branch had always been canonical.

use crate::{
    client::{Client, Payload, forkchoice_state, syncing, valid},
    world::{BOB, World, attributes, genesis, transfer},
};
use alloy_primitives::{Address, B256};
use blockraft_primitives::limits::ENGINE_REORG_BLOCK_COUNT_MAX;
use serde_json::json;
use std::sync::atomic::{AtomicBool, Ordering};

const FEES: Address = Address::repeat_byte(0xfe);

/// Builds blocks on `parent`, and makes each the head. `time_offset` is added to their timestamps
/// to distinguish branches.
async fn extend(
    client: &Client,
    parent: B256,
    numbers: std::ops::RangeInclusive<u64>,
    time_offset: u64,
) -> Vec<Payload> {
    let mut payloads: Vec<Payload> = Vec::new();
    for number in numbers {
        let parent = payloads.last().map_or(parent, Payload::hash);
        payloads.push(client.build(parent, attributes(12 * number + time_offset, FEES)).await);
    }
    let tip = payloads.last().unwrap().hash();
    assert_eq!(client.set_head(tip).await, valid(tip));
    payloads
}

async fn balance_of_bob(client: &Client) -> u64 {
    let text = client.result("eth_getBalance", json!([BOB, "latest"])).await;
    u64::from_str_radix(text.as_str().unwrap().trim_start_matches("0x"), 16).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn head_reorgs_to_a_side_branch_and_back() {
    let genesis = genesis();
    let cluster = World::start(&genesis, 1).await;
    let client = cluster.client(1);
    let trunk = extend(&client, genesis.hash(), 1..=2, 0).await;
    let common_ancestor = trunk[1].hash();

    // Branch a pays Bob once.
    client.result("eth_sendRawTransaction", json!([transfer(0, 100)])).await;
    let branch_a = extend(&client, common_ancestor, 3..=5, 0).await;
    assert_eq!(balance_of_bob(&client).await, 100);
    let paid = branch_a[0].payload["transactions"][0].as_str().unwrap().to_owned();
    assert_eq!(paid, transfer(0, 100));

    // Unwinding to the common ancestor returns the transaction of branch a to the pool.
    assert_eq!(client.set_head(common_ancestor).await, valid(common_ancestor));
    assert_eq!((client.head().await, balance_of_bob(&client).await), ((2, common_ancestor), 0));
    let pool = client.result("txpool_status", json!([])).await;
    assert_eq!(pool, json!({"pending": "0x1", "queued": "0x0"}));
    for payload in &branch_a {
        let unwound_block =
            client.result("eth_getBlockByHash", json!([payload.hash(), false])).await;
        assert!(unwound_block.is_null());
    }

    // Branch b pays him twice.
    client.result("eth_sendRawTransaction", json!([transfer(1, 1000)])).await;
    let branch_b = extend(&client, common_ancestor, 3..=4, 1).await;
    assert_eq!(branch_b[0].transaction_count(), 2);
    assert_eq!(
        (client.head().await, balance_of_bob(&client).await),
        ((4, branch_b[1].hash()), 1100)
    );

    // Both branches are known, so the head can switch between them. Branch a does not include the
    // second transfer.
    let tip = branch_a[2].hash();
    assert_eq!(client.set_head(tip).await, valid(tip));
    assert_eq!((client.head().await, balance_of_bob(&client).await), ((5, tip), 100));
    let pool = client.result("txpool_status", json!([])).await;
    assert_eq!(pool, json!({"pending": "0x1", "queued": "0x0"}));
    assert_eq!(client.set_head(branch_b[0].hash()).await, valid(branch_b[0].hash()));
    assert_eq!(
        (client.head().await, balance_of_bob(&client).await),
        ((3, branch_b[0].hash()), 1100)
    );

    // The state at every height is that of the canonical branch.
    let balance_at = |id: &'static str| client.result("eth_getBalance", json!([BOB, id]));
    assert_eq!((balance_at("0x2").await, balance_at("0x3").await), (json!("0x0"), json!("0x44c")));
    // The chain can be extended on that branch.
    let extension = extend(&client, branch_b[0].hash(), 4..=6, 2).await;
    assert_eq!(client.head().await, (6, extension[2].hash()));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn payloads_of_any_known_branch_are_executed() {
    let genesis = genesis();
    let cluster = World::start(&genesis, 1).await;
    let client = cluster.client(1);
    client.result("eth_sendRawTransaction", json!([transfer(0, 100)])).await;
    let branch_a = extend(&client, genesis.hash(), 1..=4, 0).await;
    assert_eq!(client.set_head(genesis.hash()).await, valid(genesis.hash()));
    let branch_b = extend(&client, genesis.hash(), 1..=3, 1).await;
    cluster.stop().await;

    // Send the payloads of both branches to another cluster without moving its head.
    let cluster = World::start(&genesis, 1).await;
    let client = cluster.client(1);
    assert_eq!(client.new_payload(&branch_a[1]).await, syncing());
    for payload in [
        &branch_a[0],
        &branch_b[0],
        &branch_a[1],
        &branch_a[2],
        &branch_b[1],
        &branch_a[3],
        &branch_b[2],
    ] {
        assert_eq!(client.new_payload(payload).await, valid(payload.hash()));
    }
    assert_eq!(client.head().await, (0, genesis.hash()));
    for tip in [&branch_a[3], &branch_b[1], &branch_a[1], &branch_b[2]] {
        assert_eq!(client.set_head(tip.hash()).await, valid(tip.hash()));
        assert_eq!(client.head().await, (tip.number(), tip.hash()));
        assert_eq!(balance_of_bob(&client).await, 100);
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn reorg_beyond_the_depth_limit_is_rejected() {
    let genesis = genesis();
    let cluster = World::start(&genesis, 1).await;
    let client = cluster.client(1);
    let first = client.build(genesis.hash(), attributes(12, FEES)).await;
    let sibling = client.build(genesis.hash(), attributes(13, FEES)).await;
    let count = ENGINE_REORG_BLOCK_COUNT_MAX + 1;
    extend(&client, first.hash(), 2..=count, 0).await;
    let state = forkchoice_state(sibling.hash(), B256::ZERO, B256::ZERO);
    let too_deep = forkchoice_state(genesis.hash(), B256::ZERO, B256::ZERO);
    assert_eq!(client.code("engine_forkchoiceUpdatedV3", json!([too_deep])).await, -38006);
    // Whether or not the node still knows the sibling block, it must not become the head.
    let response = client.call("engine_forkchoiceUpdatedV3", json!([state])).await;
    let refused = response["error"]["code"] == -38006
        || response["result"]["payloadStatus"]["status"] == "SYNCING";
    assert!(refused, "{response}");
    let status = client.result(sibling.method(), sibling.params()).await;
    assert!(status["status"] == "ACCEPTED" || status["status"] == "VALID", "{status}");
    assert_eq!(client.head().await.0, count);
    // A reorg of the maximum depth succeeds.
    assert_eq!(client.set_head(first.hash()).await, valid(first.hash()));
    assert_eq!(client.head().await, (1, first.hash()));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn reorg_is_atomic_for_rpc_clients() {
    let genesis = genesis();
    let cluster = World::start(&genesis, 1).await;
    let client = cluster.client(1);
    let branch_a = extend(&client, genesis.hash(), 1..=4, 0).await;
    assert_eq!(client.set_head(genesis.hash()).await, valid(genesis.hash()));
    let branch_b = extend(&client, genesis.hash(), 1..=6, 1).await;
    let tips = [(4, branch_a[3].hash()), (6, branch_b[5].hash())];

    let is_finished = AtomicBool::new(false);
    let read_heads = async {
        let mut seen = Vec::new();
        while !is_finished.load(Ordering::Relaxed) {
            let head = client.head().await;
            assert!(tips.contains(&head), "{head:?}");
            let number = client.result("eth_blockNumber", json!([])).await;
            assert!(number == "0x4" || number == "0x6", "{number}");
            seen.push(head);
        }
        seen.len()
    };
    let switch_heads = async {
        for round in 0..8 {
            let tip = tips[round % 2].1;
            assert_eq!(client.set_head(tip).await, valid(tip));
        }
        is_finished.store(true, Ordering::Relaxed);
    };
    let (read_count, ()) = tokio::join!(read_heads, switch_heads);
    assert!(read_count > 0);
    cluster.stop().await;
}
