//! Development nodes and the contract that these tests share.

use crate::{
    cluster::harness::{blockraft_command, reserve_ports},
    test_node::TestNode,
};
use alloy_consensus::{SignableTransaction, TxEnvelope, TxLegacy};
use alloy_eips::Encodable2718;
use alloy_primitives::Bytes;
use alloy_signer::SignerSync;
use alloy_signer_local::PrivateKeySigner;
use blockraft_test_support::NodeProcess;
use serde_json::{Value, json};
use std::path::Path;

pub(super) const ALICE: &str = "0xf39fd6e51aad88f6f4ce6ab8827279cfffb92266";
pub(super) const ALICE_KEY: &str =
    "0xac0974bec39a17e36ba4a6b4d238ff944bacb478cbed5efcae784d7bf4f2ff80";
pub(super) const BOB: &str = "0x70997970c51812dc3a010c7d01b50e0d17dc79c8";
/// Bytecode that increments slot 0, and logs and returns its new value.
pub(super) const COUNTER_CODE: &str = "6000546001018060005560005260206000a060206000f3";

/// Starts `blockraft` with the arguments in `command_line`, with `home` as working and home
/// directory. The process is killed on drop.
pub(super) fn start_node(home: &Path, command_line: &str) -> TestNode {
    start_node_with_env(home, command_line, &[])
}

/// Starts a node like [`start_node`], with additional environment variables.
pub(super) fn start_node_with_env(
    home: &Path,
    command_line: &str,
    variables: &[(&str, &str)],
) -> TestNode {
    let port = reserve_ports(1);
    let mut command = blockraft_command(&command_line.split_whitespace().collect::<Vec<_>>());
    command.envs(variables.iter().copied());
    if command_line.starts_with("node") {
        command.args(["--rpc-addr", &format!("127.0.0.1:{port}")]);
    } else {
        command.args(["--silent", "--port", &port.to_string()]);
    }
    let process =
        NodeProcess::spawn(command.current_dir(home).env("HOME", home).env("TMPDIR", home));
    TestNode::wait_for_rpc(process, port)
}

impl TestNode {
    /// Sends a transaction from Alice as it is, and waits for its receipt.
    pub(super) fn send_and_wait(&self, request: &Value) -> Value {
        let request = merge_objects(request, &json!({ "from": ALICE }));
        self.wait_for_receipt(&self.call("eth_sendTransaction", json!([request])))
    }

    /// Deploys a contract with this runtime code and estimated gas, and returns its address.
    pub(super) fn deploy_estimated(&self, code: &str) -> Value {
        self.send_and_wait(&json!({ "data": init_code(code) }))["contractAddress"].take()
    }
}

/// Signs a transaction with a gas price that every test chain accepts, and returns its bytes.
pub(super) fn sign_legacy(key: &PrivateKeySigner, tx: TxLegacy) -> Bytes {
    let tx = TxLegacy { gas_price: 10_000_000_000, ..tx };
    let signature = key.sign_hash_sync(&tx.signature_hash()).unwrap();
    TxEnvelope::from(tx.into_signed(signature)).encoded_2718().into()
}

/// Returns init code that deploys `code` as runtime code.
pub(super) fn init_code(code: &str) -> String {
    format!("0x60{:02x}80600b6000396000f3{code}", code.len() / 2)
}

/// Returns a JSON object with the fields of both objects. Those of `second` take precedence.
pub(super) fn merge_objects(first: &Value, second: &Value) -> Value {
    let fields = [first, second].into_iter().flat_map(|object| object.as_object().unwrap().clone());
    Value::Object(fields.collect())
}

pub(super) fn hex_quantity(number: u64) -> String {
    format!("{number:#x}")
}

/// Asserts that `failures` is empty, and otherwise prints all of them.
#[track_caller]
pub(super) fn assert_no_failures(failures: &[String]) {
    let lines: Vec<String> = failures.iter().map(|it| it.chars().take(700).collect()).collect();
    assert!(lines.is_empty(), "{} failures:\n{}", lines.len(), lines.join("\n"));
}
