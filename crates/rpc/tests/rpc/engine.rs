//! Tests the Engine API's port: authentication, parameter validation, and that each method is
//! documented.

use crate::{
    fixture::{TestNode, start_node_with_config},
    http_client::{HttpResponse, RawHttpClient},
};
use alloy_consensus::Header;
use alloy_eips::{
    eip4844::{Blob, Bytes48},
    eip7594::BlobTransactionSidecarEip7594,
};
use alloy_primitives::B256;
use alloy_rpc_types_engine::{
    ExecutionPayloadV1, ForkchoiceUpdated, PayloadStatus, PayloadStatusEnum,
};
use blockraft_api::{EngineApiCall, EngineApiError};
use blockraft_rpc::{
    EngineApiServerConfig, JwtSecret, TestMethodProvider, extension::RpcMethodTable,
};
use serde_json::{Value, json};
use std::sync::Arc;
use tokio::{sync::mpsc, task::JoinSet};

const NOW_UNIX_SECONDS: u64 = 1_700_000_000;
const JWT_SECRET: JwtSecret = JwtSecret::new([0x2a; 32]);

/// A test node with a stub engine, which reports every payload as valid and never moves the head.
struct EngineFixture {
    node: TestNode,
    client: RawHttpClient,
    _engine: JoinSet<()>,
}

async fn start_engine() -> EngineFixture {
    let (call_sender, mut call_receiver) = mpsc::channel(8);
    let node = start_node_with_config(|config| {
        config.serves_ui = true;
        config.engine = Some(EngineApiServerConfig {
            listen: "127.0.0.1:0".parse().expect("an address"),
            secret: JWT_SECRET,
            allowed_hosts: vec!["engine.example".to_owned()],
            clock: Arc::new(|| NOW_UNIX_SECONDS),
            call_sender,
            git_commit: "0x01234567".to_owned(),
        });
    })
    .await;
    let mut engine = JoinSet::new();
    engine.spawn(async move {
        while let Some(call) = call_receiver.recv().await {
            let _gone = match call {
                EngineApiCall::NewPayload { hash, responder, .. } => responder
                    .mark_started()
                    .is_some_and(|(responder, _)| responder.send(Ok(valid_status(hash))).is_ok()),
                EngineApiCall::ForkchoiceUpdated { state, responder, .. } => {
                    let updated = ForkchoiceUpdated::new(valid_status(state.head_block_hash));
                    responder
                        .mark_started()
                        .is_some_and(|(responder, _)| responder.send(Ok(updated)).is_ok())
                }
                EngineApiCall::GetPayload { responder, .. } => {
                    let unknown = Err(EngineApiError::UnknownPayload);
                    responder
                        .mark_started()
                        .is_some_and(|(responder, _)| responder.send(unknown).is_ok())
                }
            };
        }
    });
    let client = RawHttpClient::new(node.server.engine_addr().expect("it is served"));
    EngineFixture { node, client, _engine: engine }
}

fn valid_status(hash: B256) -> PayloadStatus {
    PayloadStatus::new(PayloadStatusEnum::Valid, Some(hash))
}

impl EngineFixture {
    async fn post(&self, headers: &str, method: &str, params: Value) -> HttpResponse {
        let body = json!({"jsonrpc": "2.0", "id": 1, "method": method, "params": params});
        let headers = format!("Content-Type: application/json\r\n{headers}");
        self.client.send("POST", "/", &headers, &body.to_string()).await
    }

    /// Calls a method with a valid JWT, and returns the whole response.
    async fn call_raw(&self, method: &str, params: Value) -> Value {
        let headers = format!("Host: localhost\r\n{}", authorization_header(NOW_UNIX_SECONDS));
        let response = self.post(&headers, method, params).await;
        assert_eq!(response.status, 200, "{}", response.body);
        response.json()
    }

    async fn error_code_and_message(&self, method: &str, params: Value) -> (i64, String) {
        let response = self.call_raw(method, params).await;
        let error = &response["error"];
        let text = error["message"].as_str().unwrap_or_else(|| panic!("{method}: {response}"));
        (error["code"].as_i64().expect("a code"), text.to_owned())
    }
}

fn authorization_header(issued_at: u64) -> String {
    format!("Authorization: Bearer {}\r\n", JWT_SECRET.token(issued_at))
}

