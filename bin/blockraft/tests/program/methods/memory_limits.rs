//! Tests that a request uses at most 16 MiB of memory plus ten times its size. The worst requests
//! are just under a limit, so each list is tested at that length, and far above it.

use super::{
    harness::{ALICE, assert_no_failures, start_node, start_node_with_env},
    list_limits::{call_error_message, is_list_limit_error, list_templates, methods_with_lists},
};
use crate::test_node::TestNode;
use alloy_consensus::Header;
use alloy_primitives::{B256, Bytes};
use blockraft_primitives::limits::{
    RPC_PARAM_BYTES_PER_VALUE_MIN, RPC_PARAM_VALUE_COUNT_BASE, RPC_SIMULATED_CALL_COUNT_MAX,
};
use blockraft_rpc::RpcMethodCredential;
use blockraft_rpc_dev::declared_rpc_methods;
use std::{collections::BTreeSet, fs, path::Path};

/// The weights of a JSON item, array and object towards a parameter's size limit, as in
/// `crates/rpc/src/methods/param_array_limits.rs`.
type JsonWeights = [usize; 3];
const TYPED_WEIGHTS: JsonWeights = [1, 2, 3];
const SINGLE_VALUE_WEIGHTS: JsonWeights = [2, 4, 14];
const FREE_FORM_WEIGHTS: JsonWeights = [6, 8, 40];

/// The item that takes the most memory as a `serde_json::Value`.
const COSTLIEST_ITEM: &str = r#"{"":0}"#;

