//! Tests that `flatCallTracer`, `erc7562Tracer` and `muxTracer` return the same results as geth's.

use crate::fixture::{
    ABSENT_ACCOUNT, STORE_CODE, TestNode, contract_call, start_node, start_node_with_config,
};
use alloy_primitives::{Address, B256, hex};
use serde_json::{Value, json};
use std::time::Duration;

/// Returns the trace of a call to `code`, which is placed at [`ABSENT_ACCOUNT`] with a balance of
/// one wei.
async fn trace_code(node: &TestNode, code: &str, tracer: &str, config: Value) -> Value {
    let overrides = json!({ABSENT_ACCOUNT.to_string(): {"code": code, "balance": "0x1"}});
    let options = json!({"tracer": tracer, "tracerConfig": config, "stateOverrides": overrides});
    node.client.call("debug_traceCall", json!([{"to": ABSENT_ACCOUNT}, "latest", options])).await
}

#[tokio::test]
async fn flat_traces_omit_precompile_calls_and_use_geth_errors() {
    let node = start_node().await;
    // The code calls the identity precompile with CALL (one wei), STATICCALL and DELEGATECALL, and
    // then reverts.
    let code = concat!("0x5f5f5f5f600160045af1", "5f5f5f5f60045afa", "5f5f5f5f60045af4", "5f5ffd");
    let top = |count: u8, error: &str| json!(["call", [], count, error]);
    let inner = |kind: &str, index: u8| json!([kind, [index], 0, null]);
    let all = [inner("call", 0), inner("staticcall", 1), inner("delegatecall", 2)];
    for (config, expected) in [
        (Value::Null, json!([top(1, "execution reverted"), inner("delegatecall", 0)])),
        (
            json!({"convertParityErrors": true, "includePrecompiles": true}),
            json!([top(3, "Reverted"), all[0], all[1], all[2]]),
        ),
    ] {
        let calls = trace_code(&node, code, "flatCallTracer", config).await;
        let shape = |c: &Value| {
            json!([c["action"]["callType"], c["traceAddress"], c["subtraces"], c["error"]])
        };
        assert_eq!(calls.as_array().unwrap().iter().map(shape).collect::<Value>(), expected);
    }
}

#[tokio::test]
async fn erc7562_frames_have_the_code_size_of_each_target_at_its_call() {
    let node = start_node().await;
    let call_of = |to: Address| format!("5f5f5f5f5f73{}5af150", hex::encode(to));
    let created = ABSENT_ACCOUNT.create(0);
    let relay = node.deploy(0, &format!("0x{}", call_of(created)));
    // Creates a contract of three bytes, between two calls of the relay.
    let create = "6360035ff35f526004601c5ff050";
    let code = format!("0x{0}{create}{0}", call_of(relay));
    let frame = trace_code(&node, &code, "erc7562Tracer", Value::Null).await;
    let sizes =
        |to: Address, size: u8| json!({format!("{to:#x}"): {"contractSize": size, "opcode": 0xf1}});
    assert_eq!(frame["contractSize"], sizes(relay, 29));
    assert_eq!(frame["calls"][0]["contractSize"], sizes(created, 0));
    assert_eq!(frame["calls"][2]["contractSize"], sizes(created, 3));
}

#[tokio::test]
async fn mux_tracer_matches_individual_tracers() {
    let node = start_node().await;
    let store = node.deploy(0, STORE_CODE);
    let txs = [contract_call(1, store, &[0x11; 32]), contract_call(2, store, &[0x22; 32])];
    node.append_block(&txs);
    let trace = async |tracer: &str, config: &Value| {
        let options = json!({"tracer": tracer, "tracerConfig": config});
        node.client.call("debug_traceTransaction", json!([txs[1].tx_hash(), options])).await
    };
    let tracers = json!({
        "callTracer": {"withLog": true}, "erc7562Tracer": {"withLog": true},
        "flatCallTracer": null, "prestateTracer": {"diffMode": true},
    });
    let together = trace("muxTracer", &tracers).await;
    for (name, config) in tracers.as_object().unwrap() {
        assert_eq!(together[name], trace(name, config).await, "{name}");
    }
    for name in ["callTracer", "erc7562Tracer"] {
        assert_eq!(together[name]["logs"][0]["index"], "0x1", "{name}");
    }
    assert_eq!(trace("muxTracer", &json!({})).await, json!({}));
}

