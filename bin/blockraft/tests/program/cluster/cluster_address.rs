//! Tests of the cluster address, and of filters when the member that holds them fails.

mod balancing;
mod deadlines;
mod filter_polls;
mod history;
mod key_upgrade;
mod late_members;
mod outages;
mod positionless_members;
mod service;
mod websockets;

use super::harness::{
    Devnet, blockraft_command, eventually, http_client, http_client_with_timeout, parse_quantity,
    reserve_ports, rpc_call, run_on_datadir, send_signal, signed_transfer, wait_for_receipt,
};
use alloy_primitives::Address;
use blockraft_primitives::limits::{DEVELOPMENT_RPC_MESSAGE_BYTES_MAX, RPC_REQUEST_BYTES_MAX};
use blockraft_test_support::{ChildProcessGuard, http_get};
use jsonrpsee::{
    core::client::ClientT, http_client::HttpClient, rpc_params, ws_client::WsClientBuilder,
};
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::{
    path::Path,
    process::{Command, Stdio},
    sync::Arc,
    time::Duration,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};

const OPERATION_TIMEOUT: Duration = Duration::from_secs(60);
const ORIGIN_HEADER: &str = "origin: http://page.example.org\r\n";
const ALICE: &str = "0xf39fd6e51aad88f6f4ce6ab8827279cfffb92266";

/// Calls an RPC method and returns its result. Panics on an error.
async fn expect_result(client: &HttpClient, method: &str, params: Value) -> Value {
    let params = params.as_array().unwrap().clone();
    rpc_call(client, method, params).await.unwrap_or_else(|error| panic!("{method}: {error}"))
}

/// Sends a transaction that emits one log, and returns its hash.
async fn emit_log(client: &HttpClient) -> Value {
    expect_result(client, "eth_sendTransaction", json!([{ "from": ALICE, "data": "0x5f5fa0" }]))
        .await
}

/// Polls a log filter until it reports the transaction `last`, and returns all reported logs.
async fn poll_logs_until(client: &HttpClient, filter: &Value, last: &Value) -> Vec<Value> {
    let mut logs = Vec::new();
    eventually("the filter reports a log", OPERATION_TIMEOUT, async || {
        logs.extend(
            expect_result(client, "eth_getFilterChanges", json!([filter]))
                .await
                .as_array()
                .unwrap()
                .clone(),
        );
        logs.iter().any(|log| log["transactionHash"] == *last).then_some(())
    })
    .await;
    logs
}

/// Sends a raw request, and returns the response's status and its whole text.
pub(super) async fn send_raw_http(url: &str, request: &str) -> Option<(u16, String)> {
    let mut socket = TcpStream::connect(url.trim_start_matches("http://")).await.ok()?;
    socket.write_all(request.as_bytes()).await.ok()?;
    let mut response = String::new();
    socket.read_to_string(&mut response).await.ok()?;
    Some((response.split(' ').nth(1)?.parse().ok()?, response))
}

