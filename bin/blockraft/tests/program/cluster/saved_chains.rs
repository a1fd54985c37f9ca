//! Tests of chains that come from anvil's state files and from the backups of devnets.

mod contract_names;
mod interruptions;
mod load_leases;
mod loaded_accounts;
mod ordinary_files;
mod restore_targets;
mod state_files;

use super::harness::{Devnet, blockraft_command, parse_quantity, reserve_ports};
use crate::test_node::TestNode;
use alloy_primitives::{Address, B256, hex};
use blockraft_test_support::{NodeProcess, RpcClient, wait_until};
use serde_json::{Value, json};
use std::{fs, path::Path};

const PAYEE: &str = "0x00000000000000000000000000000000000a11ce";
const TEST_KEY: &str = "the-key-of-this-devnet";
const PHRASE: &str = "zoo zoo zoo zoo zoo zoo zoo zoo zoo zoo zoo wrong";

/// Starts a command line of `anvil`, `dev` or `devnet` in `folder`. Its word `PHRASE` stands for
/// [`PHRASE`].
fn start_chain(folder: &Path, line: &str) -> TestNode {
    let port = reserve_ports(6);
    let mut line = format!("{line} -o json --port {port}");
    if line.starts_with("devnet") {
        line += &format!(" --raft-port {}", port + 3);
    }
    let words = line.split(' ').map(|word| if word == "PHRASE" { PHRASE } else { word });
    let mut command = blockraft_command(&words.collect::<Vec<_>>());
    let process = NodeProcess::spawn_graceful(command.current_dir(folder));
    let mut node = TestNode::wait_for_banner(process, port);

    if line.contains(TEST_KEY) {
        node.client.rpc = node.with_path(TEST_KEY);
    }
    node
}

impl TestNode {
    /// Pays 1 wei to [`PAYEE`], and returns the transaction's hash.
    fn pay(&self) -> Value {
        let from = &self.rpc.call("eth_accounts", json!([]))[0];
        let tx = json!({ "from": from, "to": PAYEE, "value": "0x1" });
        let hash = self.rpc.call("eth_sendTransaction", json!([tx]));
        wait_until("a receipt", || self.has_receipt(&hash).then_some(()));
        hash
    }

    fn has_receipt(&self, hash: &Value) -> bool {
        self.rpc.call("eth_getTransactionReceipt", json!([hash])).is_object()
    }

    /// Returns the balance of [`PAYEE`] at each of the first blocks; `None` where it is refused.
    fn balances<const COUNT: usize>(&self) -> [Option<u64>; COUNT] {
        std::array::from_fn(|block| {
            let balance =
                self.rpc.try_call("eth_getBalance", json!([PAYEE, format!("{block:#x}")]));
            let balance = balance.inspect_err(|it| assert!(it.contains("not available"), "{it}"));
            balance.ok().as_ref().map(parse_quantity)
        })
    }

    /// Asserts that blocks 1 to 3 are those of [`write_anvil_state`], without states.
    fn assert_loaded(&self, hashes: &[Value]) {
        assert_eq!(self.balances(), [Some(0), None, None, Some(3)]);
        let head = parse_quantity(&self.rpc.call("eth_blockNumber", json!([])));
        let mut refused = vec![
            ("anvil_rollback", json!([head - 2])),
            ("anvil_reorg", json!([head - 1, []])),
            ("eth_call", json!([{ "to": PAYEE }, "0x1"])),
            ("eth_getProof", json!([PAYEE, [], "0x2"])),
        ];
        for hash in hashes {
            assert!(self.has_receipt(hash));
            refused.push(("debug_traceTransaction", json!([hash])));
        }
        for (method, params) in refused {
            let error = self.rpc.try_call(method, params).expect_err(method);
            assert!(error.contains("not available"), "{method}: {error}");
        }
    }

    fn load(&self, state: &Value) {
        self.rpc.call("anvil_loadState", json!([hex::encode_prefixed(state.to_string())]));
    }
}

/// Runs a command line to its end, and returns its standard output or its standard error.
fn run(folder: &Path, line: &str) -> Result<String, String> {
    let mut command = blockraft_command(&line.split(' ').collect::<Vec<_>>());
    let mut process = NodeProcess::spawn_graceful(command.current_dir(folder));
    if process.wait_for_exit().success() { Ok(process.stdout()) } else { Err(process.stderr()) }
}

/// Writes `state.json` with only anvil's keys and three payments. Returns their hashes, and the
/// parameters of `anvil_loadState`.
fn write_anvil_state(folder: &Path) -> ([Value; 3], Value) {
    let source = start_chain(folder, "anvil --timestamp 1700000000 --dump-state state.json");
    let hashes = [(); 3].map(|()| source.pay());
    source.stop();

    let file = folder.join("state.json");
    let text = fs::read_to_string(&file).unwrap().replace("\"blockraft_", "\"unknown_");
    fs::write(file, &text).unwrap();
    (hashes, json!([hex::encode_prefixed(text)]))
}

