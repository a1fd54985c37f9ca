//! Tests forks with redirects, proxies, fallback URLs and endpoints of a different chain.
//! `tests/clients/providers` tests providers with random limits and errors.

use super::harness::{
    ALICE, BOB, PROVIDER_KEY, ProxiedUpstream, STORE_CODE, start_node, try_start_node, wait_until,
};
use crate::{cluster::harness::blockraft_command, test_node::TestNode};
use serde_json::{Value, json};
use std::{
    ffi::OsStr,
    io::{BufRead, BufReader, Read, Write},
    net::{TcpListener, TcpStream},
    sync::mpsc,
    thread,
};

/// Starts an HTTP server that responds to every request with the status line and headers in
/// `response`. Returns its address, and a channel with the head of each request.
pub(crate) fn serve_fixed_response(response: String) -> (String, mpsc::Receiver<String>) {
    serve_fixed_response_after_handshake(|_| (), response)
}

/// Starts a server like [`serve_fixed_response`], which runs `handshake` at the start of each
/// connection.
fn serve_fixed_response_after_handshake(
    handshake: fn(&TcpStream),
    response: String,
) -> (String, mpsc::Receiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let (heads, received) = mpsc::channel();
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            handshake(&stream);
            let mut reader = BufReader::new(&stream);
            let lines = reader.by_ref().lines().map_while(Result::ok);
            let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
            let len =
                head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
            let _ = reader.read_exact(&mut vec![0; len.unwrap_or(0)]);
            if heads.send(head.join("\n")).is_err() {
                return;
            }
            let _ = write!(
                stream,
                "HTTP/1.1 {response}\r\nConnection: close\r\nContent-Length: 0\r\n\r\n"
            );
        }
    });
    (address.to_string(), received)
}

#[test]
fn provider_keys_are_neither_logged_nor_sent_on_cross_host_redirects() {
    let (other, other_requests) = serve_fixed_response("402 X".to_owned());
    let (first, first_requests) =
        serve_fixed_response(format!("308 X\r\nLocation: http://{other}/moved"));
    let (proxy, proxy_requests) = serve_fixed_response("402 X".to_owned());
    let folder = tempfile::tempdir().unwrap();
    let start = |scheme: &str, variables: &[(&str, String)]| {
        let url = format!("{scheme}://{first}/{PROVIDER_KEY}");
        let header = format!("x-key: {PROVIDER_KEY}");
        let port = crate::cluster::harness::reserve_ports(1).to_string();
        let mut command = blockraft_command(&[
            "anvil",
            "--port",
            &port,
            "--retries",
            "0",
            "-f",
            &url,
            "--fork-header",
            &header,
        ]);
        command.env("HOME", folder.path()).env("RUST_LOG", "trace").envs(variables.iter().cloned());
        let output = String::from_utf8(command.output().unwrap().stderr).unwrap();
        assert!(!output.contains(PROVIDER_KEY), "{output}");
        output
    };
    assert!(start("http", &[]).contains("HTTP 402"));
    let head = first_requests.try_recv().unwrap();
    assert!(head.contains("x-key") && head.contains("user-agent: blockraft/"), "{head}");
    assert!(start("ws", &[]).contains("no connection"));
    let heads: Vec<_> = other_requests.try_iter().collect();
    assert!(heads.len() == 1 && !heads[0].contains(PROVIDER_KEY), "{heads:?}");

    start("http", &[("http_proxy", format!("http://{proxy}"))]);
    assert!(proxy_requests.try_recv().unwrap().starts_with(&format!("POST http://{first}/")));
}

#[test]
fn requests_go_through_the_socks_proxy_of_the_environment() {
    let (upstream, upstream_requests) = serve_fixed_response("401 X".to_owned());
    let (proxy, proxy_requests) =
        serve_fixed_response_after_handshake(accept_socks_handshake, "402 X".to_owned());
    for scheme in ["socks5", "socks5h"] {
        let output = failed_fork_stderr(
            &format!("http://{upstream}"),
            "all_proxy",
            format!("{scheme}://{proxy}").as_ref(),
        );
        assert!(output.contains("HTTP 402"), "{output}");
        assert!(proxy_requests.try_recv().unwrap().starts_with("POST / "));
    }
    assert!(upstream_requests.try_recv().is_err());
}

