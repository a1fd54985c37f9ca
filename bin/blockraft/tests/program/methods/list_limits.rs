//! Tests that every oversized list in a request is refused before its items are decoded.

use super::harness::{ALICE, COUNTER_CODE, assert_no_failures, start_node};
use crate::test_node::TestNode;
use alloy_primitives::B256;
use blockraft_rpc::{DeclaredRpcMethod, RpcMethodCredential};
use blockraft_rpc_dev::declared_rpc_methods;
use serde_json::json;

/// The number of items in an oversized list. Each takes two to four bytes of JSON.
const OVERSIZED_LIST_LEN: usize = 200_000;
/// Substrings of a parameter's type name that indicate that it contains a list.
const LIST_TYPE_MARKERS: [&str; 9] =
    ["Vec<", "Set<", "Map<", "List<", "Args", "Filter", "Payload", "Bundle", "Options"];

/// Returns a parameter template and a sample item for each list that a method takes. `LIST` marks
/// the position of the items in the template.
pub(super) fn list_templates(method: &str) -> Vec<(String, &'static str)> {
    let hash = format!(r#""0x{:064}""#, 1);
    let in_request = |before: &str, after: &str| {
        let access_list = format!(r#"[{before}{{"accessList":[LIST]}}{after}]"#);
        vec![(access_list, "{}")]
    };
    let single_template =
        |params: &str, item| vec![(params.replace("HASH", &hash).replace("ALICE", ALICE), item)];
    match method {
        "eth_call" => {
            let keys = [
                "accessList",
                "authorizationList",
                "blobVersionedHashes",
                "blobs",
                "commitments",
                "proofs",
                "unknown",
            ];
            let in_fields = keys.map(|key| (format!(r#"[{{"{key}":[LIST]}}]"#), r#""""#));
            in_fields
                .into_iter()
                .chain(single_template(r#"[{},"latest",{"ALICE":{"state":[LIST]}}]"#, "0"))
                .collect()
        }
        "eth_simulateV1" => [
            single_template(r#"[{"blockStateCalls":[LIST]}]"#, "{}"),
            single_template(r#"[{"blockStateCalls":[{"calls":[LIST]}]}]"#, "{}"),
            single_template(
                r#"[{"blockStateCalls":[{"blockOverrides":{"withdrawals":[LIST]}}]}]"#,
                "{}",
            ),
        ]
        .concat(),
        "eth_callMany" | "debug_traceCallMany" => {
            single_template(r#"[[{"transactions":[LIST]}]]"#, "{}")
        }
        "trace_callMany" => {
            [single_template("[[LIST]]", "[{},[]]"), in_request("[[", ",[]]]")].concat()
        }
        "eth_callBundle" => single_template(r#"[{"txs":[LIST]}]"#, r#""""#),
        "eth_feeHistory" => single_template(r#"["0x1","latest",[LIST]]"#, "0"),
        "eth_getProof" => single_template(r#"["ALICE",[LIST]]"#, r#""""#),
        "eth_getStorageValues" => single_template(r#"[{"ALICE":[LIST]}]"#, r#""""#),
        "eth_getLogs" | "eth_newFilter" => single_template(r#"[{"topics":[[LIST]]}]"#, "{}"),
        "trace_filter" => single_template(r#"[{"fromAddress":[LIST]}]"#, "{}"),
        "trace_get" | "trace_replayTransaction" | "trace_replayBlockTransactions" => {
            single_template("[HASH,[LIST]]", "0")
        }
        "trace_rawTransaction" => single_template(r#"["0x",[LIST]]"#, "0"),
        "debug_traceTransaction"
        | "debug_traceBlock"
        | "debug_traceBlockByHash"
        | "debug_traceBlockByNumber" => single_template(r#"[HASH,{"tracerConfig":[LIST]}]"#, "{}"),
        "testing_buildBlockV1" => single_template(r#"[HASH,{"withdrawals":[LIST]}]"#, "{}"),
        "blockraft_contractNames" => single_template("[[LIST],[]]", r#""""#),
        "blockraft_uploadArtifacts" => single_template("[[LIST]]", "{}"),
        "anvil_reorg" | "hardhat_reorg" => single_template("[1,[LIST]]", "{}"),
        "evm_mine" | "evm_mine_detailed" | "anvil_mine_detailed" => {
            single_template(r#"[{"blocks":[LIST]}]"#, "0")
        }
        // A transaction request is the first parameter of all others.
        _ => in_request("", ""),
    }
}

/// Returns the methods of the public port that have a list in their parameters.
pub(super) fn methods_with_lists() -> impl Iterator<Item = DeclaredRpcMethod> {
    declared_rpc_methods().filter(|method| {
        matches!(
            method.declaration.access,
            RpcMethodCredential::Public | RpcMethodCredential::TestKey
        ) && LIST_TYPE_MARKERS.iter().any(|name| method.params_type.contains(name))
    })
}

pub(super) fn call_error_message(node: &TestNode, method: &str, params: &str) -> String {
    let body = format!(r#"{{"jsonrpc":"2.0","id":1,"method":"{method}","params":{params}}}"#);
    node.post(&body).unwrap()["error"]["message"].as_str().unwrap_or_default().to_owned()
}

pub(super) fn is_list_limit_error(error: &str) -> bool {
    ["too many", "at most", "over the query limit"].iter().any(|text| error.contains(text))
}

#[test]
fn flood_of_items_is_refused_by_every_method_with_a_list() {
    let home = tempfile::tempdir().unwrap();
    // A fork of this dialect has every method, and every layer that reads parameters.
    let upstream = start_node(home.path(), "anvil");
    let node = start_node(home.path(), &format!("anvil --fork-url {}", upstream.url));
    let mut failures = Vec::new();
    let mut count = 0;
    for method in methods_with_lists() {
        for (template, item) in list_templates(method.name) {
            let params = template.replace("LIST", &vec![item; OVERSIZED_LIST_LEN].join(","));
            let error = call_error_message(&node, method.name, &params);
            if !is_list_limit_error(&error) {
                failures.push(format!("{} {template}: {error}", method.name));
            }
            count += 1;
        }
    }
    assert_no_failures(&failures);
    assert!(count > 30, "types are recognised");
}

#[test]
fn declared_list_limit_admits_its_count_and_refuses_one_more() {
    let home = tempfile::tempdir().unwrap();
    let node = start_node(home.path(), "anvil");
    for method in declared_rpc_methods() {
        // A limit on all lists together is above that on each of them.
        for (limit, (template, _)) in
            method.declaration.param_list_limits.iter().take(2).zip(list_templates(method.name))
        {
            for count in [limit.count_max, limit.count_max + 1] {
                // Items that do not decode keep the method from running.
                let params = template.replace("LIST", &vec!["true"; count].join(","));
                let error = call_error_message(&node, method.name, &params);
                assert_eq!(
                    is_list_limit_error(&error),
                    count > limit.count_max,
                    "{}: {error}",
                    method.name
                );
            }
        }
    }
    let full_block = format!(r#"{{"calls":[{}]}}"#, ["{}"; 4000].join(","));
    let params = format!(r#"[{{"blockStateCalls":[{full_block},{full_block},{full_block}]}}]"#);
    assert_eq!(
        call_error_message(&node, "eth_simulateV1", &params),
        "too many calls: 12000 > 10000"
    );
}

#[test]
fn fork_routes_a_call_with_long_lists_by_its_block() {
    let home = tempfile::tempdir().unwrap();
    let upstream = start_node(home.path(), "anvil");
    let counter = upstream.deploy_estimated(COUNTER_CODE);
    upstream.send_and_wait(&json!({ "to": counter }));
    let fork = start_node(home.path(), &format!("anvil --fork-url {}", upstream.url));
    let count_at = |block: &str, bundle_count| {
        let mut bundles = vec![json!({ "transactions": [] }); bundle_count];
        bundles[0] = json!({ "transactions": [{ "to": counter }] });
        let results = fork.try_call("eth_callMany", json!([bundles, { "blockNumber": block }]));
        results.map(|mut results| results[0][0]["value"].take())
    };
    assert_eq!(count_at("0x1", 5_000), Ok(json!(B256::with_last_byte(1))));
    assert_eq!(count_at("latest", 30_000), Ok(json!(B256::with_last_byte(2))));
    assert_eq!(count_at("0x1", 30_000), Ok(json!(B256::with_last_byte(1))));
}

#[test]
fn typed_data_may_have_ten_thousand_structs() {
    let home = tempfile::tempdir().unwrap();
    let node = start_node(home.path(), "anvil");
    let data = json!({
        "types": {
            "Batch": [{ "name": "items", "type": "Item[]" }],
            "Item": [{ "name": "to", "type": "address" }],
        },
        "primaryType": "Batch",
        "message": { "items": vec![json!({ "to": ALICE }); 10_000] },
    });
    let signature = node.call("eth_signTypedData_v4", json!([ALICE, data]));
    assert_eq!(node.call("eth_signTypedData_v4", json!([ALICE, data.to_string()])), signature);
}

#[test]
fn log_filter_takes_the_last_value_of_a_repeated_key() {
    let home = tempfile::tempdir().unwrap();
    let node = start_node(home.path(), "dev --datadir data");
    let error_at = |first: &str, last: &str| {
        call_error_message(
            &node,
            "eth_getLogs",
            &format!(r#"[{{"toBlock":"{first}","toBlock":"{last}"}}]"#),
        )
    };
    assert_eq!(error_at("0x9", "0x0"), "");
    assert_ne!(error_at("0x0", "0x9"), "");
}

#[test]
fn traced_calls_are_refused_only_in_numbers_that_cannot_finish() {
    let home = tempfile::tempdir().unwrap();
    let node = start_node(home.path(), "dev --datadir data");
    let calls = |call: &str, count| format!("[[{}]]", vec![call; count].join(","));
    let too_many = calls(r#"[{},["trace","stateDiff"]]"#, 102_000);
    assert!(is_list_limit_error(&call_error_message(&node, "trace_callMany", &too_many)));
    let empty_calls = calls("[{},[]]", 250_000);
    assert_eq!(
        call_error_message(&node, "trace_callMany", &empty_calls),
        "too many calls: 250000 > 100000"
    );
    // The first call fails, which shows that the list is admitted.
    let admitted = calls(r#"[{"gas":"0x1"},[]]"#, 30_000);
    assert!(
        call_error_message(&node, "trace_callMany", &admitted).contains("intrinsic gas too low")
    );
}
