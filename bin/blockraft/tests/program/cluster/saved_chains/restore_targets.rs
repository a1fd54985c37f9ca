//! Restores to a block or a time, by `snapshot restore` and `devnet --restore`.

use super::{PAYEE, run, start_chain, write_anvil_state};
use crate::{
    cluster::harness::{blockraft_command, parse_quantity, reserve_ports},
    test_node::TestNode,
};
use blockraft_test_support::{NodeProcess, wait_until};
use serde_json::{Value, json};
use std::{fs, path::Path};

const RESTORE: &str = "snapshot restore chain.snap --member 1=127.0.0.1:1/127.0.0.1:2";
const EDITED: &str = "0x000000000000000000000000000000000000ed17";
/// 2100-01-01T00:00:00Z.
const FIRST_TIME: u64 = 4_102_444_800;

fn run_json(folder: &Path, line: &str) -> Value {
    serde_json::from_str(&run(folder, &format!("{line} -o json")).unwrap()).unwrap()
}

impl TestNode {
    fn balance_of(&self, account: &str) -> u64 {
        parse_quantity(&self.rpc.call("eth_getBalance", json!([account, "latest"])))
    }

    fn block_hash(&self, number: u64) -> Value {
        self.block(&format!("{number:#x}"))["hash"].clone()
    }
}

/// Saves `chain.snap` with 12 blocks, 100 seconds apart, and a pooled transaction. Each block has
/// one payment, and follows an edit that gives [`EDITED`] its number. Returns the running chain.
fn save_chain(folder: &Path, flags: &str) -> (TestNode, Vec<Value>) {
    let line = format!("dev --datadir chain {flags}");
    let mut chain = start_chain(folder, &line);
    let mut payments = Vec::new();
    for number in 1..=12_u64 {
        chain.rpc.call("anvil_setBalance", json!([EDITED, format!("{number:#x}")]));
        chain.rpc.call("evm_setNextBlockTimestamp", json!([FIRST_TIME + 100 * number]));
        payments.push(chain.pay());
        if number == 9 {
            run(folder, "settings set --datadir chain --min-priority-fee 7").unwrap();
        }
        // A node writes its state when it stops, and prunes what an earlier write has left.
        if [6, 8].contains(&number) {
            chain.stop();
            chain = start_chain(folder, &line);
        }
    }

    chain.rpc.call("evm_increaseTime", json!([1_000_000]));
    chain.rpc.call("evm_setAutomine", json!([false]));
    let from = &chain.rpc.call("eth_accounts", json!([]))[0];
    let pooled = json!({ "from": from, "to": PAYEE, "value": "0x1" });
    payments.push(chain.rpc.call("eth_sendTransaction", json!([pooled])));
    run(folder, "snapshot save chain.snap --datadir chain").unwrap();
    (chain, payments)
}

#[test]
fn devnet_continues_from_an_earlier_block_without_a_trace_of_the_later_ones() {
    let dir = tempfile::tempdir().unwrap();
    let folder = dir.path();
    let (original, payments) = save_chain(folder, "--history full");

    let line = "devnet --datadir copy --nodes 2 --restore chain.snap --to-block 5";
    let copy = start_chain(folder, line);
    assert_eq!(copy.block("latest")["hash"], original.block_hash(5));
    assert_eq!(copy.balance_of(PAYEE), 5);
    assert_eq!(copy.balance_of(EDITED), 5);
    assert_eq!(copy.rpc.call("txpool_status", json!([]))["pending"], "0x0");
    for hash in &payments[5..] {
        assert_eq!(copy.rpc.call("eth_getTransactionByHash", json!([hash])), Value::Null);
    }

    let file = fs::read_dir(folder.join("copy/node-1/evidence")).unwrap().next().unwrap().unwrap();
    // The later payments offer the lower fees of their own blocks.
    copy.rpc.call("anvil_setNextBlockBaseFeePerGas", json!(["0x1"]));
    let mut resent = Vec::new();
    for raw in fs::read_to_string(file.path()).unwrap().lines() {
        resent.push(copy.rpc.call("eth_sendRawTransaction", json!([raw])));
    }
    assert_eq!(resent, payments[5..]);
    copy.rpc.call("evm_mine", json!([]));
    assert_eq!(copy.balance_of(PAYEE), 13);
    let time = parse_quantity(&copy.block("latest")["timestamp"]);
    assert!((FIRST_TIME + 500..FIRST_TIME + 1200).contains(&time), "{time}");
    copy.stop();

    let copy = start_chain(folder, line);
    assert_eq!(copy.balance_of(PAYEE), 13);
    assert_eq!(run_json(folder, "snapshot save copy.snap --datadir copy")["block"], 6);
}

