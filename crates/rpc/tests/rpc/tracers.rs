//! `flatCallTracer`, `erc7562Tracer` and `muxTracer` answer as geth's do.

use crate::fixture::{NOBODY, Node, STORE, call, node};
use alloy_primitives::{Address, hex};
use serde_json::{Value, json};

/// Returns the trace of a call to `code`, which is placed at [`NOBODY`] with a balance of one wei.
async fn trace_code(node: &Node, code: &str, tracer: &str, config: Value) -> Value {
    let overrides = json!({NOBODY.to_string(): {"code": code, "balance": "0x1"}});
    let options = json!({"tracer": tracer, "tracerConfig": config, "stateOverrides": overrides});
    node.client.result("debug_traceCall", json!([{"to": NOBODY}, "latest", options])).await
}

#[tokio::test]
async fn flat_traces_hide_plain_calls_of_precompiles_and_have_geths_errors() {
    let node = node().await;
    // The code calls the identity precompile with CALL (one wei), STATICCALL and DELEGATECALL, and then reverts.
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
    let node = node().await;
    let call_of = |to: Address| format!("5f5f5f5f5f73{}5af150", hex::encode(to));
    let created = NOBODY.create(0);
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
async fn tracers_answer_together_as_they_do_alone() {
    let node = node().await;
    let store = node.deploy(0, STORE);
    let txs = [call(1, store, &[0x11; 32]), call(2, store, &[0x22; 32])];
    node.append(&txs);
    let trace = async |tracer: &str, config: &Value| {
        let options = json!({"tracer": tracer, "tracerConfig": config});
        node.client.result("debug_traceTransaction", json!([txs[1].tx_hash(), options])).await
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
async fn erc7562_refuses_a_run_whose_stacks_would_fill_the_memory() {
    let node = node().await;
    // A thousand words on the stack, then an endless loop.
    let code = format!("0x{}5b6103e856", "5f".repeat(1000));
    let overrides = json!({NOBODY.to_string(): {"code": code}});
    let options = json!({"tracer": "erc7562Tracer", "stateOverrides": overrides});
    let answer =
        node.client.call("debug_traceCall", json!([{"to": NOBODY}, "latest", options])).await;
    let text = "the run has too many steps: choose a tracer that does not keep them all";
    assert_eq!(answer["error"]["message"], text);
}
