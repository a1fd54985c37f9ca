//! Tests the HTTP and JSON-RPC transport: malformed input, limits, access checks and health probes.

use crate::fixture::{TestNode, encode_raw, start_node, start_node_with_config, transfer};
use blockraft_api::SyncBlockRange;
use blockraft_rpc::{RpcConfig, RpcServerError};
use flate2::read::GzDecoder;
use serde_json::{Value, json};
use std::{io::Read, net::SocketAddr, sync::Arc, time::Duration};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    task::JoinSet,
    time::Instant,
};

const JSON_CONTENT_TYPE_HEADER: &str = "Content-Type: application/json\r\n";
const CHAIN_ID_REQUEST: &str = r#"{"jsonrpc":"2.0","id":7,"method":"eth_chainId"}"#;

#[tokio::test]
async fn malformed_requests_return_standard_error_codes() {
    let node = start_node().await;
    let rows = [
        (r#"{"jsonrpc":"2.0","id":1,"#, json!({"id": null, "code": -32700})),
        ("{{{", json!({"id": null, "code": -32700})),
        ("[1,2", json!({"id": null, "code": -32700})),
        (r#"{"id":1}"#, json!({"id": 1, "code": -32600})),
        ("[]", json!({"id": null, "code": -32600})),
        ("1", json!({"id": null, "code": -32600})),
        ("1 2", json!({"id": null, "code": -32700})),
    ];
    for (body, expected) in rows {
        let response = node.client.post(body).await.json();
        let got = json!({"id": response["id"], "code": response["error"]["code"]});
        assert_eq!(got, expected, "{body}: {response}");
    }
    let put = node.client.send("PUT", "/", "Host: localhost\r\n", CHAIN_ID_REQUEST).await;
    assert_eq!((put.status, put.header("allow")), (405, Some("GET, HEAD, OPTIONS, POST")));
    // Load balancers probe with a plain GET.
    assert_eq!(node.client.get("/").await.status, 200);
    let form = node.client.send("POST", "/", "Host: localhost\r\n", CHAIN_ID_REQUEST).await;
    assert_eq!(form.status, 415);
    // The server still works after refusing requests.
    assert_eq!(node.client.call("eth_chainId", json!([])).await, "0x539");
}

#[tokio::test]
async fn unknown_method_and_invalid_argument_errors_match_geth() {
    let node = start_node().await;
    let rows = [
        (
            "eth_resend",
            json!([{}]),
            json!({"code": -32601, "message": "the method eth_resend does not exist/is not available"}),
        ),
        (
            "eth_chainId",
            json!([1]),
            json!({"code": -32602, "message": "too many arguments, want at most 0"}),
        ),
        (
            "eth_getBalance",
            json!([]),
            json!({"code": -32602, "message": "missing value for required argument 0"}),
        ),
        (
            "eth_getBalance",
            json!({"address": 1}),
            json!({"code": -32602, "message": "non-array args"}),
        ),
    ];
    for (method, params, expected) in rows {
        assert_eq!(node.client.call_error(method, params).await, expected, "{method}");
    }
    let (code, text) = node.client.error_code_and_message("eth_getBalance", json!(["0x12"])).await;
    assert!(code == -32602 && text.starts_with("invalid argument 0: "), "{text}");
}

#[tokio::test]
async fn params_may_be_absent_and_ids_are_echoed() {
    let node = start_node().await;
    for id in [json!(7), json!("seven"), Value::Null] {
        let body = json!({"jsonrpc": "2.0", "id": id, "method": "eth_chainId"}).to_string();
        let expected = json!({"jsonrpc": "2.0", "id": id, "result": "0x539"});
        assert_eq!(node.client.post(&body).await.json(), expected);
    }
}

#[tokio::test]
async fn batch_can_mix_results_errors_and_notifications() {
    let node = start_node().await;
    let body = json!([
        {"jsonrpc": "2.0", "id": 1, "method": "eth_chainId"},
        {"jsonrpc": "2.0", "id": "b", "method": "nope"},
        {"jsonrpc": "2.0", "method": "eth_chainId"},
        5,
    ]);
    let expected = json!([
        {"jsonrpc": "2.0", "id": 1, "result": "0x539"},
        {"jsonrpc": "2.0", "id": "b", "error": {
            "code": -32601, "message": "the method nope does not exist/is not available",
        }},
        {"jsonrpc": "2.0", "id": null, "error": {"code": -32600, "message": "invalid request"}},
    ]);
    assert_eq!(node.client.post(&body.to_string()).await.json(), expected);
}

#[tokio::test]
async fn a_batch_that_is_too_long_gets_one_error() {
    let node = start_node().await;
    let call = |id: u64| json!({"jsonrpc": "2.0", "id": id, "method": "eth_chainId"});
    let largest_batch: Vec<Value> = (7..1007).map(call).collect();
    let response = node.client.post(&Value::from(largest_batch).to_string()).await.json();
    assert_eq!(response[999], json!({"jsonrpc": "2.0", "id": 1006, "result": "0x539"}));

    let oversized_batch: Vec<Value> = (7..1008).map(call).collect();
    let refused = |id| json!([{"jsonrpc": "2.0", "id": id, "error": {"code": -32600, "message": "batch too large"}}]);
    let response = node.client.post(&Value::from(oversized_batch).to_string()).await.json();
    assert_eq!(response, refused(json!(7)));
    // Input beyond the batch limit is not parsed.
    let broken = format!("[{}{{{{", "1,".repeat(1001));
    assert_eq!(node.client.post(&broken).await.json(), refused(Value::Null));
}

#[tokio::test]
async fn notifications_are_not_answered() {
    let node = start_node().await;
    let notification = r#"{"jsonrpc":"2.0","method":"eth_chainId"}"#;
    for body in [notification.to_owned(), format!("[{notification},{notification}]")] {
        let response = node.client.post(&body).await;
        assert_eq!((response.status, response.body.as_str()), (200, ""), "{body}");
    }
}

#[tokio::test]
async fn a_body_that_is_too_long_is_refused_before_it_is_read() {
    let node = start_node().await;
    let request = format!(
        "POST / HTTP/1.1\r\nHost: localhost\r\n{JSON_CONTENT_TYPE_HEADER}Content-Length: 5242881\r\nConnection: close\r\n\r\n"
    );
    assert_eq!(node.client.send_raw(&request).await.status, 413);
}

#[tokio::test]
async fn unknown_host_headers_are_rejected_on_http_and_websocket() {
    let upgrade = "Upgrade: websocket\r\nConnection: Upgrade\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n";
    let node =
        start_node_with_config(|config| config.allowed_hosts.push("node.example".to_owned())).await;
    let rows = [
        ("localhost", 200),
        ("LOCALHOST:8545", 200),
        ("127.0.0.1:8545", 200),
        ("[::1]:8545", 200),
        ("10.1.2.3", 200),
        ("node1:8545", 200),
        ("node.example:80", 200),
        ("evil.example", 403),
        ("localhost.evil.example", 403),
    ];
    for (host, status) in rows {
        let host = format!("Host: {host}\r\n");
        let response = node
            .client
            .send("POST", "/", &format!("{host}{JSON_CONTENT_TYPE_HEADER}"), CHAIN_ID_REQUEST)
            .await;
        assert_eq!(response.status, status, "{host}");
    }
    let evil = format!("Host: evil.example\r\n{upgrade}");
    assert_eq!(node.client.send("GET", "/", &evil, "").await.status, 403);
    // A page of a foreign origin may not open a WebSocket to the local node.
    let foreign = format!("Host: localhost\r\nOrigin: https://evil.example\r\n{upgrade}");
    assert_eq!(node.client.send("GET", "/", &foreign, "").await.status, 403);

    let open = start_node_with_config(|config| config.allowed_hosts.push("*".to_owned())).await;
    let headers = format!("Host: evil.example\r\n{JSON_CONTENT_TYPE_HEADER}");
    assert_eq!(open.client.send("POST", "/", &headers, CHAIN_ID_REQUEST).await.status, 200);
}

#[tokio::test]
async fn origin_patterns_match_one_wildcard_for_http_and_websockets() {
    let patterns =
        ["moz-extension://*", " https://*.Example.org", "http://a.test:*", "http://ab*ba"];
    let node =
        start_node_with_config(|config| config.cors_origins = patterns.map(String::from).into())
            .await;
    for (origin, is_allowed) in [
        ("moz-extension://1111-2222", true),
        ("https://app.example.org", true),
        ("https://A.B.EXAMPLE.ORG", true),
        ("http://a.test:3000", true),
        ("http://abba", true),
        ("http://aba", false),
        ("https://example.org", false),
        ("https://evilexample.org", false),
        ("https://a.example.org.evil.net", false),
        ("https://app.example.org:8443", false),
        ("http://app.example.org", false),
        ("chrome-extension://1111-2222", false),
    ] {
        let headers = format!("Host: localhost\r\nOrigin: {origin}\r\n");
        let preflight = format!("{headers}Access-Control-Request-Method: POST\r\n");
        let response = node.client.send("OPTIONS", "/", &preflight, "").await;
        assert_eq!(response.header("access-control-allow-origin"), is_allowed.then_some(origin));

        // The handshake lacks its key, so an allowed one fails later, with another status.
        let upgrade = format!("{headers}Connection: Upgrade\r\nUpgrade: websocket\r\n");
        let response = node.client.send("GET", "/", &upgrade, "").await;
        assert_eq!(response.status != 403, is_allowed, "{origin}");
    }
}

#[tokio::test]
async fn cross_origin_requests_are_allowed_only_when_configured() {
    let preflight = "Host: localhost\r\nOrigin: https://app.example\r\nAccess-Control-Request-Method: POST\r\nAccess-Control-Request-Headers: content-type\r\n";
    let allowed = "access-control-allow-origin";
    let closed = start_node().await;
    assert_eq!(closed.client.send("OPTIONS", "/", preflight, "").await.header(allowed), None);
    let open =
        start_node_with_config(|config| config.cors_origins.push("https://app.example".to_owned()))
            .await;
    let response = open.client.send("OPTIONS", "/", preflight, "").await;
    assert_eq!((response.status, response.header(allowed)), (200, Some("https://app.example")));
    // A page served from localhost, as during development, is always allowed.
    let local = preflight.replace("https://app.example", "http://localhost:5173");
    for node in [closed, open] {
        let response = node.client.send("OPTIONS", "/", &local, "").await;
        assert_eq!(
            (response.status, response.header(allowed)),
            (200, Some("http://localhost:5173"))
        );
    }
}

#[tokio::test]
async fn response_headers_report_block_term_and_role() {
    let node = start_node().await;
    node.append_block(&[]);
    let response = node.client.post(CHAIN_ID_REQUEST).await;
    let header_value = |name: &str| response.header(name).map(str::to_owned);
    assert_eq!(header_value("x-blockraft-block").as_deref(), Some("1"));
    assert_eq!(header_value("x-blockraft-term").as_deref(), Some("3"));
    assert_eq!(header_value("x-blockraft-role").as_deref(), Some("leader"));
}

#[tokio::test]
async fn health_probes_report_failure_reasons_and_skip_the_host_check() {
    let node = start_node_with_config(|config| {
        config.metrics = Some(Arc::new(|| "blockraft_up 1\n".to_owned()));
    })
    .await;
    let probe = |path: &'static str| {
        let client = node.client;
        async move { client.send("GET", path, "Host: evil.example\r\n", "").await }
    };
    assert_eq!(probe("/livez").await.status, 200);
    let ready = probe("/readyz").await;
    let expected = json!({
        "ready": true, "reasons": [], "nodeId": 1, "role": "leader", "term": 3, "leader": 1,
        "voters": [1, 2, 3], "appliedLag": 0, "block": 0,
    });
    assert_eq!((ready.status, ready.json()), (200, expected));
    assert_eq!(probe("/metrics").await.body, "blockraft_up 1\n");

    node.cluster_status.send_modify(|status| {
        status.leader = None;
        status.syncing = Some(SyncBlockRange { starting_block: 5, highest_block: 249 });
    });
    let ready = probe("/readyz").await;
    let reasons = json!([
        "no leader is known",
        "this node may be behind: the highest block that it knows of is 249"
    ]);
    assert_eq!((ready.status, &ready.json()["reasons"]), (503, &reasons));
    assert_eq!(probe("/livez").await.status, 200);

    // A status that was published before the process was paused has expired when it resumes.
    node.cluster_status.send_modify(|status| {
        status.leader = Some(1);
        status.syncing = None;
        status.valid_until = Some(Instant::now() - Duration::from_millis(1));
    });
    let ready = probe("/readyz").await;
    assert_eq!((ready.status, &ready.json()["leader"]), (503, &Value::Null));
}

#[tokio::test]
async fn json_content_type_is_accepted_with_any_parameters() {
    let node = start_node().await;
    for (content_type, status) in [
        ("application/json; charset=UTF-8; profile=x", 200),
        ("Application/JSON-RPC", 200),
        ("application/jsonrequest", 200),
        ("text/json", 415),
    ] {
        let headers = format!("Host: localhost\r\nContent-Type: {content_type}\r\n");
        let response = node.client.send("POST", "/", &headers, CHAIN_ID_REQUEST).await;
        assert_eq!(response.status, status, "{content_type}");
    }
}

#[tokio::test]
async fn request_with_a_min_block_http_header_waits_until_the_node_has_that_block() {
    let node = start_node().await;
    let request_with_header = |header: &'static str| {
        let client = node.client;
        async move {
            let headers = format!("Host: localhost\r\n{JSON_CONTENT_TYPE_HEADER}{header}\r\n");
            let call = r#"{"jsonrpc":"2.0","id":7,"method":"eth_blockNumber"}"#;
            client.send("POST", "/", &headers, call).await
        }
    };
    let mut waiting = JoinSet::new();
    waiting.spawn(request_with_header("x-blockraft-min-block: 2"));
    node.append_block(&[]);
    assert_eq!(request_with_header("X-Blockraft-Min-Block: 0x1").await.json()["result"], "0x1");
    assert_eq!(
        request_with_header("x-blockraft-consistency: linearizable").await.json()["result"],
        "0x1"
    );
    assert!(waiting.try_join_next().is_none());
    node.append_block(&[]);
    assert_eq!(waiting.join_next().await.unwrap().unwrap().json()["result"], "0x2");
    for wrong in ["x-blockraft-min-block: soon", "x-blockraft-consistency: eventual"] {
        assert_eq!(request_with_header(wrong).await.status, 400, "{wrong}");
    }
}

