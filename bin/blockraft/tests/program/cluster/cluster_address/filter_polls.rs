//! Tests of filter polls that arrive late, or whose responses are lost, with a forwarder's stamps.

use super::{
    ALICE, OPERATION_TIMEOUT, deadlines::post_json, emit_log, expect_result, json_rpc_request,
};
use crate::cluster::{
    harness::{Devnet, compile_preload_library, eventually, send_signal},
    lagging_members::{HANGING_DISK_SOURCE, hang_state_disk, mine_blocks, start_devnet},
};
use alloy_primitives::Address;
use blockraft_primitives::limits::UNPERSISTED_BLOCK_COUNT_MAX;
use blockraft_test_support::report_skipped_test;
use serde_json::{Value, json};
use std::{pin::pin, time::Duration};

fn poll_request(filter: &Value) -> Value {
    json_rpc_request("eth_getFilterChanges", json!([filter]))
}

/// Polls a filter as a forwarder does, and returns the number of events.
async fn poll_filter(url: &str, filter: &Value, id: [u64; 4], abandoned: &[(u64, u32)]) -> usize {
    let response = post_json(url, &stamp_headers(id, abandoned), &poll_request(filter)).await;
    response["result"].as_array().unwrap_or_else(|| panic!("{response}")).len()
}

/// Sends a batch as a forwarder does, and returns the number of events of each poll in it.
async fn send_batch(
    url: &str,
    calls: Vec<Value>,
    id: [u64; 4],
    abandoned: &[(u64, u32)],
) -> Vec<usize> {
    let responses = post_json(url, &stamp_headers(id, abandoned), &calls.into()).await;
    let responses = responses.as_array().unwrap();
    assert!(responses.iter().all(|response| response["error"].is_null()), "{responses:?}");
    responses.iter().filter_map(|response| response["result"].as_array()).map(Vec::len).collect()
}

fn stamp_headers(
    [forwarder, sequence, attempt, lost]: [u64; 4],
    abandoned: &[(u64, u32)],
) -> String {
    let id = json!({
        "forwarder": forwarder, "sequence": sequence, "attempt": attempt, "lost_poll_count": lost
    });
    let retry = if attempt > 0 { "x-blockraft-retry: 1\r\n" } else { "" };
    let stamp = json!({ "id": id, "abandoned_polls": abandoned });
    format!("x-blockraft-stamp: {stamp}\r\n{retry}")
}

