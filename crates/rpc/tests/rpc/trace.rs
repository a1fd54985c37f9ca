//! Tests the `debug_trace*` and `trace_*` methods, which re-execute transactions under tracers.

use crate::fixture::{
    ABSENT_ACCOUNT, BOB, ENDLESS_LOOP_CODE, STORE_CODE, alice, contract_call, encode_raw,
    start_node, transfer,
};
use alloy_primitives::hex;
use serde_json::{Value, json};

fn to_lowercase_hex(address: impl std::fmt::Display) -> String {
    address.to_string().to_lowercase()
}

#[tokio::test]
async fn transaction_trace_reproduces_the_original_execution() {
    let node = start_node().await;
    let store = node.deploy(0, STORE_CODE);
    // The second transaction sees the slot that the first one wrote.
    let txs = [contract_call(1, store, &[0x11; 32]), contract_call(2, store, &[0x11; 32])];
    let block = node.append_block(&txs);
    let client = node.client;
    let gas_used = block.transaction_gas_used(1);
    let trace = client.call("debug_traceTransaction", json!([txs[1].tx_hash()])).await;
    assert_eq!((&trace["gas"], &trace["failed"]), (&json!(gas_used), &json!(false)));
    let steps = trace["structLogs"].as_array().unwrap();
    assert!(steps.iter().any(|step| step["op"] == "SSTORE" && step["gasCost"] == 2_200), "{trace}");

    let tracer = json!({"tracer": "callTracer", "tracerConfig": {"withLog": true}});
    let trace = client.call("debug_traceTransaction", json!([txs[0].tx_hash(), tracer])).await;
    let expected =
        [to_lowercase_hex(alice().address()), to_lowercase_hex(store), "CALL".to_owned()];
    assert_eq!(
        [&trace["from"], &trace["to"], &trace["type"]],
        expected.each_ref().map(|text| &**text)
    );
    assert_eq!(trace["logs"].as_array().map(Vec::len), Some(1));

    let tracer = json!({"tracer": "prestateTracer"});
    let before = client.call("debug_traceTransaction", json!([txs[1].tx_hash(), tracer])).await;
    let slot = &before[to_lowercase_hex(store)]["storage"];
    assert_eq!(
        slot.as_object().unwrap().values().next(),
        Some(&json!(format!("0x{}", "11".repeat(32))))
    );

    for (method, id) in [
        ("debug_traceBlockByNumber", json!("latest")),
        ("debug_traceBlockByHash", json!(block.hash())),
    ] {
        let traces = client.call(method, json!([id, {"tracer": "callTracer"}])).await;
        let hashes: Vec<&Value> = traces.as_array().unwrap().iter().map(|t| &t["txHash"]).collect();
        assert_eq!(json!(hashes), json!([txs[0].tx_hash(), txs[1].tx_hash()]));
    }
}

#[tokio::test]
async fn a_call_is_traced_on_a_state_with_overrides() {
    let node = start_node().await;
    let request = json!({"to": ABSENT_ACCOUNT, "input": "0x01"});
    let tracer = json!({
        "tracer": "callTracer", "stateOverrides": {ABSENT_ACCOUNT.to_string(): {"code": "0x5f5ffd"}},
    });
    let trace = node.client.call("debug_traceCall", json!([request, "latest", tracer])).await;
    assert_eq!(trace["error"], "execution reverted");
}

#[tokio::test]
async fn untraceable_requests_return_an_explanatory_error() {
    let node = start_node().await;
    let endless = node.deploy(0, ENDLESS_LOOP_CODE);
    node.append_block(&[transfer(1, 1)]);
    let client = node.client;
    let unknown = format!("0x{}", "99".repeat(32));
    let too_long_message = "the trace exceeds the response size limit: request fewer steps with \
         `limit`, or use a tracer that does not record every step, such as callTracer";
    let rows = [
        ("debug_traceTransaction", json!([unknown]), -32000, "transaction not found"),
        ("debug_traceBlockByNumber", json!(["0x0"]), -32000, "genesis is not traceable"),
        ("debug_traceBlockByNumber", json!(["0x99"]), -32000, "block not found"),
        ("debug_traceCall", json!([{"to": endless}]), -32000, too_long_message),
    ];
    for (method, params, code, text) in rows {
        assert_eq!(client.error_code_and_message(method, params).await, (code, text.to_owned()));
    }
    for (tracer, text) in [
        (
            "{ step: function() {} }",
            "this node does not support JavaScript tracers: use a built-in tracer",
        ),
        ("calltracer", "unknown tracer: calltracer"),
    ] {
        let params = json!([{"to": endless}, "latest", {"tracer": tracer}]);
        assert_eq!(
            client.error_code_and_message("debug_traceCall", params).await,
            (-32602, text.to_owned())
        );
    }
}

