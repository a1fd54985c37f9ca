//! Compares the traces of a block with its receipts, its state, and each other.

use super::{
    array_items,
    frames::{self, CALL_TRACER_SCRIPT, CallFrame, FrameOutcome, parse_optional},
};
use crate::test_node::TestNode;
use alloy_primitives::{Address, B256, Bytes, U256, hex, keccak256};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The traces of one transaction, by the name of their tracer or method.
type TracesByName = BTreeMap<&'static str, Value>;

/// The latest value of each account field according to the traced state diffs.
type TracedPostState = BTreeMap<(Address, &'static str), Value>;

/// The fields of an account, with the methods that return them.
const ACCOUNT_FIELDS: [(&str, &str); 3] =
    [("balance", "eth_getBalance"), ("nonce", "eth_getTransactionCount"), ("code", "eth_getCode")];

/// Checks all traces of a block, and returns the frames of its transactions.
pub(super) fn check_block_traces(chain: &TestNode, block: &Value, origin: &str) -> Vec<CallFrame> {
    let receipts = chain.call("eth_getBlockReceipts", json!([block["number"]]));
    let traces = fetch_block_traces(chain, block);
    let mut all_frames = Vec::new();
    for (index, traces) in traces.iter().enumerate() {
        let context = format!("{}, {origin}, transaction {index}", chain.name);
        let frames = frames::parse_call_tree(&traces["callTracer"]);
        check_against_receipt(&block["transactions"][index], &receipts[index], traces, &context);
        check_frames(&frames, traces, &context);
        check_derived_results(&frames, traces, &context);
        check_contract_creators(chain, &block["transactions"][index], traces, &context);
        all_frames.extend(frames);
    }
    check_state_diffs(chain, block, &traces, origin);
    all_frames
}

fn fetch_block_traces(chain: &TestNode, block: &Value) -> Vec<TracesByName> {
    let number = &block["number"];
    let with_log = json!({ "tracer": "callTracer", "tracerConfig": { "withLog": true } });
    let tracer = |name: &str, config: Value| json!({ "tracer": name, "tracerConfig": config });
    let transactions = array_items(&block["transactions"]);
    let mut traces = vec![TracesByName::new(); transactions.len()];
    for (name, mut options) in [
        ("callTracer", with_log.clone()),
        ("onlyTopCall", tracer("callTracer", json!({ "withLog": true, "onlyTopCall": true }))),
        ("erc7562Tracer", tracer("erc7562Tracer", json!({ "withLog": true }))),
        ("flatCallTracer", tracer("flatCallTracer", json!({ "includePrecompiles": true }))),
        ("prestateTracer", tracer("prestateTracer", json!({ "diffMode": true }))),
        ("muxTracer", tracer("muxTracer", json!({ "4byteTracer": {}, "stateGasTracer": {} }))),
        ("script", json!({ "tracer": CALL_TRACER_SCRIPT })),
        ("structLogs", json!({ "limit": 1 })),
    ] {
        options["timeout"] = json!("60s");
        let results = chain.call("debug_traceBlockByNumber", json!([number, options]));
        for (index, traces) in traces.iter_mut().enumerate() {
            assert!(
                results[index]["error"].is_null(),
                "{}: {name}: {}",
                chain.name,
                results[index]
            );
            traces.insert(name, results[index]["result"].clone());
        }
    }
    let block_traces = chain.call("trace_block", json!([number]));
    let types = ["trace", "stateDiff"];
    let replays = chain.call("trace_replayBlockTransactions", json!([number, types]));
    let range = json!([{ "fromBlock": number, "toBlock": number }]);
    assert_eq!(chain.call("trace_filter", range), block_traces, "{}", chain.name);
    let replay_calls =
        transactions.iter().map(|tx| ("trace_replayTransaction", json!([tx["hash"], types])));
    for (single_replay, in_block) in
        chain.call_in_batches(replay_calls).iter().zip(array_items(&replays))
    {
        for key in ["output", "trace", "stateDiff"] {
            assert_eq!(
                single_replay[key], in_block[key],
                "{}: {}",
                chain.name, in_block["transactionHash"]
            );
        }
    }
    for (index, traces) in traces.iter_mut().enumerate() {
        let tx_traces =
            array_items(&block_traces).iter().filter(|trace| trace["transactionPosition"] == index);
        traces.insert("trace_block", tx_traces.cloned().collect());
        traces.insert("trace_replayBlockTransactions", replays[index]["trace"].clone());
        traces.insert("stateDiff", replays[index]["stateDiff"].clone());
    }
    for method in [
        "debug_traceTransaction",
        "trace_transaction",
        "ots_traceTransaction",
        "ots_getInternalOperations",
        "ots_getTransactionError",
    ] {
        let params = |tx: &Value| match method {
            "debug_traceTransaction" => json!([tx["hash"], with_log]),
            _ => json!([tx["hash"]]),
        };
        let results = chain.call_in_batches(transactions.iter().map(|tx| (method, params(tx))));
        for (traces, result) in traces.iter_mut().zip(results) {
            traces.insert(method, result);
        }
    }
    traces
}

/// Checks the top frame and the logs against the transaction and its receipt.
fn check_against_receipt(tx: &Value, receipt: &Value, traces: &TracesByName, context: &str) {
    let top = &traces["callTracer"];
    let is_failed = !top["error"].is_null();
    let created = if is_failed { &Value::Null } else { &receipt["contractAddress"] };
    let to = if tx["to"].is_null() { created } else { &tx["to"] };
    assert_eq!(
        ["from", "to", "value", "input", "gas", "gasUsed"].map(|key| &top[key]),
        [&tx["from"], to, &tx["value"], &tx["input"], &tx["gas"], &receipt["gasUsed"]],
        "{context}"
    );
    // Before Byzantium a receipt has a state root instead.
    if let Some(status) = receipt["status"].as_str() {
        assert_eq!(is_failed, status == "0x0", "{context}");
    }
    let gas_used: Option<U256> = parse_optional(&receipt["gasUsed"]);
    let steps = &traces["structLogs"];
    assert_eq!(
        (parse_optional(&steps["gas"]), &steps["failed"]),
        (gas_used, &json!(is_failed)),
        "{context}"
    );
    assert_eq!(
        parse_optional(&traces["muxTracer"]["stateGasTracer"]["gasUsed"]),
        gas_used,
        "{context}"
    );

    let content = |log: &Value, index: &str| {
        (
            parse_optional::<U256>(&log[index]),
            ["address", "topics", "data"].map(|key| log[key].clone()),
        )
    };
    let logs_of = |name: &str| -> Vec<Value> {
        let frames = frames::flatten_call_tree(&traces[name], 0);
        frames.into_iter().map(|(frame, _)| frame["logs"].clone()).collect()
    };
    let logs = logs_of("callTracer");
    let mut traced: Vec<_> =
        logs.iter().flat_map(array_items).map(|log| content(log, "index")).collect();
    traced.sort_by_key(|(index, _)| *index);
    let receipt_logs: Vec<_> =
        array_items(&receipt["logs"]).iter().map(|log| content(log, "logIndex")).collect();
    assert_eq!(traced, receipt_logs, "{context}: logs");
    assert_eq!(logs_of("erc7562Tracer"), logs, "{context}: logs of erc7562Tracer");
    let mut top_logs = logs[0].clone();
    for log in top_logs.as_array_mut().into_iter().flatten() {
        log["position"] = json!("0x0");
    }
    assert_eq!(logs_of("onlyTopCall"), [top_logs], "{context}: logs of onlyTopCall");
}

/// Checks that every format has the frames of `callTracer`, apart from the values that the format
/// lacks.
fn check_frames(expected: &[CallFrame], traces: &TracesByName, context: &str) {
    let compare = |name: &str, got: &[CallFrame], expected: &[CallFrame]| {
        for index in 0..got.len().max(expected.len()) {
            assert_eq!(got.get(index), expected.get(index), "{context}: frame {index} of {name}");
        }
    };
    assert_eq!(traces["debug_traceTransaction"], traces["callTracer"], "{context}");
    compare("onlyTopCall", &frames::parse_call_tree(&traces["onlyTopCall"]), &expected[..1]);
    compare("erc7562Tracer", &frames::parse_call_tree(&traces["erc7562Tracer"]), expected);

    // Scripts and Otterscan also have the address of a failed creation.
    let scripted = frames::parse_frame_list(&traces["script"]);
    let as_in_tree = |frame: &CallFrame| CallFrame {
        to: frame.to.filter(|_| !frame.is_creation() || frame.outcome == FrameOutcome::Success),
        ..frame.clone()
    };
    compare("script", &scripted.iter().map(as_in_tree).collect::<Vec<_>>(), expected);

    // A flat trace has no result for a failure other than a revert.
    let as_flat = |frame: &CallFrame| CallFrame {
        gas_used: frame.gas_used.filter(|_| frame.outcome != FrameOutcome::Failure),
        ..frame.clone()
    };
    let flat: Vec<_> = expected.iter().map(as_flat).collect();
    compare("flatCallTracer", &frames::parse_flat_traces(&traces["flatCallTracer"]), &flat);

    // OpenEthereum omits precompiles, and the intrinsic gas and the refund of the top frame.
    let as_in_parity = |mut frames: Vec<CallFrame>| {
        frames.retain(|frame| !frame.calls_precompile());
        frames[0].gas = None;
        frames[0].gas_used = None;
        frames
    };
    let parity = as_in_parity(flat);
    for name in ["trace_transaction", "trace_block", "trace_replayBlockTransactions"] {
        compare(name, &as_in_parity(frames::parse_flat_traces(&traces[name])), &parity);
    }
    let as_in_otterscan = |frame: CallFrame| CallFrame {
        value: if frame.kind == "DELEGATECALL" { U256::ZERO } else { frame.value },
        gas: None,
        gas_used: None,
        outcome: FrameOutcome::Success,
        ..frame
    };
    let otterscan_frames = as_in_parity(frames::parse_frame_list(&traces["ots_traceTransaction"]));
    let scripted = as_in_parity(scripted.into_iter().map(as_in_otterscan).collect());
    compare("ots_traceTransaction", &otterscan_frames, &scripted);
}

/// Checks the results that are derived from the frames.
fn check_derived_results(frames: &[CallFrame], traces: &TracesByName, context: &str) {
    let mut operations = Vec::new();
    let mut failed_depth = None;
    for frame in frames {
        if failed_depth.is_some_and(|depth| frame.depth > depth) {
            continue;
        }
        failed_depth = (frame.outcome != FrameOutcome::Success).then_some(frame.depth);
        let kind = match frame.kind.as_str() {
            _ if frame.depth == 0 || failed_depth.is_some() => continue,
            "CALL" if !frame.value.is_zero() => 0,
            "SELFDESTRUCT" => 1,
            "CREATE" => 2,
            "CREATE2" => 3,
            _ => continue,
        };
        operations.push(
            json!({ "type": kind, "from": frame.from, "to": frame.to, "value": frame.value }),
        );
    }
    assert_eq!(traces["ots_getInternalOperations"], json!(operations), "{context}: operations");

    let top = &frames[0];
    let revert_data =
        if top.outcome == FrameOutcome::Revert { top.output.clone() } else { Bytes::new() };
    assert_eq!(traces["ots_getTransactionError"], json!(revert_data), "{context}: revert data");

    // Whether an address has a precompile depends on the hardfork, so such calls give only a bound.
    let count = |key: &str, has_precompiles: bool| {
        let calls =
            frames.iter().filter(|frame| frame.kind.contains("CALL") && frame.input.len() >= 4);
        let calls = calls.filter(|frame| {
            has_precompiles || !CallFrame { depth: 1, ..(*frame).clone() }.calls_precompile()
        });
        calls.filter(|frame| selector_key(frame) == key).count() as u64
    };
    let selectors = &traces["muxTracer"]["4byteTracer"];
    let called = frames.iter().filter(|frame| frame.input.len() >= 4).map(selector_key);
    for key in called.chain(selectors.as_object().unwrap().keys().cloned()) {
        let got = selectors[&key].as_u64().unwrap_or(0);
        assert!((count(&key, false)..=count(&key, true)).contains(&got), "{context}: {key}");
    }
}

/// Checks that `ots_getContractCreator` reports the transaction for each contract that it created.
fn check_contract_creators(chain: &TestNode, tx: &Value, traces: &TracesByName, context: &str) {
    let operations = array_items(&traces["ots_getInternalOperations"]).iter();
    for creation in operations.filter(|it| it["type"] == 2 || it["type"] == 3) {
        let creator = chain.call("ots_getContractCreator", json!([creation["to"]]));
        // A contract without code has no creator.
        assert!(creator.is_null() || creator["hash"] == tx["hash"], "{context}: {creator}");
    }
}

/// Returns the key under which `4byteTracer` counts a call.
fn selector_key(frame: &CallFrame) -> String {
    format!("{}-{}", hex::encode_prefixed(&frame.input[..4]), frame.input.len() - 4)
}

/// Checks that both kinds of state diff name the same accounts, and lead to the block's state.
fn check_state_diffs(chain: &TestNode, block: &Value, traces: &[TracesByName], origin: &str) {
    let mut geth = TracedPostState::new();
    let mut parity = TracedPostState::new();
    for traces in traces {
        apply_prestate_diff(&mut geth, &traces["prestateTracer"]);
        apply_state_diff(&mut parity, &traces["stateDiff"]);
    }
    // Skip the miner, because no transaction trace includes the block reward.
    let miner: Address = parse_optional(&block["miner"]).unwrap();
    let mut keys: Vec<_> = geth.keys().chain(parity.keys()).filter(|key| key.0 != miner).collect();
    keys.sort_unstable();
    keys.dedup();
    let read = |number: U256| {
        chain.call_in_batches(keys.iter().map(|(address, field)| {
            let (_, method) = ACCOUNT_FIELDS.iter().find(|(name, _)| name == field).unwrap();
            (*method, json!([address, number]))
        }))
    };
    let number: U256 = parse_optional(&block["number"]).unwrap();
    let before = read(number - U256::ONE);
    let after = read(number);
    for (index, key) in keys.iter().enumerate() {
        for (name, state) in [("prestateTracer", &geth), ("stateDiff", &parity)] {
            let unchanged = &before[index];
            let got = state.get(key).unwrap_or(unchanged);
            assert_eq!(got, &after[index], "{}, {origin}: {key:?} in {name}", chain.name);
        }
    }
}

fn apply_prestate_diff(state: &mut TracedPostState, diff: &Value) {
    for (address, _) in accounts_in_diff(&diff["pre"]) {
        if diff["post"][format!("{address:#x}")].is_null() {
            state.extend(
                ACCOUNT_FIELDS.map(|(field, _)| ((address, field), empty_field_value(field))),
            );
        }
    }
    for (address, account) in accounts_in_diff(&diff["post"]) {
        let code: Option<Bytes> = parse_optional(&account["code"]);
        assert_eq!(parse_optional::<B256>(&account["codeHash"]), code.map(keccak256), "{account}");
        for (field, _) in ACCOUNT_FIELDS {
            match &account[field] {
                Value::Null => {}
                Value::Number(nonce) => {
                    state.insert((address, field), json!(U256::from(nonce.as_u64().unwrap())));
                }
                value => {
                    state.insert((address, field), value.clone());
                }
            }
        }
    }
    for (_, account) in accounts_in_diff(&diff["pre"]) {
        let code: Option<Bytes> = parse_optional(&account["code"]);
        assert_eq!(parse_optional::<B256>(&account["codeHash"]), code.map(keccak256), "{account}");
    }
}

fn apply_state_diff(state: &mut TracedPostState, diff: &Value) {
    for (address, account) in accounts_in_diff(diff) {
        for (field, _) in ACCOUNT_FIELDS {
            let delta = &account[field];
            let removed = delta.get("-").map(|_| empty_field_value(field));
            let value = delta.get("+").or_else(|| delta["*"].get("to")).cloned().or(removed);
            state.extend(value.map(|value| ((address, field), value)));
        }
    }
}

fn accounts_in_diff(object: &Value) -> impl Iterator<Item = (Address, &Value)> {
    object.as_object().unwrap().iter().map(|(address, account)| (address.parse().unwrap(), account))
}

fn empty_field_value(field: &str) -> Value {
    json!(if field == "code" { "0x" } else { "0x0" })
}