#[tokio::test]
async fn engine_api_requires_a_fresh_jwt() {
    let fixture = start_engine().await;
    let foreign =
        format!("Authorization: Bearer {}\r\n", JwtSecret::new([1; 32]).token(NOW_UNIX_SECONDS));
    let rows = [
        (String::new(), "missing token"),
        (foreign, "signature is invalid"),
        (authorization_header(NOW_UNIX_SECONDS - 61), "stale token"),
        (authorization_header(NOW_UNIX_SECONDS + 61), "future token"),
    ];
    for (header, text) in rows {
        let headers = format!("Host: localhost\r\n{header}");
        let response = fixture.post(&headers, "eth_chainId", json!([])).await;
        assert_eq!((response.status, response.body.as_str()), (401, format!("{text}\n").as_str()));
        assert_eq!(response.header("content-type"), Some("text/plain; charset=utf-8"));
    }
    // The upgrade to a WebSocket is a request like any other.
    let upgrade = "Host: localhost\r\nUpgrade: websocket\r\n";
    assert_eq!(fixture.client.send("GET", "/", upgrade, "").await.status, 401);
    // A valid token does not bypass the host allowlist.
    for (host, status) in [("engine.example", 200), ("evil.example", 403)] {
        let headers = format!("Host: {host}\r\n{}", authorization_header(NOW_UNIX_SECONDS));
        let response = fixture.post(&headers, "eth_chainId", json!([])).await;
        assert_eq!(response.status, status, "{host}");
    }
}

#[tokio::test]
async fn engine_port_serves_engine_and_regular_namespaces() {
    let fixture = start_engine().await;
    assert_eq!(fixture.call_raw("eth_chainId", json!([])).await["result"], "0x539");
    assert_eq!(fixture.call_raw("eth_syncing", json!([])).await["result"], false);
    let versions = fixture.call_raw("engine_getClientVersionV1", json!([{}])).await;
    assert_eq!(versions["result"][0]["name"], "BlockRaFT");
    // The public port does not serve the Engine API.
    let refused = fixture
        .node
        .client
        .error_code_and_message("engine_exchangeCapabilities", json!([[]]))
        .await;
    assert_eq!(refused.0, -32601);
}

#[tokio::test]
async fn registered_engine_methods_match_the_documentation() {
    let fixture = start_engine().await;
    let text = include_str!("../../../../rpc-spec/engine.json");
    let document: Value = serde_json::from_str(text).expect("JSON");
    let methods = document["methods"].as_array().expect("methods").iter();
    let documented: Vec<&str> = methods.map(|m| m["name"].as_str().expect("a name")).collect();
    let registered: Vec<&str> = RpcMethodTable::with_all_methods(TestMethodProvider::NONE)
        .declarations()
        .map(|method| method.name)
        .filter(|name| name.starts_with("engine_") || name.starts_with("reth_"))
        .collect();
    assert_eq!(documented, registered);
    let capabilities = fixture.call_raw("engine_exchangeCapabilities", json!([[]])).await;
    let expected_capabilities: Vec<&str> = registered
        .iter()
        .copied()
        .filter(|name| name.starts_with("engine_") && *name != "engine_exchangeCapabilities")
        .collect();
    assert_eq!(capabilities["result"], json!(expected_capabilities));
}

#[tokio::test]
async fn engine_port_does_not_serve_the_web_ui() {
    let fixture = start_engine().await;
    assert!(fixture.node.client.get("/").await.body.contains("<title>BlockRaFT</title>"));
    let headers = format!("Host: localhost\r\n{}", authorization_header(NOW_UNIX_SECONDS));
    let response = fixture.client.send("GET", "/", &headers, "").await;
    assert_eq!((response.status, response.body.as_str()), (200, ""));
}

/// Returns an empty Paris payload in the format of `engine_newPayloadV1`.
fn paris_payload() -> Value {
    let header = Header { base_fee_per_gas: Some(7), ..Header::default() };
    let block = alloy_consensus::Block::<alloy_consensus::TxEnvelope>::uncle(header);
    serde_json::to_value(ExecutionPayloadV1::from_block_slow(&block)).expect("JSON")
}