/// Methods and parameter templates that [`list_templates`] lacks: unknown keys, free-form values,
/// and requests that are forwarded to the upstream. Block 0 lies below the forked block.
const EXTRA_LIST_TEMPLATES: [(&str, &str); 19] = [
    ("eth_call", r#"[{"unknown":[LIST]},"0x0"]"#),
    ("eth_call", r#"[{"authorizationList":[{"unknown":[LIST]}]}]"#),
    ("eth_call", r#"[{},[LIST]]"#),
    ("eth_simulateV1", r#"[{"blockStateCalls":[],"unknown":[LIST]}]"#),
    ("eth_simulateV1", r#"[{"blockStateCalls":[{"blockOverrides":{"unknown":[LIST]}}]}]"#),
    ("eth_getLogs", r#"[{"fromBlock":"0x0","topics":[[LIST],null]}]"#),
    ("eth_subscribe", r#"["logs",{"topics":[[LIST],null]}]"#),
    ("trace_filter", r#"[{"fromBlock":[LIST]}]"#),
    ("debug_traceCall", r#"[{},"latest",{"tracer":"callTracer","tracerConfig":{"a":[LIST]}}]"#),
    ("debug_traceCall", r#"[{},"0x0",{"tracer":"callTracer","tracerConfig":{"a":[LIST]}}]"#),
    ("debug_traceCall", r#"[{},"latest",{"tracer":[LIST]}]"#),
    ("debug_traceCall", r#"[{},"latest",{"unknown":[LIST]}]"#),
    (
        "debug_traceBlockByNumber",
        r#"["0x2",{"tracer":"prestateTracer","tracerConfig":{"a":[LIST]}}]"#,
    ),
    ("anvil_reorg", r#"[{"txBlockPairs":[[{"unknown":[LIST]},1]]}]"#),
    ("anvil_reset", r#"[{"forking":[LIST]}]"#),
    ("anvil_impersonateSignature", "[[LIST],[LIST]]"),
    ("eth_signTypedData_v4", r#"["ALICE",{"types":{},"primaryType":"A","message":[LIST]}]"#),
    ("eth_feeHistory", r#"["0x9","latest",[[LIST]]]"#),
    ("eth_getBalance", r#"["ALICE",{"unknown":[LIST]}]"#),
];

/// Measures a node's peak memory per request, and collects the requests that use too much.
struct MemoryProbe {
    node: TestNode,
    failures: Vec<String>,
}

impl MemoryProbe {
    fn start(home: &Path, command_line: &str) -> Self {
        // Memory that an earlier request has freed would hide the growth of a later one.
        let variables = [("MIMALLOC_PURGE_DELAY", "0")];
        let node = start_node_with_env(home, command_line, &variables);
        Self { node, failures: Vec::new() }
    }

    fn peak_bytes(&self) -> usize {
        let path = format!("/proc/{}/status", self.node.process.id());
        let status = fs::read_to_string(path).unwrap();
        let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
        peak.split_whitespace().next().unwrap().parse::<usize>().unwrap() * 1024
    }

    /// Makes a call, records a failure if it takes too much memory, and returns its error.
    fn measure_call(&mut self, method: &str, params: &str) -> String {
        // This resets the peak to the current size.
        fs::write(format!("/proc/{}/clear_refs", self.node.process.id()), "5").unwrap();
        let before = self.peak_bytes();
        let error = call_error_message(&self.node, method, params);
        let growth = self.peak_bytes().saturating_sub(before);
        if growth > (16 << 20) + 10 * params.len() {
            let size = params.len();
            self.failures.push(format!("{growth} bytes for {size}: {method} {params:.120}"));
        }
        error
    }

    /// Measures `template` with `LIST` replaced by the longest list within each limit, and by a
    /// list that exceeds all limits.
    fn measure_lists_at_limits(&mut self, method: &str, template: &str) {
        let lists = [
            longest_admitted_list(COSTLIEST_ITEM, FREE_FORM_WEIGHTS),
            longest_admitted_list(COSTLIEST_ITEM, TYPED_WEIGHTS),
            longest_admitted_list("0", TYPED_WEIGHTS),
            comma_separated_copies("{}", 200_000),
        ];
        for list in lists {
            self.measure_call(method, &template.replace("ALICE", ALICE).replace("LIST", &list));
        }
    }
}

fn comma_separated_copies(item: &str, count: usize) -> String {
    vec![item; count].join(",")
}

/// Returns as many items as `weights` admit, less a margin for the parameter around them.
fn longest_admitted_list(item: &str, weights: JsonWeights) -> String {
    const MARGIN: usize = 400;
    let text = format!("{item},");
    let parts = [',', '[', '{'].into_iter().zip(weights);
    let weight: usize = parts.map(|(part, weight)| text.matches(part).count() * weight).sum();
    let unpaid_bytes = weight * RPC_PARAM_BYTES_PER_VALUE_MIN - text.len();
    let free_bytes = (RPC_PARAM_VALUE_COUNT_BASE - MARGIN) * RPC_PARAM_BYTES_PER_VALUE_MIN;
    comma_separated_copies(item, free_bytes / unpaid_bytes)
}

/// Starts a fork of anvil's dialect, which has every method and every layer that reads parameters.
fn start_fork(home: &Path) -> (TestNode, MemoryProbe) {
    let upstream = start_node(home, "anvil");
    upstream.deploy_estimated("00");
    let fork = MemoryProbe::start(home, &format!("anvil --fork-url {}", upstream.url));
    fork.node.deploy_estimated("00");
    (upstream, fork)
}

#[test]
fn node_gets_no_transparent_huge_pages() {
    let home = tempfile::tempdir().unwrap();
    let node = start_node(home.path(), "anvil");
    let usage = fs::read_to_string(format!("/proc/{}/smaps_rollup", node.process.id())).unwrap();
    let size = usage.lines().find_map(|line| line.strip_prefix("AnonHugePages:")).unwrap();
    assert_eq!(size.trim(), "0 kB");
}

#[test]
fn lists_just_under_each_limit_take_bounded_memory() {
    let home = tempfile::tempdir().unwrap();
    let (_upstream, mut fork) = start_fork(home.path());
    let mut tried = BTreeSet::new();
    for method in methods_with_lists() {
        for (template, _) in list_templates(method.name) {
            if tried.insert((template.clone(), format!("{:?}", method.declaration.fork_route))) {
                fork.measure_lists_at_limits(method.name, &template);
            }
        }
    }
    for (method, template) in EXTRA_LIST_TEMPLATES {
        fork.measure_lists_at_limits(method, template);
    }
    assert_no_failures(&fork.failures);

    // These lists are indeed the longest that pass.
    for (weights, template) in [
        (TYPED_WEIGHTS, r#"[{},"latest",{"unknown":[LIST]}]"#),
        (TYPED_WEIGHTS, r#"[{},"0x0",{"unknown":[LIST]}]"#),
        (FREE_FORM_WEIGHTS, r#"[{},"latest",{"tracerConfig":[LIST]}]"#),
    ] {
        let list = longest_admitted_list(COSTLIEST_ITEM, weights);
        let mut call =
            |list: &str| fork.measure_call("debug_traceCall", &template.replace("LIST", list));
        assert_eq!(call(&list), "", "{template}");
        assert!(
            is_list_limit_error(&call(&format!(
                "{list},{}",
                comma_separated_copies(COSTLIEST_ITEM, 200)
            ))),
            "{template}"
        );
    }
}

#[test]
fn list_in_place_of_any_type_of_parameter_takes_bounded_memory() {
    let home = tempfile::tempdir().unwrap();
    let (_upstream, mut fork) = start_fork(home.path());
    let params = format!("[[{}]]", longest_admitted_list(COSTLIEST_ITEM, TYPED_WEIGHTS));
    let mut tried = BTreeSet::new();
    for method in declared_rpc_methods() {
        let types = method.params_type.replace("FreeFormParam<serde_json::value::Value>", "");
        assert!(!types.contains("value::Value"), "{} needs `FreeForm`", method.name);
        let first_type = types.split(',').next().unwrap().to_owned();
        let is_served = matches!(
            method.declaration.access,
            RpcMethodCredential::Public | RpcMethodCredential::TestKey
        );
        if is_served && tried.insert(first_type) {
            fork.measure_call(method.name, &params);
        }
    }
    assert_no_failures(&fork.failures);
}

#[test]
fn follower_reads_parameters_in_bounded_memory() {
    let home = tempfile::tempdir().unwrap();
    let upstream = start_node(home.path(), "dev --datadir data");
    let command_line =
        format!("node --datadir copy --genesis data/genesis.json --follow {}", upstream.url);
    let mut follower = MemoryProbe::start(home.path(), &command_line);
    follower.measure_lists_at_limits("eth_getTransactionCount", r#"["ALICE",[LIST]]"#);
    assert_no_failures(&follower.failures);
}

#[test]
fn valid_items_that_are_large_when_decoded_take_bounded_memory() {
    let home = tempfile::tempdir().unwrap();
    let mut probe = MemoryProbe::start(home.path(), "dev --datadir data");
    // One more than fills a hash table of 65,536 entries.
    let overrides = |account: &str| {
        let accounts = (1..=57_345).map(|number| format!(r#""0x1{number:039x}":{account}"#));
        format!("{{{}}}", accounts.collect::<Vec<_>>().join(","))
    };
    let empty = overrides("{}");
    let funded = overrides(r#"{"balance":"0x1"}"#);
    for (method, template, state) in [
        ("eth_call", r#"[{},"latest",STATE]"#, &empty),
        ("eth_call", r#"[{},"latest",STATE]"#, &funded),
        ("eth_estimateGas", r#"[{},"latest",STATE]"#, &funded),
        ("debug_traceCall", r#"[{},"latest",{"stateOverrides":STATE}]"#, &funded),
        ("eth_callMany", r#"[[{"transactions":[{}]}],{},STATE]"#, &funded),
        // The state root takes more for each account that changes.
        ("eth_simulateV1", r#"[{"blockStateCalls":[{"stateOverrides":STATE}]}]"#, &empty),
    ] {
        assert_eq!(probe.measure_call(method, &template.replace("STATE", state)), "", "{method}");
    }

    // Each of these fails after its items are decoded.
    let calls = comma_separated_copies("{}", RPC_SIMULATED_CALL_COUNT_MAX);
    probe.measure_call(
        "eth_callMany",
        &format!(r#"[[{{"transactions":[{calls}]}}],{{"blockNumber":"0x9"}}]"#),
    );
    let block = format!(
        r#"{{"calls":[{}]}}"#,
        comma_separated_copies("{}", RPC_SIMULATED_CALL_COUNT_MAX / 2)
    );
    probe.measure_call(
        "eth_simulateV1",
        &format!(r#"[{{"blockStateCalls":[{block},{block}]}},"0x9"]"#),
    );
    probe.measure_call(
        "anvil_reorg",
        &format!("[1,[{}]]", longest_admitted_list("[{},1]", TYPED_WEIGHTS)),
    );
    for (item, weights) in [
        (COSTLIEST_ITEM, SINGLE_VALUE_WEIGHTS),
        ("[[[0]]]", SINGLE_VALUE_WEIGHTS),
        (COSTLIEST_ITEM, TYPED_WEIGHTS),
    ] {
        let data = format!(
            r#"{{"types":{{}},"primaryType":"A","message":[{}]}}"#,
            longest_admitted_list(item, weights)
        );
        probe.measure_call("eth_signTypedData_v4", &format!(r#"["{ALICE}",{data}]"#));
        probe.measure_call("eth_signTypedData_v4", &format!(r#"["{ALICE}",{data:?}]"#));
    }
    // The shortest transaction, with a signature of 1 and 1.
    let transaction = [0xc9, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x1b, 0x01, 0x01];
    for (count, is_refused) in [(7_500, false), (100_000, true)] {
        let transactions = rlp_list(&transaction.repeat(count));
        let block =
            rlp_list(&[alloy_rlp::encode(Header::default()), transactions, vec![0xc0]].concat());
        let error =
            probe.measure_call("debug_traceBlock", &format!(r#"["{}"]"#, Bytes::from(block)));
        assert_eq!(is_list_limit_error(&error), is_refused, "{error}");
        assert!(is_refused || error.contains(&B256::ZERO.to_string()), "{error}");
    }
    assert_no_failures(&probe.failures);
}

fn rlp_list(payload: &[u8]) -> Vec<u8> {
    let mut list = Vec::new();
    alloy_rlp::Header { list: true, payload_length: payload.len() }.encode(&mut list);
    list.extend_from_slice(payload);
    list
}
