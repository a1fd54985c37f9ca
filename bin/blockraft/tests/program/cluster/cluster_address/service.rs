//! Tests of `blockraft forward` as a service: its probes, its log and its stop.

use super::{
    ALICE, OPERATION_TIMEOUT, deadlines::post_json, expect_result, json_rpc_request, send_raw_http,
    wait_until_ready, websockets::WebSocketClient,
};
use crate::cluster::harness::{
    blockraft_command, eventually, http_client, reserve_ports, send_signal,
};
use blockraft_test_support::{ChildProcessGuard, http_get};
use serde_json::{Value, json};
use std::{
    fs::{self, File},
    net::{TcpListener, TcpStream},
    process::Stdio,
    time::Duration,
};

/// Starts a command at a new port, and returns it with its URL.
fn serve(args: &[&str], log: Stdio) -> (ChildProcessGuard, String) {
    let port = reserve_ports(1).to_string();
    let mut command = blockraft_command(args);
    command.args(["--port", &port]).env_remove("RUST_LOG").stdout(Stdio::null()).stderr(log);
    (ChildProcessGuard::spawn(&mut command), format!("http://127.0.0.1:{port}"))
}

async fn own_readiness(url: &str) -> u16 {
    let probe = "GET /readyz HTTP/1.0\r\nx-blockraft-own-readiness: 1\r\n\r\n";
    send_raw_http(url, probe).await.unwrap().0
}

#[tokio::test(flavor = "multi_thread")]
async fn stopping_forwarder_finishes_payments_and_stays_live_until_then() {
    let dir = tempfile::tempdir().unwrap();
    let (_node, node_url) =
        serve(&["dev", "--datadir", dir.path().to_str().unwrap()], Stdio::null());
    let (mut forwarder, url) = serve(&["forward", "--drain", "0", &node_url], Stdio::null());
    wait_until_ready(&url).await;
    assert_eq!(own_readiness(&url).await, 200);
    let node = http_client(&node_url);
    expect_result(&node, "evm_setAutomine", json!([false])).await;

    let _silent = TcpStream::connect(url.trim_start_matches("http://")).unwrap();
    let mut idle = WebSocketClient::connect(&url, "/").await;
    let mut paying = WebSocketClient::connect(&url, "/").await;
    let payment =
        json_rpc_request("eth_sendTransactionSync", json!([{ "from": ALICE, "to": ALICE }]));
    paying.send(payment.clone()).await;
    let stop_and_mine = async {
        eventually("both payments are pooled", OPERATION_TIMEOUT, async || {
            let pool = expect_result(&node, "txpool_status", json!([])).await;
            (pool["pending"] == "0x2").then_some(())
        })
        .await;
        send_signal(forwarder.id(), "TERM");
        assert_eq!(idle.receive().await.unwrap_err().code, 1012);

        // The payments outlast the second that calls get before any other close frame.
        tokio::time::sleep(Duration::from_millis(1200)).await;
        assert_eq!(http_get(&format!("{url}/livez")).unwrap().0, 200);
        assert_eq!(http_get(&format!("{url}/readyz")).unwrap().0, 503);
        expect_result(&node, "evm_mine", json!([])).await;
    };
    let (response, ()) = tokio::join!(post_json(&url, "", &payment), stop_and_mine);

    assert_eq!(response["result"]["status"], "0x1", "{response}");
    assert_eq!(paying.next_response().await["result"]["status"], "0x1");
    assert_eq!(paying.receive().await.unwrap_err().code, 1012);
    assert!(forwarder.wait_for_exit().success());
}

#[tokio::test(flavor = "multi_thread")]
async fn forwarder_without_members_is_live_and_logs_why_each_is_unreachable() {
    let closed = format!("127.0.0.1:{}", reserve_ports(1));
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let silent = listener.local_addr().unwrap().to_string();
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("log");
    let (_forwarder, url) =
        serve(&["forward", "--log-json", &closed, &silent], File::create(&log).unwrap().into());

    for (address, reason) in [(closed, "refused"), (silent, "no valid response")] {
        let warning = eventually("a warning", OPERATION_TIMEOUT, async || {
            let text = fs::read_to_string(&log).unwrap();
            let mut lines = text.lines().flat_map(serde_json::from_str::<Value>);
            lines.find(|line| line["level"] == "WARN" && line["fields"]["address"] == address)
        })
        .await;
        assert!(warning["fields"]["reason"].as_str().unwrap().contains(reason), "{warning}");
    }
    assert_eq!(http_get(&format!("{url}/livez")).unwrap().0, 200);
    assert_eq!(own_readiness(&url).await, 503);
}
