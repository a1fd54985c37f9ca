//! Tests a persistent fork as a shared test network: resets, Tenderly's methods, and the methods of
//! block explorers.

use super::harness::{
    ALICE, BOB, ProxiedUpstream, STORE_CODE, hex_quantity, replace_with_method_not_found,
    start_node,
};
use crate::test_node::TestNode;
use alloy_primitives::B256;
use serde_json::{Value, json};
use std::fs;

/// Bytecode of a token whose `balanceOf` returns the low 128 bits of the slot given by its
/// argument.
const TOKEN_CODE: &str = "600435 54 60801b 60801c 600052 60206000f3";

#[test]
fn persistent_fork_keeps_its_new_fork_block_after_a_reset() {
    let upstream = ProxiedUpstream::start("anvil");
    let store = upstream.node.deploy(STORE_CODE);
    [1, 2, 3].into_iter().for_each(|value| drop(upstream.node.write_slot(&store, 1, value)));
    let command_line =
        format!("dev --datadir data --chain-id 77 --retries 0 -f {}@3", upstream.url);
    let fork = start_node(&upstream.folder, &command_line);
    let state = |fork: &TestNode| {
        (fork.head_number(), fork.read_slot(&store, 1), fork.read_slot(&store, 2))
    };
    let reset = |fork: &TestNode, forking: Value| {
        fork.try_call("anvil_reset", json!([{ "forking": forking }]))
    };
    fork.write_slot(&store, 2, 9);
    reset(&fork, json!({ "blockNumber": null })).unwrap();
    assert_eq!(state(&fork), (3, 2, 0), "viem's plain reset");

    fork.write_slot(&store, 2, 9);
    assert!(reset(&fork, json!({ "blockNumber": 9 })).unwrap_err().contains("does not exist yet"));
    assert!(
        reset(&fork, json!({ "jsonRpcUrl": "http://127.0.0.1:1" }))
            .unwrap_err()
            .contains("cannot switch to another RPC endpoint")
    );
    assert_eq!(state(&fork), (4, 2, 9));
    let genesis = upstream.folder.path().join("data/genesis.json");
    let original_genesis = fs::read(&genesis).unwrap();
    for (number, value) in [(2, 1), (4, 3)] {
        reset(&fork, json!({ "blockNumber": number })).unwrap();
        assert_eq!(state(&fork), (number, value, 0));
        fork.write_slot(&store, 2, 8);
    }
    drop(fork);

    // Simulate a process that was killed after it switched to the new chain, but before it replaced
    // the genesis file.
    fs::rename(&genesis, upstream.folder.path().join("data/generation-4/genesis.json")).unwrap();
    fs::write(&genesis, original_genesis).unwrap();
    upstream.proxy.lock().refusal_status = Some(|_| Some(503));
    for command_line in [command_line.as_str(), "dev --datadir data"] {
        let fork = start_node(&upstream.folder, command_line);
        assert_eq!((state(&fork), fork.call("eth_chainId", json!([]))), ((5, 3, 8), json!("0x4d")));
    }
}

#[test]
fn reset_with_an_empty_object_forks_the_latest_block() {
    let upstream = ProxiedUpstream::start("anvil");
    let fork = upstream.start_fork("");
    upstream.node.call("anvil_mine", json!([3]));
    fork.call("anvil_reset", json!([{}]));
    assert_eq!(fork.head_number(), 3);
}

