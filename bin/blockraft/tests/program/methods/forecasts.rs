//! Tests that every forecast runs in the block that is built next, after its system calls.

use super::harness::{
    ALICE, ALICE_KEY, assert_no_failures, hex_quantity, merge_objects, sign_legacy, start_node,
};
use crate::{
    cluster::harness::{Devnet, parse_quantity, reserve_ports},
    signers::{
        cluster::MemberProcess,
        generator::{PoaChain, run_json_command, test_signer},
    },
    test_node::TestNode,
};
use alloy_consensus::TxLegacy;
use alloy_eips::{eip2935::HISTORY_STORAGE_ADDRESS, eip4788::BEACON_ROOTS_ADDRESS};
use alloy_primitives::{Address, B256, Bytes, TxKind, U256, hex};
use alloy_signer_local::PrivateKeySigner;
use blockraft_primitives::PoaEngine;
use blockraft_rpc::JwtSecret;
use blockraft_test_support::{RpcClient, wait_until};
use serde_json::{Value, json};
use std::{fs, path::Path, time::SystemTime};

const GENESIS_PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../genesis/dev.json");
/// The address at which tests install a contract.
const CONTRACT: Address = Address::repeat_byte(0xc0);
/// Bytecode that pushes the number of the parent block.
const PARENT_NUMBER: &str = "60014303";
/// Bytecode that returns the top of the stack.
const RETURN_WORD: &str = "60005260206000f3";

/// Returns bytecode that calls a contract with one word, and pushes whether the call succeeded.
fn call_succeeds(contract: Address, argument: &str) -> String {
    format!("{argument}600052602060006020600073{}5afa", hex::encode(contract))
}

/// Returns bytecode that calls a contract with one word, and pushes its result, or zero if it
/// fails.
fn call_result(contract: Address, argument: &str) -> String {
    call_succeeds(contract, argument) + "60005102"
}

/// Returns each value of a block's context and of the system contracts: its name, a header field of
/// the hardfork that introduces it, and bytecode that pushes it.
fn block_values() -> Vec<(&'static str, &'static str, String)> {
    vec![
        ("own beacon entry", "excessBlobGas", call_succeeds(BEACON_ROOTS_ADDRESS, "42")),
        ("beacon root", "excessBlobGas", call_result(BEACON_ROOTS_ADDRESS, "42")),
        ("history", "requestsHash", call_result(HISTORY_STORAGE_ADDRESS, PARENT_NUMBER)),
        ("BLOCKHASH", "number", format!("{PARENT_NUMBER}40")),
        ("COINBASE", "number", "41".to_owned()),
        ("TIMESTAMP", "number", "42".to_owned()),
        ("NUMBER", "number", "43".to_owned()),
        ("PREVRANDAO", "number", "44".to_owned()),
        ("GASLIMIT", "number", "45".to_owned()),
        ("CHAINID", "baseFeePerGas", "46".to_owned()),
        ("BASEFEE", "baseFeePerGas", "48".to_owned()),
        ("BLOBBASEFEE", "excessBlobGas", "4a".to_owned()),
        ("SLOTNUM", "slotNumber", "4b".to_owned()),
    ]
}

/// Returns init code that stores each value that the hardfork of `head` has in a new slot. A value
/// that is zero only in the forecast, or only in the block, changes the gas by at least 15,000.
fn recorder_code(head: &Value) -> Bytes {
    let mut code = String::new();
    for (slot, (_, field, push)) in block_values().iter().enumerate() {
        if !head[field].is_null() {
            code += &format!("{push}60{slot:02x}55");
        }
    }
    code.parse().unwrap()
}

fn latest_block(rpc: &RpcClient) -> Value {
    rpc.call("eth_getBlockByNumber", json!(["latest", false]))
}

/// A running chain, with a funded key.
struct ForecastChain<'a> {
    name: &'a str,
    rpc: RpcClient,
    key: PrivateKeySigner,
    /// Builds a block, if the chain does not do so itself.
    build_block: Option<&'a dyn Fn()>,
}

impl<'a> ForecastChain<'a> {
    fn new(name: &'a str, url: &str) -> Self {
        Self { name, rpc: RpcClient::new(url), key: ALICE_KEY.parse().unwrap(), build_block: None }
    }

