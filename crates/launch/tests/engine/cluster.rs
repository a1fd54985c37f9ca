//! Three nodes: the consensus client talks to any of them, and all have the same chain.

use crate::{
    client::{Client, Payload, forkchoice_state, valid},
    world::{World, attributes, genesis, transfer},
};
use alloy_primitives::{Address, B256};
use serde_json::json;
use std::time::{Duration, Instant};

const FEES: Address = Address::repeat_byte(0xfe);
/// How long a node may take to follow.
const PATIENCE: Duration = Duration::from_secs(30);

async fn leader(client: &Client) -> u64 {
    client.result("blockraft_status", json!([])).await["leader"].as_u64().unwrap()
}

/// Waits until a node's head is this block.
pub(crate) async fn follows(client: &Client, head: (u64, B256)) {
    let began = Instant::now();
    while client.head().await != head {
        assert!(began.elapsed() < PATIENCE, "the node does not follow");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Asks again while the cluster elects a leader.
async fn set_head(client: &Client, head: B256) {
    let began = Instant::now();
    loop {
        let state = forkchoice_state(head, B256::ZERO, B256::ZERO);
        let answer = client.call("engine_forkchoiceUpdatedV3", json!([state])).await;
        if answer["result"]["payloadStatus"]["status"] == "VALID" {
            return;
        }
        assert!(answer["error"]["code"] == -32000, "{answer}");
        assert!(began.elapsed() < PATIENCE, "{answer}");
    }
}

async fn name(client: &Client, payloads: &[&Payload]) {
    for payload in payloads {
        assert_eq!(client.new_payload(payload).await, valid(payload.hash()));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn consensus_client_can_use_any_member_despite_crashes() {
    let genesis = genesis();
    let mut world = World::start(&genesis, 3).await;
    let first_leader = leader(&world.client(1)).await;
    let others: Vec<u64> = (1..=3).filter(|id| *id != first_leader).collect();

    // To the leader.
    let client = world.client(first_leader);
    client.result("eth_sendRawTransaction", json!([transfer(0, 100)])).await;
    let one = client.build(genesis.hash(), attributes(12, FEES)).await;
    name(&client, &[&one]).await;
    set_head(&client, one.hash()).await;
    for id in 1..=3 {
        follows(&world.client(id), (1, one.hash())).await;
    }

    // To a follower: it executes, the leader only orders.
    let follower = world.client(others[0]);
    follower.result("eth_sendRawTransaction", json!([transfer(1, 100)])).await;
    let two = follower.build(one.hash(), attributes(24, FEES)).await;
    let beside = follower.build(one.hash(), attributes(25, FEES)).await;
    name(&follower, &[&two, &beside]).await;
    set_head(&follower, two.hash()).await;
    assert_eq!(follower.head().await, (2, two.hash()));
    // The reorg happens on every node.
    set_head(&follower, beside.hash()).await;
    for id in 1..=3 {
        follows(&world.client(id), (2, beside.hash())).await;
        assert_eq!(
            world.client(id).result("eth_getBlockByHash", json!([two.hash(), false])).await,
            json!(null)
        );
    }

    // The leader stops. The client fails over to a node to which it never sent the block.
    world.stop_node(first_leader).await;
    let client = world.client(others[1]);
    set_head(&client, two.hash()).await;
    assert_eq!(client.head().await, (2, two.hash()));
    let three = client.build(two.hash(), attributes(36, FEES)).await;
    name(&client, &[&three]).await;
    set_head(&client, three.hash()).await;
    follows(&world.client(others[0]), (3, three.hash())).await;

    // A member that returns has everything.
    world.start_node(first_leader).await;
    follows(&world.client(first_leader), (3, three.hash())).await;
    let nonces = world
        .client(first_leader)
        .result("eth_getTransactionCount", json!([crate::world::alice().address(), "latest"]))
        .await;
    assert_eq!(nonces, "0x2");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn engine_api_calls_on_one_member_take_effect_on_all() {
    let genesis = genesis();
    let mut world = World::start(&genesis, 3).await;
    let asked = leader(&world.client(1)).await;
    let other = 1 + asked % 3;
    let client = world.client(asked);
    client.result("eth_sendRawTransaction", json!([transfer(0, 100)])).await;
    // Named and valid, and no head yet: a block, and one on it.
    let one = client.build(genesis.hash(), attributes(12, FEES)).await;
    let two = client.build(one.hash(), attributes(24, FEES)).await;
    // Start the build on one member and fetch the payload from another.
    let state = forkchoice_state(two.hash(), B256::ZERO, B256::ZERO);
    let begun = client.result("engine_forkchoiceUpdatedV3", json!([state, attributes(36, FEES)]));
    let id = begun.await["payloadId"].clone();
    let beside = client.build(genesis.hash(), attributes(13, FEES)).await;
    name(&client, &[&beside]).await;
    let built = world.client(other).result("engine_getPayloadV5", json!([id])).await;
    assert_eq!(built["executionPayload"]["parentHash"], json!(two.hash()));

    world.stop_node(asked).await;
    let client = world.client(other);
    set_head(&client, beside.hash()).await;
    assert_eq!(client.head().await, (1, beside.hash()));
    set_head(&client, two.hash()).await;
    assert_eq!(client.head().await, (2, two.hash()));
    assert_eq!(client.code("engine_getPayloadV5", json!(["0x0123456789abcdef"])).await, -38001);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lagging_consensus_client_does_not_unwind_the_chain() {
    let genesis = genesis();
    let world = World::start(&genesis, 3).await;
    let ahead = world.client(1);
    let behind = world.client(2);
    let mut hashes = vec![genesis.hash()];
    for number in 1..=4 {
        hashes.push(
            ahead.build(hashes[number - 1], attributes(12 * number as u64, FEES)).await.hash(),
        );
    }
    ahead.forkchoice(hashes[4], hashes[3], hashes[2]).await;
    follows(&behind, (4, hashes[4])).await;
    // It hears of the same blocks later.
    for (number, &hash) in hashes.iter().enumerate().skip(1) {
        let finalized = hashes[number.saturating_sub(2)];
        let updated = behind.forkchoice(hash, hash, finalized).await;
        assert_eq!(updated["payloadStatus"]["status"], "VALID", "{updated}");
        assert_eq!(behind.head().await, (4, hashes[4]));
        assert_eq!(behind.block("finalized").await, Some((2, hashes[2])));
        assert_eq!(behind.block("safe").await.unwrap().0, number.max(3) as u64);
    }
    // A client that has seen these blocks may unwind them.
    assert_eq!(ahead.set_head(hashes[3]).await, valid(hashes[3]));
    assert_eq!(ahead.head().await, (3, hashes[3]));
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lagging_consensus_client_on_an_abandoned_branch_does_not_unwind_the_chain() {
    let genesis = genesis();
    let world = World::start(&genesis, 3).await;
    let ahead = world.client(1);
    let behind = world.client(2);
    let left = behind.build(genesis.hash(), attributes(11, FEES)).await;
    name(&behind, &[&left]).await;
    set_head(&behind, left.hash()).await;
    follows(&ahead, (1, left.hash())).await;
    set_head(&ahead, left.hash()).await;
    let mut hashes = vec![genesis.hash()];
    for number in 1..=3 {
        let attributes = attributes(12 * number as u64, FEES);
        hashes.push(ahead.build(hashes[number - 1], attributes).await.hash());
    }
    for finalized in [0, 2] {
        ahead.forkchoice(hashes[3], hashes[2], hashes[finalized]).await;
        follows(&behind, (3, hashes[3])).await;
        let updated = behind.forkchoice(left.hash(), left.hash(), genesis.hash()).await;
        assert_eq!(updated["payloadStatus"]["status"], "VALID", "{updated}");
        assert_eq!(behind.head().await, (3, hashes[3]));
        assert_eq!(behind.block("safe").await, Some((2, hashes[2])));
    }
    // A client in a later slot is not behind, whatever member it asks.
    let third = world.client(3);
    follows(&third, (3, hashes[3])).await;
    third.build(hashes[2], attributes(48, FEES)).await;
    assert_eq!(third.head().await, (2, hashes[2]));
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn payload_builds_and_reorg_history_survive_restart() {
    let genesis = genesis();
    let mut world = World::start(&genesis, 1).await;
    let one = world.client(1).build(genesis.hash(), attributes(12, FEES)).await;
    let begin = json!([forkchoice_state(one.hash(), B256::ZERO, B256::ZERO), attributes(24, FEES)]);
    let id = world.client(1).result("engine_forkchoiceUpdatedV3", begin).await["payloadId"].clone();
    world.stop_node(1).await;
    world.start_node(1).await;
    let client = world.client(1);
    let built = client.result("engine_getPayloadV5", json!([id])).await;
    assert_eq!(built["executionPayload"]["parentHash"], json!(one.hash()));
    set_head(&client, genesis.hash()).await;
    assert_eq!(client.head().await, (0, genesis.hash()));
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn transaction_waiting_for_quorum_does_not_block_shutdown() {
    let mut world = World::start(&genesis(), 3).await;
    world.stop_node(2).await;
    world.stop_node(3).await;
    let client = world.client(1);
    let send = client.call("eth_sendRawTransaction", json!([transfer(0, 100)]));
    assert!(tokio::time::timeout(Duration::from_millis(200), send).await.is_err(), "it waits");
    let began = Instant::now();
    world.stop_node(1).await;
    // Shutdown would wait three seconds for a task that was still running.
    assert!(began.elapsed() < Duration::from_secs(3), "{:?}", began.elapsed());
}
