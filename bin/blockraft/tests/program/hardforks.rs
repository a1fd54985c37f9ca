//! Tests that defaults and tools work on every hardfork that `--hardfork` offers, or name the
//! hardfork that they need.

use crate::{
    cluster::harness::{Devnet, blockraft_command},
    test_node::TestNode,
};
use alloy_primitives::{Address, U64, U256};
use blockraft_primitives::Hardfork;
use blockraft_test_support::{NodeProcess, RpcClient, reserve_ports, wait_until};
use serde::Deserialize;
use serde_json::{Value, json};
use std::process::Output;

/// The oldest hardfork on which the contracts of the generated workload run.
const WORKLOAD_HARDFORK_MIN: Hardfork = Hardfork::Shanghai;

fn start_node(command: &str, hardfork: Hardfork) -> TestNode {
    start_node_with_flags(&[command, "--hardfork", hardfork.name()])
}

/// Starts `dev` or `anvil`, and names it by its command line.
fn start_node_with_flags(flags: &[&str]) -> TestNode {
    let port = reserve_ports(1);
    let mut command = blockraft_command(flags);
    command.args(["--silent", "--port", &port.to_string()]);
    TestNode::wait_for_rpc(NodeProcess::spawn_graceful(&mut command), port)
        .with_name(flags.join(" "))
}

impl TestNode {
    /// Sends a transaction without gas and fees, and checks that it succeeds.
    fn check_default_gas_and_fees(&self, mut request: Value) {
        request["from"] = self.call("eth_accounts", json!([]))[0].take();
        let hash = self.try_call("eth_sendTransaction", json!([request]));
        let hash = hash.unwrap_or_else(|error| panic!("{}: {request}: {error}", self.name));
        let receipt = wait_until("the receipt", || {
            Some(self.call("eth_getTransactionReceipt", json!([hash]))).filter(Value::is_object)
        });
        assert_ne!(receipt["status"], "0x0", "{}: {request}", self.name);
    }

    /// Checks that the only transaction of the head gives every percentile its tip.
    fn check_fee_history(&self) {
        let number = |value: &Value| Option::<U64>::deserialize(value).unwrap().unwrap_or_default();
        let history = self.call("eth_feeHistory", json!(["0x1", "latest", [0, 100]]));
        let receipts = self.call("eth_getBlockReceipts", json!(["latest"]));
        let tip = number(&receipts[0]["effectiveGasPrice"]) - number(&history["baseFeePerGas"][0]);
        assert_eq!(history["reward"], json!([[tip, tip]]), "{}", self.name);
    }

    /// Waits until the pool is empty, and checks that no transaction has failed.
    fn check_receipts(&self) {
        wait_until("an empty pool", || {
            (self.call("txpool_status", json!([]))["pending"] == "0x0").then_some(())
        });
        let head = U64::deserialize(self.call("eth_blockNumber", json!([]))).unwrap();
        for number in 1..=head.to::<u64>() {
            let receipts = self.call("eth_getBlockReceipts", json!([U64::from(number)]));
            for receipt in receipts.as_array().unwrap() {
                assert_eq!(receipt["status"], "0x1", "{}: {receipt}", self.name);
            }
        }
    }
}

/// Checks that a command has succeeded, or has named the hardfork that it needs.
fn check_success_or_hardfork_error(hardfork: Hardfork, output: &Output) {
    assert_eq!(
        output.status.success(),
        hardfork >= WORKLOAD_HARDFORK_MIN,
        "{hardfork}: {output:?}"
    );
    let names_hardfork = String::from_utf8_lossy(&output.stderr).contains("needs Shanghai");
    assert_eq!(names_hardfork, hardfork < WORKLOAD_HARDFORK_MIN, "{hardfork}: {output:?}");
}

/// Returns the hardforks that `dev`, `devnet`, `genesis` and `replay` offer.
fn dev_hardforks() -> impl Iterator<Item = Hardfork> {
    Hardfork::all_non_optional().filter(|hardfork| *hardfork >= Hardfork::Paris)
}

