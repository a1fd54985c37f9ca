//! Tests that all methods that execute a call agree with each other, and with mining the call.

use super::harness::{
    ALICE, BOB, COUNTER_CODE, assert_no_failures, hex_quantity, init_code, merge_objects,
    start_node,
};
use crate::{
    cluster::harness::{blockraft_command, parse_quantity},
    test_node::TestNode,
};
use alloy_eips::eip7702::Authorization;
use alloy_primitives::{Address, B256, U256};
use alloy_signer::SignerSync;
use alloy_signer_local::PrivateKeySigner;
use blockraft_rpc::BlockParamLocation;
use blockraft_rpc_dev::declared_rpc_methods;
use serde_json::{Value, json};
use std::fs;

/// An account whose code is overridden in calls, and set before mining.
const OVERRIDDEN_ACCOUNT: &str = "0x00000000000000000000000000000000000c0de1";
/// Bytecode that returns `BLOBHASH(0) + GASPRICE + TIMESTAMP + NUMBER + BASEFEE`.
const ENVIRONMENT_SUM_CODE: &str = "0x6000493a0142014301480160005260206000f3";
const BLOB_HASH: &str = "0x01000000000000000000000000000000000000000000000000000000000000aa";

/// The parts of a call's outcome that a method reports.
#[derive(Debug)]
struct CallOutcome {
    is_success: bool,
    output: Option<Value>,
    gas_used: Option<u64>,
    gas_estimate: Option<u64>,
    /// The response, with any error message.
    response_text: String,
}

/// Returns the methods that run a transaction request at a block.
fn call_methods() -> Vec<&'static str> {
    let takes_request = |types: &str| {
        types.contains("TransactionArgs") || types.contains("simulate::SimulatePayload")
    };
    let methods =
        declared_rpc_methods().filter(|it| it.declaration.block_param != BlockParamLocation::None);
    methods.filter(|it| takes_request(it.params_type)).map(|it| it.name).collect()
}

/// Runs a call on the pending block. Returns `None` if the method cannot take the overrides.
fn run_call(
    node: &TestNode,
    method: &str,
    call: &Value,
    state: &Value,
    block: &Value,
) -> Option<CallOutcome> {
    let tracing =
        json!({ "tracer": "callTracer", "stateOverrides": state, "blockOverrides": block });
    let bundles = json!([{ "transactions": [call], "blockOverride": block }]);
    let context = json!({ "blockNumber": "pending" });
    let (params, pointer) = match method {
        "eth_call"
        | "eth_estimateGas"
        | "eth_createAccessList"
        | "tenderly_simulateTransaction" => (json!([call, "pending", state, block]), ""),
        "eth_callMany" => (json!([bundles, context, state]), "/0/0"),
        "debug_traceCall" => (json!([call, "pending", tracing]), ""),
        "debug_traceCallMany" => (json!([bundles, context, tracing]), "/0/0"),
        "trace_call" => (json!([call, ["trace"], "pending", state, block]), ""),
        "trace_callMany" if !state.is_null() || !block.is_null() => return None,
        "trace_callMany" => (json!([[[call, ["trace"]]], "pending"]), "/0"),
        "eth_simulateV1" => {
            let time = json!({ "time": node.block("pending")["timestamp"] });
            let block = if block.is_null() { &time } else { block };
            let blocks =
                json!([{ "calls": [call], "stateOverrides": state, "blockOverrides": block }]);
            let validation = call.get("maxFeePerGas").is_some();
            (json!([{ "blockStateCalls": blocks, "validation": validation }]), "/0/calls/0")
        }
        _ => panic!("this test has no parameters for {method}"),
    };
    let result = match node.try_call(method, params) {
        Ok(result) => result.pointer(pointer).unwrap().clone(),
        Err(response_text) => {
            return Some(CallOutcome {
                is_success: false,
                output: None,
                gas_used: None,
                gas_estimate: None,
                response_text,
            });
        }
    };
    let is_success = result["error"].is_null() && result["trace"][0]["error"].is_null();
    let output = match method {
        "eth_call" => Some(&result),
        "eth_callMany" => result.get("value"),
        _ => result.get("returnData").or_else(|| result.get("output")),
    };
    // An access list changes the gas.
    let gas_used =
        result.get("gasUsed").filter(|_| method != "eth_createAccessList").map(parse_quantity);
    let output = output.filter(|_| is_success).cloned();
    let gas_estimate = (method == "eth_estimateGas").then(|| parse_quantity(&result));
    Some(CallOutcome {
        is_success,
        output,
        gas_used,
        gas_estimate,
        response_text: result.to_string(),
    })
}