#[tokio::test]
async fn struct_logs_count_refunds_across_frames() {
    let node = start_node().await;
    // The caller clears slot 0, and delegates to code that restores it.
    let caller = format!("0x6000600055600060006000600073{}5af400", hex::encode(BOB));
    let slot = |value: u8| format!("0x{value:064x}");
    let options = json!({"stateOverrides": {
        ABSENT_ACCOUNT.to_string(): {"code": caller, "state": {slot(0): slot(1)}},
        BOB.to_string(): {"code": "0x600160005500"},
    }});
    let trace = node
        .client
        .call("debug_traceCall", json!([{"to": ABSENT_ACCOUNT}, "latest", options]))
        .await;
    let steps = trace["structLogs"].as_array().unwrap().iter();
    let ends = steps.filter(|step| step["op"] == "SSTORE" || step["op"] == "STOP");
    let refunds: Vec<_> = ends.map(|step| step["refund"].as_u64()).collect();
    assert_eq!(refunds, [4_800, 2_800, 2_800, 2_800].map(Some));
}

#[tokio::test]
async fn struct_log_of_a_creation_omits_the_gas_passed_to_the_init_code() {
    let node = start_node().await;
    // `CREATE` with one byte of init code: 32,000 gas, 3 for its memory and 2 for its word.
    let creator = node.deploy(0, "60015f5ff000");
    let trace = node.client.call("debug_traceCall", json!([{"to": creator}, "latest"])).await;
    let step = &trace["structLogs"][3];
    assert_eq!((&step["op"], &step["gasCost"]), (&json!("CREATE"), &json!(32_005)));
}

#[tokio::test]
async fn step_limit_truncates_the_trace_but_not_execution() {
    let node = start_node().await;
    let endless = node.deploy(0, ENDLESS_LOOP_CODE);
    let options = json!({"limit": 5});
    let request = json!({"to": endless, "gas": "0xf4240"});
    let trace = node.client.call("debug_traceCall", json!([request, "latest", options])).await;
    assert_eq!(
        (trace["structLogs"].as_array().map(Vec::len), &trace["gas"]),
        (Some(5), &json!(1_000_000))
    );
    // `ADD` runs on an empty stack.
    let options = json!({"stateOverrides": {ABSENT_ACCOUNT.to_string(): {"code": "0x01"}}});
    let trace =
        node.client.call("debug_traceCall", json!([{"to": ABSENT_ACCOUNT}, "latest", options]));
    assert_eq!(trace.await["structLogs"][0]["error"], "stack underflow");
}

#[tokio::test]
async fn prestate_tracer_output_matches_geth() {
    let node = start_node().await;
    let store = node.deploy(0, STORE_CODE);
    node.append_block(&[contract_call(1, store, &[0x11; 32])]);
    let client = node.client;
    let trace = async |to: String, input: String, value: &str, config: Value| {
        let request = json!({"from": alice().address(), "to": to, "input": input, "value": value});
        let options = json!({"tracer": "prestateTracer", "tracerConfig": config});
        client.call("debug_traceCall", json!([request, "latest", options])).await
    };
    let word = |byte: &str| format!("0x{}", byte.repeat(32));
    let slot = word("00");

    let changed =
        trace(to_lowercase_hex(store), word("22"), "0x0", json!({"diffMode": true})).await;
    assert_eq!(changed["pre"][to_lowercase_hex(store)]["storage"], json!({&slot: word("11")}));
    assert_eq!(changed["post"][to_lowercase_hex(store)], json!({"storage": {&slot: word("22")}}));
    let code_hash = alloy_primitives::keccak256(hex::decode(STORE_CODE).unwrap());
    assert_eq!(changed["pre"][to_lowercase_hex(store)]["codeHash"], json!(code_hash));

    // A new account appears only in `post`.
    let created =
        trace(to_lowercase_hex(ABSENT_ACCOUNT), "0x".to_owned(), "0x1", json!({"diffMode": true}))
            .await;
    assert_eq!(created["pre"].get(to_lowercase_hex(ABSENT_ACCOUNT)), None);
    assert_eq!(created["post"][to_lowercase_hex(ABSENT_ACCOUNT)], json!({"balance": "0x1"}));
    let before = trace(to_lowercase_hex(ABSENT_ACCOUNT), "0x".to_owned(), "0x1", json!({})).await;
    assert_eq!(before.get(to_lowercase_hex(ABSENT_ACCOUNT)), None);
    let before = trace(
        to_lowercase_hex(ABSENT_ACCOUNT),
        "0x".to_owned(),
        "0x1",
        json!({"includeEmpty": true}),
    )
    .await;
    assert_eq!(before[to_lowercase_hex(ABSENT_ACCOUNT)], json!({"balance": "0x0"}));
}