/// Accepts a SOCKS5 handshake without authentication.
fn accept_socks_handshake(stream: &TcpStream) {
    let read = |len: u8| {
        let mut stream = stream;
        let mut bytes = vec![0; len.into()];
        stream.read_exact(&mut bytes).unwrap();
        bytes
    };
    let mut writer = stream;
    read(read(2)[1]);
    writer.write_all(&[5, 0]).unwrap();
    let host_len = if read(4)[3] == 3 { read(1)[0] } else { 4 };
    read(host_len + 2);
    writer.write_all(&[5, 0, 0, 1, 0, 0, 0, 0, 0, 0]).unwrap();
}

/// Tries to fork a nonexistent block with one environment variable set, and returns the standard
/// error output.
pub(crate) fn failed_fork_stderr(url: &str, env_name: &str, env_value: &OsStr) -> String {
    let folder = tempfile::tempdir().unwrap();
    let port = crate::cluster::harness::reserve_ports(1);
    let line = format!("anvil --port {port} --retries 0 --fork-block-number 987654 -f {url}");
    let mut command = blockraft_command(&line.split(' ').collect::<Vec<_>>());
    for variable in ["http_proxy", "https_proxy", "all_proxy", "no_proxy"] {
        command.env_remove(variable).env_remove(variable.to_uppercase());
    }
    command.env("HOME", folder.path()).env(env_name, env_value);
    String::from_utf8(command.output().unwrap().stderr).unwrap()
}

#[test]
fn fallback_url_serves_requests_after_any_primary_failure() {
    let upstream = ProxiedUpstream::start("anvil --ipc node.ipc");
    let sum = upstream.node.deploy_sum_contract();
    let total = |fork: TestNode| fork.call("eth_call", json!([{ "to": sum }, "latest"]));
    upstream.proxy.lock().response_rewriter = Some(Box::new(|call, response| {
        if call["method"] == "eth_getStorageAt" {
            response["error"] = json!({ "code": -32000, "message": "missing trie node 00ff" });
        }
    }));
    let flags = "--no-storage-caching --retries 0 --fork-url node.ipc";
    assert_eq!(total(upstream.start_fork(flags)), format!("0x{:064x}", 200));
    upstream.proxy.lock().refusal_status = Some(|_| Some(401));
    assert_eq!(total(upstream.start_fork(flags)), format!("0x{:064x}", 200));
}

#[test]
fn endpoint_of_a_different_chain_is_never_used() {
    let [original, other] =
        ["anvil --timestamp 1000", "anvil --timestamp 2000"].map(ProxiedUpstream::start);
    let stores = [(&original, 11), (&other, 666)].map(|(upstream, value)| {
        let store = upstream.node.deploy(STORE_CODE);
        upstream.node.write_slot(&store, 1, value);
        store
    });
    let line =
        |url: &str| format!("dev --datadir data --retries 0 --fork-state-by-number -f {url}");
    drop(start_node(&original.folder, &line(&original.url)));
    let refusal = try_start_node(&original.folder, &line(&other.url)).err().unwrap();
    assert!(refusal.contains("has another block 2"), "{refusal}");

    // The endpoint is down when the fork starts, so it is checked before its first use.
    other.proxy.lock().refusal_status = Some(|_| Some(503));
    let fork = start_node(&original.folder, &line(&other.url));
    other.proxy.lock().refusal_status = None;
    for (method, params) in [
        ("eth_getStorageAt", json!([stores[0], "0x1", "latest"])),
        ("eth_getBlockByNumber", json!(["0x1", false])),
    ] {
        assert!(fork.try_call(method, params).unwrap_err().contains("has another block 2"));
    }
    drop(fork);
    assert_eq!(start_node(&original.folder, &line(&original.url)).read_slot(&stores[0], 1), 11);
}

