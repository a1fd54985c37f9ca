//! Tests of `blockraft anvil`: flags, test methods, JavaScript tracers and saved state.

mod cached_reads;
mod defaults;
mod dialect;
mod flags;
mod test_methods;

use super::harness::rpc_call;
use crate::{
    cluster::harness::{
        blockraft_command, http_client, parse_quantity, reserve_ports, run_on_datadir,
    },
    test_node::TestNode,
};
use alloy_primitives::hex;
use blockraft_test_support::NodeProcess;
use jsonrpsee::core::ClientError;
use serde_json::{Value, json};
use std::{process::Command, time::Duration};

fn start_anvil(flags: &[&str]) -> TestNode {
    start_command("anvil", flags)
}

fn start_command(command: &str, flags: &[&str]) -> TestNode {
    spawn_node(blockraft_command(&[command]).args(flags))
}

/// Starts `anvil`, `dev` or a `devnet` of one member, which is killed on drop.
fn spawn_node(command: &mut Command) -> TestNode {
    let port = reserve_ports(1);
    // A devnet's default Raft port, 100 above its RPC port, may belong to another test.
    if command.get_args().any(|word| word == "devnet") {
        command.args(["--raft-port", &reserve_ports(1).to_string()]);
    }

    let process = NodeProcess::spawn(command.args(["-o", "json", "--port", &port.to_string()]));
    TestNode::wait_for_banner(process, port)
}

impl TestNode {
    /// Returns the number and timestamp of the latest block.
    async fn head_number_and_timestamp(&self) -> (u64, u64) {
        let block = self.request("eth_getBlockByNumber", json!(["latest", false])).await;
        (parse_quantity(&block["number"]), parse_quantity(&block["timestamp"]))
    }
}

/// A Unix timestamp in the past.
const PAST_TIMESTAMP: u64 = 1_000_000_000;
/// A Unix timestamp in the future.
const FUTURE_TIMESTAMP: u64 = 9_000_000_000;
/// A time span in seconds that is longer than any test runs.
const TIME_MARGIN_SECS: u64 = 600;
/// An account whose private key the node does not have.
const KEYLESS_ACCOUNT: &str = "0x00000000000000000000000000000000000a11ce";

/// Bytecode that stores 7 in slot 1, then reads it.
const STORE_AND_LOAD_CODE: &str = "0x6007600155600154";