    /// Sends the recorder with each estimate, and compares all forecasts with the gas that it uses.
    /// Returns the differences.
    fn check(&self) -> Vec<String> {
        let head = latest_block(&self.rpc);
        let code = recorder_code(&head);
        let request = json!({ "from": self.key.address(), "data": code });
        let tracer = json!({ "tracer": "callTracer" });
        let mut failures = Vec::new();

        for (method, params, pointer) in [
            ("eth_fillTransaction", json!([request]), "/tx/gas"),
            ("eth_estimateGas", json!([request]), ""),
            ("eth_estimateGas", json!([request, "latest"]), ""),
            ("eth_estimateGas", json!([request, "pending"]), ""),
        ] {
            let limit = self.forecast(method, &params, pointer);
            let mut forecasts = vec![(method, limit)];
            for (method, params) in [
                ("eth_createAccessList", json!([request])),
                ("eth_createAccessList", json!([request, "pending"])),
                ("debug_traceCall", json!([request, "pending", tracer])),
            ] {
                if method == "eth_createAccessList" && head["baseFeePerGas"].is_null() {
                    // The chain before London also predates access lists.
                    continue;
                }
                forecasts.push((method, self.forecast(method, &params, "/gasUsed")));
            }

            let receipt = self.create(&code, limit);
            if receipt["status"] != "0x1" {
                let tag = &params[1];
                failures.push(format!("{}: fails with {limit} of {method} at {tag}", self.name));
                continue;
            }
            let used = parse_quantity(&receipt["gasUsed"]);
            for (method, gas) in forecasts {
                if gas.abs_diff(used) > used / 32 + 5_000 {
                    failures.push(format!("{}: uses {used}, but {method} has {gas}", self.name));
                }
            }
        }
        failures
    }

    fn forecast(&self, method: &str, params: &Value, pointer: &str) -> u64 {
        parse_quantity(self.rpc.call(method, params.clone()).pointer(pointer).unwrap())
    }

    /// Runs init code with exactly this gas limit, and returns the receipt.
    fn create(&self, code: &Bytes, gas_limit: u64) -> Value {
        let nonce = self.rpc.call("eth_getTransactionCount", json!([self.key.address(), "latest"]));
        let tx = TxLegacy {
            chain_id: Some(parse_quantity(&self.rpc.call("eth_chainId", json!([])))),
            nonce: parse_quantity(&nonce),
            gas_limit,
            to: TxKind::Create,
            input: code.clone(),
            ..TxLegacy::default()
        };
        let raw = sign_legacy(&self.key, tx);
        let hash = wait_until("the transaction is admitted", || {
            self.rpc.try_call("eth_sendRawTransaction", json!([raw])).ok()
        });

        if let Some(build_block) = self.build_block {
            build_block();
        }
        wait_until("a receipt", || {
            Some(self.rpc.call("eth_getTransactionReceipt", json!([hash]))).filter(Value::is_object)
        })
    }
}

/// Writes a genesis without the merge, with the hardforks up to Petersburg and `later_hardforks`.
fn write_pre_merge_genesis(path: &Path, later_hardforks: &[&str]) {
    let mut config = json!({ "chainId": 1337 });
    let earlier =
        ["homestead", "eip150", "eip155", "eip158", "byzantium", "constantinople", "petersburg"];
    for hardfork in earlier.iter().chain(later_hardforks) {
        config[format!("{hardfork}Block")] = json!(0);
    }
    let alloc = json!({ ALICE: { "balance": "0xffffffffffffffffff" } });
    let genesis =
        json!({ "config": config, "difficulty": "0x1", "gasLimit": "0x1c9c380", "alloc": alloc });
    fs::write(path, genesis.to_string()).unwrap();
}

fn check_development_nodes(home: &Path) -> Vec<String> {
    write_pre_merge_genesis(&home.join("petersburg.json"), &[]);
    write_pre_merge_genesis(&home.join("london.json"), &["istanbul", "berlin", "london"]);

    let mut failures = Vec::new();
    for command in [
        "dev --genesis petersburg.json",
        "dev --genesis london.json",
        "dev --hardfork paris",
        "dev --hardfork cancun",
        "dev --hardfork amsterdam",
        "anvil --hardfork london",
        "anvil --hardfork amsterdam",
        "anvil",
    ] {
        let node = start_node(home, command);
        failures.extend(ForecastChain::new(command, &node.url).check());
    }
    failures
}