/// Returns the request fields of each test call, with the code that it needs at
/// [`OVERRIDDEN_ACCOUNT`], if any.
fn call_scenarios(node: &TestNode) -> Vec<(Value, Option<&'static str>)> {
    let counter = node.deploy_estimated(COUNTER_CODE);
    let authority = PrivateKeySigner::from_bytes(&B256::repeat_byte(7)).unwrap();
    let authorization = Authorization {
        chain_id: U256::ZERO,
        address: counter.as_str().unwrap().parse().unwrap(),
        nonce: 0,
    };
    let signature = authority.sign_hash_sync(&authorization.signature_hash()).unwrap();
    let access_list = json!([{ "address": counter, "storageKeys": [B256::ZERO] }]);
    vec![
        (json!({ "to": BOB, "value": "0x1" }), None),
        (json!({ "to": "0x00000000000000000000000000000000000f4e54", "value": "0x1" }), None),
        (json!({ "to": counter }), None),
        (json!({ "to": counter, "accessList": access_list }), None),
        (
            json!({ "to": counter, "gasPrice": hex_quantity(1 << 34), "maxFeePerGas": null, "maxPriorityFeePerGas": null }),
            None,
        ),
        (json!({ "data": init_code(COUNTER_CODE) }), None),
        (json!({ "data": "0x60006000fd" }), None),
        (json!({ "data": "0x0c" }), None),
        (
            json!({ "to": authority.address(), "authorizationList": [authorization.into_signed(signature)] }),
            None,
        ),
        (json!({ "to": OVERRIDDEN_ACCOUNT }), Some(ENVIRONMENT_SUM_CODE)),
        (
            json!({ "to": OVERRIDDEN_ACCOUNT, "blobVersionedHashes": [BLOB_HASH], "maxFeePerBlobGas": "0x9" }),
            Some(ENVIRONMENT_SUM_CODE),
        ),
    ]
}

#[test]
fn every_way_to_run_a_call_agrees_with_mining_it() {
    let mut failures = Vec::new();
    for command in ["dev --datadir data", "anvil"] {
        for hardfork in ["osaka", "amsterdam"] {
            let home = tempfile::tempdir().unwrap();
            let node = start_node(home.path(), &format!("{command} --hardfork {hardfork}"));
            let common = json!({ "from": ALICE, "gas": hex_quantity(900_000), "maxFeePerGas": hex_quantity(1 << 34), "maxPriorityFeePerGas": "0x7" });
            for (time, (fields, code)) in (1u64 << 32..).step_by(99).zip(call_scenarios(&node)) {
                // Only anvil mines a blob transaction without its blobs.
                if command != "anvil" && fields.get("blobVersionedHashes").is_some() {
                    continue;
                }
                node.call("evm_setNextBlockTimestamp", json!([time]));
                let call = merge_objects(&common, &fields);
                let state = json!(code.map(|code| json!({ OVERRIDDEN_ACCOUNT: { "code": code } })));
                let outcomes: Vec<_> = call_methods()
                    .into_iter()
                    .filter_map(|method| {
                        Some((method, run_call(&node, method, &call, &state, &Value::Null)?))
                    })
                    .collect();
                if let Some(code) = code {
                    node.call("anvil_setCode", json!([OVERRIDDEN_ACCOUNT, code]));
                }
                let hash = node.call("eth_sendUnsignedTransaction", json!([call]));
                let receipt = node.wait_for_receipt(&hash);
                let trace = node.call("trace_replayTransaction", json!([hash, ["trace"]]));
                let gas_used = parse_quantity(&receipt["gasUsed"]);
                for (method, outcome) in outcomes {
                    if outcome.is_success != (receipt["status"] == "0x1")
                        || outcome.output.as_ref().is_some_and(|output| *output != trace["output"])
                        || outcome.gas_used.is_some_and(|gas| gas != gas_used)
                        || outcome.gas_estimate.is_some_and(|gas| gas < gas_used)
                    {
                        let mined = format!("{gas_used} gas, {}", trace["output"]);
                        failures.push(format!(
                            "{command} {hardfork} {method} {fields}: mined {mined}; {outcome:?}"
                        ));
                    }
                }
            }
        }
    }
    assert_no_failures(&failures);
}