#[test]
fn tenderly_methods_return_compatible_results() {
    let upstream = ProxiedUpstream::start("anvil");
    let token = upstream.node.deploy(TOKEN_CODE);
    let store = upstream.node.deploy(STORE_CODE);
    let fork = start_node(&upstream.folder, &format!("dev -f {}", upstream.url));
    let change = |method: &str, params: Value| {
        let hash = fork.call(&format!("tenderly_{method}"), params);
        assert_eq!(fork.call("eth_getTransactionReceipt", json!([hash]))["status"], "0x1");
        hash
    };
    let balance = || {
        fork.call(
            "eth_call",
            json!([{ "to": token, "data": format!("0x70a08231{:0>64}", &BOB[2..]) }]),
        )
    };
    assert_ne!(
        change("setBalance", json!([[BOB], "0x5"])),
        change("addBalance", json!([BOB, "0x2"]))
    );
    change("setCode", json!([BOB, "0x00"]));
    change("setStorageAt", json!([store, B256::with_last_byte(1), B256::with_last_byte(4)]));
    let account =
        ["eth_getBalance", "eth_getCode"].map(|method| fork.call(method, json!([BOB, "latest"])));
    assert_eq!((json!(account), fork.read_slot(&store, 1)), (json!(["0x7", "0x00"]), 4));
    change("setErc20Balance", json!([token, BOB, "0x5"]));
    change("addErc20Balance", json!([token, [BOB], "0x2"]));
    assert_eq!(balance(), format!("0x{:064x}", 7));
    change("setMaxErc20Balance", json!([token, BOB]));
    assert_eq!(balance(), format!("0x{:064x}", u128::MAX));

    let time = 4_000_000_000_u64;
    assert_eq!(fork.call("tenderly_setNextBlockTimestamp", json!([time.to_string()])), time);
    let head = fork.head_number();
    let hash = fork.call("evm_increaseBlocks", json!(["0x3"]));
    assert_eq!(
        fork.call("eth_getBlockByNumber", json!([hex_quantity(head + 1), false]))["timestamp"],
        hex_quantity(time)
    );
    assert_eq!(
        fork.call("evm_getLatest", json!([])),
        json!({ "blockNumber": hex_quantity(head + 3), "blockHash": hash, "transactionHash": null })
    );

    let tx = json!({ "from": ALICE, "to": store, "data": format!("0x{:064x}{:064x}", 1, 6) });
    let simulated = fork.call("tenderly_simulateTransaction", json!([tx, "latest"]));
    assert_eq!((&simulated["status"], fork.read_slot(&store, 1)), (&json!(true), 4));
    assert_eq!(
        [&simulated["logs"][0]["raw"]["address"], &simulated["trace"][0]["to"]],
        [&store; 2]
    );
    assert_eq!(simulated["gasUsed"], fork.transact(tx)["gasUsed"]);
}

#[test]
fn explorer_methods_serve_blocks_before_the_fork_block() {
    let upstream = ProxiedUpstream::start("anvil");
    let upstream_node = &upstream.node;
    let store = upstream_node.deploy(STORE_CODE);
    let receipts = [1, 2].map(|value| upstream_node.write_slot(&store, 1, value));
    let fork = upstream.start_fork("");
    for (number, receipt) in [2, 3].into_iter().zip(receipts) {
        let hash = json!([receipt["transactionHash"]]);
        for (method, params, pointers) in [
            ("erigon_getHeaderByNumber", json!([number]), &["/hash", "/gasUsed"][..]),
            (
                "ots_getBlockDetails",
                json!([number]),
                &["/block/hash", "/block/transactionCount", "/totalFees", "/issuance"],
            ),
            ("ots_getBlockDetailsByHash", json!([receipt["blockHash"]]), &["/block/number"]),
            (
                "ots_getBlockTransactions",
                json!([number, 0, 25]),
                &[
                    "/fullblock/transactions",
                    "/fullblock/transactionCount",
                    "/receipts/0/transactionHash",
                    "/receipts/0/logs",
                    "/receipts/0/timestamp",
                ],
            ),
            ("ots_getBlockTransactions", json!([number, 1, 25]), &["/receipts"]),
            ("ots_hasCode", json!([store, hex_quantity(number)]), &[""]),
            ("ots_traceTransaction", hash.clone(), &[""]),
            ("ots_getInternalOperations", hash.clone(), &[""]),
            ("ots_getTransactionError", hash, &[""]),
        ] {
            let [from_fork, from_upstream] =
                [&fork, upstream_node].map(|node| node.call(method, params.clone()));
            for part in pointers {
                assert_eq!(
                    from_fork.pointer(part),
                    Some(from_upstream.pointer(part).unwrap()),
                    "{method} {part}"
                );
            }
        }
    }
    assert_eq!(fork.call("ots_hasCode", json!([store, 0])), false);
}