/// Checks a development chain, its forks and a follower.
fn check_derived_chains(home: &Path) -> Vec<String> {
    let upstream = start_node(home, "dev --datadir upstream");
    let mut failures = ForecastChain::new("dev", &upstream.url).check();

    for command in [
        "dev --no-storage-caching --fork-url",
        "anvil --no-storage-caching --fork-url",
        "node --datadir follower --genesis upstream/genesis.json --follow",
    ] {
        let node = start_node(home, &format!("{command} {}", upstream.url));
        wait_until("the upstream's head", || {
            (node.head_number() == upstream.head_number()).then_some(())
        });
        failures.extend(ForecastChain::new(command, &node.url).check());
    }
    failures
}

fn check_clusters(home: &Path) -> Vec<String> {
    let net = Devnet::start(&home.join("devnet"), &[]);
    let follower = &net.nodes[net.leader as usize % 3];
    let mut failures = ForecastChain::new("devnet", &follower.url).check();
    drop(net);

    let recipient = Address::repeat_byte(0x77).to_string();
    let flags = ["--genesis", GENESIS_PATH, "--fee-recipient", &recipient];
    let member = MemberProcess::start_single_member(&home.join("node"), &flags);
    failures.extend(ForecastChain::new("node", &member.url).check());
    failures
}

/// Checks a chain whose consensus client chooses values that the node cannot know.
fn check_engine_driven_chain(home: &Path) -> Vec<String> {
    let datadir = home.join("engine");
    let port = reserve_ports(1);
    let net = Devnet::start_nodes(1, &datadir, &["--authrpc.port", &port.to_string()], &[]);
    let secret = JwtSecret::from_hex(&fs::read_to_string(datadir.join("jwtsecret")).unwrap());
    let secret = secret.unwrap();
    let rpc = RpcClient::new(&net.nodes[0].url);

    let build_block = || {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs();
        let engine = RpcClient::localhost(port).with_token(&secret.token(now));
        let head = latest_block(&rpc);
        let attributes = json!({
            "timestamp": hex_quantity(now.max(parse_quantity(&head["timestamp"]) + 1)),
            "prevRandao": B256::repeat_byte(1),
            "suggestedFeeRecipient": Address::repeat_byte(2),
            "parentBeaconBlockRoot": B256::repeat_byte(3),
            "withdrawals": [],
        });
        let params = json!([forkchoice(&head["hash"]), attributes]);
        let id = engine.call("engine_forkchoiceUpdatedV3", params)["payloadId"].take();
        let built = engine.call("engine_getPayloadV5", json!([id]));
        let hash = &built["executionPayload"]["blockHash"];
        engine.call("engine_forkchoiceUpdatedV3", json!([forkchoice(hash), null]));
    };
    let chain = ForecastChain::new("Engine API", &net.nodes[0].url);
    ForecastChain { build_block: Some(&build_block), ..chain }.check()
}

fn forkchoice(head: &Value) -> Value {
    json!({ "headBlockHash": head, "safeBlockHash": B256::ZERO, "finalizedBlockHash": B256::ZERO })
}

fn check_taken_over_chains(home: &Path) -> Vec<String> {
    let mut failures = Vec::new();
    for (name, engine) in [("clique", PoaEngine::Clique), ("qbft", PoaEngine::Qbft)] {
        let datadir = home.join(name);
        PoaChain::new(json!({ name: {} })).extend(engine, 2).import(&datadir).unwrap();
        run_json_command(&datadir, &["take-over"]).unwrap();
        let member = MemberProcess::start_single_member(&datadir, &["--block-time", "0"]);
        let chain = ForecastChain { key: test_signer(1), ..ForecastChain::new(name, &member.url) };
        failures.extend(chain.check());
    }
    failures
}

#[test]
fn call_that_stores_each_value_of_its_block_succeeds_with_its_estimate_on_every_chain() {
    let home = tempfile::tempdir().unwrap();
    let checks = [
        check_development_nodes,
        check_derived_chains,
        check_clusters,
        check_engine_driven_chain,
        check_taken_over_chains,
    ];
    assert_no_failures(&checks.map(|check| check(home.path())).concat());
}

/// Starts a node that mines on demand only.
fn start_manual_node(home: &Path, command: &str) -> TestNode {
    let node = start_node(home, command);
    node.call("evm_setAutomine", json!([false]));
    node.call("evm_mine", json!([]));
    node
}

fn set_code(node: &TestNode, address: Address, code: &str) {
    node.call("anvil_setCode", json!([address, format!("0x{code}")]));
}

