//! Tests the live web page: when it is served, and its event stream.

use crate::fixture::{start_node, start_node_with_config, stub_cluster_report};
use blockraft_api::ClusterReport;
use serde_json::json;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

#[tokio::test]
async fn web_ui_is_served_when_enabled() {
    let node = start_node_with_config(|config| config.serves_ui = true).await;
    let page = node.client.get("/").await;
    assert_eq!((page.status, page.header("content-type")), (200, Some("text/html; charset=utf-8")));
    assert!(page.body.contains("<title>BlockRaFT</title>"));
    let policy = page.header("content-security-policy").expect("a policy");
    assert!(policy.starts_with("default-src 'none'; script-src 'self';"), "{policy}");
    let script = node.client.get("/ui/main.js").await;
    assert_eq!(script.header("content-type"), Some("text/javascript; charset=utf-8"));
    // A page that the browser has cached is not sent again.
    let etag = page.header("etag").expect("a tag");
    let known = format!("Host: localhost\r\nIf-None-Match: {etag}\r\n");
    let again = node.client.send("GET", "/", &known, "").await;
    assert_eq!((again.status, again.body.as_str()), (304, ""));
    // An unknown host name, which may come from DNS rebinding, gets an empty response instead of
    // the page.
    let foreign = node.client.send("GET", "/", "Host: elsewhere.example\r\n", "").await;
    assert_eq!((foreign.status, foreign.body.as_str()), (200, ""));
    assert_eq!(node.client.call("eth_chainId", json!([])).await, "0x539");
}

#[tokio::test]
async fn disabled_web_ui_leaves_the_rpc_port_unchanged() {
    let node = start_node().await;
    let probe = node.client.get("/").await;
    assert_eq!((probe.status, probe.body.as_str()), (200, ""));
    assert_ne!(node.client.get("/ui/events").await.status, 200);
}

#[tokio::test]
async fn event_stream_starts_with_all_blocks_and_closes_on_shutdown() {
    let node = start_node_with_config(|config| config.serves_ui = true).await;
    let mut stream = TcpStream::connect(node.client.addr).await.expect("connect");
    let request =
        "GET /ui/events HTTP/1.1\r\nHost: localhost\r\nOrigin: http://127.0.0.1:1\r\n\r\n";
    stream.write_all(request.as_bytes()).await.expect("send");
    let mut seen = String::new();
    while seen.matches("data: ").count() < 2 || !seen.ends_with("\r\n") {
        let mut bytes = [0; 4096];
        let count = stream.read(&mut bytes).await.expect("receive");
        assert!(count > 0, "{seen}");
        seen += std::str::from_utf8(&bytes[..count]).expect("text");
    }
    let head = seen.split("\r\n\r\n").next().expect("a head").to_lowercase();
    assert!(head.contains("content-type: text/event-stream"), "{head}");
    // A page served by another member may read this event stream.
    assert!(head.contains("access-control-allow-origin: http://127.0.0.1:1"), "{head}");
    let reports = seen.lines().filter_map(|line| line.strip_prefix("data: "));
    let reports = reports.map(|text| serde_json::from_str::<ClusterReport>(text).expect("JSON"));
    let expected = [stub_cluster_report(), stub_cluster_report().with_blocks_after(5)];
    assert_eq!(reports.collect::<Vec<_>>(), expected);
    assert!(expected[1].blocks.is_empty());

    // An open event stream does not delay shutdown.
    node.server.stop();
    while stream.read(&mut [0; 4096]).await.is_ok_and(|count| count > 0) {}
}

#[tokio::test]
async fn web_ui_updates_omit_blocks_the_browser_already_has() {
    let node = start_node().await;
    let report = |after: u64| node.client.call("blockraft_clusterReport", json!([after]));
    let whole = serde_json::to_value(stub_cluster_report()).expect("JSON");
    assert_eq!(node.client.call("blockraft_clusterReport", json!([])).await, whole);
    let blocks = report(4).await["blocks"].clone();
    assert_eq!(blocks, json!([whole["blocks"][1]]));
    let timeline = node.client.call("blockraft_txTimeline", json!([format!("0x{:064x}", 9)])).await;
    let all = node.client.call("blockraft_txTimelines", json!([format!("0x{:064x}", 9)])).await;
    assert_eq!(all, json!([timeline]));
}