#[test]
fn loaded_blocks_never_show_a_false_state_through_dumps_and_unwinds() {
    let dir = tempfile::tempdir().unwrap();
    let (hashes, dump) = write_anvil_state(dir.path());
    let start = || start_chain(dir.path(), "anvil --state state.json");
    start().stop();
    let chain = start();
    chain.assert_loaded(&hashes);
    let later = chain.pay();
    chain.stop();

    let chain = start();
    chain.assert_loaded(&hashes);
    chain.rpc.call("debug_traceTransaction", json!([later]));
    chain.rpc.call("anvil_rollback", json!([1]));
    chain.assert_loaded(&hashes);

    // A reset, and a revert to before the load, free the heights for blocks with states.
    chain.rpc.call("anvil_reset", json!([]));
    chain.pay();
    let snapshot = chain.rpc.call("evm_snapshot", json!([]));
    chain.rpc.call("anvil_loadState", dump);
    assert_eq!(chain.balances(), [Some(0), Some(1), None, Some(3)]);
    chain.rpc.call("evm_revert", json!([snapshot]));
    chain.rpc.call("anvil_mine", json!([2]));
    assert_eq!(chain.balances(), [0, 1, 1, 1].map(Some));
}

#[test]
fn state_file_seeds_a_new_chain_and_no_other() {
    let dir = tempfile::tempdir().unwrap();
    let folder = dir.path();
    let (hashes, _) = write_anvil_state(folder);
    let dev = "dev --datadir chain --timestamp now --chain-id 7001";
    let chain = start_chain(folder, &format!("{dev} --load-state state.json"));
    assert_eq!(chain.rpc.call("eth_chainId", json!([])), "0x1b59");
    let later = chain.pay();
    chain.stop();

    let chain = start_chain(folder, &format!("{dev} --load-state deleted.json"));
    chain.assert_loaded(&hashes);
    assert!(chain.has_receipt(&later));
    chain.stop();
}

#[test]
fn unsigned_transactions_keep_their_saved_hashes_through_a_dump_and_seeding() {
    let dir = tempfile::tempdir().unwrap();
    write_anvil_state(dir.path());
    let file = dir.path().join("state.json");
    let mut state: Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
    let hashes = [B256::with_last_byte(1), B256::repeat_byte(0x80), B256::repeat_byte(0xff)];
    let hashes = hashes.map(|hash| json!(hash));
    for (index, hash) in hashes.iter().enumerate() {
        let tx = &mut state["blocks"][index + 1]["transactions"][0]["transaction"];
        tx["r"] = json!("0x0");
        tx["s"] = json!("0x0");
        let outcome = &mut state["transactions"][index];
        outcome["info"]["transaction_hash"] = hash.clone();
        outcome["receipt"]["logs"] = json!([{ "address": PAYEE, "topics": [], "data": "0x" }]);
    }
    fs::write(file, state.to_string()).unwrap();

    for line in ["anvil --state state.json", "dev --datadir chain --load-state state.json"] {
        let chain = start_chain(dir.path(), line);
        let logs = chain.rpc.call("eth_getLogs", json!([{ "fromBlock": "0x0" }]));
        assert_eq!([0, 1, 2].map(|index| logs[index]["transactionHash"].clone()), hashes);
        chain.assert_loaded(&hashes);
        let raw = chain.rpc.call("eth_getRawTransactionByHash", json!([hashes[0]]));
        chain.rpc.try_call("eth_sendRawTransaction", json!([raw])).unwrap_err();
        chain.pay();
        chain.stop();
    }
}

#[test]
fn last_loaded_block_has_the_accounts_despite_interval_mining() {
    let dir = tempfile::tempdir().unwrap();
    let account = json!({ "nonce": 0, "balance": "0x3", "code": "0x", "storage": {} });
    let mut state = json!({ "block": { "number": "0x64", "timestamp": "0x1" } });
    state["accounts"][PAYEE] = account.clone();
    for nonce in 0..3_000 {
        state["accounts"][Address::ZERO.create(nonce).to_string()] = account.clone();
    }
    let dump = json!([hex::encode_prefixed(state.to_string())]);

    let chain = start_chain(dir.path(), "dev --datadir chain -b 0.1");
    chain.rpc.call("anvil_loadState", dump);
    assert_eq!(chain.rpc.call("eth_getBalance", json!([PAYEE, "0x64"])), "0x3");
}

#[test]
fn devnet_reports_the_history_that_a_load_drops() {
    let dir = tempfile::tempdir().unwrap();
    let (hashes, dump) = write_anvil_state(dir.path());
    let net = start_chain(dir.path(), "devnet --nodes 1 -b 0 --datadir net --timestamp now");
    net.rpc.call("anvil_mine", json!([1]));
    net.rpc.call("anvil_loadState", dump);

    let warning = "history was dropped: the chain already has other blocks up to 1; a new chain";
    wait_until("the warning", || net.process.stderr().find(warning));
    assert_eq!(hashes.map(|hash| net.has_receipt(&hash)), [false, true, true]);
    assert_eq!(net.balances(), [Some(0), Some(0), None, Some(3)]);
}