#[tokio::test]
async fn mux_tracer_uses_defaults_for_missing_configs() {
    let node = start_node().await;
    let tracers = json!({"callTracer": null, "prestateTracer": {}, "4byteTracer": {}});
    let options = json!({"tracer": "muxTracer", "tracerConfig": tracers});
    let traces = node.client.call("debug_traceCall", json!([{"to": BOB}, "latest", options]));
    let names: Vec<String> = traces.await.as_object().unwrap().keys().cloned().collect();
    assert_eq!(names, ["4byteTracer", "callTracer", "prestateTracer"]);
}

#[tokio::test]
async fn traces_in_one_response_share_its_size_limit() {
    let node = start_node().await;
    let endless = node.deploy(0, ENDLESS_LOOP_CODE);
    // Each transaction runs about 49,000 steps until it is out of gas.
    let txs: Vec<_> = (1..6).map(|nonce| contract_call(nonce, endless, &[])).collect();
    node.append_block(&txs);
    let client = node.client;
    let single_trace = client.call("debug_traceTransaction", json!([txs[4].tx_hash()])).await;
    assert!(single_trace["structLogs"].as_array().unwrap().len() > 40_000);
    let too_long_message =
        "the trace has more than 200000 steps: use a tracer that does not record every step, such \
         as callTracer"
            .to_owned();
    let refusal = client
        .error_code_and_message("trace_replayBlockTransactions", json!(["latest", ["vmTrace"]]));
    assert_eq!(refusal.await, (-32000, too_long_message));
    // Struct logs are limited by the size of their JSON, not by the number of steps.
    let steps = client.call("debug_traceBlockByNumber", json!(["latest"])).await;
    assert_eq!(steps[4]["result"], single_trace);
    let memory = json!(["latest", { "enableMemory": true, "enableReturnData": true }]);
    assert_eq!(client.call("debug_traceBlockByNumber", memory).await, steps);
    let calls =
        client.call("debug_traceBlockByNumber", json!(["latest", {"tracer": "callTracer"}]));
    assert_eq!(calls.await.as_array().map(Vec::len), Some(5));
}

#[tokio::test]
async fn call_tracer_bounds_copied_input_data() {
    let node = start_node().await;
    // This contract calls an empty account with a megabyte of input, in an endless loop.
    let large_input_caller =
        node.deploy(0, &format!("0x5b5f5f621000005f5f73{}5af1505f56", hex::encode(ABSENT_ACCOUNT)));
    let mux = json!({"tracer": "muxTracer", "tracerConfig": {"callTracer": {}}});
    for (method, params) in [
        (
            "debug_traceCall",
            json!([{"to": large_input_caller}, "latest", {"tracer": "callTracer"}]),
        ),
        ("debug_traceCall", json!([{"to": large_input_caller}, "latest", mux])),
        ("trace_call", json!([{"to": large_input_caller}, ["trace"]])),
    ] {
        let (code, text) = node.client.error_code_and_message(method, params).await;
        assert_eq!((code, &*text), (-32000, "trace recorded byte limit exceeded"), "{method}");
    }
}

#[tokio::test]
async fn parity_traces_match_openethereum() {
    let node = start_node().await;
    let store = node.deploy(0, STORE_CODE);
    // This contract calls the store contract without input.
    let caller = node.deploy(1, &format!("0x5f5f5f5f5f73{}5af100", hex::encode(store)));
    let txs = [transfer(2, 1), contract_call(3, caller, &[])];
    let hash = txs[1].tx_hash();
    let block = node.append_block(&txs);
    let client = node.client;

    let calls = client.call("trace_transaction", json!([hash])).await;
    let [outer, inner] = calls.as_array().unwrap().as_slice() else { panic!("{calls}") };
    let shape = |call: &Value| {
        json!([
            call["action"]["to"],
            call["traceAddress"],
            call["subtraces"],
            call["transactionPosition"]
        ])
    };
    assert_eq!(shape(outer), json!([to_lowercase_hex(caller), [], 1, 1]));
    assert_eq!(shape(inner), json!([to_lowercase_hex(store), [0], 0, 1]));
    // The gas used excludes the intrinsic gas.
    assert_eq!(
        outer["result"]["gasUsed"],
        format!("{:#x}", block.transaction_gas_used(1) - 21_000)
    );
    assert_eq!(client.call("trace_get", json!([hash, ["0x0"]])).await, *inner);

    let all = client.call("trace_block", json!(["latest"])).await;
    assert_eq!(shape(&all[0]), json!([to_lowercase_hex(BOB), [], 0, 0]));
    assert_eq!(all.as_array().unwrap()[1..], [outer.clone(), inner.clone()]);
    let number = format!("{:#x}", block.number());
    let filter = |rest: Value| {
        let mut filter = json!({"fromBlock": number, "toBlock": number});
        filter.as_object_mut().unwrap().extend(rest.as_object().unwrap().clone());
        json!([filter])
    };
    let rows = [
        (json!({"toAddress": [store]}), json!([inner])),
        (json!({"fromAddress": [caller]}), json!([inner])),
        (json!({"after": 1, "count": 1}), json!([outer])),
        (json!({"toAddress": [ABSENT_ACCOUNT]}), json!([])),
    ];
    for (rest, expected) in rows {
        assert_eq!(client.call("trace_filter", filter(rest.clone())).await, expected, "{rest}");
    }

    let everything = json!(["trace", "vmTrace", "stateDiff"]);
    let replayed = client.call("trace_replayTransaction", json!([hash, everything])).await;
    assert_eq!(replayed["transactionHash"], json!(hash));
    assert_eq!(replayed["trace"].as_array().map(Vec::len), Some(2));
    assert_eq!(replayed["vmTrace"]["ops"].as_array().map(Vec::len), Some(9));
    assert!(replayed["stateDiff"][to_lowercase_hex(alice().address())]["balance"]["*"].is_object());
    let replayed = client.call("trace_replayBlockTransactions", json!(["latest", ["trace"]])).await;
    assert_eq!(replayed[1]["transactionHash"], json!(hash));
    assert_eq!(replayed[1]["trace"][0]["action"], outer["action"]);
}

