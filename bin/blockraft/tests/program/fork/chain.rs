//! Tests a fork's state and blocks, and the data that it serves from the upstream.

use super::harness::{
    ALICE, BOB, ProxiedUpstream, STORE_CODE, hex_quantity, start_node, try_start_node,
};
use crate::test_node::TestNode;
use serde_json::{Value, json};

/// Bytecode that writes 7 into slot 1 if it is called with input, and self-destructs otherwise.
const SELF_DESTRUCT_CODE: &str = "3615600b57 6007600155 00 5b33ff";

#[test]
fn fork_and_upstream_execute_the_same_transactions_identically() {
    let upstream = ProxiedUpstream::start("anvil --hardfork shanghai");
    let upstream_node = &upstream.node;
    let store = upstream_node.deploy(STORE_CODE);
    let destructible = upstream_node.deploy(SELF_DESTRUCT_CODE);
    upstream_node.transact(json!({ "to": destructible, "data": "0x01", "value": "0x5" }));
    (1..=3).for_each(|slot| drop(upstream_node.write_slot(&store, slot, 10 * slot)));
    let fork = upstream.start_fork("--hardfork shanghai");
    let snapshot = fork.call("evm_snapshot", json!([]));

    let run = |node: &TestNode| {
        let receipts = [
            node.write_slot(&store, 1, 0),
            node.write_slot(&store, 2, 21),
            node.write_slot(&store, 4, 40),
            node.transact(json!({ "to": destructible })),
            node.write_slot(&store, 1, 0),
        ];
        let receipts = receipts.map(|receipt| {
            ["status", "gasUsed", "logsBloom", "blockNumber"].map(|key| receipt[key].clone())
        });
        let destroyed_account = ["eth_getCode", "eth_getBalance"]
            .map(|method| node.call(method, json!([destructible, "latest"])));
        (
            receipts,
            [1, 2, 3, 4].map(|slot| node.read_slot(&store, slot)),
            destroyed_account,
            node.read_slot(&destructible, 1),
        )
    };
    let expected = run(upstream_node);
    let got = run(&fork);
    assert_eq!(got, expected);
    assert_eq!((got.1, &got.2[0], got.3), ([0, 21, 30, 40], &json!("0x"), 0));

    // Neither the upstream's later blocks nor a revert changes a base value.
    fork.call("evm_revert", json!([snapshot]));
    assert_eq!(
        ([1, 2, 3, 4].map(|slot| fork.read_slot(&store, slot)), fork.read_slot(&destructible, 1)),
        ([10, 20, 30, 0], 7)
    );
    fork.call("anvil_setBalance", json!([store, "0x9"]));
    fork.call("anvil_setStorageAt", json!([store, "0x3", format!("0x{:064x}", 0)]));
    fork.call("evm_mine", json!([]));
    assert_eq!([2, 3].map(|slot| fork.read_slot(&store, slot)), [20, 0]);
    assert_eq!(
        fork.write_slot(&store, 5, 50)["logs"].as_array().unwrap().len(),
        1,
        "the code has stayed"
    );
    assert!(fork.try_call("anvil_rollback", json!([3])).is_err(), "not below the forked block");
}

