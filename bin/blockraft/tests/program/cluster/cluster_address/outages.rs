//! Tests of reads and filters at the cluster address when all members fail.

use super::{
    ALICE, OPERATION_TIMEOUT,
    balancing::forward,
    deadlines::post_json,
    emit_log, expect_result, json_rpc_request,
    late_members::{LinkState, start_link},
    start_forwarder, wait_until_ready,
    websockets::WebSocketClient,
};
use crate::cluster::harness::{
    Devnet, blockraft_command, eventually, http_client_with_timeout, latest_block_number,
    parse_quantity, send_signal, signed_transfer,
};
use alloy_primitives::Address;
use blockraft_primitives::limits::{RPC_FILTER_ITEM_COUNT_MAX, RPC_FORWARDER_RETRY_TIMEOUT_MS};
use blockraft_test_support::http_get;
use futures::future::join_all;
use serde_json::{Value, json};
use std::{fs, process::Command, time::Duration};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::Instant,
};

/// A time that is well below the forwarder's wait, and that a busy machine still meets.
const PROMPT_RESPONSE_TIME_MAX: Duration = Duration::from_secs(5);

/// Returns a call's result, or else its error message.
async fn outcome(url: &str, uses_socket: bool, method: &str, params: Value) -> Value {
    let request = json_rpc_request(method, params);
    let response = if uses_socket {
        let mut socket = WebSocketClient::connect(url, "/").await;
        socket.send(request).await;
        socket.next_response().await
    } else {
        post_json(url, "", &request).await
    };
    response.get("result").unwrap_or_else(|| &response["error"]["message"]).clone()
}

/// Asserts that a read, alone and in a batch, is refused with its id and without a wait.
async fn assert_refused_at_once(url: &str, tag: &str, message_end: &str) {
    let read = json_rpc_request("eth_getTransactionCount", json!([ALICE, tag]));
    let started_at = Instant::now();
    let single = post_json(url, "", &read).await;
    let batch = post_json(url, "", &json!([read, read])).await;
    assert!(started_at.elapsed() < PROMPT_RESPONSE_TIME_MAX);
    assert_eq!(single["id"], 1);
    assert!(single["error"]["message"].as_str().unwrap().ends_with(message_end), "{single}");
    assert_eq!(batch, json!([single, single]));
}