#[test]
fn default_gas_and_fees_work_on_every_hardfork() {
    let anvil_cases = Hardfork::all().map(|hardfork| ("anvil", hardfork));
    for (command, hardfork) in dev_hardforks().map(|hardfork| ("dev", hardfork)).chain(anvil_cases)
    {
        let node = start_node(command, hardfork);
        node.check_default_gas_and_fees(
            json!({ "to": Address::repeat_byte(0x51), "value": "0x1" }),
        );
        // Stores a slot, and returns 256 bytes of code.
        node.check_default_gas_and_fees(json!({ "data": "0x60016000556101006000f3" }));
        node.check_fee_history();
    }
}

#[test]
fn load_works_on_every_hardfork_or_names_the_one_it_needs() {
    // anvil has smaller blocks, and hardforks without EIP-1559.
    let anvil_cases = [Hardfork::Frontier, Hardfork::NEWEST].map(|hardfork| ("anvil", hardfork));
    for (command, hardfork) in dev_hardforks().map(|hardfork| ("dev", hardfork)).chain(anvil_cases)
    {
        let node = start_node(command, hardfork);
        let url = format!("http://127.0.0.1:{}", node.port);
        let mut load = blockraft_command(&["load", "--rpc", &url, "--tps", "40", "--seconds", "1"]);
        check_success_or_hardfork_error(hardfork, &load.output().unwrap());
        node.check_receipts();
    }
}

#[test]
fn devnet_load_works_on_the_newest_hardfork() {
    let folder = tempfile::tempdir().unwrap();
    let flags = ["--load", "20", "--hardfork", Hardfork::NEWEST.name()];
    let devnet = Devnet::start(folder.path(), &flags);
    let client = RpcClient::new(&devnet.nodes[0].url);
    let mut next = 1_u64;
    // A swap is the only transaction with three logs, and follows the whole set-up.
    wait_until("a swap", || {
        let receipts = client.try_call("eth_getBlockReceipts", json!([U64::from(next)])).ok()?;
        let receipts = receipts.as_array()?;
        next += 1;
        assert!(receipts.iter().all(|receipt| receipt["status"] == "0x1"), "{receipts:?}");
        receipts.iter().any(|receipt| !receipt["logs"][2].is_null()).then_some(())
    });
}

#[test]
fn generated_replay_works_on_every_hardfork_or_names_the_one_it_needs() {
    for hardfork in dev_hardforks() {
        let folder = tempfile::tempdir().unwrap();
        let flags = ["replay", "--repeats", "1", "--generate", "1", "--hardfork", hardfork.name()];
        check_success_or_hardfork_error(
            hardfork,
            &blockraft_command(&flags).arg("--pack").arg(folder.path()).output().unwrap(),
        );
        if hardfork == Hardfork::NEWEST {
            let saved =
                blockraft_command(&["replay", "--repeats", "1"]).arg(folder.path()).output();
            check_success_or_hardfork_error(hardfork, &saved.unwrap());
        }
    }
}

#[test]
fn fork_continues_the_slots_and_the_blob_limits_of_its_upstream() {
    let upstream = start_node("dev", Hardfork::Amsterdam);
    upstream.call("anvil_mine", json!([5]));
    let url = format!("http://127.0.0.1:{}", upstream.port);
    for flags in [&["dev"][..], &["anvil", "--no-storage-caching"]] {
        let fork = start_node_with_flags(&[flags, &["--fork-url", &url]].concat());
        for expected in [5_u64, 6] {
            // Returns the result of SLOTNUM.
            let slot = fork.call("eth_call", json!([{ "data": "0x4b5f5260205ff3" }, "latest"]));
            assert_eq!(U256::deserialize(slot).unwrap(), U256::from(expected), "{}", fork.name);
            fork.call("evm_mine", json!([]));
        }
        let config = fork.call("eth_config", json!([]));
        assert_eq!(config["current"]["blobSchedule"]["max"], 21, "{}", fork.name);
    }
}
