//! Tests the Engine API on three members: the consensus client may call any of them, and all have
//! the same chain.

use crate::{
    client::{ConsensusClient, NewPayloadArgs, forkchoice_state, valid_status},
    harness::{EngineCluster, osaka_genesis, payload_attributes, raw_transfer},
};
use alloy_primitives::{Address, B256};
use serde_json::json;
use std::time::{Duration, Instant};

const FEE_RECIPIENT: Address = Address::repeat_byte(0xfe);
/// The maximum time for a node to reach a head, or for the cluster to elect a leader.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

async fn leader_id(client: &ConsensusClient) -> u64 {
    client.call("blockraft_status", json!([])).await["leader"].as_u64().unwrap()
}

/// Waits until a node's head is this block.
pub(crate) async fn wait_for_head(client: &ConsensusClient, head: (u64, B256)) {
    let started_at = Instant::now();
    while client.head().await != head {
        assert!(started_at.elapsed() < WAIT_TIMEOUT, "the node does not follow");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Sets the head by a forkchoice update, and retries while the cluster elects a leader.
async fn set_head_with_retries(client: &ConsensusClient, head: B256) {
    let started_at = Instant::now();
    loop {
        let state = forkchoice_state(head, B256::ZERO, B256::ZERO);
        let response = client.call_raw("engine_forkchoiceUpdatedV3", json!([state])).await;
        if response["result"]["payloadStatus"]["status"] == "VALID" {
            return;
        }
        assert!(response["error"]["code"] == -32000, "{response}");
        assert!(started_at.elapsed() < WAIT_TIMEOUT, "{response}");
    }
}

async fn send_valid_payloads(client: &ConsensusClient, payloads: &[&NewPayloadArgs]) {
    for payload in payloads {
        assert_eq!(client.new_payload(payload).await, valid_status(payload.hash()));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn consensus_client_can_use_any_member_despite_crashes() {
    let genesis = osaka_genesis();
    let mut cluster = EngineCluster::start(&genesis, 3).await;
    let first_leader = leader_id(&cluster.consensus_client(1)).await;
    let others: Vec<u64> = (1..=3).filter(|id| *id != first_leader).collect();

    // The consensus client calls the leader.
    let client = cluster.consensus_client(first_leader);
    client.call("eth_sendRawTransaction", json!([raw_transfer(0, 100)])).await;
    let one = client.build_payload(genesis.hash(), payload_attributes(12, FEE_RECIPIENT)).await;
    send_valid_payloads(&client, &[&one]).await;
    set_head_with_retries(&client, one.hash()).await;
    for id in 1..=3 {
        wait_for_head(&cluster.consensus_client(id), (1, one.hash())).await;
    }

    // The consensus client calls a follower, which executes the payloads. The leader only orders
    // them.
    let follower = cluster.consensus_client(others[0]);
    follower.call("eth_sendRawTransaction", json!([raw_transfer(1, 100)])).await;
    let two = follower.build_payload(one.hash(), payload_attributes(24, FEE_RECIPIENT)).await;
    let sibling = follower.build_payload(one.hash(), payload_attributes(25, FEE_RECIPIENT)).await;
    send_valid_payloads(&follower, &[&two, &sibling]).await;
    set_head_with_retries(&follower, two.hash()).await;
    assert_eq!(follower.head().await, (2, two.hash()));
    // The reorg happens on every node.
    set_head_with_retries(&follower, sibling.hash()).await;
    for id in 1..=3 {
        wait_for_head(&cluster.consensus_client(id), (2, sibling.hash())).await;
        assert_eq!(
            cluster
                .consensus_client(id)
                .call("eth_getBlockByHash", json!([two.hash(), false]))
                .await,
            json!(null)
        );
    }

    // The leader stops. The client fails over to a node to which it never sent the block.
    cluster.stop_node(first_leader).await;
    let client = cluster.consensus_client(others[1]);
    set_head_with_retries(&client, two.hash()).await;
    assert_eq!(client.head().await, (2, two.hash()));
    let three = client.build_payload(two.hash(), payload_attributes(36, FEE_RECIPIENT)).await;
    send_valid_payloads(&client, &[&three]).await;
    set_head_with_retries(&client, three.hash()).await;
    wait_for_head(&cluster.consensus_client(others[0]), (3, three.hash())).await;

    // A restarted member catches up.
    cluster.start_node(first_leader).await;
    wait_for_head(&cluster.consensus_client(first_leader), (3, three.hash())).await;
    let nonces = cluster
        .consensus_client(first_leader)
        .call("eth_getTransactionCount", json!([crate::harness::alice().address(), "latest"]))
        .await;
    assert_eq!(nonces, "0x2");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn engine_api_calls_on_one_member_take_effect_on_all() {
    let genesis = osaka_genesis();
    let mut cluster = EngineCluster::start(&genesis, 3).await;
    let queried_id = leader_id(&cluster.consensus_client(1)).await;
    let other = 1 + queried_id % 3;
    let client = cluster.consensus_client(queried_id);
    client.call("eth_sendRawTransaction", json!([raw_transfer(0, 100)])).await;
    // Build a block and its child. The child is valid, but not yet the head.
    let one = client.build_payload(genesis.hash(), payload_attributes(12, FEE_RECIPIENT)).await;
    let two = client.build_payload(one.hash(), payload_attributes(24, FEE_RECIPIENT)).await;
    // Start the build on one member and fetch the payload from another.
    let state = forkchoice_state(two.hash(), B256::ZERO, B256::ZERO);
    let build_started = client
        .call("engine_forkchoiceUpdatedV3", json!([state, payload_attributes(36, FEE_RECIPIENT)]));
    let id = build_started.await["payloadId"].clone();
    let sibling = client.build_payload(genesis.hash(), payload_attributes(13, FEE_RECIPIENT)).await;
    send_valid_payloads(&client, &[&sibling]).await;
    let built = cluster.consensus_client(other).call("engine_getPayloadV5", json!([id])).await;
    assert_eq!(built["executionPayload"]["parentHash"], json!(two.hash()));

    cluster.stop_node(queried_id).await;
    let client = cluster.consensus_client(other);
    set_head_with_retries(&client, sibling.hash()).await;
    assert_eq!(client.head().await, (1, sibling.hash()));
    set_head_with_retries(&client, two.hash()).await;
    assert_eq!(client.head().await, (2, two.hash()));
    assert_eq!(
        client.error_code("engine_getPayloadV5", json!(["0x0123456789abcdef"])).await,
        -38001
    );
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lagging_consensus_client_does_not_unwind_the_chain() {
    let genesis = osaka_genesis();
    let cluster = EngineCluster::start(&genesis, 3).await;
    let ahead = cluster.consensus_client(1);
    let behind = cluster.consensus_client(2);
    let mut hashes = vec![genesis.hash()];
    for number in 1..=4 {
        hashes.push(
            ahead
                .build_payload(
                    hashes[number - 1],
                    payload_attributes(12 * number as u64, FEE_RECIPIENT),
                )
                .await
                .hash(),
        );
    }
    ahead.update_forkchoice(hashes[4], hashes[3], hashes[2]).await;
    wait_for_head(&behind, (4, hashes[4])).await;
    // The lagging client sends forkchoice updates for the same blocks later.
    for (number, &hash) in hashes.iter().enumerate().skip(1) {
        let finalized = hashes[number.saturating_sub(2)];
        let updated = behind.update_forkchoice(hash, hash, finalized).await;
        assert_eq!(updated["payloadStatus"]["status"], "VALID", "{updated}");
        assert_eq!(behind.head().await, (4, hashes[4]));
        assert_eq!(behind.block_number_and_hash("finalized").await, Some((2, hashes[2])));
        assert_eq!(behind.block_number_and_hash("safe").await.unwrap().0, number.max(3) as u64);
    }
    // A client that has seen these blocks may unwind them.
    assert_eq!(ahead.set_head(hashes[3]).await, valid_status(hashes[3]));
    assert_eq!(ahead.head().await, (3, hashes[3]));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lagging_consensus_client_on_an_abandoned_branch_does_not_unwind_the_chain() {
    let genesis = osaka_genesis();
    let cluster = EngineCluster::start(&genesis, 3).await;
    let ahead = cluster.consensus_client(1);
    let behind = cluster.consensus_client(2);
    let abandoned =
        behind.build_payload(genesis.hash(), payload_attributes(11, FEE_RECIPIENT)).await;
    send_valid_payloads(&behind, &[&abandoned]).await;
    set_head_with_retries(&behind, abandoned.hash()).await;
    wait_for_head(&ahead, (1, abandoned.hash())).await;
    set_head_with_retries(&ahead, abandoned.hash()).await;
    let mut hashes = vec![genesis.hash()];
    for number in 1..=3 {
        let attributes = payload_attributes(12 * number as u64, FEE_RECIPIENT);
        hashes.push(ahead.build_payload(hashes[number - 1], attributes).await.hash());
    }
    for finalized in [0, 2] {
        ahead.update_forkchoice(hashes[3], hashes[2], hashes[finalized]).await;
        wait_for_head(&behind, (3, hashes[3])).await;
        let updated =
            behind.update_forkchoice(abandoned.hash(), abandoned.hash(), genesis.hash()).await;
        assert_eq!(updated["payloadStatus"]["status"], "VALID", "{updated}");
        assert_eq!(behind.head().await, (3, hashes[3]));
        assert_eq!(behind.block_number_and_hash("safe").await, Some((2, hashes[2])));
    }
    // A client in a later slot does not count as lagging, whichever member it calls.
    let third = cluster.consensus_client(3);
    wait_for_head(&third, (3, hashes[3])).await;
    third.build_payload(hashes[2], payload_attributes(48, FEE_RECIPIENT)).await;
    assert_eq!(third.head().await, (2, hashes[2]));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn payload_builds_and_reorg_history_survive_restart() {
    let genesis = osaka_genesis();
    let mut cluster = EngineCluster::start(&genesis, 1).await;
    let one = cluster
        .consensus_client(1)
        .build_payload(genesis.hash(), payload_attributes(12, FEE_RECIPIENT))
        .await;
    let build_params = json!([
        forkchoice_state(one.hash(), B256::ZERO, B256::ZERO),
        payload_attributes(24, FEE_RECIPIENT)
    ]);
    let id =
        cluster.consensus_client(1).call("engine_forkchoiceUpdatedV3", build_params).await["payloadId"]
            .clone();
    cluster.stop_node(1).await;
    cluster.start_node(1).await;
    let client = cluster.consensus_client(1);
    let built = client.call("engine_getPayloadV5", json!([id])).await;
    assert_eq!(built["executionPayload"]["parentHash"], json!(one.hash()));
    set_head_with_retries(&client, genesis.hash()).await;
    assert_eq!(client.head().await, (0, genesis.hash()));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn transaction_waiting_for_quorum_does_not_block_shutdown() {
    let mut cluster = EngineCluster::start(&osaka_genesis(), 3).await;
    cluster.stop_node(2).await;
    cluster.stop_node(3).await;
    let client = cluster.consensus_client(1);
    let send = client.call_raw("eth_sendRawTransaction", json!([raw_transfer(0, 100)]));
    assert!(tokio::time::timeout(Duration::from_millis(200), send).await.is_err(), "it waits");
    let started_at = Instant::now();
    cluster.stop_node(1).await;
    // Shutdown would wait three seconds for a task that was still running.
    assert!(started_at.elapsed() < Duration::from_secs(3), "{:?}", started_at.elapsed());
}