#[test]
fn fork_serves_upstream_blocks_only_up_to_the_fork_block() {
    let upstream = ProxiedUpstream::start("anvil");
    let upstream_node = &upstream.node;
    let store = upstream_node.deploy(STORE_CODE);
    let old_receipts = [1, 2, 3].map(|value| upstream_node.write_slot(&store, 1, value));
    let fork = upstream.start_fork("");
    let fork_block_number = upstream_node.head_number();
    let later = upstream_node.write_slot(&store, 1, 99);
    let local = fork.write_slot(&store, 1, 4);
    upstream_node.call("evm_mine", json!([]));

    for number in [fork_block_number - 1, fork_block_number] {
        let block = upstream_node.call("eth_getBlockByNumber", json!([hex_quantity(number), true]));
        let by_hash = json!({ "blockHash": block["hash"] });
        let tx = &block["transactions"][0]["hash"];
        for (method, params) in [
            ("eth_getBlockByNumber", json!([hex_quantity(number), true])),
            ("eth_getBlockByHash", json!([block["hash"], false])),
            ("eth_getBlockReceipts", json!([hex_quantity(number)])),
            ("eth_getTransactionByHash", json!([tx])),
            ("eth_getTransactionReceipt", json!([tx])),
            ("debug_traceTransaction", json!([tx, { "tracer": "callTracer" }])),
            ("eth_getStorageAt", json!([store, "0x1", hex_quantity(number)])),
            ("eth_getStorageAt", json!([store, "0x1", by_hash])),
            ("eth_getTransactionCount", json!([ALICE, hex_quantity(number)])),
            ("eth_getProof", json!([store, ["0x1"], hex_quantity(number)])),
            ("eth_getLogs", json!([by_hash])),
        ] {
            assert_eq!(
                fork.call(method, params.clone()),
                upstream_node.call(method, params),
                "{method} at {number}"
            );
        }
    }
    let head = fork.call("eth_getBlockByNumber", json!(["latest", false]));
    assert_eq!(
        (&head["hash"], &head["parentHash"]),
        (&local["blockHash"], &old_receipts[2]["blockHash"])
    );
    assert_eq!(
        head["baseFeePerGas"],
        upstream_node.call("eth_getBlockByHash", json!([later["blockHash"], false]))["baseFeePerGas"]
    );
    for (method, params) in [
        ("eth_getBlockByNumber", json!([hex_quantity(fork_block_number + 2), false])),
        ("eth_getBlockByHash", json!([later["blockHash"], false])),
        ("eth_getTransactionByHash", json!([later["transactionHash"]])),
        ("eth_getTransactionReceipt", json!([later["transactionHash"]])),
    ] {
        assert_eq!(fork.call(method, params), Value::Null, "{method}");
    }
    assert!(
        fork.try_call("eth_getProof", json!([store, [], "latest"]))
            .unwrap_err()
            .contains("proofs are not available")
    );
    assert_eq!(
        fork.call(
            "debug_traceTransaction",
            json!([local["transactionHash"], { "tracer": "callTracer" }])
        )["to"],
        store
    );

    let all_logs_filter = json!([{ "fromBlock": "earliest", "address": store }]);
    let logs: Vec<_> =
        old_receipts.iter().chain([&local]).map(|receipt| receipt["logs"][0].clone()).collect();
    assert_eq!(fork.call("eth_getLogs", all_logs_filter.clone()), json!(logs));
    let filter = json!([fork.call("eth_newFilter", all_logs_filter)]);
    assert_eq!(fork.call("eth_getFilterLogs", filter.clone()), json!(logs));
    let poll = || fork.call("eth_getFilterChanges", filter.clone());
    assert_eq!([poll(), poll()], [json!(logs), json!([])]);
    let fees = json!(["0x3", hex_quantity(fork_block_number + 1), [50]]);
    let fork_history = fork.call("eth_feeHistory", fees.clone());
    let upstream_history = upstream_node.call("eth_feeHistory", fees);
    for key in ["oldestBlock", "baseFeePerGas", "gasUsedRatio"] {
        assert_eq!(fork_history[key], upstream_history[key], "{key}");
    }
    // The code returns `BLOCKHASH(NUMBER - 3)`.
    let hash = fork.call("eth_call", json!([{ "data": "0x600343034060005260206000f3" }, "latest"]));
    assert_eq!(
        hash,
        upstream_node
            .call("eth_getBlockByNumber", json!([hex_quantity(fork_block_number - 2), false]))["hash"]
    );
}

#[test]
fn fork_at_a_transaction_includes_its_block_up_to_that_transaction() {
    let upstream = ProxiedUpstream::start("anvil");
    let upstream_node = &upstream.node;
    let store = upstream_node.deploy(STORE_CODE);
    upstream_node.call("evm_setAutomine", json!([false]));
    let hashes = [1, 2, 3].map(|value: u64| {
        let data = format!("0x{:064x}{value:064x}", 1);
        upstream_node.call(
            "eth_sendTransaction",
            json!([{ "from": ALICE, "to": store, "data": data, "gas": "0x186a0" }]),
        )
    });
    upstream_node.call("evm_mine", json!([]));
    let fork =
        upstream.start_fork(&format!("--fork-transaction-hash {}", hashes[1].as_str().unwrap()));
    let [fork_block, upstream_block] = [&fork, upstream_node]
        .map(|node| node.call("eth_getBlockByNumber", json!(["latest", false])));
    assert_eq!((fork.read_slot(&store, 1), &fork_block["transactions"]), (2, &json!(hashes[..2])));
    for key in ["number", "parentHash", "timestamp", "baseFeePerGas", "miner"] {
        assert_eq!(fork_block[key], upstream_block[key], "{key}");
    }
}