/// Returns a raw request for a method, with its body padded to at least `length` bytes.
pub(super) fn raw_post_request(path: &str, header: &str, method: &str, length: usize) -> String {
    let mut body = format!(r#"{{"jsonrpc":"2.0","id":1,"method":"{method}"}}"#);
    body += &" ".repeat(length.saturating_sub(body.len()));
    format!(
        "POST /{path} HTTP/1.0\r\n{header}content-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    )
}

/// Returns the headers of a browser's request with a `content-length` of `length`, and no body.
fn headers_with_length(length: u32) -> String {
    format!(
        "POST / HTTP/1.0\r\n{ORIGIN_HEADER}content-type: application/json\r\ncontent-length: {length}\r\n\r\n"
    )
}

async fn wait_until_ready(url: &str) {
    let probe = async || http_get(&format!("{url}/readyz")).ok().filter(|it| it.0 == 200);
    eventually("a ready member", OPERATION_TIMEOUT, probe).await;
}

fn json_rpc_request(method: &str, params: Value) -> Value {
    json!({ "jsonrpc": "2.0", "id": 1, "method": method, "params": params })
}

/// Waits until the member at `url` is ready, with a leader other than `failed`.
async fn wait_for_new_leader(url: &str, failed: u64) {
    eventually("another leader", OPERATION_TIMEOUT, async || {
        let (status, body) = http_get(&format!("{url}/readyz")).ok()?;
        let report: Value = serde_json::from_str(&body).ok()?;
        (status == 200 && report["leader"] != failed).then_some(())
    })
    .await;
}

/// Starts a cluster address in front of the given member URLs, and returns its URL.
async fn start_forwarder(members: &[&str]) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let addresses = members.iter().map(|url| url.replace("http://", "")).collect();
    let config = blockraft_forwarder::RpcForwarderConfig::new(
        addresses,
        blockraft_rpc_dev::classify_rpc_method,
    );
    let never = Box::pin(std::future::pending());
    tokio::spawn(blockraft_forwarder::run_rpc_forwarder(listener, config, never).unwrap());
    url
}

/// Starts a cluster address that can lose responses, and returns its URL and a shared slot. Storing
/// a method name in the slot drops the next response to that method.
async fn start_lossy_forwarder(member: &str) -> (String, Arc<Mutex<Option<&'static str>>>) {
    let relay = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = start_forwarder(&[&relay.local_addr().unwrap().to_string()]).await;
    let member = member.replace("http://", "");
    let method_to_lose = Arc::new(Mutex::new(None));
    let shared = method_to_lose.clone();
    tokio::spawn(async move {
        while let Ok((socket, _)) = relay.accept().await {
            tokio::spawn(relay_with_lost_response(socket, member.clone(), shared.clone()));
        }
    });
    (url, method_to_lose)
}

/// Starts `blockraft dev`, which serves an unrelated chain, on the port of `url`.
fn start_unrelated_node(url: &str, datadir: &Path) -> ChildProcessGuard {
    let mut command =
        blockraft_command(&["dev", "--port", url.rsplit(':').next().unwrap(), "--datadir"]);
    ChildProcessGuard::spawn(command.arg(datadir).stdout(Stdio::null()).stderr(Stdio::null()))
}

async fn serving_member_id(client: &HttpClient) -> u64 {
    expect_result(client, "blockraft_status", json!([])).await["nodeId"].as_u64().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn shared_rpc_endpoint_survives_member_crash_hang_and_quorum_loss() {
    let dir = tempfile::tempdir().unwrap();
    let mut net = Devnet::start(dir.path(), &["--block-time", "0"]);
    let url = net.cluster_url.clone().unwrap();
    let cluster = http_client_with_timeout(&url, OPERATION_TIMEOUT);
    for fault in ["KILL", "STOP"] {
        let socket = WsClientBuilder::default().build(url.replace("http", "ws")).await.unwrap();
        let status: Value = socket.request("blockraft_status", rpc_params![]).await.unwrap();
        let failed = net.node(status["nodeId"].as_u64().unwrap());
        let head = expect_result(&cluster, "eth_blockNumber", json!([])).await;
        let snapshot = expect_result(&cluster, "evm_snapshot", json!([])).await;
        emit_log(&cluster).await;
        expect_result(&cluster, "evm_revert", json!([snapshot])).await;
        send_signal(failed.pid, fault);
        assert_eq!(expect_result(&cluster, "eth_blockNumber", json!([])).await, head, "{fault}");
        let number: Value = socket.request("eth_blockNumber", rpc_params![]).await.unwrap();
        assert_eq!(number, head, "{fault}");
        emit_log(&cluster).await;
        match fault {
            "KILL" => failed.restart(),
            _ => send_signal(failed.pid, "CONT"),
        }
        wait_until_ready(&failed.url).await;
        assert_eq!(expect_result(&failed.client(), "eth_accounts", json!([])).await[0], ALICE);
    }
    run_on_datadir(dir.path(), &["member", "list"]).unwrap();
    let mut survivors = vec![1, 2, 3];
    for _ in 0..2 {
        // The last member may serve a read only after it has applied every entry already shown.
        let shown = expect_result(&cluster, "blockraft_status", json!([])).await;
        let serving = shown["nodeId"].as_u64().unwrap();
        survivors.retain(|id| *id != serving);
        for id in &survivors {
            let member = net.node(*id).client();
            eventually("the survivor catches up", OPERATION_TIMEOUT, async || {
                let status = expect_result(&member, "blockraft_status", json!([])).await;
                let applied = status["appliedIndex"].as_u64().unwrap();
                (applied >= shown["appliedIndex"].as_u64().unwrap()).then_some(())
            })
            .await;
        }

        let failed = net.node(serving);
        failed.kill();
        eventually("another member", OPERATION_TIMEOUT, async || {
            (serving_member_id(&cluster).await != failed.id).then_some(())
        })
        .await;
    }
    assert_eq!(expect_result(&cluster, "eth_blockNumber", json!([])).await, "0x2");
    eventually("status shows two dead members", OPERATION_TIMEOUT, async || {
        let status =
            blockraft_command(&["status", "--rpc-url", url.trim_start_matches("http://")]).output();
        (String::from_utf8_lossy(&status.unwrap().stdout).matches("no answer").count() == 2)
            .then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn filter_poll_is_retried_when_the_proxying_node_or_the_node_holding_the_filter_fails() {
    let dir = tempfile::tempdir().unwrap();
    let mut net = Devnet::start(dir.path(), &["--block-time", "0"]);
    let clients: Vec<_> = net.nodes.iter().map(|node| node.client()).collect();
    let client_of = |id: u64| &clients[id as usize - 1];
    let logs = expect_result(client_of(1), "eth_newFilter", json!([{}])).await;
    let blocks = expect_result(client_of(1), "eth_newBlockFilter", json!([])).await;
    let snapshot = expect_result(client_of(1), "evm_snapshot", json!([])).await;
    let mut reported = Vec::new();
    // Member 2 only relays. Members 1 and 3 own the filter when they fail.
    for (failed, next) in [(2, 3), (1, 3), (3, 2)] {
        let hash = emit_log(client_of(failed)).await;
        let log = poll_logs_until(client_of(failed), &logs, &hash).await.pop().unwrap();
        net.node(failed).kill();
        net.node(failed).restart();
        wait_until_ready(&net.node(failed).url).await;
        let repeated = poll_logs_until(client_of(next), &logs, &hash).await;
        assert_eq!(repeated.last(), Some(&log), "member {failed}");
        assert_eq!(
            expect_result(client_of(next), "eth_getFilterChanges", json!([logs])).await,
            json!([])
        );
        reported.push(log);
    }
    // Every member has restarted since the block filter was created, and it was never polled.
    let hashes = eventually("the block filter reports", OPERATION_TIMEOUT, async || {
        Some(expect_result(client_of(3), "eth_getFilterChanges", json!([blocks])).await)
            .filter(|it| *it != json!([]))
    });
    assert_eq!(
        hashes.await,
        reported.iter().map(|log| log["blockHash"].clone()).collect::<Value>()
    );

    expect_result(client_of(2), "evm_revert", json!([snapshot])).await;
    reported.reverse();
    reported.iter_mut().for_each(|log| log["removed"] = true.into());
    assert_eq!(
        poll_logs_until(client_of(2), &logs, &reported[0]["transactionHash"]).await,
        reported
    );
    assert_eq!(expect_result(client_of(1), "eth_uninstallFilter", json!([logs])).await, true);
    for client in &clients {
        let error = rpc_call(client, "eth_getFilterLogs", vec![logs.clone()]).await.unwrap_err();
        assert!(error.to_string().contains("filter not found"), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_address_does_not_serve_another_chain_that_has_taken_a_members_port() {
    let dir = tempfile::tempdir().unwrap();
    let mut net = Devnet::start(&dir.path().join("net"), &["--block-time", "0"]);
    let cluster = http_client_with_timeout(net.cluster_url.as_ref().unwrap(), OPERATION_TIMEOUT);
    emit_log(&cluster).await;
    net.nodes[0].kill();
    let _unrelated_node = start_unrelated_node(&net.nodes[0].url, &dir.path().join("stranger"));
    wait_until_ready(&net.nodes[0].url).await;
    // The unrelated node is now the only process that is ready.
    assert_eq!(expect_result(&cluster, "eth_blockNumber", json!([])).await, "0x1");
    let serving = serving_member_id(&cluster).await;
    net.node(serving).kill();
    assert_eq!(serving_member_id(&cluster).await, 5 - serving);
}

/// Relays one connection, and closes it instead of passing on the response to the method in `lose`.
async fn relay_with_lost_response(
    mut client: TcpStream,
    member: String,
    method_to_lose: Arc<Mutex<Option<&str>>>,
) -> Option<()> {
    let mut member = TcpStream::connect(member).await.ok()?;
    let mut request = vec![0; 65_536];
    let mut response = vec![0; 65_536];
    let mut is_lost = false;
    loop {
        tokio::select! {
            read = client.read(&mut request) => {
                let bytes = &request[..read.ok().filter(|count| *count > 0)?];
                is_lost |= method_to_lose.lock().take_if(|it| String::from_utf8_lossy(bytes).contains(*it)).is_some();
                member.write_all(bytes).await.ok()?;
            }
            read = member.read(&mut response) => {
                client.write_all(&response[..read.ok().filter(|count| *count > 0 && !is_lost)?]).await.ok()?;
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn forwarder_retries_after_a_lost_response_only_if_the_request_is_idempotent() {
    let dir = tempfile::tempdir().unwrap();
    let net = Devnet::start_nodes(1, dir.path(), &["--block-time", "0"], &[]);
    let (url, method_to_lose) = start_lossy_forwarder(&net.nodes[0].url).await;
    let cluster = http_client(&url);
    let lose_response = async |method: &'static str, params| {
        *method_to_lose.lock() = Some(method);
        let result = rpc_call(&cluster, method, params).await;
        assert_eq!(*method_to_lose.lock(), None);
        result
    };
    let filter = expect_result(&cluster, "eth_newBlockFilter", json!([])).await;
    let (hash, raw) = signed_transfer(&net.keys[0], 0, Address::ZERO);
    assert_eq!(
        lose_response("eth_sendRawTransaction", vec![raw.into()]).await.unwrap(),
        json!(hash)
    );
    let block = wait_for_receipt(&cluster, hash).await["blockHash"].clone();
    assert_eq!(lose_response("eth_getFilterChanges", vec![filter]).await.unwrap(), json!([block]));
    let payment = vec![json!({ "from": ALICE, "to": ALICE })];
    for (method, params, head) in [("evm_mine", vec![], 2), ("eth_sendTransaction", payment, 3)] {
        let error = lose_response(method, params).await.unwrap_err();
        assert!(error.to_string().contains("the outcome is unknown"), "{error}");
        assert_eq!(parse_quantity(&lose_response("eth_blockNumber", vec![]).await.unwrap()), head);
    }
    *method_to_lose.lock() = Some("evm_mine");
    let (_, response) =
        send_raw_http(&url, &raw_post_request("", ORIGIN_HEADER, "evm_mine", 0)).await.unwrap();
    assert!(response.contains("is unknown") && response.contains("allow-origin: *"), "{response}");
}

#[tokio::test(flavor = "multi_thread")]
async fn shared_rpc_endpoint_enforces_the_same_access_checks_as_a_member() {
    let dir = tempfile::tempdir().unwrap();
    let net = Devnet::start_nodes(1, dir.path(), &["--test-key", "the-test-key"], &[]);
    let mine = |path, header| raw_post_request(path, header, "evm_mine", 0);
    // With the content's type and length, the request has 100 headers.
    let many_headers: String = (0..98).map(|index| format!("x-{index}: 1\r\n")).collect();
    for (request, status, text) in [
        (mine("", ""), 200, "test key"),
        (mine("the-test-key", ""), 200, "\"result\""),
        // The previous client's key does not stay with a shared connection.
        (mine("", ""), 200, "test key"),
        (mine("", "authorization: Bearer the-test-key\r\n"), 200, "\"result\""),
        (mine("the-test-key", &many_headers), 200, "\"result\""),
        (mine("", "host: page.example.org\r\n"), 403, "invalid host"),
        (mine("", ORIGIN_HEADER), 200, "allow-origin: *"),
        (headers_with_length(RPC_REQUEST_BYTES_MAX + 1), 413, "\"error\""),
        (headers_with_length(RPC_REQUEST_BYTES_MAX + 1), 413, "allow-origin: *"),
        (
            raw_post_request("", "x-blockraft-min-block: 1000000\r\n", "eth_chainId", 0),
            503,
            "not as recent as the request requires",
        ),
        ("GET / HTTP/1.0\r\naccept: text/html\r\n\r\n".to_owned(), 200, "<html"),
    ] {
        for url in [&net.nodes[0].url, net.cluster_url.as_ref().unwrap()] {
            let (got, response) = send_raw_http(url, &request).await.unwrap();
            assert!(got == status && response.contains(text), "{url}: {request}\n{response}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn shared_rpc_endpoint_adopts_the_request_size_limit_of_its_chain() {
    let dir = tempfile::tempdir().unwrap();
    let mut genesis: Value =
        serde_json::from_str(include_str!("../../../../../genesis/dev.json")).unwrap();
    genesis["config"]["blockraft"]["dialect"] = json!({ "anvil": {} });
    let file = dir.path().join("anvil.json");
    std::fs::write(&file, genesis.to_string()).unwrap();
    let net = Devnet::start_nodes(
        1,
        &dir.path().join("chain"),
        &["--genesis", file.to_str().unwrap()],
        &[],
    );
    for url in [&net.nodes[0].url, net.cluster_url.as_ref().unwrap()] {
        eventually("a refusal names the limit", OPERATION_TIMEOUT, async || {
            let (_, refusal) =
                send_raw_http(url, &headers_with_length(DEVELOPMENT_RPC_MESSAGE_BYTES_MAX + 1))
                    .await?;
            refusal.contains(&DEVELOPMENT_RPC_MESSAGE_BYTES_MAX.to_string()).then_some(())
        })
        .await;
        let long = raw_post_request("", "", "eth_chainId", RPC_REQUEST_BYTES_MAX as usize + 1);
        assert_eq!(send_raw_http(url, &long).await.unwrap().0, 200, "{url}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_clients_leave_the_forwarder_enough_files_to_reach_its_member() {
    let dir = tempfile::tempdir().unwrap();
    let net = Devnet::start_nodes(1, dir.path(), &[], &[]);
    let port = reserve_ports(1);
    let script = format!(r#"ulimit -n 128 && exec "$0" forward --cluster-port {port} "$1""#);
    let member = net.nodes[0].url.trim_start_matches("http://");
    let _forwarder = ChildProcessGuard::spawn(
        Command::new("sh")
            .args(["-c", &script, crate::binary_path(), member])
            .stderr(Stdio::null()),
    );
    let url = format!("http://127.0.0.1:{port}");
    wait_until_ready(&url).await;

    let mut idle = Vec::new();
    for _ in 0..120 {
        idle.push(TcpStream::connect(("127.0.0.1", port)).await.unwrap());
    }
    let mut sockets = Vec::new();
    for _ in 0..10 {
        sockets.push(websockets::WebSocketClient::connect(&url, "/").await);
    }
    for socket in &mut sockets {
        assert_eq!(socket.call("eth_chainId", json!([])).await, "0x539");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_calls_of_one_sender_at_all_members_each_pay_once() {
    let dir = tempfile::tempdir().unwrap();
    let net = Devnet::start(dir.path(), &["--block-time", "0.2"]);
    let clients: Vec<_> = net.nodes.iter().map(|node| node.client()).collect();
    let payee = Address::repeat_byte(0x8d);
    let mut hashes = Vec::new();
    // The calls of a round are equal, or their fees are far enough apart for a replacement.
    for gwei in [[5, 5, 5], [5, 10, 20], [20, 10, 5]].repeat(3) {
        let calls = clients.iter().zip(gwei).map(|(client, gwei): (_, u64)| {
            let price = format!("{:#x}", gwei * 1_000_000_000);
            let payment = json!({ "from": ALICE, "to": payee, "value": "0x1", "gasPrice": price });
            expect_result(client, "eth_sendTransaction", json!([payment]))
        });
        hashes.extend(futures::future::join_all(calls).await);
    }
    for hash in &hashes {
        wait_for_receipt(&clients[0], serde_json::from_value(hash.clone()).unwrap()).await;
    }
    let paid = expect_result(&clients[0], "eth_getBalance", json!([payee, "pending"])).await;
    assert_eq!(parse_quantity(&paid), hashes.len() as u64);
}
