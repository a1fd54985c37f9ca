//! `blockraft anvil`: tracers in JavaScript, and states that outlive it.

use crate::harness::{blockraft, call, client, free_ports, read_json, signal, wait};
use jsonrpsee::{core::ClientError, http_client::HttpClient};
use serde_json::{Value, json};
use std::{
    process::{Child, Stdio},
    time::Duration,
};

/// A development node and its client.
struct Anvil {
    process: Child,
    client: HttpClient,
    config: Value,
}

impl Anvil {
    fn start(flags: &[&str]) -> Self {
        let port = free_ports(1).to_string();
        let mut process = blockraft(&["anvil", "-o", "json", "--port", &port])
            .args(flags)
            .stdout(Stdio::piped())
            .spawn()
            .expect("the binary starts");
        let config = read_json(&mut process);
        Self { process, client: client(&format!("http://127.0.0.1:{port}")), config }
    }

    async fn ask(&self, method: &str, params: Value) -> Value {
        self.try_ask(method, params).await.unwrap_or_else(|error| panic!("{method}: {error}"))
    }

    async fn try_ask(&self, method: &str, params: Value) -> Result<Value, ClientError> {
        let Value::Array(list) = params else { unreachable!("a list of arguments") };
        call(&self.client, method, list).await
    }

    /// Ctrl-C.
    fn stop(mut self) {
        signal(self.process.id(), "INT");
        assert!(wait(&mut self.process, Duration::from_secs(20)).success());
    }
}

impl Drop for Anvil {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Stores 7 in slot 1, then reads it.
const CODE: &str = "0x6007600155600154";

#[tokio::test(flavor = "multi_thread")]
async fn tracers_in_javascript_run_within_limits() {
    let node = Anvil::start(&[]);
    let [from, to] = [0, 1].map(|index| node.config["available_accounts"][index].clone());
    let contract = "0x00000000000000000000000000000000000c0de5";
    node.ask("anvil_setCode", json!([contract, CODE])).await;
    let sent = json!([{ "from": from, "to": contract, "value": "0x5" }]);
    let hash = node.ask("eth_sendTransaction", sent).await;
    let trace = async |tracer: &str| {
        node.try_ask("debug_traceTransaction", json!([hash, { "tracer": tracer }])).await
    };
    let steps = "{names: [], \
        step: function(log, db) { this.names.push(log.op.toString()) }, \
        fault: function(log, db) {}, \
        result: function(ctx, db) { \
            return {names: this.names, type: ctx.type, value: ctx.value.toString(10), \
                balance: db.getBalance(ctx.to).toString(10)} } }";
    let expected = json!({
        "names": ["PUSH1", "PUSH1", "SSTORE", "PUSH1", "SLOAD", "STOP"],
        "type": "CALL",
        "value": "5",
        "balance": "5",
    });
    assert_eq!(trace(steps).await.unwrap(), expected);
    let empty = "step: function() {}, fault: function() {}, result: function() ";
    let endless = trace(&format!("{{{empty} {{ while (true) {{}} }} }}")).await.unwrap_err();
    assert!(endless.to_string().contains("time"), "{endless}");
    let greedy = "{ var all = []; while (true) { all.push(new Array(1e6).fill(1)) } }";
    trace(&format!("{{{empty} {greedy} }}")).await.unwrap_err();
    // The node has lost nothing by it.
    assert_eq!(trace(steps).await.unwrap(), expected);
    let transfer = json!([{ "from": from, "to": to, "value": "0x1" }]);
    node.ask("eth_sendTransaction", transfer).await;
    node.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_saved_state_is_where_the_next_one_begins() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("state.json");
    let flags = ["--state", file.to_str().unwrap(), "--chain-id", "77", "--accounts", "2"];
    let address = "0x00000000000000000000000000000000000c0de5";
    let node = Anvil::start(&flags);
    assert_eq!(node.ask("eth_chainId", json!([])).await, "0x4d");
    node.ask("anvil_setBalance", json!([address, "0x1234"])).await;
    node.ask("anvil_setCode", json!([address, CODE])).await;
    node.ask("evm_mine", json!([])).await;
    node.stop();

    let node = Anvil::start(&flags);
    assert_eq!(node.ask("eth_getBalance", json!([address, "latest"])).await, "0x1234");
    assert_eq!(node.ask("eth_getCode", json!([address, "latest"])).await, CODE);
    node.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_witness_has_the_headers_for_blockhash_and_none_is_made_over_edited_accounts() {
    let node = Anvil::start(&[]);
    let contract = "0x00000000000000000000000000000000000c0de5";
    // Stores the hash of block 2.
    let code = "0x6002405f55";
    node.ask("anvil_setCode", json!([contract, code])).await;
    node.ask("anvil_mine", json!([4])).await;
    node.ask("eth_sendTransaction", json!([{ "to": contract }])).await;
    let witness = node.ask("debug_executionWitness", json!(["latest"])).await;
    let mut headers = Vec::new();
    for number in ["0x2", "0x3", "0x4"] {
        headers.push(node.ask("debug_getRawHeader", json!([number])).await);
    }
    assert_eq!(witness["headers"], json!(headers));
    assert!(witness["codes"].as_array().unwrap().contains(&json!(code)));
    let error = node.try_ask("debug_executionWitness", json!(["0x1"])).await.unwrap_err();
    assert!(error.to_string().contains("test methods changed accounts"), "{error}");
    node.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn send_transaction_sync_answers_with_the_receipt_or_times_out() {
    let node = Anvil::start(&["--block-time", "0.1"]);
    let transfer = json!({ "to": node.config["available_accounts"][1], "value": "0x1" });
    let receipt = node.ask("eth_sendTransactionSync", json!([transfer, 10_000])).await;
    let stored = node.ask("eth_getTransactionReceipt", json!([receipt["transactionHash"]])).await;
    assert_eq!((&receipt["status"], &receipt), (&json!("0x1"), &stored));
    node.ask("evm_setIntervalMining", json!([0])).await;
    node.ask("evm_setAutomine", json!([false])).await;
    let error = node.try_ask("eth_sendTransactionSync", json!([transfer, 20])).await.unwrap_err();
    assert!(error.to_string().contains("not included within 20 ms"), "{error}");
    node.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn exactly_the_blocks_that_are_asked_for_are_mined() {
    let node = Anvil::start(&[]);
    let mut height = 0;
    for count in (1..=4).cycle().take(200).chain([300, 1]) {
        node.ask("hardhat_mine", json!([count])).await;
        height += count;
        assert_eq!(node.ask("eth_blockNumber", json!([])).await, format!("{height:#x}"));
    }
    node.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_account_that_is_only_called_is_not_modified() {
    let node = Anvil::start(&["--hardfork", "shanghai"]);
    let accounts = node.ask("eth_accounts", json!([])).await;
    for to in [&accounts[1], &json!("0x00000000000000000000000000000000000c0de5")] {
        node.ask("eth_sendTransaction", json!([{ "to": to, "maxPriorityFeePerGas": "0x1" }])).await;
    }
    let expected = json!([node.ask("eth_coinbase", json!([])).await, accounts[0]]);
    for blocks in [json!([1]), json!([0, 2]), json!(["0x2", null])] {
        assert_eq!(node.ask("debug_getModifiedAccountsByNumber", blocks).await, expected);
    }
    node.stop();
}