#[test]
fn reset_changes_the_fork_target_or_disables_forking() {
    let upstream = ProxiedUpstream::start("anvil --chain-id 77");
    let store = upstream.node.deploy(STORE_CODE);
    [1, 2].into_iter().for_each(|value| drop(upstream.node.write_slot(&store, 1, value)));
    let node = start_node(&upstream.folder, "anvil");
    let state =
        || (node.head_number(), node.call("eth_chainId", json!([])), node.read_slot(&store, 1));
    node.call(
        "anvil_reset",
        json!([{ "forking": { "jsonRpcUrl": upstream.url, "blockNumber": 2 } }]),
    );
    assert_eq!(state(), (2, json!("0x4d"), 1));
    node.write_slot(&store, 1, 5);
    upstream.take_requests();
    node.call("hardhat_reset", json!([{ "forking": { "blockNumber": "0x2" } }]));
    assert_eq!((state(), upstream.take_requests().len()), ((2, json!("0x4d"), 1), 0));
    node.call("anvil_reset", json!([{ "forking": {} }]));
    assert_eq!(state(), (3, json!("0x4d"), 2));
    assert_eq!(node.call("anvil_metadata", json!([]))["forkedNetwork"]["forkBlockNumber"], 3);

    let beyond = node.try_call("anvil_reset", json!([{ "forking": { "blockNumber": 9 } }]));
    assert!(beyond.unwrap_err().contains("does not exist yet") && node.head_number() == 3);
    let other = ProxiedUpstream::start("anvil --chain-id 78");
    assert!(
        node.try_call("anvil_setRpcUrl", json!([other.url])).unwrap_err().contains("chain id 78")
    );
    node.call("anvil_setRpcUrl", json!([format!("http://127.0.0.1:{}", upstream.node.port)]));
    node.call("anvil_reset", json!([]));
    assert_eq!(state(), (0, json!("0x7a69"), 0));
    assert_eq!(node.transact(json!({ "to": BOB }))["blockNumber"], "0x1");
}

#[test]
fn reset_to_any_fork_block_reports_the_received_logs_as_removed() {
    let upstream = ProxiedUpstream::start("anvil");
    let store = upstream.node.deploy(STORE_CODE);
    upstream.node.call("anvil_mine", json!([9]));
    let fork = upstream.start_fork("--fork-block-number 2");
    let filter = json!([fork.call("eth_newFilter", json!([{ "address": store }]))]);
    let poll = || fork.call("eth_getFilterChanges", filter.clone());

    // The new origin is the old one, below it, among the local blocks, and above them.
    for origin in [2, 1, 2, 9, 1] {
        let mut logs = [1, 2].map(|value| fork.write_slot(&store, 1, value)["logs"][0].clone());
        assert_eq!(poll(), json!(logs), "{origin}");
        let _never_received = fork.write_slot(&store, 1, 3);

        fork.call("anvil_reset", json!([{ "forking": { "blockNumber": origin } }]));
        logs.reverse();
        for log in &mut logs {
            log["removed"] = json!(true);
        }
        assert_eq!(poll(), json!(logs), "{origin}");
    }
}

