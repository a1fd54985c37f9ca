//! Tests that user mistakes and malicious peer input each produce a clear error and cause no
//! damage.

use crate::cluster::harness::{
    Devnet, blockraft_command, eventually, latest_block_number, reserve_ports, rpc_call,
    signed_transfer,
};
use alloy_primitives::Address;
use serde_json::{Value, json};
use std::{
    io::{Read, Write},
    net::{TcpListener, TcpStream},
    process::{Command, Output},
    time::Duration,
};

const GENESIS_PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../genesis/dev.json");

/// Runs a command that must fail, and returns its standard error.
fn expect_failure(command: &mut Command) -> String {
    let Output { status, stdout, stderr } = command.output().unwrap();
    let text = String::from_utf8_lossy(&stderr).into_owned();
    assert!(!status.success(), "should fail: {text}{}", String::from_utf8_lossy(&stdout));
    text
}

#[test]
fn startup_error_reports_the_port_in_use() {
    let port = reserve_ports(1);
    let _taken = TcpListener::bind(("127.0.0.1", port)).unwrap();
    let text = expect_failure(&mut blockraft_command(&["dev", "--port", &port.to_string()]));
    assert!(text.contains(&format!("127.0.0.1:{port} is not free")), "{text}");
}

#[test]
fn busy_engine_api_port_is_reported_with_its_flag() {
    let port = reserve_ports(1);
    let _taken = TcpListener::bind(("127.0.0.1", port)).unwrap();
    for command in ["dev", "devnet"] {
        let arguments = [command, "--port", "0", "--authrpc.port", &port.to_string()];
        let text = expect_failure(&mut blockraft_command(&arguments));
        let advice =
            format!("127.0.0.1:{port} is not free; choose another port with --authrpc.port");
        assert!(text.contains(&advice), "{text}");
    }
}

#[test]
fn overlapping_ports_are_refused_before_a_node_starts() {
    let first = reserve_ports(4);
    let second = first + 1;
    for (arguments, flags) in [
        (format!("dev --port {second} --authrpc.port {second}"), "--port and --authrpc.port"),
        (format!("devnet --port {first} --raft-port {second}"), "--raft-port and --port"),
        (
            format!("devnet --port {first} --raft-port 0 --authrpc.port {second}"),
            "--authrpc.port and --port",
        ),
        (
            format!("devnet --port 0 --raft-port {second} --authrpc.port {first}"),
            "--raft-port and --authrpc.port",
        ),
    ] {
        let text =
            expect_failure(&mut blockraft_command(&arguments.split(' ').collect::<Vec<_>>()));
        assert!(text.contains(&format!("{flags} both need port {second};")), "{text}");
        assert!(!text.contains("starting"), "{text}");
    }
}

#[test]
fn node_refuses_one_port_for_rpc_and_raft() {
    let dir = tempfile::tempdir().unwrap();
    let port = reserve_ports(1);
    let address = format!("127.0.0.1:{port}");
    let mut command = blockraft_command(&["node", "--node-id", "1", "--genesis", GENESIS_PATH]);
    command.args(["--rpc-addr", &address, "--raft-addr", &address, "--datadir"]).arg(dir.path());
    let text = expect_failure(&mut command);
    assert!(text.contains(&format!("--rpc-addr and --raft-addr both need port {port};")), "{text}");
}

#[test]
fn data_directory_with_a_different_genesis_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let genesis = |chain_id: u64| {
        let path = dir.path().join(format!("{chain_id}.json"));
        let config = json!({ "chainId": chain_id, "homesteadBlock": 0 });
        let mut body =
            json!({ "config": config, "gasLimit": "0x1c9c380", "difficulty": "0x1", "alloc": {} });
        body["timestamp"] = json!(format!("0x{chain_id:x}"));
        std::fs::write(&path, body.to_string()).unwrap();
        path
    };
    let datadir = dir.path().join("data");
    let init = |chain_id: u64| {
        let mut command = Command::new(crate::binary_path());
        command.arg("init").arg("--genesis").arg(genesis(chain_id)).arg("--datadir").arg(&datadir);
        command
    };
    // Repeating the command with the same genesis succeeds.
    for _ in 0..2 {
        let output = init(1).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }
    let text = expect_failure(&mut init(2));
    assert!(text.contains("belongs to the chain with genesis hash"), "{text}");
}