#[tokio::test(flavor = "multi_thread")]
async fn javascript_tracers_run_within_resource_limits() {
    let node = start_anvil(&[]);
    let [from, to] = [0, 1].map(|index| node.banner["available_accounts"][index].clone());
    let contract = "0x00000000000000000000000000000000000c0de5";
    node.request("anvil_setCode", json!([contract, STORE_AND_LOAD_CODE])).await;
    let sent = json!([{ "from": from, "to": contract, "value": "0x5" }]);
    let hash = node.request("eth_sendTransaction", sent).await;
    let trace = async |tracer: &str| {
        node.try_request("debug_traceTransaction", json!([hash, { "tracer": tracer }])).await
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
    // Tracing still works after these failures.
    assert_eq!(trace(steps).await.unwrap(), expected);
    let transfer = json!([{ "from": from, "to": to, "value": "0x1" }]);
    node.request("eth_sendTransaction", transfer).await;
    node.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn failing_tracer_script_affects_only_its_own_transaction() {
    let node = start_anvil(&["--no-mining"]);
    let from = node.request("eth_accounts", json!([])).await[0].clone();
    for _ in 0..3 {
        node.request("eth_sendTransaction", json!([{ "from": from, "to": KEYLESS_ACCOUNT }])).await;
    }
    node.request("evm_mine", json!([])).await;
    let trace = async |body: &str, timeout: &str| {
        let tracer = format!("{{ fault() {{}}, result(ctx) {{ {body} }} }}");
        node.try_request(
            "debug_traceBlockByNumber",
            json!(["latest", { "tracer": tracer, "timeout": timeout }]),
        )
        .await
    };
    let traces =
        trace("while (ctx.txIndex == 0); if (ctx.txIndex == 1) throw 'no'; return 7", "4s")
            .await
            .unwrap();
    assert_eq!(traces[0]["error"], "execution timeout");
    assert_eq!(traces[1]["error"], "no    in server-side tracer function 'result'");
    assert_eq!(traces[2]["result"], 7);
    let error = trace("return 'a'.repeat(27e6)", "1m").await.unwrap_err().to_string();
    assert!(error.contains("response too large"), "{error}");
    node.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn anvil_resumes_from_a_saved_state() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("state.json");
    let flags = ["--state", file.to_str().unwrap(), "--chain-id", "77", "--accounts", "2"];
    let address = "0x00000000000000000000000000000000000c0de5";
    let node = start_anvil(&flags);
    assert_eq!(node.request("eth_chainId", json!([])).await, "0x4d");
    node.request("anvil_setBalance", json!([address, "0x1234"])).await;
    node.request("anvil_setCode", json!([address, STORE_AND_LOAD_CODE])).await;
    node.request("anvil_mine", json!([40])).await;
    node.request("evm_mine", json!([FUTURE_TIMESTAMP])).await;
    node.stop();

    let node = start_anvil(&[&flags[..], &["--block-time", "3600"]].concat());
    assert_eq!(node.head_number_and_timestamp().await, (41, FUTURE_TIMESTAMP));
    assert_eq!(node.request("anvil_getIntervalMining", json!([])).await, 3600);
    // The files of older releases of anvil have hexadecimal heights, or no block.
    let block = json!({ "number": "0x2b", "timestamp": FUTURE_TIMESTAMP + TIME_MARGIN_SECS });
    for state in [
        json!({ "accounts": {}, "block": block, "best_block_number": "0x2b" }),
        json!({ "accounts": {} }),
    ] {
        node.request("anvil_loadState", json!([hex::encode_prefixed(state.to_string())])).await;
        assert_eq!(
            node.head_number_and_timestamp().await,
            (43, FUTURE_TIMESTAMP + TIME_MARGIN_SECS),
            "{state}"
        );
    }
    assert_eq!(node.request("eth_getBalance", json!([address, "latest"])).await, "0x1234");
    assert_eq!(node.request("eth_getCode", json!([address, "latest"])).await, STORE_AND_LOAD_CODE);
    node.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn witness_includes_blockhash_headers_and_is_unavailable_after_state_edits() {
    let node = start_anvil(&[]);
    let contract = "0x00000000000000000000000000000000000c0de5";
    // Stores the hash of block 2.
    let code = "0x6002405f55";
    node.request("anvil_setCode", json!([contract, code])).await;
    node.request("anvil_mine", json!([4])).await;
    node.request("eth_sendTransaction", json!([{ "to": contract }])).await;
    let witness = node.request("debug_executionWitness", json!(["latest"])).await;
    let mut headers = Vec::new();
    for number in ["0x2", "0x3", "0x4"] {
        headers.push(node.request("debug_getRawHeader", json!([number])).await);
    }
    assert_eq!(witness["headers"], json!(headers));
    assert!(witness["codes"].as_array().unwrap().contains(&json!(code)));
    let error = node.try_request("debug_executionWitness", json!(["0x1"])).await.unwrap_err();
    assert!(error.to_string().contains("has no witness, because test methods"), "{error}");
    node.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn send_transaction_sync_returns_the_receipt_or_times_out() {
    let node = start_anvil(&["--block-time", "0.1"]);
    let transfer = json!({ "to": node.banner["available_accounts"][1], "value": "0x1" });
    let receipt = node.request("eth_sendTransactionSync", json!([transfer, 10_000])).await;
    let stored =
        node.request("eth_getTransactionReceipt", json!([receipt["transactionHash"]])).await;
    assert_eq!((&receipt["status"], &receipt), (&json!("0x1"), &stored));
    node.request("evm_setIntervalMining", json!([0])).await;
    assert_eq!(node.request("anvil_getAutomine", json!([])).await, false);
    let error =
        node.try_request("eth_sendTransactionSync", json!([transfer, 20])).await.unwrap_err();
    assert!(error.to_string().contains("not included within 20 ms"), "{error}");
    node.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn anvil_mines_exactly_the_requested_blocks() {
    let node = start_anvil(&[]);
    let mut height = 0;
    for count in (1..=4).cycle().take(200).chain([300, 1]) {
        node.request("hardhat_mine", json!([count])).await;
        height += count;
        assert_eq!(node.request("eth_blockNumber", json!([])).await, format!("{height:#x}"));
    }
    node.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn modified_accounts_exclude_accounts_that_were_only_called() {
    let node = start_anvil(&["--hardfork", "shanghai"]);
    let accounts = node.request("eth_accounts", json!([])).await;
    for to in [&accounts[1], &json!("0x00000000000000000000000000000000000c0de5")] {
        node.request("eth_sendTransaction", json!([{ "to": to, "maxPriorityFeePerGas": "0x1" }]))
            .await;
    }
    let expected = json!([node.request("eth_coinbase", json!([])).await, accounts[0]]);
    for blocks in [json!([1]), json!([0, 2]), json!(["0x2", null])] {
        assert_eq!(node.request("debug_getModifiedAccountsByNumber", blocks).await, expected);
    }
    node.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn dev_node_rejects_a_rollback_below_retained_history() {
    let dir = tempfile::tempdir().unwrap();
    let datadir = ["--datadir", dir.path().to_str().unwrap()];
    let refuses = async |node: &TestNode, method: &str, params: Value| {
        let error = node.try_request(method, params).await.unwrap_err().to_string();
        assert!(error.contains("history begins at block 90"), "{method}: {error}");
    };
    let node = start_command("dev", &[&datadir[..], &["--history", "10"]].concat());
    let snapshot = node.request("evm_snapshot", json!([])).await;
    node.request("anvil_mine", json!([100])).await;
    // A dump writes all blocks to the disk, which prunes the state.
    node.request("anvil_dumpState", json!([])).await;
    refuses(&node, "evm_revert", json!([snapshot])).await;
    refuses(&node, "anvil_reorg", json!([11, []])).await;
    node.request("anvil_rollback", json!([10])).await;
    refuses(&node, "anvil_rollback", json!([1])).await;
    node.stop();

    let node = start_command("dev", &datadir);
    refuses(&node, "anvil_reset", json!([])).await;
    node.request("evm_mine", json!([])).await;
    assert_eq!(node.head_number_and_timestamp().await.0, 91);
    node.stop();
    let error = run_on_datadir(dir.path(), &["devnet", "--port", "0"]).unwrap_err();
    assert!(error.contains("was created by `blockraft dev`"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn anvil_accepts_the_full_block_gas_limit_at_any_gas_price() {
    for (flags, gas) in [(&[][..], 30_000_000_u64), (&["--disable-block-gas-limit"], 5_000_000_000)]
    {
        let node = start_anvil(flags);
        let gas = format!("{gas:#x}");
        let price = format!("{:#x}", 100_000_000_000_u64);
        let transfer = json!([{ "to": KEYLESS_ACCOUNT, "gas": gas, "gasPrice": price }]);
        assert_eq!(node.request("eth_sendTransactionSync", transfer).await["status"], "0x1");
        node.stop();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn anvil_reset_preserves_startup_flags_and_clock() {
    let node = start_anvil(&[
        "--no-mining",
        "--auto-impersonate",
        "--timestamp",
        &PAST_TIMESTAMP.to_string(),
    ]);
    for reset in ["anvil_reset", "hardhat_reset", "anvil_reset"] {
        assert_eq!(node.request("eth_getBalance", json!([KEYLESS_ACCOUNT, "latest"])).await, "0x0");
        node.request("anvil_setBalance", json!([KEYLESS_ACCOUNT, "0xde0b6b3a7640000"])).await;
        node.request(
            "eth_sendTransaction",
            json!([{ "from": KEYLESS_ACCOUNT, "to": KEYLESS_ACCOUNT }]),
        )
        .await;
        assert_eq!(node.head_number_and_timestamp().await, (0, PAST_TIMESTAMP));
        node.request("evm_increaseTime", json!([TIME_MARGIN_SECS])).await;
        node.request("evm_mine", json!([])).await;
        let (_, time) = node.head_number_and_timestamp().await;
        assert!(
            (PAST_TIMESTAMP + TIME_MARGIN_SECS..PAST_TIMESTAMP + 2 * TIME_MARGIN_SECS)
                .contains(&time),
            "{time}"
        );
        node.request(reset, json!([])).await;
    }
    node.request("evm_setIntervalMining", json!([900])).await;
    for reset in ["anvil_reset", "hardhat_reset"] {
        node.request(reset, json!([])).await;
        assert_eq!(node.request("anvil_getIntervalMining", json!([])).await, 900, "{reset}");
    }
    node.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn interval_mining_continues_from_the_configured_timestamp() {
    let node = start_anvil(&["--block-time", "0.01", "--timestamp", &PAST_TIMESTAMP.to_string()]);
    node.request("evm_mine", json!([])).await;
    let (_, time) = node.head_number_and_timestamp().await;
    assert!((PAST_TIMESTAMP..PAST_TIMESTAMP + TIME_MARGIN_SECS).contains(&time), "{time}");
    node.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn anvil_reorg_replaces_blocks_and_node_info_reports_the_new_head() {
    let node = start_anvil(&[]);
    let block = async |tag: &str| node.request("eth_getBlockByNumber", json!([tag, false])).await;
    node.request("anvil_mine", json!([3])).await;
    let first = block("0x1").await;
    let second = block("0x2").await;
    assert_eq!(node.request("evm_setBlockGasLimit", json!(["0x100000"])).await, true);
    let transfer = json!({ "from": node.banner["available_accounts"][0], "to": KEYLESS_ACCOUNT });
    node.request("anvil_reorg", json!([{ "depth": 2, "txBlockPairs": [[transfer, 1]] }])).await;
    assert_eq!(block("0x1").await, first);
    assert_ne!(block("0x2").await["hash"], second["hash"]);
    let head = block("latest").await;
    let fields = json!([head["number"], head["gasUsed"], head["gasLimit"]]);
    assert_eq!(fields, json!(["0x3", "0x5208", "0x100000"]));
    assert_eq!(node.request("anvil_getAutomine", json!([])).await, true);

    let info = node.request("anvil_nodeInfo", json!([])).await;
    let fields = json!([
        info["currentBlockHash"],
        info["environment"]["gasLimit"],
        info["transactionOrder"]
    ]);
    assert_eq!(fields, json!([head["hash"], "0x100000", "fees"]));
    node.request("evm_snapshot", json!([])).await;
    let metadata = node.request("hardhat_metadata", json!([])).await;
    let fields = json!([metadata["chainId"], metadata["latestBlockHash"], metadata["snapshots"]]);
    assert_eq!(fields, json!([31337, head["hash"], { "0x0": [3, head["hash"]] }]));
    node.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn transactions_are_ordered_by_fee_cap_unless_fifo_is_set() {
    // Sender and fee cap in gwei. The first sender's second transaction cannot overtake its first.
    let sent = [(0, 1), (0, 9), (1, 5), (2, 7), (3, 5)];
    for (flags, order) in [(&[][..], [3, 2, 4, 0, 1]), (&["--order", "fifo"], [0, 1, 2, 3, 4])] {
        let node = start_anvil(&[&["--no-mining"], flags].concat());
        let accounts = node.request("eth_accounts", json!([])).await;
        let mut hashes = Vec::new();
        for (sender, gwei) in sent {
            let cap = format!("{:#x}", gwei * 1_000_000_000_u64);
            let tx =
                json!({ "from": accounts[sender], "to": KEYLESS_ACCOUNT, "maxFeePerGas": cap });
            hashes.push(node.request("eth_sendTransaction", json!([tx])).await);
        }
        node.request("evm_mine", json!([])).await;
        let block = node.request("eth_getBlockByNumber", json!(["latest", false])).await;
        assert_eq!(block["transactions"], json!(order.map(|at: usize| &hashes[at])), "{flags:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn startup_flags_are_applied_before_the_first_response() {
    let port = reserve_ports(1);
    let flags = ["anvil", "--silent", "--no-mining", "--port", &port.to_string()];
    let _node = NodeProcess::spawn(&mut blockraft_command(&flags));
    let client = http_client(&format!("http://127.0.0.1:{port}"));
    let first = async {
        loop {
            match rpc_call(&client, "anvil_getAutomine", Vec::new()).await {
                Err(ClientError::Transport(_)) => tokio::task::yield_now().await,
                response => return response.unwrap(),
            }
        }
    };
    assert_eq!(tokio::time::timeout(Duration::from_secs(60), first).await, Ok(json!(false)));
}