#[test]
fn persistent_fork_keeps_working_while_its_upstream_is_down() {
    let upstream = ProxiedUpstream::start("anvil");
    let store = upstream.node.deploy(STORE_CODE);
    [1, 2].into_iter().for_each(|slot| drop(upstream.node.write_slot(&store, slot, 7)));
    let command_line = format!("dev --datadir data --retries 0 --fork-url {}", upstream.url);
    let fork = start_node(&upstream.folder, &command_line);
    // A read does not wait until its base value is in the Raft log, but the next block does.
    assert_eq!(fork.read_slot(&store, 2), 7);
    let receipt = fork.write_slot(&store, 1, 0);
    drop(fork);

    upstream.node.call("evm_mine", json!([]));
    upstream.proxy.lock().refusal_status = Some(|_| Some(503));
    let other = try_start_node(&upstream.folder, &format!("{command_line} --fork-block-number 1"));
    assert!(other.err().unwrap().contains("at block 3, not 1"));
    let fork = start_node(&upstream.folder, &command_line);
    assert_eq!(
        fork.call("eth_getTransactionReceipt", json!([receipt["transactionHash"]])),
        receipt
    );
    assert_eq!([1, 2].map(|slot| fork.read_slot(&store, slot)), [0, 7]);
    assert_eq!(fork.write_slot(&store, 2, 8)["status"], "0x1");
}

#[test]
fn chains_with_nonstandard_headers_can_be_forked_and_their_blocks_proxied() {
    for (chain_id, note) in [(8453, "no L1 fee"), (42_161, "arbBlockNumber"), (56, "Listening")] {
        let upstream = ProxiedUpstream::start(&format!("anvil --chain-id {chain_id}"));
        upstream.node.transact(json!({ "to": BOB }));
        upstream.proxy.lock().response_rewriter = Some(Box::new(|call, response| {
            if let Some(block) = response["result"]
                .as_object_mut()
                .filter(|_| call["method"] == "eth_getBlockByNumber")
            {
                block.retain(|key, _| {
                    !["mixHash", "baseFeePerGas", "excessBlobGas", "blobGasUsed"]
                        .contains(&key.as_str())
                });
                block.extend([
                    ("l1BlockNumber".into(), json!("0x5")),
                    ("difficulty".into(), json!("0x2")),
                    ("transactions".into(), json!([{ "type": "0x7e" }])),
                ]);
            }
        }));
        let fork = upstream.start_fork("");
        assert!(fork.output().contains(note), "{}", fork.output());
        let block = fork.call("eth_getBlockByNumber", json!(["latest", true]));
        assert_eq!(
            (&block["l1BlockNumber"], &block["transactions"][0]["type"]),
            (&json!("0x5"), &json!("0x7e"))
        );
        assert_eq!(fork.transact(json!({ "to": BOB }))["blockNumber"], "0x2");
        let call = match chain_id {
            42_161 => json!({ "to": format!("0x{:040x}", 0x64), "data": "0xa3b1b31d" }),
            56 => json!({ "data": "0x4460005260206000f3" }),
            _ => continue,
        };
        assert_eq!(fork.call("eth_call", json!([call, "latest"])), format!("0x{:064x}", 2));
    }
}

#[test]
fn saved_state_pins_its_fork_block_and_is_rejected_by_a_different_fork() {
    let upstream = ProxiedUpstream::start("anvil");
    let store = upstream.node.deploy(STORE_CODE);
    upstream.node.write_slot(&store, 1, 7);
    let fork = upstream.start_fork("");
    fork.write_slot(&store, 2, 8);
    assert_eq!(fork.read_slot(&store, 1), 7);
    let state = fork.call("anvil_dumpState", json!([]));
    let bytes = alloy_primitives::hex::decode(state.as_str().unwrap()).unwrap();
    std::fs::write(upstream.folder.path().join("state"), bytes).unwrap();
    upstream.node.write_slot(&store, 1, 9);

    let restored = upstream.start_fork("--load-state state --no-storage-caching");
    upstream.take_requests();
    assert_eq!([1, 2].map(|slot| restored.read_slot(&store, slot)), [7, 8]);
    assert_eq!(upstream.take_requests(), [[""; 0]; 0], "the state has what its fork had read");
    let refusal = upstream.start_fork("").try_call("anvil_loadState", json!([state])).unwrap_err();
    assert!(refusal.contains("at block 2 (") && refusal.contains("at block 3 ("), "{refusal}");
    let without_url = try_start_node(&upstream.folder, "anvil --load-state state");
    assert!(without_url.err().unwrap().contains("give --fork-url"));
}