#[tokio::test]
async fn parity_tracing_supports_unmined_calls() {
    let node = start_node().await;
    let store = node.deploy(0, STORE_CODE);
    let client = node.client;
    let request =
        json!({"from": alice().address(), "to": store, "input": format!("0x{}", "11".repeat(32))});
    let kinds = json!(["trace", "stateDiff"]);
    let slots = |traced: &Value| traced["stateDiff"][to_lowercase_hex(store)]["storage"].clone();
    let one = client.call("trace_call", json!([request, kinds])).await;
    assert_eq!(slots(&one).as_object().map(serde_json::Map::len), Some(1));
    // The second call changes nothing, so its state diff omits the contract.
    let both = json!([[[request, kinds], [request, kinds]], "latest"]);
    let both = client.call("trace_callMany", both).await;
    assert_eq!((slots(&both[0]), slots(&both[1])), (slots(&one), Value::Null));
    // A call with a price sees the base fee, also after one without.
    let fee = node.deploy(1, "0x485f5260205ff3");
    let free = json!({"from": alice().address(), "to": fee});
    let paid =
        json!({"from": alice().address(), "to": fee, "gasPrice": "0x77359400", "gas": "0x10000"});
    let fees = client.call("trace_callMany", json!([[[free, ["trace"]], [paid, ["trace"]]]])).await;
    let base_fee = node.store.head().base_fee_per_gas.unwrap();
    assert_eq!(fees[0]["output"], format!("{:#066x}", 0));
    assert_eq!(fees[1]["output"], format!("{base_fee:#066x}"));
    let signed = encode_raw(&contract_call(2, store, &[0x11; 32]));
    let sent = client.call("trace_rawTransaction", json!([signed, kinds])).await;
    assert_eq!(slots(&sent), slots(&one));
}

#[tokio::test]
async fn parity_tracing_of_unknown_targets_returns_empty_results_or_errors() {
    let node = start_node().await;
    node.append_block(&[]);
    let client = node.client;
    let unknown = format!("0x{}", "99".repeat(32));
    for (method, params, expected) in [
        ("trace_transaction", json!([unknown]), Value::Null),
        ("trace_get", json!([unknown, ["0x0"]]), Value::Null),
        ("trace_block", json!(["0x99"]), Value::Null),
        ("trace_block", json!(["0x0"]), json!([])),
        ("trace_block", json!(["0x1"]), json!([])),
        ("trace_replayTransaction", json!([unknown, ["trace"]]), Value::Null),
        ("trace_replayBlockTransactions", json!(["0x99", ["trace"]]), Value::Null),
        ("trace_filter", json!([{"fromBlock": "earliest", "toBlock": "latest"}]), json!([])),
        ("trace_filter", json!([{}]), json!([])),
    ] {
        assert_eq!(client.call(method, params).await, expected, "{method}");
    }
    let beyond = "block range extends beyond current head block";
    for (method, params, code, text) in [
        (
            "trace_filter",
            json!([{"fromBlock": "0x1", "toBlock": "0x0"}]),
            -32602,
            "invalid block range params",
        ),
        ("trace_filter", json!([{"toBlock": "0x99"}]), -32602, beyond),
    ] {
        assert_eq!(client.error_code_and_message(method, params).await, (code, text.to_owned()));
    }
}