#[tokio::test]
async fn erc7562_frames_follow_geths_rules() {
    let node = start_node().await;
    let [zero, one] = [0, 1].map(|byte| B256::with_last_byte(byte).to_string());
    let target = Address::with_last_byte(0xdd);
    // Runs `outer`, and then `inner` in a call with 2,000 gas.
    let nested = |outer: &str, inner: &str| {
        format!("3660{:02x}57{outer}5f5f60015f5f306107d0f1005b{inner}", 16 + outer.len() / 2)
    };
    for (code, path, expected) in [
        ("5f5f5f5f60dd5afa".to_owned(), "/usedOpcodes", json!({"0x0": 1, "0xfa": 1})),
        ("5a5a50".to_owned(), "/usedOpcodes/0x5a", json!(2)),
        ("60dd3b15".to_owned(), "/extCodeAccessInfo", json!([])),
        ("60dd3b5060dd3f15".to_owned(), "/extCodeAccessInfo", json!([target, target])),
        ("619c405b6001900380600357".to_owned(), "/usedOpcodes/0x57", json!(40_000)),
        ("60015f555f54".to_owned(), "/accessedSlots/reads", json!({})),
        ("5f5c5f5c".to_owned(), "/accessedSlots/transientReads", json!({&zero: 2})),
        ("60ddff".to_owned(), "/calls/0/type", json!("SELFDESTRUCT")),
        (nested("60015f55", "5f545f54"), "/calls/0/accessedSlots/reads", json!({&zero: [one]})),
        (nested("60025f20", "60015f2060025f20"), "/keccak", json!(["0x00", "0x0000"])),
        (nested("", "61ffff51"), "/calls/0/outOfGas", json!(true)),
        (nested("", "5f5f55"), "/calls/0/outOfGas", json!(true)),
        (nested("", "fe"), "/calls/0/outOfGas", json!(false)),
        (nested("", "fe"), "/calls/0/gasUsed", json!("0x7d0")),
        (nested("5f5fa0", "5f5fa0"), "/calls/0/logs/0/index", json!("0x1")),
        (nested("", "5f5fa0fe"), "/calls/0/logs", Value::Null),
    ] {
        let frame =
            trace_code(&node, &format!("0x{code}"), "erc7562Tracer", json!({"withLog": true}))
                .await;
        assert_eq!(frame.pointer(path).unwrap_or(&Value::Null), &expected, "{code}: {frame}");
    }
    let frame =
        trace_code(&node, "0x5f", "erc7562Tracer", json!({"ignoredOpcodes": ["0x0"]})).await;
    assert_eq!(frame["usedOpcodes"], json!({"0x5f": 1}));
}

#[tokio::test]
async fn erc7562_tracer_rejects_inputs_exceeding_its_memory_limit() {
    let node = start_node().await;
    // An endless loop of calls with a megabyte of input.
    let overrides =
        json!({ABSENT_ACCOUNT.to_string(): {"code": "0x5b5f5f621000005f60dd5afa505f56"}});
    let options = json!({"tracer": "erc7562Tracer", "stateOverrides": overrides});
    let response = node
        .client
        .call_raw("debug_traceCall", json!([{"to": ABSENT_ACCOUNT}, "latest", options]))
        .await;
    assert_eq!(
        response["error"]["message"],
        "the trace exceeds the limit of 64 MiB: use another tracer"
    );
}

#[tokio::test]
async fn trace_stops_at_the_requested_or_configured_maximum_timeout() {
    // The endless loops of these calls would take minutes.
    let overrides = json!({ABSENT_ACCOUNT.to_string(): {"code": "0x5b5f56"}});
    let bundles = json!([{"transactions": vec![json!({"to": ABSENT_ACCOUNT}); 200]}]);
    for (maximum_ms, timeout, expected) in [
        (60_000, "0s", "execution timeout"),
        (50, "1h", "execution timeout: this node allows 50ms for a request (--rpc.trace-timeout)"),
        (60_000, "5", r#"time: invalid duration "5": write a timeout as "10s" or "1m30s""#),
    ] {
        let node = start_node_with_config(|config| {
            config.trace_timeout = Some(Duration::from_millis(maximum_ms))
        })
        .await;
        let options =
            json!({"tracer": "erc7562Tracer", "stateOverrides": overrides, "timeout": timeout});
        let response =
            node.client.call_raw("debug_traceCallMany", json!([bundles, null, options])).await;
        assert_eq!(response["error"]["message"], expected);
    }
}