#[test]
fn every_way_to_run_a_call_refuses_fields_that_it_cannot_obey() {
    let home = tempfile::tempdir().unwrap();
    let node = start_node(home.path(), "dev --datadir data");
    let common = json!({ "from": ALICE, "to": BOB, "unknownKey": [{}] });
    let authorization = json!({ "chainId": "0x0", "address": BOB, "nonce": "0x0", "yParity": "0x0", "r": "0x1", "s": "0x1" });
    let mut failures = Vec::new();
    for (fields, is_valid) in [
        (json!({ "data": "0x01", "input": "0x01" }), true),
        (json!({ "data": "0x01", "input": "0x02" }), false),
        (json!({ "chainId": node.call("eth_chainId", json!([])) }), true),
        (json!({ "chainId": "0x7777" }), false),
        (json!({ "gas": "0x1" }), false),
        (json!({ "value": U256::MAX }), false),
        (
            json!({ "gasPrice": hex_quantity(1 << 34), "maxFeePerGas": hex_quantity(1 << 34) }),
            false,
        ),
        (
            json!({ "maxFeePerGas": hex_quantity(1 << 34), "maxPriorityFeePerGas": hex_quantity(1 << 35) }),
            false,
        ),
        (json!({ "authorizationList": [] }), false),
        (json!({ "authorizationList": [authorization] }), true),
        (json!({ "authorizationList": [authorization], "to": null }), false),
        (json!({ "blobVersionedHashes": [BLOB_HASH] }), true),
        (json!({ "blobVersionedHashes": [BLOB_HASH], "to": null }), false),
    ] {
        for method in call_methods() {
            // As in geth, an estimate ignores a gas limit below that of a transfer.
            if method == "eth_estimateGas" && fields.get("gas").is_some() {
                continue;
            }
            let call = merge_objects(&common, &fields);
            let outcome = run_call(&node, method, &call, &Value::Null, &Value::Null).unwrap();
            if outcome.is_success != is_valid {
                failures.push(format!("{method} {fields}: {:.100}", outcome.response_text));
            }
        }
    }
    assert_no_failures(&failures);
}

#[test]
fn every_way_to_run_a_call_follows_the_rules_at_its_time_and_names_a_missing_opcode() {
    const OSAKA_TIME: u64 = 1 << 33;
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("genesis.json");
    let mut command =
        blockraft_command(&["genesis", "--chain-id", "4711", "--hardfork", "osaka", "--out"]);
    command.arg(&file).args(["--fund", &format!("{ALICE}=1000")]);
    assert!(command.output().unwrap().status.success());
    let mut genesis: Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
    genesis["config"]["osakaTime"] = json!(OSAKA_TIME);
    genesis["config"]["blockraft"]["development"] = json!(true);
    fs::write(&file, genesis.to_string()).unwrap();
    let node = start_node(home.path(), "dev --datadir data --genesis genesis.json");

    // Runs CLZ, which Osaka introduces.
    let call = json!({ "data": "0x60011e" });
    let later = json!({ "time": hex_quantity(OSAKA_TIME) });
    // A call without prices pays nothing for its blobs either.
    let unpriced = json!({ "to": BOB, "blobVersionedHashes": [BLOB_HASH] });
    let none = Value::Null;
    for method in call_methods() {
        let before = run_call(&node, method, &call, &none, &none).unwrap();
        assert!(!before.is_success, "{method}: {before:?}");
        assert!(
            !method.starts_with("eth_") || before.response_text.contains("invalid opcode: CLZ"),
            "{method}: {before:?}"
        );
        let after = run_call(&node, method, &call, &none, &later);
        assert!(after.as_ref().is_none_or(|it| it.is_success), "{method}: {after:?}");
        let with_blobs = run_call(&node, method, &unpriced, &none, &none).unwrap();
        assert!(with_blobs.is_success, "{method}: {with_blobs:?}");
    }
}