#[test]
fn malformed_file_errors_report_the_file_and_cause() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("file");
    std::fs::write(&file, "{ \"config\": ").unwrap();
    let file = file.to_str().unwrap();
    let datadir = dir.path().join("data");
    let datadir = datadir.to_str().unwrap();
    let text =
        expect_failure(&mut blockraft_command(&["init", "--genesis", file, "--datadir", datadir]));
    assert!(text.contains("invalid genesis file"), "{text}");
    let text = expect_failure(&mut blockraft_command(&["node", "--config", file]));
    assert!(text.contains("config file"), "{text}");
    let text = expect_failure(&mut blockraft_command(&["status", "--rpc", "http://127.0.0.1:1"]));
    assert!(text.contains("no response from http://127.0.0.1:1"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_requests_get_specific_errors_and_block_production_continues() {
    let dir = tempfile::tempdir().unwrap();
    let net = Devnet::start(dir.path(), &["--block-time", "0.1"]);
    let client = net.nodes[1].client();

    for node in &net.nodes {
        send_invalid_handshakes(&node.raft_addr);
    }
    let error = |response: Result<Value, jsonrpsee::core::ClientError>| match response {
        Err(jsonrpsee::core::ClientError::Call(error)) => {
            (error.code(), error.message().to_owned())
        }
        other => panic!("should be refused: {other:?}"),
    };
    let raw = |text: &str| rpc_call(&client, "eth_sendRawTransaction", vec![json!(text)]);
    let (_, good) = signed_transfer(&net.keys[0], 0, Address::repeat_byte(1));

    let (code, message) = error(raw("0x").await);
    assert_eq!((code, message.as_str()), (-32000, "typed transaction too short"));
    let (code, message) = error(raw("0xf8").await);
    assert!(code == -32000 && message.contains("rlp"), "{code} {message}");
    let (code, _) = error(raw(&good[..good.len() - 2]).await);
    assert_eq!(code, -32000);
    let oversize = format!("0x02{}", "00".repeat(200_000));
    let (code, message) = error(raw(&oversize).await);
    assert!(code == -32000 && message.starts_with("oversized data"), "{code} {message}");
    // A flipped bit of the signature recovers another sender, which has no funds.
    let mut flipped = good.clone();
    let last = flipped.pop().unwrap();
    flipped.push(if last == '0' { '1' } else { '0' });
    let (code, message) = error(raw(&flipped).await);
    assert!(code == -32000 && !message.is_empty(), "{code} {message}");
    let unknown =
        rpc_call(&client, "eth_getBlockByNumber", vec![json!("0xffffff"), json!(false)]).await;
    assert_eq!(unknown.unwrap(), Value::Null);
    let (code, message) = error(rpc_call(&client, "eth_nonsense", vec![]).await);
    assert_eq!(code, -32601);
    assert_eq!(message, "the method eth_nonsense does not exist/is not available");

    let before = latest_block_number(&client).await.unwrap();
    eventually("the chain goes on", Duration::from_secs(10), async || {
        latest_block_number(&client).await.filter(|n| *n > before)
    })
    .await;
    let response = raw(&good).await.unwrap();
    assert!(response.is_string());
}

/// Sends invalid handshakes to a Raft port. The node must close each connection.
fn send_invalid_handshakes(address: &str) {
    for garbage in [&b"GET / HTTP/1.1\r\n\r\n"[..], &[0xff; 64], &[0; 1]] {
        let mut stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        // The node may close the connection during any of these calls. It must not wait for more
        // input.
        let _ = stream.write_all(garbage);
        let _ = stream.shutdown(std::net::Shutdown::Write);
        let _ = stream.read_to_end(&mut Vec::new());
    }
}
