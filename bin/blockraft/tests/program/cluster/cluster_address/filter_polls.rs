//! Tests of filter polls that arrive late, or whose responses are lost.

use super::{
    OPERATION_TIMEOUT, deadlines::post_json, emit_log, expect_result, json_rpc_request,
    serving_member_id, start_forwarder, wait_for_new_leader, websockets::WebSocketClient,
};
use crate::cluster::harness::{Devnet, eventually, http_client, http_client_with_timeout};
use blockraft_primitives::limits::{HEAD_HISTORY_LEN_MAX, RPC_BATCH_LEN_MAX};
use serde_json::{Value, json};
use std::time::Duration;

fn poll_request(filter: &Value) -> Value {
    json_rpc_request("eth_getFilterChanges", json!([filter]))
}

/// Returns `+` for each new event of a response, and `-` for each removed log.
fn signs(response: &Value) -> String {
    let events = response["result"].as_array().unwrap_or_else(|| panic!("{response}"));
    events.iter().map(|event| if event["removed"] == true { '-' } else { '+' }).collect()
}

async fn poll(url: &str, filter: &Value) -> String {
    signs(&post_json(url, "", &poll_request(filter)).await)
}

/// Polls a member as a forwarder's attempt whose response is never delivered.
async fn poll_and_lose_response(url: &str, filter: &Value) -> String {
    let id = json!({ "forwarder": 1, "sequence": 1, "attempt": 0 });
    let stamp = json!({ "id": id, "polls": { filter.as_str().unwrap(): null } });
    signs(&post_json(url, &format!("x-blockraft-stamp: {stamp}\r\n"), &poll_request(filter)).await)
}

