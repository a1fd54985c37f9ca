//! Tests of a cluster address whose member reports no log positions.

use super::{
    OPERATION_TIMEOUT, emit_log, expect_result, poll_logs_until, send_raw_http, start_forwarder,
    wait_until_ready,
};
use crate::cluster::harness::{Devnet, http_client_with_timeout};
use serde_json::json;

/// Sends a WebSocket handshake, which must be refused. Returns the status
/// and the text of the response.
async fn refused_handshake(url: &str) -> (u16, String) {
    let handshake = "GET / HTTP/1.1\r\nhost: localhost\r\nconnection: upgrade, close\r\nupgrade: websocket\r\n\
         sec-websocket-version: 13\r\nsec-websocket-key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n";
    let response = tokio::time::timeout(OPERATION_TIMEOUT, send_raw_http(url, handshake)).await;
    response.expect("the connection is closed").unwrap()
}

/// Asserts that a cluster address in front of `member` serves writes, reads and filters over HTTP,
/// and refuses WebSockets.
async fn assert_only_http_is_served(member: &str) {
    let url = start_forwarder(&[member]).await;
    wait_until_ready(&url).await;
    let client = http_client_with_timeout(&url, OPERATION_TIMEOUT);
    let filter = expect_result(&client, "eth_newFilter", json!([{}])).await;
    for number in ["0x1", "0x2"] {
        let hash = emit_log(&client).await;
        assert_eq!(poll_logs_until(&client, &filter, &hash).await.len(), 1);
        assert_eq!(expect_result(&client, "eth_blockNumber", json!([])).await, number);
    }

    let (status, response) = refused_handshake(&url).await;
    assert_eq!(status, 502, "{response}");
    assert!(response.contains("no other forwarder in between"), "{response}");
}

#[tokio::test(flavor = "multi_thread")]
async fn forwarder_serves_http_in_front_of_another_forwarder() {
    let dir = tempfile::tempdir().unwrap();
    let net = Devnet::start(dir.path(), &["--block-time", "0"]);
    let members: Vec<_> = net.nodes.iter().map(|node| node.url.as_str()).collect();
    assert_only_http_is_served(&start_forwarder(&members).await).await;
}