#[test]
fn address_search_continues_before_the_fork_block() {
    let upstream = ProxiedUpstream::start("anvil");
    let send = |node: &TestNode| node.transact(json!({ "to": BOB }));
    (0..3).for_each(|_| drop(send(&upstream.node)));
    let fork = upstream.start_fork("");
    // The upstream's later blocks are not part of the fork.
    (0..3).for_each(|_| drop(send(&upstream.node)));
    (0..2).for_each(|_| drop(send(&fork)));
    let search = |direction: &str, block: u64, size: u64| {
        let page =
            fork.call(&format!("ots_searchTransactions{direction}"), json!([BOB, block, size]));
        let [blocks, receipt_blocks] = ["txs", "receipts"].map(|key| {
            page[key]
                .as_array()
                .unwrap()
                .iter()
                .map(|it| it["blockNumber"].clone())
                .collect::<Vec<_>>()
        });
        assert_eq!(blocks, receipt_blocks);
        (blocks, page["firstPage"] == true, page["lastPage"] == true)
    };
    let page = |blocks: &[u64], is_first, is_last| {
        (
            blocks.iter().map(|block| json!(hex_quantity(*block))).collect::<Vec<_>>(),
            is_first,
            is_last,
        )
    };
    for (direction, block, size, expected) in [
        ("Before", 0, 25, page(&[5, 4, 3, 2, 1], true, true)),
        ("Before", 0, 2, page(&[5, 4], true, false)),
        ("Before", 5, 2, page(&[4, 3], false, false)),
        ("Before", 3, 25, page(&[2, 1], false, true)),
        ("After", 0, 25, page(&[5, 4, 3, 2, 1], true, true)),
        ("After", 0, 2, page(&[2, 1], false, true)),
        ("After", 1, 2, page(&[3, 2], false, false)),
        ("After", 2, 2, page(&[4, 3], false, false)),
        ("After", 3, 25, page(&[5, 4], true, false)),
    ] {
        assert_eq!(search(direction, block, size), expected, "{direction} {block} {size}");
    }
    upstream.proxy.lock().response_rewriter =
        Some(Box::new(|_, response| replace_with_method_not_found(response)));
    assert_eq!(search("Before", 0, 9), page(&[5, 4], true, true));
}

#[test]
fn an_account_keeps_its_upstream_storage_when_its_code_is_removed() {
    let upstream = ProxiedUpstream::start("anvil");
    let store = upstream.node.deploy(STORE_CODE);
    upstream.node.call("anvil_setNonce", json!([store, 0]));
    upstream.node.write_slot(&store, 1, 7);
    let fork = upstream.start_fork("");
    fork.call("anvil_setCode", json!([store, "0x"]));
    fork.call("evm_mine", json!([]));
    assert_eq!(
        (fork.call("eth_getCode", json!([store])), fork.read_slot(&store, 1)),
        (json!("0x"), 7)
    );
}

#[test]
fn loading_anvil_state_into_a_persistent_fork_imports_its_receipts() {
    let upstream = ProxiedUpstream::start("anvil");
    let store = upstream.node.deploy(STORE_CODE);
    let anvil_fork = upstream.start_fork("");
    let receipt = anvil_fork.write_slot(&store, 1, 7);
    let command_line = format!("dev --datadir data -f {}", upstream.url);
    let mut fork = start_node(&upstream.folder, &command_line);
    fork.call("anvil_loadState", json!([anvil_fork.call("anvil_dumpState", json!([]))]));
    fork.write_slot(&store, 2, 8);
    drop(fork);
    fork = start_node(&upstream.folder, &command_line);
    let loaded = fork.call("eth_getTransactionReceipt", json!([receipt["transactionHash"]]));
    for key in ["blockNumber", "gasUsed", "logsBloom"] {
        assert_eq!(loaded[key], receipt[key], "{key}");
    }
    assert_eq!(
        (fork.head_number(), fork.read_slot(&store, 1), fork.read_slot(&store, 2)),
        (3, 7, 8)
    );
}

#[test]
fn emptied_account_keeps_its_upstream_storage_through_edits_and_loads() {
    let upstream = ProxiedUpstream::start("anvil");
    let store = upstream.node.deploy(STORE_CODE);
    upstream.node.write_slot(&store, 1, 7);
    let start =
        |command: &str| start_node(&upstream.folder, &format!("{command} -f {}", upstream.url));

    let mut dumps = Vec::new();
    for command in ["anvil", "dev --datadir edited"] {
        let fork = start(command);
        fork.call("anvil_setNonce", json!([store, 0]));
        fork.call("anvil_setCode", json!([store, "0x"]));
        for _ in 0..2 {
            assert_eq!(fork.read_slot(&store, 1), 7, "{command}");
            dumps.push(fork.call("anvil_dumpState", json!([])));
            fork.call("evm_mine", json!([]));
        }
    }
    for command in ["anvil", "dev --datadir loaded"] {
        let fork = start(command);
        for (index, dump) in dumps.iter().enumerate() {
            let snapshot = fork.call("evm_snapshot", json!([]));
            fork.call("anvil_loadState", json!([dump]));
            assert_eq!(fork.call("eth_getCode", json!([store, "latest"])), "0x");
            assert_eq!(fork.read_slot(&store, 1), 7, "{command}: dump {index}");
            fork.call("evm_revert", json!([snapshot]));
        }
    }
}