#[test]
fn call_at_pending_returns_the_values_that_the_mined_block_has() {
    let home = tempfile::tempdir().unwrap();
    let word = B256::repeat_byte(7);
    let mut failures = Vec::new();

    for command in ["dev", "anvil"] {
        let node = start_manual_node(home.path(), command);
        for (has_controls, has_pool) in [(false, false), (false, true), (true, false), (true, true)]
        {
            let time = parse_quantity(&node.block("latest")["timestamp"]) + 1_000;
            node.call("evm_setNextBlockTimestamp", json!([time]));
            if has_controls {
                node.call("anvil_setPrevRandao", json!([word]));
                node.call("anvil_setNextBlockParentBeaconBlockRoot", json!([word]));
                node.call("anvil_setNextBlockBaseFeePerGas", json!(["0x77"]));
                node.call("anvil_setCoinbase", json!([CONTRACT]));
            }
            if has_pool {
                node.call("eth_sendTransaction", json!([{ "from": ALICE, "to": ALICE }]));
            }

            // Without a price, a call at a mined block would see no base fee.
            let priced = json!({ "from": ALICE, "gas": "0x100000", "gasPrice": "0x100000000" });
            let read_values = |fields: &Value, tag: &str| -> Vec<(&str, Value)> {
                let values = block_values().into_iter().filter(|(name, ..)| *name != "SLOTNUM");
                let read = values.map(|(name, _, push)| {
                    let call = json!({ "to": CONTRACT });
                    let code = json!({ CONTRACT.to_string(): { "code": format!("0x{push}{RETURN_WORD}") } });
                    (name, node.call("eth_call", json!([merge_objects(&call, fields), tag, code])))
                });
                read.collect()
            };
            let forecasts = [read_values(&priced, "pending"), read_values(&json!({}), "pending")];
            node.call("evm_mine", json!([]));
            let mined = read_values(&priced, "latest");

            for (got, expected) in forecasts.iter().flat_map(|values| values.iter().zip(&mined)) {
                if got != expected {
                    let case = format!("{command}, controls: {has_controls}, pool: {has_pool}");
                    failures.push(format!("{case}: {got:?}, expected {expected:?}"));
                }
            }
        }
    }
    assert_no_failures(&failures);
}

#[test]
fn estimate_behind_pooled_transactions_also_covers_the_following_block() {
    let home = tempfile::tempdir().unwrap();
    let node = start_manual_node(home.path(), "dev");
    let mut failures = Vec::new();

    for (index, (name, _, push)) in block_values().into_iter().enumerate() {
        if name == "SLOTNUM" {
            continue;
        }
        // The contract writes to the slot that the value names, which is costly if it has changed.
        let contract = Address::repeat_byte(0xa0 + index as u8);
        set_code(&node, contract, &format!("6001{push}55"));
        let request = json!({ "from": ALICE, "to": contract });
        node.call("eth_sendTransaction", json!([request]));
        let gas = node.call("eth_estimateGas", json!([request, "pending"]));
        node.call("evm_mine", json!([]));

        node.call("evm_increaseTime", json!([1]));
        let request = merge_objects(&request, &json!({ "gas": gas }));
        let hash = node.call("eth_sendTransaction", json!([request]));
        node.call("evm_mine", json!([]));
        if node.wait_for_receipt(&hash)["status"] != "0x1" {
            failures.push(format!("{name}: fails with {gas}"));
        }
    }
    assert_no_failures(&failures);
}

#[test]
fn only_the_system_calls_of_the_next_block_decide_whether_an_estimate_fails() {
    let home = tempfile::tempdir().unwrap();
    let node = start_manual_node(home.path(), "dev");
    // The contract reverts unless the timestamp in its input has a beacon root.
    let lookup = call_succeeds(BEACON_ROOTS_ADDRESS, "600035");
    set_code(&node, CONTRACT, &format!("{lookup}60{:02x}5760006000fd5b", lookup.len() / 2 + 8));
    // All blocks get the head's timestamp, so each estimate also runs a second later.
    node.call("anvil_setBlockTimestampInterval", json!([0]));
    let time = parse_quantity(&node.block("latest")["timestamp"]);
    let slot = B256::from(U256::from(time % 8191));
    node.call("anvil_setStorageAt", json!([BEACON_ROOTS_ADDRESS, slot, B256::ZERO]));

    for has_pool in [false, true] {
        if has_pool {
            node.call("eth_sendTransaction", json!([{ "from": ALICE, "to": ALICE }]));
        }
        for tag in ["latest", "pending"] {
            let is_estimated = |time: u64, overrides: Value| {
                let call = json!({ "to": CONTRACT, "data": format!("0x{time:064x}") });
                node.try_call("eth_estimateGas", json!([call, tag, overrides])).is_ok()
            };
            let cleared = json!({ BEACON_ROOTS_ADDRESS.to_string(): { "stateDiff": { slot.to_string(): B256::ZERO } } });
            assert!(is_estimated(time, Value::Null), "{tag}, pool: {has_pool}");
            assert!(!is_estimated(time + 1, Value::Null), "{tag}, pool: {has_pool}");
            assert!(!is_estimated(time, cleared), "{tag}, pool: {has_pool}");
        }
    }
}