#[test]
fn forked_chain_serves_local_accounts_and_fee_history_without_upstream_requests() {
    let upstream = ProxiedUpstream::start("anvil");
    upstream.node.call("anvil_mine", json!([3]));
    let first = start_node(&upstream.folder, &format!("dev --datadir data -f {}", upstream.url));
    first.call("evm_mine", json!([]));
    drop(first);
    let fork = start_node(&upstream.folder, "dev --datadir data");
    assert_eq!(fork.call("eth_feeHistory", json!(["0xa", "latest", [20]]))["oldestBlock"], "0x3");
    let snapshot = fork.call("evm_snapshot", json!([]));
    let receipt = fork.transact(json!({ "to": BOB, "value": "0x1" }));
    fork.call("evm_revert", json!([snapshot]));
    assert_eq!(
        fork.call("eth_getTransactionReceipt", json!([receipt["transactionHash"]])),
        Value::Null
    );
    let unknown = fork.try_call("eth_getBalance", json!([BOB.replace('7', "8"), "latest"]));
    assert!(unknown.unwrap_err().contains("no --fork-url"));
}

#[test]
fn mining_fails_instead_of_omitting_a_transaction_waiting_on_the_upstream() {
    let upstream = ProxiedUpstream::start("anvil");
    let store = upstream.node.deploy(STORE_CODE);
    let fork = upstream.start_fork("--no-mining --retries 0");
    upstream.proxy.lock().refusal_status = Some(|_| Some(429));
    let tx =
        json!([{ "from": ALICE, "to": store, "data": format!("0x{:0128x}", 8), "gas": "0x186a0" }]);
    let hash = fork.call("eth_sendTransaction", tx);
    assert!(fork.try_call("evm_mine", json!([])).unwrap_err().contains("HTTP 429"));
    assert_eq!(fork.head_number(), 1);
    upstream.proxy.lock().refusal_status = None;
    // A fetch that was in flight may still be refused.
    wait_until("a block", || fork.try_call("evm_mine", json!([])).ok());
    assert_eq!(fork.call("eth_getTransactionReceipt", json!([hash]))["blockNumber"], "0x2");
}

#[test]
fn fork_at_an_old_transaction_executes_it_under_its_original_hardfork() {
    let upstream =
        ProxiedUpstream::start("anvil --chain-id 1 --hardfork istanbul --timestamp 1600000000");
    let store = upstream.node.deploy(STORE_CODE);
    let data = format!("0x{:064x}{:064x}", 1, 7);
    let upstream_receipt =
        upstream.node.transact(json!({ "to": store, "data": data, "gasPrice": "0x3b9aca00" }));
    let hash = &upstream_receipt["transactionHash"];
    let fork = upstream.start_fork(&format!("--fork-transaction-hash {}", hash.as_str().unwrap()));
    let fork_receipt = fork.call("eth_getTransactionReceipt", json!([hash]));
    assert_eq!(
        (&fork_receipt["gasUsed"], fork.read_slot(&store, 1)),
        (&upstream_receipt["gasUsed"], 7)
    );
    let miner = fork.call("eth_getBlockByNumber", json!(["latest", false]))["miner"].take();
    let balance = |block: &str| {
        serde_json::from_value::<alloy_primitives::U256>(
            fork.call("eth_getBalance", json!([miner, block])),
        )
        .unwrap()
    };
    let fee = crate::cluster::harness::parse_quantity(&fork_receipt["gasUsed"]) * 1_000_000_000;
    assert_eq!((balance("0x2") - balance("0x1")).to::<u64>(), fee, "no block reward");
}

#[test]
fn forked_chain_resolves_its_base_block_again_on_reset_or_restart_after_a_reorg() {
    let upstream = ProxiedUpstream::start("anvil");
    let store = upstream.node.deploy(STORE_CODE);
    let reorganise = |value: u64| {
        upstream.node.call("anvil_rollback", json!([1]));
        upstream.node.write_slot(&store, 1, value);
    };
    let is_orphaned = |fork: &TestNode| {
        let read = fork.try_call("eth_getStorageAt", json!([store, "0x2", "latest"]));
        read.is_err_and(|error| error.contains("reorganised"))
    };
    upstream.node.write_slot(&store, 1, 1);
    let fork = upstream.start_fork("--fork-block-number 2");
    assert_eq!(fork.read_slot(&store, 1), 1);
    reorganise(2);
    assert!(is_orphaned(&fork));
    fork.call("anvil_reset", json!([{ "forking": { "blockNumber": 2 } }]));
    assert_eq!(fork.read_slot(&store, 1), 2);
    reorganise(3);
    assert!(is_orphaned(&fork));
    assert_eq!(upstream.start_fork("--fork-block-number 2").read_slot(&store, 1), 3);
}