#[test]
fn each_generation_of_a_backup_starts_a_devnet_beside_its_original() {
    let dir = tempfile::tempdir().unwrap();
    let folder = dir.path();
    let (hashes, _) = write_anvil_state(folder);
    for name in ["built", "uploaded"] {
        let abi = json!([{ "type": "function", "name": name, "inputs": [], "outputs": [], "stateMutability": "view" }]);
        fs::create_dir(folder.join(name)).unwrap();
        let artifact = json!({ "contractName": name, "abi": abi, "deployedBytecode": "0x6001" });
        fs::write(folder.join(name).join("Contract.json"), artifact.to_string()).unwrap();
    }
    let secrets = format!("--test-key {TEST_KEY} --mnemonic PHRASE");
    let flags =
        "--nodes 2 --accounts 3 --print-keys -b 0 --artifacts built --load-state state.json";
    let net = start_chain(folder, &format!("devnet --datadir net {flags} {secrets}"));
    assert!(net.process.stderr().contains("public test accounts hold funds"));
    run(folder, &format!("artifacts uploaded -r http://127.0.0.1:{}/{TEST_KEY}", net.port))
        .unwrap();

    let save = |datadir: &str| {
        let line = format!("snapshot save backup --incremental -o json --datadir {datadir}");
        run(folder, &line)
            .map(|it| serde_json::from_str::<Value>(&it).unwrap()["earlierGeneration"].take())
    };
    let snapshot = net.rpc.call("evm_snapshot", json!([]));
    let reverted = net.pay();
    assert_eq!(save("net"), Ok(Value::Null));
    net.rpc.call("evm_revert", json!([snapshot]));
    let earlier = save("net").unwrap();
    assert_eq!(save("net"), Ok(Value::Null));

    let key = net.banner["accounts"][0]["privateKey"].as_str().unwrap();
    for entry in
        fs::read_dir(folder.join("backup")).unwrap().flatten().filter(|it| it.path().is_file())
    {
        let content = String::from_utf8_lossy(&fs::read(entry.path()).unwrap()).into_owned();
        assert!([TEST_KEY, PHRASE, &key[2..]].iter().all(|secret| !content.contains(secret)));
    }

    let flags = format!("--restore backup --print-keys {secrets}");
    let copy = start_chain(folder, &format!("devnet --datadir copy {flags}"));
    copy.assert_loaded(&hashes);
    assert!(!copy.has_receipt(&reverted) && !copy.process.stderr().contains("the original"));
    assert_eq!(copy.banner["nodes"].as_array().unwrap().len(), 2);
    assert_eq!(copy.banner["accounts"], net.banner["accounts"]);
    for name in ["built", "uploaded"] {
        let selector = hex::encode_prefixed(&alloy_primitives::keccak256(format!("{name}()"))[..4]);
        let names = copy.rpc.call("blockraft_contractNames", json!([[], [selector]]));
        assert!(names.to_string().contains(name), "{names}");
    }
    assert!(!net.has_receipt(&copy.pay()));
    copy.rpc.call("anvil_reset", json!([]));
    assert!(save("copy").unwrap_err().contains("does not continue"));

    let earlier = earlier.as_str().unwrap();
    let old = start_chain(folder, &format!("devnet --datadir old --nodes 1 --restore {earlier}"));
    assert!(old.has_receipt(&reverted));
    let warnings = old.process.stderr();
    assert!(warnings.contains("--mnemonic") && warnings.contains("--test-key"), "{warnings}");
}

#[test]
fn incremental_backup_follows_every_unwind_but_not_a_recreated_chain() {
    let dir = tempfile::tempdir().unwrap();
    let folder = dir.path();
    let save =
        |datadir| run(folder, &format!("snapshot save backup --incremental --datadir {datadir}"));
    let chain = start_chain(folder, "dev --datadir first");
    for (method, params) in [
        ("anvil_reset", json!([])),
        ("anvil_rollback", json!([1])),
        ("anvil_reorg", json!([2, []])),
    ] {
        chain.rpc.call("anvil_mine", json!([2]));
        assert!(!save("first").unwrap().contains("rm -r"), "{method}");
        chain.rpc.call(method, params);
        let output = save("first").unwrap();
        let kept = output.split_once("rm -r ").unwrap().1.lines().next().unwrap();
        run(folder, &format!("snapshot verify {kept}")).unwrap();
    }

    let other = start_chain(folder, "dev --datadir second");
    other.pay();
    other.rpc.call("anvil_mine", json!([100]));
    other.rpc.call("anvil_rollback", json!([1]));
    assert!(save("second").unwrap_err().contains("does not continue"));
}