#[test]
fn restore_below_the_history_executes_the_blocks_with_their_edits() {
    let dir = tempfile::tempdir().unwrap();
    let folder = dir.path();
    let (original, _) = save_chain(folder, "--history 2");

    let preview =
        run_json(folder, "snapshot verify chain.snap --to-time 2100-01-01T01:07:00+01:00");
    let block = original.block("0x4");
    let expected = json!({
        "block": 4,
        "blockHash": block["hash"],
        "stateRoot": block["stateRoot"],
        "blockTime": FIRST_TIME + 400,
        "droppedBlocks": 8,
        "droppedTransactions": 8,
        "droppedPoolTransactions": 1,
        "droppedSettings": [{ "fromBlock": 10, "minPriorityFee": 7 }],
        "needsExecution": true,
    });
    assert_eq!(preview["target"], expected);
    assert_eq!(preview["earliestBlock"], 0);
    assert_eq!(preview["settings"]["minPriorityFee"], 0);

    let line = format!("{RESTORE} --datadir restored --to-time {}", FIRST_TIME + 400);
    for was_complete in [false, true] {
        let report = run_json(folder, &line);
        assert_eq!(report["wasComplete"], was_complete);
        for key in ["blockHash", "stateRoot", "droppedBlocks", "droppedPoolTransactions"] {
            assert_eq!(report[key], expected[key], "{key}");
        }
        let file = folder.join(report["droppedTransactionsFile"].as_str().unwrap());
        assert_eq!(fs::read_to_string(file).unwrap().lines().count(), 9);
    }
    for other in [" --to-block 5", ""] {
        let error = run(folder, &format!("{RESTORE} --datadir restored{other}")).unwrap_err();
        assert!(error.contains("already contains a chain"), "{error}");
    }

    let port = reserve_ports(2);
    let [rpc, raft] = [port, port + 1].map(|port| format!("127.0.0.1:{port}"));
    let mut node = blockraft_command(&["node", "--datadir", "restored", "--development"]);
    node.args(["--rpc-addr", &rpc, "--raft-addr", &raft]).current_dir(folder);
    let restored = TestNode::wait_for_rpc(NodeProcess::spawn(&mut node), port);
    wait_until("a new block", || restored.rpc.try_call("evm_mine", json!([])).ok());
    assert_eq!(restored.block_hash(4), block["hash"]);
    assert_eq!(restored.balance_of(EDITED), 4);
    assert_eq!(restored.balances(), [0, 1, 2, 3, 4].map(Some));
}

#[test]
fn target_that_a_backup_does_not_reach_is_refused_before_anything_is_left() {
    let dir = tempfile::tempdir().unwrap();
    let folder = dir.path();
    write_anvil_state(folder);
    let chain = start_chain(folder, "dev --datadir chain --load-state state.json");
    chain.pay();
    run(folder, "snapshot save chain.snap --datadir chain").unwrap();

    for (target, expected) in [
        ("--to-block 5", "the backup ends at block 4"),
        ("--to-time 2200-01-01T00:00:00Z", "give --to-block 4"),
        ("--to-block 2", "choose block 3 or a later one"),
        ("--to-time 2027-01-10T02:20:44", "the time has no zone"),
    ] {
        for command in [RESTORE, "devnet --port 0 --restore chain.snap"] {
            let error = run(folder, &format!("{command} --datadir copy {target}")).unwrap_err();
            assert!(error.contains(expected), "{command} {target}: {error}");
            assert!(!folder.join("copy/node-1").exists() && !folder.join("copy/log").exists());
        }
    }
    assert!(run(folder, "devnet --port 0 --to-block 1").unwrap_err().contains("--restore"));

    let copy = start_chain(folder, "devnet --datadir copy --restore chain.snap --to-block 3");
    assert_eq!(copy.balance_of(PAYEE), 3);
}