#[test]
fn forecast_sees_what_a_custom_system_contract_writes_to_another_account() {
    let home = tempfile::tempdir().unwrap();
    let node = start_manual_node(home.path(), "dev");
    // The system contract pays its balance to the other account, whose code returns its own.
    let payment = format!("60006000600060004773{}5af1", hex::encode(CONTRACT));
    set_code(&node, BEACON_ROOTS_ADDRESS, &payment);
    set_code(&node, CONTRACT, &format!("47{RETURN_WORD}"));
    node.call("anvil_setBalance", json!([BEACON_ROOTS_ADDRESS, "0x9"]));

    for (tag, balance) in [("latest", 0), ("pending", 9)] {
        let result = node.call("eth_call", json!([{ "to": CONTRACT }, tag]));
        assert_eq!(result, json!(B256::with_last_byte(balance)), "{tag}");
    }
    let transfer = json!({ "from": CONTRACT, "to": ALICE, "value": "0x9" });
    assert_eq!(node.call("eth_estimateGas", json!([transfer])), "0x5208");
}

#[test]
fn forecast_without_a_price_offers_the_base_fee_and_pays_nothing() {
    let home = tempfile::tempdir().unwrap();
    let node = start_manual_node(home.path(), "dev");
    let poor_sender = Address::repeat_byte(0x90);
    // The contract returns `GASPRICE - BASEFEE`.
    set_code(&node, CONTRACT, &format!("483a03{RETURN_WORD}"));
    let call = json!({ "from": poor_sender, "to": CONTRACT });
    assert_eq!(node.call("eth_call", json!([call, "pending"])), json!(B256::ZERO));

    let payment = merge_objects(&call, &json!({ "value": "0x1" }));
    let [forecast, mined] =
        ["pending", "latest"].map(|tag| node.try_call("eth_call", json!([payment, tag])));
    assert!(mined.is_err());
    assert_eq!(forecast, mined);

    node.call("anvil_setCoinbase", json!([ALICE]));
    let tracer = json!({ "tracer": "prestateTracer" });
    let accounts = node.call("debug_traceCall", json!([call, "pending", tracer]));
    assert!(accounts[ALICE].is_object(), "{accounts}");
}

#[test]
fn forecast_keeps_a_price_of_zero_that_its_request_names() {
    let home = tempfile::tempdir().unwrap();
    let node = start_manual_node(home.path(), "dev");
    // The contract reverts unless `GASPRICE` and `BASEFEE` are zero.
    set_code(&node, CONTRACT, "3a4817600757005b60006000fd");
    let call = json!({ "from": ALICE, "to": CONTRACT });

    for has_pool in [false, true] {
        if has_pool {
            node.call("eth_sendTransaction", json!([{ "from": ALICE, "to": ALICE }]));
        }
        for (fees, is_zero) in [
            (json!({}), false),
            (json!({ "gasPrice": "0x0" }), true),
            (json!({ "maxFeePerGas": "0x0" }), true),
            (json!({ "maxFeePerGas": "0x0", "maxPriorityFeePerGas": "0x0" }), true),
        ] {
            for (method, tag) in [
                ("eth_call", "pending"),
                ("eth_estimateGas", "latest"),
                ("eth_estimateGas", "pending"),
                ("eth_createAccessList", "latest"),
                ("eth_createAccessList", "pending"),
            ] {
                let result = node.try_call(method, json!([merge_objects(&call, &fees), tag]));
                let has_succeeded = result.is_ok_and(|result| result["error"].is_null());
                assert_eq!(has_succeeded, is_zero, "{method} at {tag}, {fees}, pool: {has_pool}");
            }
        }
    }
}