#[tokio::test]
async fn new_payload_validates_block_hash_and_transaction_encoding() {
    let fixture = start_engine().await;
    // The fixture's chain is at Osaka, but V1 checks no hardfork, so only the block hash decides.
    let good = paris_payload();
    let response = fixture.call_raw("engine_newPayloadV1", json!([good])).await;
    let expected =
        json!({"status": "VALID", "latestValidHash": good["blockHash"], "validationError": null});
    assert_eq!(response["result"], expected);

    let mut other = paris_payload();
    other["gasUsed"] = json!("0x1");
    let response = fixture.call_raw("engine_newPayloadV1", json!([other])).await;
    assert_eq!(response["result"]["status"], "INVALID");
    assert_eq!(response["result"]["latestValidHash"], Value::Null);
    let text = response["result"]["validationError"].as_str().expect("a text");
    assert!(text.starts_with("block hash mismatch"), "{text}");

    let mut broken = paris_payload();
    broken["transactions"] = json!(["0x02c0", "0x"]);
    let response = fixture.call_raw("engine_newPayloadV1", json!([broken])).await;
    assert_eq!(response["result"]["status"], "INVALID");
    let text = response["result"]["validationError"].as_str().expect("a text");
    assert!(text.starts_with("invalid transaction 0: "), "{text}");
}

#[tokio::test]
async fn engine_error_codes_match_the_specification() {
    let fixture = start_engine().await;
    let state = json!({
        "headBlockHash": B256::repeat_byte(1),
        "safeBlockHash": B256::ZERO,
        "finalizedBlockHash": B256::ZERO,
    });
    let mut attributes = json!({
        "timestamp": "0x1", "prevRandao": B256::ZERO,
        "suggestedFeeRecipient": "0x0000000000000000000000000000000000000001",
    });
    let rows = [
        ("engine_getPayloadV5", json!(["0x0000000000000001"]), -38001, "Unknown payload"),
        ("engine_getPayloadV5", json!(["0x01"]), -32602, "invalid argument 0"),
        (
            "engine_newPayloadV4",
            json!([paris_payload(), [], B256::ZERO, []]),
            -32602,
            "Invalid parameters",
        ),
        ("engine_newPayloadV2", json!([paris_payload()]), -38005, "Unsupported fork"),
        ("engine_newPayloadV1", json!([]), -32602, "missing value"),
        ("engine_forkchoiceUpdatedV3", json!([{}]), -32602, "invalid argument 0"),
        (
            "engine_forkchoiceUpdatedV3",
            json!([state, attributes]),
            -38003,
            "Invalid payload attributes",
        ),
        ("engine_forkchoiceUpdatedV1", json!([state, attributes]), -38005, "Unsupported fork"),
    ];
    for (method, params, code, text) in rows {
        let got = fixture.error_code_and_message(method, params).await;
        assert!(got.0 == code && got.1.starts_with(text), "{method}: {got:?}");
    }
    attributes["withdrawals"] = json!([]);
    attributes["parentBeaconBlockRoot"] = json!(B256::ZERO);
    let response = fixture.call_raw("engine_forkchoiceUpdatedV3", json!([state, attributes])).await;
    assert_eq!(response["result"]["payloadStatus"]["status"], "VALID");
}

#[tokio::test]
async fn blob_cell_mask_is_little_endian() {
    let fixture = start_engine().await;
    // The bytes of each proof are the index of its cell. The pool does not verify them.
    let proofs = (0..128).map(Bytes48::repeat_byte).collect();
    let sidecar = BlobTransactionSidecarEip7594::new(vec![Blob::ZERO], vec![Bytes48::ZERO], proofs);
    let hash = sidecar.versioned_hashes().next().expect("one blob");
    fixture.node.admit_blobs(sidecar);
    let rows = [
        ("0x01000000000000000000000000000000", vec![0]),
        ("0x80010000000000000000000000000080", vec![7, 8, 127]),
    ];
    for (mask, cells) in rows {
        let response = fixture.call_raw("engine_getBlobsV4", json!([[hash], mask])).await;
        let expected: Vec<_> = cells.into_iter().map(Bytes48::repeat_byte).collect();
        assert_eq!(response["result"][0]["proofs"], json!(expected), "{mask}");
    }
}
