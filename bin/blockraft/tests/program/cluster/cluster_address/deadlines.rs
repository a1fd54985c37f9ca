//! Tests of the deadlines that the cluster address gives to requests that write.

use super::{
    ALICE, OPERATION_TIMEOUT, expect_result, json_rpc_request, send_raw_http, start_forwarder,
    wait_until_ready, websockets::WebSocketClient,
};
use crate::cluster::{
    harness::{Devnet, http_client_with_timeout, send_signal, signed_transfer},
    upgrade::previous_release,
};
use alloy_primitives::Address;
use blockraft_primitives::limits::RPC_FORWARDER_DEADLINE_MS;
use futures::future::join_all;
use serde_json::{Value, json};
use std::time::Duration;
use tokio::time::sleep;

/// Posts a JSON body with extra header lines, and returns the JSON body of the response.
pub(super) async fn post_json(url: &str, headers: &str, body: &Value) -> Value {
    let body = body.to_string();
    let length = body.len();
    let request = format!(
        "POST / HTTP/1.0\r\n{headers}content-type: application/json\r\ncontent-length: {length}\r\n\r\n{body}"
    );
    let (_, response) = send_raw_http(url, &request).await.unwrap();
    serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap()
}

/// Returns the clock report in a member's `x-blockraft-clock` response header.
async fn clock_report(url: &str) -> Value {
    let (_, response) = send_raw_http(url, "GET /readyz HTTP/1.0\r\n\r\n").await.unwrap();
    let header = response.lines().find_map(|line| line.strip_prefix("x-blockraft-clock: "));
    serde_json::from_str(header.unwrap()).unwrap()
}

/// Posts a call with a forwarder's stamp and a deadline that is never extended.
async fn post_with_deadline(url: &str, sequence: usize, deadline: u64, call: Value) -> Value {
    let id = json!({ "forwarder": 1, "sequence": sequence, "attempt": 0 });
    let stamp = json!({ "id": id, "deadline": deadline });
    post_json(url, &format!("x-blockraft-stamp: {stamp}\r\n"), &call).await
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_appends_nothing_after_its_deadline_and_a_barrier_shows_the_final_outcome() {
    let dir = tempfile::tempdir().unwrap();
    let net = Devnet::start(dir.path(), &["--block-time", "1"]);
    let leader = net.nodes.iter().find(|node| node.id == net.leader).unwrap();
    let followers = || net.nodes.iter().filter(|node| node.id != net.leader);
    let balance = |account| json_rpc_request("eth_getBalance", json!([account, "latest"]));
    let fund = json_rpc_request("anvil_addBalance", json!([Address::repeat_byte(7), "0x1"]));
    for node in &net.nodes {
        let now = clock_report(&node.url).await["now"].as_u64().unwrap();
        let response = post_with_deadline(&node.url, 0, now, fund.clone()).await;
        assert!(response.to_string().contains("was not executed"), "{response}");
    }

    // Without a majority, the first transactions are appended and the others wait in the leader's
    // queue.
    followers().for_each(|node| send_signal(node.pid, "STOP"));
    let deadline = clock_report(&leader.url).await["now"].as_u64().unwrap() + 300;
    let transfers: Vec<_> =
        net.keys[..6].iter().map(|key| signed_transfer(key, 0, Address::ZERO)).collect();
    let sends = transfers.iter().enumerate().map(async |(sequence, (_, raw))| {
        // Transactions that arrive together would share a log entry.
        sleep(Duration::from_millis(40 * sequence as u64)).await;
        let send = json_rpc_request("eth_sendRawTransaction", json!([raw]));
        post_with_deadline(&leader.url, sequence, deadline, send).await
    });
    let resume = async {
        sleep(Duration::from_millis(400)).await;
        followers().for_each(|node| send_signal(node.pid, "CONT"));
    };
    let (responses, ()) = tokio::join!(join_all(sends), resume);
    wait_until_ready(&leader.url).await;
    let linearizable = "x-blockraft-consistency: linearizable\r\n";
    let mut refused_count = 0;
    for ((hash, _), response) in transfers.iter().zip(responses) {
        let message = response["error"]["message"].as_str().unwrap_or_default();
        if message == "no leader" || message.ends_with("was not executed") {
            refused_count += 1;
            let lookup = json_rpc_request("eth_getTransactionByHash", json!([hash]));
            assert_eq!(
                post_json(&leader.url, linearizable, &lookup).await.get("result"),
                Some(&Value::Null)
            );
        }
    }
    assert!(refused_count > 0);
    let funded = post_json(&leader.url, linearizable, &balance(Address::repeat_byte(7))).await;
    assert_eq!(funded["result"], "0x0");
}

#[tokio::test(flavor = "multi_thread")]
async fn deadline_is_extended_while_the_cluster_address_waits_for_the_response() {
    let dir = tempfile::tempdir().unwrap();
    let net = Devnet::start(dir.path(), &["--block-time", "0"]);
    let follower = net.nodes.iter().find(|node| node.id != net.leader).unwrap();
    let url = start_forwarder(&[&follower.url]).await;
    wait_until_ready(&url).await;
    // The first payment waits for a block for longer than one deadline, and stays in the pool after
    // that.
    let payment = json!({ "from": ALICE, "to": ALICE });
    let batch = json!([
        json_rpc_request("evm_setAutomine", json!([false])),
        json_rpc_request(
            "eth_sendTransactionSync",
            json!([payment, RPC_FORWARDER_DEADLINE_MS + 200])
        ),
        json_rpc_request("eth_sendTransaction", json!([payment])),
        json_rpc_request("evm_mine", json!([])),
        json_rpc_request("eth_getTransactionCount", json!([ALICE, "latest"])),
    ]);
    let responses = post_json(&url, "", &batch).await;
    assert_eq!(
        (&responses[1]["error"]["code"], &responses[4]["result"]),
        (&json!(4), &json!("0x2")),
        "{responses}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn members_of_the_previous_release_work_behind_the_cluster_address() {
    let Some(previous) = previous_release() else { return };
    let dir = tempfile::tempdir().unwrap();
    let mut net = Devnet::start_program(&previous, 3, dir.path(), &["--block-time", "0"], &[]);
    let upgraded = net.leader % 3 + 1;
    net.node(upgraded).restart_gracefully().await;
    for first in [upgraded, net.leader] {
        wait_until_ready(&net.node(first).url).await;
        let mut urls: Vec<_> = net.nodes.iter().map(|node| node.url.as_str()).collect();
        urls.rotate_left(first as usize - 1);
        let url = start_forwarder(&urls).await;
        let cluster = http_client_with_timeout(&url, OPERATION_TIMEOUT);
        let mut socket = WebSocketClient::connect(&url, "/").await;
        assert_eq!(socket.call("blockraft_status", json!([])).await["nodeId"], first);
        let heads = socket.subscribe(json!(["newHeads"])).await;
        expect_result(&cluster, "eth_sendTransaction", json!([{ "from": ALICE, "to": ALICE }]))
            .await;
        socket.call("evm_mine", json!([])).await;
        let number = expect_result(&cluster, "eth_blockNumber", json!([])).await;
        assert_eq!(socket.events_until(&heads, "number", &number).await.len(), 2);
    }
}