#[tokio::test(flavor = "multi_thread")]
async fn poll_that_is_abandoned_while_its_member_catches_up_consumes_no_events() {
    let dir = tempfile::tempdir().unwrap();
    let Some(library) = compile_preload_library(dir.path(), HANGING_DISK_SOURCE) else {
        return report_skipped_test("`cc` on Linux with glibc", None);
    };
    for owner_returns in [true, false] {
        let mut net = start_devnet(&dir.path().join(owner_returns.to_string()), &library);
        let leader_id = net.leader;
        let owner_id = leader_id % 3 + 1;
        let lagging_id = owner_id % 3 + 1;
        let [leader_url, lagging_url] = [leader_id, lagging_id].map(|id| net.node(id).url.clone());
        let owner = net.node(owner_id).client();
        let filter = expect_result(&owner, "eth_newFilter", json!([{}])).await;

        let hang_file = hang_state_disk(net.node(lagging_id));
        expect_result(&owner, "anvil_setBalance", json!([Address::ZERO, "0x1"])).await;
        mine_blocks(net.node(owner_id), UNPERSISTED_BLOCK_COUNT_MAX).await;
        emit_log(&owner).await;
        // The leader gets only retries, which it serves even right after a pause of the machine.
        assert_eq!(poll_filter(&leader_url, &filter, [1, 1, 1, 0], &[]).await, 1);

        // The lagging member gives up on the owner after 650 ms, and then waits for its own disk.
        send_signal(net.node(owner_id).pid, "STOP");
        let mut abandoned = pin!(poll_filter(&lagging_url, &filter, [1, 2, 0, 0], &[]));
        tokio::time::timeout(Duration::from_secs(1), &mut abandoned).await.unwrap_err();
        let next_owner = if owner_returns {
            send_signal(net.node(owner_id).pid, "CONT");
            owner
        } else {
            net.node(owner_id).kill();
            net.node(leader_id).client()
        };
        assert_eq!(poll_filter(&leader_url, &filter, [1, 2, 1, 0], &[]).await, 0);

        emit_log(&next_owner).await;
        hang_file.close().unwrap();
        assert_eq!(abandoned.await, 0, "the owner returns: {owner_returns}");
        assert_eq!(poll_filter(&leader_url, &filter, [1, 3, 1, 0], &[]).await, 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn owner_that_has_missed_a_retry_repeats_the_events_of_the_abandoned_attempt() {
    let dir = tempfile::tempdir().unwrap();
    let net = Devnet::start(dir.path(), &["--block-time", "0"]);
    let owner = net.nodes[0].client();
    for (method, params) in [("eth_newFilter", json!([{}])), ("eth_newBlockFilter", json!([]))] {
        for gateway in &net.nodes[..2] {
            let filter = expect_result(&owner, method, params.clone()).await;
            let poll = |id| poll_filter(&gateway.url, &filter, id, &[(1, 1)]);
            emit_log(&owner).await;
            assert_eq!(poll_filter(&gateway.url, &filter, [1, 1, 1, 0], &[]).await, 1);
            assert_eq!(poll([1, 2, 1, 0]).await, 1, "{method}");
            assert_eq!(poll([1, 3, 1, 0]).await, 0, "{method}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn abandoned_poll_consumes_no_events_and_a_lost_response_is_repeated() {
    let dir = tempfile::tempdir().unwrap();
    let mut net = Devnet::start(dir.path(), &["--block-time", "0"]);
    let urls: Vec<_> = net.nodes.iter().map(|node| node.url.clone()).collect();
    let owner = net.leader as usize % 3;
    let other = (owner + 1) % 3;
    let filter = expect_result(&net.nodes[owner].client(), "eth_newFilter", json!([{}])).await;
    let poll = async |member: usize, id| poll_filter(&urls[member], &filter, id, &[]).await;

    assert_eq!(poll(other, [1, 5, 1, 0]).await, 0);
    emit_log(&net.nodes[owner].client()).await;
    assert_eq!(poll(owner, [1, 5, 0, 0]).await, 0, "the abandoned attempt of an empty retry");
    assert_eq!(poll(owner, [1, 6, 1, 0]).await, 1);
    assert_eq!(poll(owner, [1, 7, 0, 1]).await, 1, "the forwarder gave up on the last poll");
    assert_eq!(poll(owner, [2, 0, 0, 0]).await, 1, "the forwarder has restarted");
    emit_log(&net.nodes[owner].client()).await;
    assert_eq!(poll(owner, [2, 1, 0, 0]).await, 1);
    assert_eq!(poll(owner, [2, 2, 0, 0]).await, 0);
    let event_count = poll_filter(&urls[owner], &filter, [2, 3, 0, 2], &[(2, 0), (1, 0)]).await;
    assert_eq!(event_count, 1, "the forwarder gave up on the last two polls");
    assert_eq!(poll(owner, [2, 4, 1, 2]).await, 0);

    net.nodes[owner].kill();
    emit_log(&net.nodes[other].client()).await;
    assert_eq!(poll(other, [2, 4, 0, 2]).await, 0, "an abandoned attempt at the next owner");
    assert_eq!(poll(other, [2, 5, 0, 2]).await, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_response_is_repeated_after_any_overlapping_polls_by_its_owner_or_the_next() {
    let dir = tempfile::tempdir().unwrap();
    let mut net = Devnet::start(dir.path(), &["--block-time", "0"]);
    let owner_id = net.leader % 3 + 1;
    let owner = net.node(owner_id).client();
    let url = net.node(net.leader).url.clone();

    // Whether the owner dies, the poll that follows the loss of request 1, and what it abandons.
    let mut cases = Vec::new();
    for (owner_dies, id, abandoned) in [
        (false, [1, 1, 2, 0], None),
        (false, [1, 4, 1, 2], Some((1, 1))),
        (true, [1, 1, 2, 0], None),
        (true, [1, 4, 1, 2], Some((1, 1))),
        // The owner's response has not reached the member that relays the poll.
        (true, [1, 1, 1, 0], None),
    ] {
        for (method, params) in [("eth_newFilter", json!([{}])), ("eth_newBlockFilter", json!([]))]
        {
            for (overlap_count, lost_count) in [(0, 0), (1, 0), (2, 0), (2, 1)] {
                let filter = expect_result(&owner, method, params.clone()).await;
                let overlaps = [[1, 2, 1, 0], [1, 3, 1, lost_count]][..overlap_count].to_vec();
                cases.push((filter, overlaps, owner_dies, id, abandoned));
            }
        }
    }

    emit_log(&owner).await;
    for (filter, ..) in &cases {
        assert_eq!(poll_filter(&url, filter, [1, 1, 1, 0], &[]).await, 1);
    }
    emit_log(&owner).await;
    for (filter, overlaps, ..) in &cases {
        for id in overlaps {
            poll_filter(&url, filter, *id, &[]).await;
        }
    }

    let mut failures = Vec::new();
    for is_dead in [false, true] {
        if is_dead {
            net.node(owner_id).kill();
        }
        for case @ (filter, _, owner_dies, id, abandoned) in &cases {
            if *owner_dies != is_dead {
                continue;
            }
            let batch = vec![poll_request(filter); 2];
            let event_counts = send_batch(&url, batch, *id, abandoned.as_slice()).await;
            if event_counts != [2, 0] {
                failures.push((case, event_counts));
            }
        }
    }
    assert!(failures.is_empty(), "{} of {}: {failures:?}", failures.len(), cases.len());
}

#[tokio::test(flavor = "multi_thread")]
async fn change_of_forwarder_repeats_the_last_response_until_both_are_in_regular_use() {
    let dir = tempfile::tempdir().unwrap();
    let net = Devnet::start_nodes(1, dir.path(), &["--block-time", "0"], &[]);
    let client = net.nodes[0].client();
    for (method, params) in [("eth_newFilter", json!([{}])), ("eth_newBlockFilter", json!([]))] {
        let filter = expect_result(&client, method, params).await;
        let poll = |forwarder, sequence| {
            poll_filter(&net.nodes[0].url, &filter, [forwarder, sequence, 0, 0], &[])
        };
        assert_eq!(poll(1, 0).await, 0);

        for (old, new) in [(1, 2), (2, 3)] {
            assert_eq!(poll(new, 0).await, 0);
            emit_log(&client).await;
            assert_eq!(poll(old, 10).await, 1, "a late poll from before the restart");
            assert_eq!(poll(new, 1).await, 1, "{method}");
            assert_eq!(poll(new, 2).await, 0, "{method}");

            assert_eq!((poll(old, 11).await, poll(new, 3).await), (0, 0));
            emit_log(&client).await;
            assert_eq!((poll(old, 12).await, poll(new, 4).await), (1, 0), "both in turn");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_logs_of_a_lost_batch_are_repeated_after_a_restart_of_the_forwarder() {
    let dir = tempfile::tempdir().unwrap();
    let net = Devnet::start_nodes(1, dir.path(), &["--block-time", "0"], &[]);
    let client = net.nodes[0].client();
    for poll_count in 1..=3 {
        let filter = expect_result(&client, "eth_newFilter", json!([{}])).await;
        let poll = |id| poll_filter(&net.nodes[0].url, &filter, id, &[]);
        let snapshot = expect_result(&client, "evm_snapshot", json!([])).await;
        emit_log(&client).await;
        assert_eq!(poll([1, 0, 0, 0]).await, 1);
        expect_result(&client, "evm_revert", json!([snapshot])).await;

        let batch = vec![poll_request(&filter); poll_count];
        let event_counts = send_batch(&net.nodes[0].url, batch, [1, 1, 0, 0], &[]).await;
        assert_eq!(event_counts, [1, 0, 0][..poll_count]);
        assert_eq!(poll([2, 0, 0, 0]).await, 1, "a batch of {poll_count} polls");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn failover_within_a_batch_repeats_only_the_poll_whose_response_is_lost() {
    let dir = tempfile::tempdir().unwrap();
    let mut net = Devnet::start(dir.path(), &["--block-time", "0"]);
    let owner_id = net.leader % 3 + 1;
    let owner = net.node(owner_id).client();
    let [owner_url, url] = [owner_id, net.leader].map(|id| net.node(id).url.clone());

    // Which of the batch's three polls follow an event. Each filter has a topic of its own.
    let mut cases = Vec::new();
    for pattern in 0..8 {
        let event_counts = [0, 1, 2].map(|index| (pattern >> index) & 1);
        let criteria = json!([{ "topics": [format!("{pattern:#066x}")] }]);
        let filter = expect_result(&owner, "eth_newFilter", criteria).await;
        let transaction = json!([{ "from": ALICE, "data": format!("0x60{pattern:02x}5f5fa1") }]);

        let mut batch = Vec::new();
        for count in event_counts {
            batch.extend(vec![json_rpc_request("eth_sendTransaction", transaction.clone()); count]);
            batch.push(poll_request(&filter));
        }
        assert_eq!(send_batch(&owner_url, batch, [1, 1, 1, 0], &[]).await, event_counts);
        cases.push((filter, event_counts));
    }

    net.node(owner_id).kill();
    for (filter, event_counts) in cases {
        let poll = |id| send_batch(&url, vec![poll_request(&filter); 3], id, &[]);

        // Under the same id, each poll arrives as if a relaying member had lost its response.
        let last = event_counts.iter().rposition(|count| *count > 0);
        let expected = [0, 1, 2].map(|index| usize::from(last == Some(index)));
        assert_eq!(poll([1, 1, 1, 0]).await, expected, "{event_counts:?}");

        let total = event_counts.iter().sum();
        assert_eq!(poll([1, 1, 2, 0]).await, [total, 0, 0], "a retry of {event_counts:?}");
        assert_eq!(poll([1, 2, 1, 0]).await, [0; 3], "after {event_counts:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn log_filter_that_is_older_than_the_retained_blocks_survives_a_failover() {
    let dir = tempfile::tempdir().unwrap();
    let mut net = Devnet::start(dir.path(), &["--block-time", "0", "--blocks", "8"]);
    let owner_id = net.leader % 3 + 1;
    let [owner, leader] = [owner_id, net.leader].map(|id| net.node(id).client());
    let [owner_url, url] = [owner_id, net.leader].map(|id| net.node(id).url.clone());
    let blocks = expect_result(&owner, "eth_newBlockFilter", json!([])).await;

    // The owner publishes the position after each retry, but not after each other empty poll.
    let mut filters = Vec::new();
    for attempt in [1, 0] {
        filters.push((expect_result(&owner, "eth_newFilter", json!([{}])).await, attempt));
    }
    let mut sequence = 0;
    eventually("the first blocks are pruned", Duration::from_secs(120), async || {
        sequence += 1;
        expect_result(&owner, "evm_mine", json!([])).await;
        eventually("the owner serves polls", OPERATION_TIMEOUT, async || {
            let hashes = expect_result(&owner, "eth_getFilterChanges", json!([blocks])).await;
            (hashes != json!([])).then_some(())
        })
        .await;
        for (filter, attempt) in &filters {
            assert_eq!(poll_filter(&owner_url, filter, [1, sequence, *attempt, 0], &[]).await, 0);
        }
        let first =
            expect_result(&leader, "eth_getBlockByNumber", json!(["earliest", false])).await;
        (first["number"] != "0x0").then_some(())
    })
    .await;

    net.node(owner_id).kill();
    emit_log(&leader).await;
    for (filter, _) in &filters {
        assert_eq!(poll_filter(&url, filter, [1, sequence + 1, 1, 0], &[]).await, 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_polls_of_other_filters_repeat_only_the_last_response() {
    let dir = tempfile::tempdir().unwrap();
    let net = Devnet::start_nodes(1, dir.path(), &["--block-time", "0", "--blocks", "4"], &[]);
    let client = net.nodes[0].client();
    for (method, params) in [("eth_newFilter", json!([{}])), ("eth_newBlockFilter", json!([]))] {
        for lost_count in [1, 2, 20] {
            let filter = expect_result(&client, method, params.clone()).await;
            let poll = |id| poll_filter(&net.nodes[0].url, &filter, id, &[]);
            for sequence in 0..6 {
                emit_log(&client).await;
                assert_eq!(poll([1, sequence, 0, 0]).await, 1);
            }
            assert_eq!(poll([1, 30, 0, lost_count]).await, 1, "{method}, {lost_count} lost");
        }
    }
}