#[tokio::test]
async fn bind_error_reports_the_port_in_use() {
    let first = start_node().await;
    let taken = first.server.local_addr();
    let second = tokio::net::TcpListener::bind(taken).await;
    assert!(second.is_err(), "the port is taken");
    let error = crate::fixture::second_server_error(&first, RpcConfig::new(taken)).await;
    assert!(matches!(error, RpcServerError::AddressInUse { addr } if addr == taken), "{error}");
    assert_eq!(
        error.to_string(),
        format!("RPC address {taken} is already in use by another process")
    );
}

#[tokio::test]
async fn a_stopped_server_frees_its_port() {
    let node = start_node().await;
    let addr = node.server.local_addr();
    node.server.stop();
    node.server.stop();
    node.server.stopped().await;
    tokio::net::TcpListener::bind(addr).await.expect("the port is free");
}

#[tokio::test]
async fn any_json_number_is_a_valid_request_id() {
    let node = start_node().await;
    for id in ["-5", "0.7312", "12345678901234567890123"] {
        let call = format!(r#"{{"jsonrpc":"2.0","id":{id},"method":"eth_chainId"}}"#);
        let response = format!(r#"{{"jsonrpc":"2.0","id":{id},"result":"0x539"}}"#);
        assert_eq!(node.client.post(&call).await.body, response);
        let batch = node.client.post(&format!("[{call},{call}]")).await.body;
        assert_eq!(batch, format!("[{response},{response}]"));
    }
}

#[tokio::test]
async fn notifications_are_executed_alone_and_in_batches() {
    let node = start_node().await;
    let send = |nonce| json!({"jsonrpc": "2.0", "method": "eth_sendRawTransaction", "params": [encode_raw(&transfer(nonce, 1))]});
    assert_eq!(node.client.post(&send(0).to_string()).await.body, "");
    let status = json!({"jsonrpc": "2.0", "id": 1, "method": "txpool_status"});
    let response = node.client.post(&json!([send(1), send(2), status]).to_string()).await.json();
    let expected =
        json!([{"jsonrpc": "2.0", "id": 1, "result": {"pending": "0x3", "queued": "0x0"}}]);
    assert_eq!(response, expected);
}

#[tokio::test]
async fn batched_sends_respect_disabled_namespaces() {
    let node = start_node_with_config(|config| config.namespaces = vec!["net".to_owned()]).await;
    let send = |nonce| json!({"jsonrpc": "2.0", "id": nonce, "method": "eth_sendRawTransaction", "params": [encode_raw(&transfer(nonce, 1))]});
    let response = node.client.post(&Value::from_iter((0..5).map(send)).to_string()).await.json();
    assert_eq!(
        (&response[4]["error"]["code"], node.pool.read().executable_and_queued_counts()),
        (&json!(-32601), (0, 0))
    );
}

/// Sends a request, closes the sending side, and returns the head and the body of the response.
async fn post_and_close(address: SocketAddr, header: &str, body: &str) -> (String, Vec<u8>) {
    let mut stream = TcpStream::connect(address).await.expect("connect");
    let length = body.len();
    let request = format!(
        "POST / HTTP/1.1\r\nHost: localhost\r\n{JSON_CONTENT_TYPE_HEADER}{header}Content-Length: {length}\r\n\r\n{body}"
    );
    stream.write_all(request.as_bytes()).await.expect("send");
    stream.shutdown().await.expect("close");
    let mut bytes = Vec::new();
    stream.read_to_end(&mut bytes).await.expect("receive");
    let end = bytes.windows(4).position(|four| four == b"\r\n\r\n").expect("a head");
    (String::from_utf8_lossy(&bytes[..end]).into_owned(), bytes.split_off(end + 4))
}

/// Returns the node's own address, and a cluster address in front of it.
#[expect(clippy::disallowed_methods, reason = "the forwarder ends with the test's runtime")]
async fn direct_and_forwarded_addresses(node: &TestNode) -> [SocketAddr; 2] {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
    let addresses = [node.server.local_addr(), listener.local_addr().expect("an address")];
    let config = blockraft_forwarder::RpcForwarderConfig::new(
        vec![addresses[0].to_string()],
        blockraft_rpc::TestMethodProvider::NONE.classify,
    );
    let never = Box::pin(std::future::pending());
    tokio::spawn(
        blockraft_forwarder::run_rpc_forwarder(listener, config, never).expect("no certificate"),
    );
    addresses
}

#[tokio::test]
async fn closed_connection_cancels_contended_reads_but_not_writes() {
    let node = start_node_with_config(|config| config.call_worker_count = 1).await;
    // Each call loops until its gas is spent. Adjacent calls in a batch compete for the one worker.
    let spin = json!({"jsonrpc": "2.0", "id": 1, "method": "eth_call", "params": [{"data": "0x5b600056"}]});
    for (nonce, address) in (0..).zip(direct_and_forwarded_addresses(&node).await) {
        let tx = transfer(nonce, 0);
        let send = json!({"jsonrpc": "2.0", "id": 2, "method": "eth_sendRawTransaction", "params": [encode_raw(&tx)]});
        let batch = Value::from_iter(std::iter::repeat_n(spin.clone(), 900).chain([send]));
        let (_, body) = post_and_close(address, "", &batch.to_string()).await;
        let responses: Vec<Value> = serde_json::from_slice(&body).unwrap();
        assert_eq!(responses[899]["error"]["message"], "request timed out");
        assert!(responses[900]["result"].is_string(), "{}", responses[900]);
    }
}

#[tokio::test]
async fn half_closed_connection_still_receives_its_response() {
    let node = start_node().await;
    let call = r#"{"jsonrpc":"2.0","id":7,"method":"eth_call","params":[{"to":"0x1111111111111111111111111111111111111111"}]}"#;
    for address in direct_and_forwarded_addresses(&node).await {
        assert_eq!(
            post_and_close(address, "", call).await.1,
            br#"{"jsonrpc":"2.0","id":7,"result":"0x"}"#
        );
    }
}

#[tokio::test]
async fn long_responses_are_compressed_on_request() {
    let node = start_node().await;
    let medium = format!("[{}]", [CHAIN_ID_REQUEST; 500].join(","));
    let long = r#"{"jsonrpc":"2.0","id":7,"method":"rpc.discover"}"#;
    let rows = [
        (CHAIN_ID_REQUEST, "gzip", false),
        (&medium, "gzip", true),
        (long, "br, GZIP;q=0.5", true),
        (long, "gzip;q=0", false),
        (long, "identity", false),
    ];
    for (request, accepted, is_compressed) in rows {
        let (head, body) = post_and_close(
            node.server.local_addr(),
            &format!("Accept-Encoding: {accepted}\r\n"),
            request,
        )
        .await;
        assert_eq!(head.contains("content-encoding: gzip"), is_compressed, "{accepted}");
        let mut text = String::new();
        if is_compressed {
            GzDecoder::new(&body[..]).read_to_string(&mut text).expect("gzip")
        } else {
            Read::read_to_string(&mut &body[..], &mut text).expect("text")
        };
        assert_eq!(text, node.client.post(request).await.body);
    }
}

#[tokio::test]
async fn allowed_origin_can_send_any_request_header() {
    let node = start_node().await;
    let names = "content-type,authorization,traceparent,x-blockraft-min-block";
    let preflight = format!(
        "Host: localhost\r\nOrigin: http://localhost:3000\r\nAccess-Control-Request-Method: POST\r\nAccess-Control-Request-Headers: {names}\r\n"
    );
    let response = node.client.send("OPTIONS", "/", &preflight, "").await;
    assert_eq!(response.header("access-control-allow-headers"), Some(names));
    assert_eq!(response.header("access-control-max-age"), Some("600"));
}

#[tokio::test]
async fn host_check_accepts_the_advertised_member_hostname() {
    let node = start_node().await;
    let headers = format!("Host: Chain-1.chain-members:8545\r\n{JSON_CONTENT_TYPE_HEADER}");
    assert_eq!(node.client.send("POST", "/", &headers, CHAIN_ID_REQUEST).await.status, 403);
    node.cluster_status
        .send_modify(|status| status.members[0].rpc_addr = "chain-1.chain-members:8545".to_owned());
    assert_eq!(node.client.send("POST", "/", &headers, CHAIN_ID_REQUEST).await.status, 200);
}