#[tokio::test(flavor = "multi_thread")]
async fn filter_misses_no_event_after_any_mix_of_late_poll_revert_failover_and_restart() {
    let dir = tempfile::tempdir().unwrap();
    let mut net = Devnet::start(dir.path(), &["--block-time", "0"]);
    let url = net.cluster_url.clone().unwrap();
    let cluster = http_client_with_timeout(&url, OPERATION_TIMEOUT);
    let members: Vec<_> = net.nodes.iter().map(|node| node.url.clone()).collect();
    let restarted = start_forwarder(&[&members[0], &members[1], &members[2]]).await;

    // Each filter's events after the revert: with its cursor, and from a restarted forwarder.
    let mut cases = Vec::new();
    for (method, params, exact, in_doubt) in
        [("eth_newFilter", json!([{}]), "-+", "-++"), ("eth_newBlockFilter", json!([]), "+", "++")]
    {
        for late_member in [None, Some(0), Some(1), Some(2)] {
            for (address, expected) in [(&url, exact), (&restarted, in_doubt)] {
                for fails_over in [false, true] {
                    let filter = expect_result(&cluster, method, params.clone()).await;
                    cases.push((filter, late_member, address, expected, fails_over));
                }
            }
        }
    }

    emit_log(&cluster).await;
    let snapshot = expect_result(&cluster, "evm_snapshot", json!([])).await;
    emit_log(&cluster).await;
    for (filter, ..) in &cases {
        assert_eq!(poll(&url, filter).await, "++");
    }
    expect_result(&cluster, "evm_revert", json!([snapshot])).await;
    emit_log(&cluster).await;
    for (filter, late_member, ..) in &cases {
        if let Some(member) = late_member {
            assert_ne!(poll_and_lose_response(&members[*member], filter).await, "");
        }
    }

    for has_failed in [false, true] {
        if has_failed {
            let failed = serving_member_id(&cluster).await;
            net.node(failed).kill();
            wait_for_new_leader(&url, failed).await;
        }
        for case @ (filter, _, address, expected, _) in cases.iter().filter(|it| it.4 == has_failed)
        {
            let batch = post_json(address, "", &vec![poll_request(filter); 2].into()).await;
            assert_eq!([signs(&batch[0]), signs(&batch[1])], [*expected, ""], "{case:?}");
            assert_eq!(poll(address, filter).await, "", "{case:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn cursors_serve_full_batches_overlapping_polls_and_a_retrying_proxy() {
    let dir = tempfile::tempdir().unwrap();
    let net = Devnet::start_nodes(1, dir.path(), &["--block-time", "0"], &[]);
    let url = net.cluster_url.as_ref().unwrap();
    let cluster = http_client(url);
    let installs =
        vec![json_rpc_request("eth_newBlockFilter", json!([])); RPC_BATCH_LEN_MAX as usize];
    let filters = post_json(url, "", &installs.into()).await;
    let polls: Value =
        filters.as_array().unwrap().iter().map(|it| poll_request(&it["result"])).collect();

    let mut socket = WebSocketClient::connect(url, "/").await;
    for uses_socket in [false, true, false] {
        emit_log(&cluster).await;
        let responses = if uses_socket {
            socket.send(polls.clone()).await;
            socket.next_response().await
        } else {
            post_json(url, "", &polls).await
        };
        let events: Vec<_> = responses.as_array().unwrap().iter().map(signs).collect();
        assert_eq!(events, ["+"; RPC_BATCH_LEN_MAX as usize]);
    }

    assert_eq!(signs(&post_json(url, "x-blockraft-retry: 1\r\n", &polls[0]).await), "+");
    emit_log(&cluster).await;
    let overlapping = (0..20).map(|_| poll(url, &filters[0]["result"]));
    assert_eq!(futures::future::join_all(overlapping).await.concat(), "+");
}

#[tokio::test(flavor = "multi_thread")]
async fn mining_many_blocks_does_not_evict_an_unwind() {
    let dir = tempfile::tempdir().unwrap();
    let net = Devnet::start_nodes(1, dir.path(), &["--block-time", "0"], &[]);
    let url = net.cluster_url.as_ref().unwrap();
    let cluster = http_client_with_timeout(url, 5 * OPERATION_TIMEOUT);
    let filter = expect_result(&cluster, "eth_newFilter", json!([{}])).await;
    let snapshot = expect_result(&cluster, "evm_snapshot", json!([])).await;
    emit_log(&cluster).await;
    assert_eq!(poll(url, &filter).await, "+");

    expect_result(&cluster, "evm_revert", json!([snapshot])).await;
    expect_result(&cluster, "anvil_mine", json!([HEAD_HISTORY_LEN_MAX + 1])).await;
    assert_eq!(poll(url, &filter).await, "-");
}

#[tokio::test(flavor = "multi_thread")]
async fn log_filter_that_is_older_than_the_retained_blocks_survives_a_failover() {
    let dir = tempfile::tempdir().unwrap();
    let mut net = Devnet::start(dir.path(), &["--block-time", "0", "--blocks", "8"]);
    let owner_id = net.leader % 3 + 1;
    let [owner_url, leader_url] = [owner_id, net.leader].map(|id| net.node(id).url.clone());
    let url = start_forwarder(&[&owner_url, &leader_url]).await;
    let [cluster, leader] = [&url, &leader_url].map(|url| http_client(url));

    let mut filters = Vec::new();
    for _ in 0..2 {
        filters.push(expect_result(&cluster, "eth_newFilter", json!([{}])).await);
    }
    eventually("the first blocks are pruned", Duration::from_secs(120), async || {
        expect_result(&cluster, "evm_mine", json!([])).await;
        for filter in &filters {
            assert_eq!(poll(&url, filter).await, "");
        }
        let first =
            expect_result(&leader, "eth_getBlockByNumber", json!(["earliest", false])).await;
        (first["number"] != "0x0").then_some(())
    })
    .await;

    net.node(owner_id).kill();
    emit_log(&leader).await;
    assert_eq!(poll(&url, &filters[0]).await, "+");
    assert_eq!(poll_and_lose_response(&leader_url, &filters[1]).await, "+");
}
