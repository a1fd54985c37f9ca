//! Tests the errors of failing RPC requests, in geth's and in anvil's dialect.

use crate::cluster::harness::blockraft_command;
use blockraft_test_support::{NodeProcess, RpcClient, reserve_ports};
use serde_json::{Value, json};
use std::path::Path;

const SENDER: &str = "0xf39fd6e51aad88f6f4ce6ab8827279cfffb92266";
const KEYLESS_ACCOUNT: &str = "0x00000000000000000000000000000000000000aa";

/// A failing request: its method, its parameters, the prefix of geth's error, and anvil's whole
/// error. Errors have the form "code message".
type RpcErrorCase = (&'static str, Value, &'static str, &'static str);

/// Starts a node whose sender has used nonce 0, and has nonce 1 in the pool.
fn start_node_with_pending_transaction(
    folder: &Path,
    command: &[&str],
) -> (NodeProcess, RpcClient) {
    let port = reserve_ports(1);
    let mut command = blockraft_command(command);
    command.args(["--port", &port.to_string()]).current_dir(folder).env("TMPDIR", folder);
    let mut node = NodeProcess::spawn(&mut command);
    let client = node.wait_for_rpc(port);
    client.call("evm_setIntervalMining", json!([0]));
    client.call("eth_sendTransaction", transfer_params_with("nonce", "0x0"));
    client.call("evm_mine", json!([]));
    client.call("eth_sendTransaction", transfer_params_with("nonce", "0x1"));
    (node, client)
}

/// Returns the parameters of a transfer with one field replaced.
fn transfer_params_with(field: &str, value: &str) -> Value {
    let mut request = json!({ "from": SENDER, "to": KEYLESS_ACCOUNT, "gas": "0x5208" });
    request["gasPrice"] = json!("0x1000000000");
    request[field] = json!(value);
    json!([request])
}

fn error_code_and_message(client: &RpcClient, method: &str, params: &Value) -> String {
    let response = client.call_raw(method, params.clone()).unwrap();
    let message = response["error"]["message"].as_str().unwrap_or_else(|| panic!("{response}"));
    format!("{} {message}", response["error"]["code"])
}

fn rpc_error_cases() -> Vec<RpcErrorCase> {
    const SEND: &str = "eth_sendTransaction";
    const FUNDS: &str = "-32003 Insufficient funds for gas * price + value";
    let code = |code: &str| json!([{ "data": code, "gas": "0x11000" }]);
    let costly = || transfer_params_with("value", "0xffffffffffffffffffffffffffff");
    let rival = |nonce| {
        let mut params = transfer_params_with("nonce", nonce);
        params[0]["value"] = json!("0x1");
        params
    };
    let unknown_block = json!([SENDER, { "blockHash": format!("0x{:064}", 1) }]);
    let simulation = json!([{ "blockStateCalls": [{ "calls": costly() }] }]);
    vec![
        (SEND, costly(), "-32000 insufficient funds for gas", FUNDS),
        ("eth_call", costly(), "-32000 err: insufficient funds", FUNDS),
        ("eth_estimateGas", costly(), "-32000 insufficient funds for transfer", FUNDS),
        ("debug_traceCall", costly(), "-32000 tracing failed: insufficient funds", FUNDS),
        ("eth_simulateV1", simulation, "-38014 err: insufficient funds", FUNDS),
        (SEND, rival("0x0"), "-32000 nonce too low", "-32003 nonce too low"),
        (SEND, rival("0x1"), "-32000 replacement", "-32003 replacement transaction underpriced"),
        (
            SEND,
            transfer_params_with("from", KEYLESS_ACCOUNT),
            "-32000 unknown account",
            "-32602 No Signer available",
        ),
        (
            SEND,
            transfer_params_with("gas", "0x1"),
            "-32000 intrinsic gas too low: gas 1",
            "-32000 intrinsic gas too low",
        ),
        (
            "eth_call",
            transfer_params_with("gas", "0x1"),
            "-32000 err: intrinsic gas too low: have 1",
            "-32000 intrinsic gas too high -- CallGasCostMoreThanGasLimit",
        ),
        (
            "eth_sendRawTransaction",
            json!(["0x02c0"]),
            "-32000 rlp: ",
            "-32602 Failed to decode transaction",
        ),
        (
            "eth_getBalance",
            unknown_block,
            "-32000 header for hash not found",
            "-32001 Resource not found",
        ),
        ("eth_call", code("0x5b600056"), "-32000 out of gas", "-32603 EVM error OutOfGas"),
        ("eth_call", code("0xfe"), "-32000 invalid opcode", "-32603 EVM error InvalidFEOpcode"),
        (
            "eth_estimateGas",
            code("0x600056"),
            "-32000 invalid jump",
            "-32603 EVM error InvalidJump",
        ),
        (
            "eth_call",
            code("0x60aa60005360046000fd"),
            "3 execution reverted",
            "3 execution reverted: custom error 0xaa000000",
        ),
        (
            "evm_mine",
            json!([1]),
            "-32602 timestamp 1 is lower",
            "-32602 Timestamp error: 1 is lower than previous block's timestamp",
        ),
    ]
}

#[test]
fn rpc_errors_state_their_cause_in_both_geth_and_anvil_compatible_modes() {
    let dir = tempfile::tempdir().unwrap();
    let (_dev, geth) =
        start_node_with_pending_transaction(dir.path(), &["dev", "--datadir", "data"]);
    let (_anvil, anvil) = start_node_with_pending_transaction(dir.path(), &["anvil"]);
    for (method, params, geth_start, anvil_error) in rpc_error_cases() {
        let geth_error = error_code_and_message(&geth, method, &params);
        assert!(geth_error.starts_with(geth_start), "{method} {params}: {geth_error}");
        assert_eq!(
            error_code_and_message(&anvil, method, &params),
            anvil_error,
            "{method} {params}"
        );
    }
}

#[test]
fn rpc_error_keeps_its_kind_when_its_message_quotes_a_different_error() {
    let dir = tempfile::tempdir().unwrap();
    let (_anvil, anvil) = start_node_with_pending_transaction(dir.path(), &["anvil"]);
    let tracer = "{ fault() {}, result() { throw 'my counter ran out of gas' } }";
    let params =
        json!([{ "to": KEYLESS_ACCOUNT }, "latest", { "tracer": tracer, "timeout": "30s" }]);
    let error = error_code_and_message(&anvil, "debug_traceCall", &params);
    assert!(error.starts_with("-32000 my counter ran out of gas"), "{error}");
}