fn assert_status_says(url: &str, expected: &str) {
    let output = blockraft_command(&["status", "--rpc", url]).output().unwrap();
    assert_eq!(output.status.code(), Some(5), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stdout).contains(expected), "{output:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn last_member_serves_exactly_the_reads_that_do_not_go_back() {
    let dir = tempfile::tempdir().unwrap();
    let mut net = Devnet::start(dir.path(), &["--block-time", "0"]);
    let last = net.leader % 3 + 1;
    let leader = net.node(net.leader).client();
    let urls: Vec<_> = net.nodes.iter().map(|node| node.url.clone()).collect();
    let members: Vec<_> = urls.iter().map(String::as_str).collect();
    let show = async |url: &str| {
        let read = json_rpc_request("eth_blockNumber", json!([]));
        let response = post_json(url, "x-blockraft-consistency: linearizable\r\n", &read).await;
        assert!(response["result"].is_string(), "{response}");
    };

    // The last member crashes directly after it has shown a block.
    let saw_no_more = start_forwarder(&[members[last as usize - 1]]).await;
    expect_result(&leader, "evm_setAutomine", json!([false])).await;
    emit_log(&leader).await;
    expect_result(&leader, "evm_mine", json!([])).await;
    show(&saw_no_more).await;
    net.node(last).kill();

    let (_, raw) = signed_transfer(&net.keys[0], 1, Address::ZERO);
    expect_result(&leader, "eth_sendRawTransaction", json!([raw])).await;
    let saw_admission = start_forwarder(&members).await;
    show(&saw_admission).await;

    expect_result(&leader, "evm_mine", json!([])).await;
    let saw_block = start_forwarder(&members).await;
    show(&saw_block).await;
    let (_process, port) = forward(dir.path(), &[&["--allow-stale-reads"], &members[..]].concat());
    let allows_stale = format!("http://127.0.0.1:{port}");
    wait_until_ready(&allows_stale).await;
    show(&allows_stale).await;

    for id in (1..=3).filter(|id| *id != last) {
        net.node(id).kill();
    }
    net.node(last).restart();
    let direct = net.node(last).client();
    eventually("the member runs", OPERATION_TIMEOUT, async || latest_block_number(&direct).await)
        .await;
    let new = start_forwarder(&members).await;

    let mut reads = Vec::new();
    for (name, url, served_tags) in [
        ("no more", &saw_no_more, "latest Pending"),
        ("an admission", &saw_admission, "latest"),
        ("a block", &saw_block, ""),
        ("stale", &allows_stale, "latest Pending"),
        ("new", &new, "latest Pending"),
    ] {
        for uses_socket in [false, true] {
            assert_eq!(
                outcome(url, uses_socket, "blockraft_status", json!([])).await["nodeId"],
                last
            );
            assert_eq!(outcome(url, uses_socket, "eth_chainId", json!([])).await, "0x539");
            for tag in ["latest", "Pending"] {
                reads.push(async move {
                    let nonce =
                        outcome(url, uses_socket, "eth_getTransactionCount", json!([ALICE, tag]))
                            .await;
                    let expected =
                        if served_tags.contains(tag) { "0x1" } else { "--allow-stale-reads" };
                    assert!(nonce.as_str().unwrap().ends_with(expected), "{name}, {tag}: {nonce}");
                });
            }
        }
    }
    join_all(reads).await;

    // The outages have now lasted for the whole wait.
    for (url, tag) in [(&saw_block, "latest"), (&saw_admission, "pending")] {
        assert_refused_at_once(url, tag, "--allow-stale-reads").await;
        let started_at = Instant::now();
        let message = outcome(url, true, "eth_getTransactionCount", json!([ALICE, tag])).await;
        assert!(message.as_str().unwrap().ends_with("--allow-stale-reads"), "{message}");
        assert!(started_at.elapsed() < PROMPT_RESPONSE_TIME_MAX);
    }
    assert_status_says(&saw_admission, "reads of the pool have failed for");

    let mut socket = WebSocketClient::connect(&saw_block, "/").await;
    send_signal(net.node(last).pid, "STOP");
    eventually("the member is down", OPERATION_TIMEOUT, async || {
        let (_, page) = http_get(&format!("{saw_block}/forwarder/status")).ok()?;
        (!page.contains(r#""running":true"#)).then_some(())
    })
    .await;
    let started_at = Instant::now();
    let response = socket.send_request(json_rpc_request("eth_blockNumber", json!([]))).await;
    assert_eq!(response["error"]["message"], "no member of the cluster is available");
    assert!(started_at.elapsed() < PROMPT_RESPONSE_TIME_MAX);

    net.node(last).kill();
    assert_refused_at_once(&saw_block, "latest", "is available").await;
    assert_status_says(&saw_block, "reads of the chain have failed for");

    let leader = net.leader;
    net.node(leader).restart();
    net.node(last).restart();
    wait_until_ready(&saw_block).await;
    assert_eq!(outcome(&saw_block, false, "eth_blockNumber", json!([])).await, "0x2");
}

#[tokio::test(flavor = "multi_thread")]
async fn filters_outlive_all_members_unless_they_were_uninstalled() {
    let dir = tempfile::tempdir().unwrap();
    let mut net = Devnet::start_nodes(1, dir.path(), &["--block-time", "0"], &[]);
    let member = net.nodes[0].url.clone();
    let url = start_forwarder(&[&member]).await;
    let cluster = http_client_with_timeout(&url, OPERATION_TIMEOUT);
    let others = vec![Address::ZERO; RPC_FILTER_ITEM_COUNT_MAX];

    let mut filters = Vec::new();
    for uses_socket in [false, true] {
        for (method, params, count) in [
            ("eth_newBlockFilter", json!([]), 1),
            ("eth_newFilter", json!([{}]), 1),
            ("eth_newFilter", json!([{ "address": others }]), 0),
        ] {
            filters.push((
                json!([outcome(&url, uses_socket, method, params).await]),
                !uses_socket,
                count,
            ));
        }
    }
    let install = async || json!([expect_result(&cluster, "eth_newFilter", json!([{}])).await]);
    let [removed, unpolled] = [install().await, install().await];
    assert_eq!(expect_result(&cluster, "eth_uninstallFilter", removed.clone()).await, true);

    for method in ["eth_getFilterLogs", "eth_uninstallFilter"] {
        emit_log(&cluster).await;
        net.node(1).kill();
        net.node(1).restart();
        wait_until_ready(&url).await;
        assert_ne!(expect_result(&cluster, method, unpolled.clone()).await, false);
        for (filter, uses_socket, count) in &filters {
            let events = outcome(&url, *uses_socket, "eth_getFilterChanges", filter.clone()).await;
            assert_eq!(events.as_array().map(Vec::len), Some(*count), "{events}");
        }
    }

    let removed_directly = install().await;
    assert_eq!(
        outcome(&member, false, "eth_uninstallFilter", removed_directly.clone()).await,
        true
    );
    for filter in [removed, unpolled, removed_directly] {
        assert_eq!(outcome(&url, false, "eth_getFilterChanges", filter).await, "filter not found");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn filter_that_members_take_from_each_other_lives_until_it_is_uninstalled() {
    let dir = tempfile::tempdir().unwrap();
    let net = Devnet::start_nodes(3, dir.path(), &["--block-time", "0"], &[]);
    let mut urls = Vec::new();
    for node in net.nodes.iter().chain(&net.nodes) {
        urls.push(start_forwarder(&[&node.url]).await);
    }

    for (method, params) in [("eth_newBlockFilter", json!([])), ("eth_newFilter", json!([{}]))] {
        for _ in 0..20 {
            let filter = json!([outcome(&urls[0], false, method, params.clone()).await]);
            let polls =
                urls.iter().map(|url| outcome(url, false, "eth_getFilterChanges", filter.clone()));
            for events in join_all(polls.clone()).await {
                assert!(events.is_array(), "{method}: {events}");
            }

            let uninstall = outcome(&urls[0], false, "eth_uninstallFilter", filter.clone());
            let (was_installed, _) = tokio::join!(uninstall, join_all(polls.clone()));
            assert_eq!(was_installed, true, "{method}");

            // The response does not wait for a slow member.
            let deadline = Instant::now() + Duration::from_secs(10);
            while join_all(polls.clone()).await.iter().any(Value::is_array) {
                assert!(Instant::now() < deadline, "{method}: the filter survives");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn filter_ends_if_its_member_has_forgotten_a_reset_of_the_fork() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let upstream = Devnet::start_nodes(1, dirs[0].path(), &["--block-time", "0"], &[]);
    let upstream_url = upstream.nodes[0].url.as_str();
    outcome(upstream_url, false, "anvil_mine", json!([30])).await;
    let flags = ["--block-time", "0", "--fork-block-number", "4"];
    let mut net =
        Devnet::start_nodes(1, dirs[1].path(), &flags, &[("BLOCKRAFT_FORK_URL", upstream_url)]);
    let url = start_forwarder(&[&net.nodes[0].url]).await;
    let cluster = http_client_with_timeout(&url, OPERATION_TIMEOUT);

    for (distance, reverts) in [(1, false), (1, true), (5, false), (5, true)] {
        let filter = json!([expect_result(&cluster, "eth_newFilter", json!([{}])).await]);
        emit_log(&cluster).await;
        let logs = expect_result(&cluster, "eth_getFilterChanges", filter.clone()).await;
        let origin = parse_quantity(&logs[0]["blockNumber"]) + distance;
        let reset = json!([{ "forking": { "blockNumber": origin } }]);
        expect_result(&cluster, "anvil_reset", reset).await;
        net.node(1).kill();
        net.node(1).restart();
        wait_until_ready(&url).await;

        if reverts {
            let snapshot = expect_result(&cluster, "evm_snapshot", json!([])).await;
            emit_log(&cluster).await;
            expect_result(&cluster, "evm_revert", json!([snapshot])).await;
        }
        emit_log(&cluster).await;
        let polled = outcome(&url, false, "eth_getFilterChanges", filter).await;
        assert_eq!(polled, "filter not found", "{distance}, {reverts}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rolled_back_disk_ends_sockets_and_filters_whether_the_new_log_is_shorter_or_longer() {
    for new_block_count in [0, 8] {
        let dir = tempfile::tempdir().unwrap();
        let mut net = Devnet::start_nodes(1, &dir.path().join("net"), &["--block-time", "0"], &[]);
        let node = net.node(1);
        let image = dir.path().join("image");
        emit_log(&node.client()).await;
        node.stop().await;
        assert!(
            Command::new("cp").arg("-R").args([&node.datadir, &image]).status().unwrap().success()
        );
        node.restart();
        wait_until_ready(&node.url).await;

        // One forwarder learns of the rollback through a subscription, and one through a poll.
        let (link, state) = start_link(&node.url).await;
        let mut socket = WebSocketClient::connect(&start_forwarder(&[&link]).await, "/").await;
        let heads = socket.subscribe(json!(["newHeads"])).await;
        let url = start_forwarder(&[&node.url]).await;
        let filter = outcome(&url, false, "eth_newBlockFilter", json!([])).await;
        for _ in 0..3 {
            outcome(&url, false, "evm_mine", json!([])).await;
        }
        socket.events_until(&heads, "number", &json!("0x4")).await;

        let gives_up_at = Instant::now() + Duration::from_millis(RPC_FORWARDER_RETRY_TIMEOUT_MS);
        state.send_replace(LinkState::Stalled);
        node.kill();
        fs::rename(&node.datadir, dir.path().join("lost")).unwrap();
        fs::rename(&image, &node.datadir).unwrap();
        node.restart();
        wait_until_ready(&node.url).await;
        for _ in 0..new_block_count {
            emit_log(&node.client()).await;
        }
        state.send_replace(LinkState::Open);

        let close = socket.receive().await.unwrap_err();
        assert!(close.code == 1012 || Instant::now() >= gives_up_at, "{close:?}");
        assert_eq!(
            outcome(&url, false, "eth_getFilterChanges", json!([filter])).await,
            "filter not found"
        );
        assert_eq!(
            outcome(&url, false, "eth_blockNumber", json!([])).await,
            format!("{:#x}", 1 + new_block_count)
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn poll_on_a_closed_connection_consumes_no_event() {
    let dir = tempfile::tempdir().unwrap();
    let net = Devnet::start_nodes(1, dir.path(), &["--block-time", "0"], &[]);
    let (link, state) = start_link(&net.nodes[0].url).await;
    let url = start_forwarder(&[&link]).await;
    let filter = json!([outcome(&url, false, "eth_newBlockFilter", json!([])).await]);
    outcome(&url, false, "evm_mine", json!([])).await;

    state.send_replace(LinkState::Stalled);
    let poll = json_rpc_request("eth_getFilterChanges", filter.clone()).to_string();
    let head = "POST / HTTP/1.0\r\ncontent-type: application/json\r\ncontent-length";
    let mut socket = TcpStream::connect(url.trim_start_matches("http://")).await.unwrap();
    socket.write_all(format!("{head}: {}\r\n\r\n{poll}", poll.len()).as_bytes()).await.unwrap();
    socket.shutdown().await.unwrap();
    state.send_replace(LinkState::Open);
    socket.read_to_end(&mut Vec::new()).await.unwrap();

    let events = outcome(&url, false, "eth_getFilterChanges", filter).await;
    assert_eq!(events.as_array().map(Vec::len), Some(1), "{events}");
}

#[tokio::test(flavor = "multi_thread")]
async fn restarted_primary_reports_an_unwind_that_only_other_members_retain() {
    let dir = tempfile::tempdir().unwrap();
    let mut net = Devnet::start(dir.path(), &["--block-time", "0"]);
    let primary = net.node(net.leader % 3 + 1);
    let url = start_forwarder(&[&primary.url]).await;
    let cluster = http_client_with_timeout(&url, OPERATION_TIMEOUT);
    let filter = json!([expect_result(&cluster, "eth_newFilter", json!([{}])).await]);
    let poll = async || expect_result(&cluster, "eth_getFilterChanges", filter.clone()).await;
    let snapshot = expect_result(&cluster, "evm_snapshot", json!([])).await;
    emit_log(&cluster).await;
    let mut logs = poll().await;

    expect_result(&cluster, "evm_revert", json!([snapshot])).await;
    primary.restart_gracefully().await;
    wait_until_ready(&url).await;
    logs[0]["removed"] = true.into();
    assert_eq!(poll().await, logs);
    assert_eq!(poll().await, json!([]));
}