#[test]
fn deployment_with_much_state_gas_runs_everywhere_or_names_the_gas_limit() {
    let home = tempfile::tempdir().unwrap();
    // Deploys 40,000 bytes.
    let call = json!({ "from": ALICE, "data": "0x62009c406000f3" });
    let dev = start_node(home.path(), "dev --datadir data --hardfork amsterdam");
    for method in call_methods() {
        let outcome = run_call(&dev, method, &call, &Value::Null, &Value::Null).unwrap();
        assert!(outcome.is_success, "{method}: {:.200}", outcome.response_text);
    }
    let anvil = start_node(home.path(), "anvil --hardfork amsterdam");
    let with_gas = merge_objects(&call, &json!({ "gas": hex_quantity(70_000_000) }));
    for (method, request) in [
        ("eth_estimateGas", &call),
        ("eth_sendTransaction", &call),
        ("eth_sendTransaction", &with_gas),
    ] {
        let error = anvil.try_call(method, json!([request])).unwrap_err();
        assert!(error.contains("--gas-limit"), "{method}: {error}");
    }
    anvil.call("evm_setBlockGasLimit", json!([10_000_000_000u64]));
    assert_eq!(anvil.send_and_wait(&call)["status"], "0x1");
    assert_eq!(anvil.send_and_wait(&json!({ "data": "0x60006000fd" }))["status"], "0x0");
}

#[test]
fn fee_history_weighs_tips_by_the_gas_of_receipts() {
    let home = tempfile::tempdir().unwrap();
    let node = start_node(home.path(), "dev --datadir data --hardfork amsterdam");
    node.call("evm_setAutomine", json!([false]));
    // The payments to new accounts have state gas, and the lowest tips.
    for (tip, to) in (1..).zip([
        format!("0x{:040x}", 0xa001),
        format!("0x{:040x}", 0xa002),
        BOB.into(),
        BOB.into(),
    ]) {
        let request = json!({ "from": ALICE, "to": to, "value": "0x1", "maxPriorityFeePerGas": hex_quantity(tip) });
        node.call("eth_sendTransaction", json!([request]));
    }
    node.call("evm_mine", json!([]));
    let history = node.call("eth_feeHistory", json!(["0x1", "latest", [0, 50, 100]]));
    assert_eq!(history["reward"], json!([["0x1", "0x2", "0x4"]]));
}

#[test]
fn creation_that_cannot_pay_for_its_account_has_one_error_in_both_call_tracers() {
    let home = tempfile::tempdir().unwrap();
    let node = start_node(home.path(), "dev --datadir data --hardfork amsterdam");
    let hash =
        node.send_and_wait(&json!({ "data": "0x00", "gas": "0x8000" }))["transactionHash"].take();
    for tracer in ["callTracer", "erc7562Tracer"] {
        let frame = node.call("debug_traceTransaction", json!([hash, { "tracer": tracer }]));
        assert_eq!(frame["error"], "out of gas", "{tracer}");
    }
}

#[test]
fn request_with_only_a_tip_runs_within_a_small_balance() {
    let sender = Address::repeat_byte(0x77);
    for command in ["dev", "anvil"] {
        let home = tempfile::tempdir().unwrap();
        let node = start_node(home.path(), command);
        let counter = node.deploy_estimated(COUNTER_CODE);
        node.call("anvil_setBlockTimestampInterval", json!([1]));
        node.call("anvil_setBalance", json!([sender, hex_quantity(1_000_000_000_000_000)]));
        for tip in [0, 1_000_000_000] {
            let call =
                json!({ "from": sender, "to": counter, "maxPriorityFeePerGas": hex_quantity(tip) });
            for method in call_methods() {
                let outcome = run_call(&node, method, &call, &Value::Null, &Value::Null).unwrap();
                // As in geth, a simulated transaction has a fee cap of zero unless it names one.
                let is_valid = tip == 0 || method != "eth_simulateV1";
                let case = format!("{command}, {method}, tip {tip}: {}", outcome.response_text);
                assert_eq!(outcome.is_success, is_valid, "{case}");
            }
        }
    }
}
