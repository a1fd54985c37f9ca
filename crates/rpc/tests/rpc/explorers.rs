//! Tests the methods outside the specification that explorers, indexers and geth users rely on.

use crate::fixture::{
    ABSENT_ACCOUNT, BOB, STORE_CODE, alice, contract_call, contract_payment, start_node,
    start_node_with_history, transfer,
};
use alloy_consensus::{Header, Sealable};
use alloy_primitives::hex;
use blockraft_primitives::{
    CommittedBlock, SealedBlock, SettingsChange, StoredClusterSettings,
    limits::RPC_LOGS_BLOCK_RANGE_MAX,
};
use blockraft_storage::{SegmentSealPolicy, StateMachineUpdate};
use serde_json::{Value, json};

fn to_lowercase_hex(address: impl std::fmt::Display) -> String {
    address.to_string().to_lowercase()
}

#[tokio::test]
async fn otterscan_finds_blocks_and_accounts() {
    let node = start_node().await;
    let store = node.deploy(0, STORE_CODE);
    let txs = [transfer(1, 7), contract_call(2, store, &[0x11; 32])];
    let hash = json!(txs[1].tx_hash());
    let block = node.append_block(&txs);
    let created = json!(node.store.block(1).unwrap().unwrap().transactions[0].tx_hash());
    let client = node.client;
    assert_eq!(client.call("ots_getApiLevel", json!([])).await, 8);
    let header = client.call("erigon_getHeaderByNumber", json!([2])).await;
    assert_eq!(header["hash"], json!(block.hash()));

    let details = client.call("ots_getBlockDetails", json!([2])).await;
    assert_eq!(details["block"]["transactionCount"], 2);
    assert_eq!(details["issuance"]["issuance"], "0x0");
    let paid: u128 = (0..2)
        .map(|i| u128::from(block.transaction_gas_used(i)) * block.effective_gas_price(i))
        .sum();
    assert_eq!(details["totalFees"], format!("{paid:#x}"));
    let by_hash = client.call("ots_getBlockDetailsByHash", json!([block.hash()])).await;
    assert_eq!(by_hash, details);

    // The last transactions are on the first page.
    for (page, expected) in [(0, Some(&hash)), (1, Some(&json!(txs[0].tx_hash()))), (2, None)] {
        let page = client.call("ots_getBlockTransactions", json!([2, page, 1])).await;
        assert_eq!(page["fullblock"]["transactions"].get(0).map(|tx| &tx["hash"]), expected);
        let receipts = page["receipts"].as_array().unwrap();
        assert_eq!(receipts.first().map(|receipt| &receipt["transactionHash"]), expected);
        assert!(receipts.iter().all(|receipt| receipt["logs"].is_null()));
    }

    assert_eq!(client.call("ots_hasCode", json!([store, "latest"])).await, true);
    assert_eq!(client.call("ots_hasCode", json!([store, "0x0"])).await, false);
    let creator = json!({"hash": created, "creator": to_lowercase_hex(alice().address())});
    assert_eq!(client.call("ots_getContractCreator", json!([store])).await, creator);
    assert_eq!(client.call("ots_getContractCreator", json!([BOB])).await, Value::Null);
    for (nonce, expected) in [(0, created.clone()), (2, hash.clone()), (3, Value::Null)] {
        let params = json!([alice().address(), nonce]);
        let found = client.call("ots_getTransactionBySenderAndNonce", params.clone()).await;
        assert_eq!(found, expected);
        let whole = client.call("eth_getTransactionBySenderAndNonce", params).await;
        assert_eq!(whole.get("hash").cloned().unwrap_or_default(), expected);
    }

    let hashes = |found: &Value| -> Vec<Value> {
        found["txs"].as_array().unwrap().iter().map(|tx| tx["hash"].clone()).collect()
    };
    let pages = |found: &Value| (found["firstPage"] == true, found["lastPage"] == true);
    let all = client.call("ots_searchTransactionsBefore", json!([store, 0, 25])).await;
    // The address page parses these as whole receipts.
    for mut found in all["receipts"].as_array().unwrap().clone() {
        assert!(found.as_object_mut().unwrap().remove("timestamp").is_some());
        let hash = json!([found["transactionHash"]]);
        assert_eq!(found, client.call("eth_getTransactionReceipt", hash).await);
    }
    assert_eq!((hashes(&all), pages(&all)), (vec![hash.clone(), created.clone()], (true, true)));
    let newest = client.call("ots_searchTransactionsBefore", json!([store, 0, 1])).await;
    assert_eq!((hashes(&newest), pages(&newest)), (vec![hash.clone()], (true, false)));
    let older = client.call("ots_searchTransactionsBefore", json!([store, 2, 1])).await;
    assert_eq!((hashes(&older), pages(&older)), (vec![created.clone()], (false, true)));
    let oldest = client.call("ots_searchTransactionsAfter", json!([store, 0, 1])).await;
    assert_eq!((hashes(&oldest), pages(&oldest)), (vec![created], (false, true)));
    let none = client.call("ots_searchTransactionsAfter", json!([ABSENT_ACCOUNT, 0, 25])).await;
    assert_eq!((hashes(&none), pages(&none)), (vec![], (true, true)));
}

#[tokio::test]
async fn otterscan_reads_transactions() {
    let node = start_node().await;
    // This contract reverts with the single word 0x2a.
    let reverting = node.deploy(0, "0x602a5f5260205ffd");
    // Pays Bob nine wei out of the value that it receives.
    let payer = node.deploy(1, &format!("0x5f5f5f5f600973{}5af100", hex::encode(BOB)));
    let funded = contract_payment(2, payer, 9);
    node.append_block(std::slice::from_ref(&funded));
    let funded = json!(funded.tx_hash());
    let failed = contract_call(3, reverting, &[]);
    node.append_block(std::slice::from_ref(&failed));
    let client = node.client;
    let output = client.call("ots_getTransactionError", json!([failed.tx_hash()])).await;
    assert_eq!(output, format!("{:#066x}", 0x2a));
    assert_eq!(client.call("ots_getTransactionError", json!([funded])).await, "0x");
    let operations = client.call("ots_getInternalOperations", json!([funded])).await;
    let expected = json!([{"type": 0, "from": to_lowercase_hex(payer), "to": to_lowercase_hex(BOB), "value": "0x9"}]);
    assert_eq!(operations, expected);
    let calls = client.call("ots_traceTransaction", json!([funded])).await;
    let shape: Vec<Value> = calls
        .as_array()
        .unwrap()
        .iter()
        .map(|call| json!([call["type"], call["depth"], call["to"]]))
        .collect();
    assert_eq!(
        json!(shape),
        json!([["CALL", 0, to_lowercase_hex(payer)], ["CALL", 1, to_lowercase_hex(BOB)]])
    );
    let unknown = json!([format!("0x{}", "99".repeat(32))]);
    for method in ["ots_traceTransaction", "ots_getInternalOperations", "ots_getTransactionError"] {
        assert_eq!(client.call(method, unknown.clone()).await, Value::Null, "{method}");
    }
}

#[tokio::test]
async fn bundled_calls_see_earlier_state_changes() {
    let node = start_node().await;
    let store = node.deploy(0, STORE_CODE);
    let txs = [contract_call(1, store, &[0x11; 32]), contract_call(2, store, &[0x22; 32])];
    node.append_block(&txs);
    let client = node.client;
    let write =
        json!({"to": store, "input": format!("0x{}", "33".repeat(32)), "from": alice().address()});
    let refused = json!({"to": ABSENT_ACCOUNT, "value": "0x1", "from": ABSENT_ACCOUNT});
    let bundles = json!([{"transactions": [write, refused]}, {"transactions": [write]}]);
    let results = client.call("eth_callMany", json!([bundles, {"blockNumber": "latest"}])).await;
    assert_eq!(results[0][0], json!({"value": "0x"}));
    let text = results[0][1]["error"].as_str().unwrap();
    assert!(text.starts_with("insufficient funds"), "{text}");
    assert_eq!(results[1], json!([{"value": "0x"}]));
    assert_eq!(
        client.error_code_and_message("eth_callMany", json!([[]])).await,
        (-32602, "bundles are empty.".to_owned())
    );

    // Before the block's second transaction, slot 0 has the value that the first one wrote.
    let tracer = json!({"tracer": "prestateTracer"});
    let state_context = |index: i64| json!({"blockNumber": "latest", "transactionIndex": index});
    let slot = |traces: &Value| {
        let storage = traces[0][0][to_lowercase_hex(store)]["storage"].as_object().unwrap();
        storage.values().next().cloned()
    };
    for (index, expected) in [(0, "00"), (1, "11"), (-1, "22")] {
        let params = json!([[{"transactions": [write]}], state_context(index), tracer]);
        let traces = client.call("debug_traceCallMany", params).await;
        assert_eq!(slot(&traces), Some(json!(format!("0x{}", expected.repeat(32)))), "{index}");
    }
}

#[tokio::test]
async fn fill_transaction_works_without_a_signing_key() {
    let node = start_node().await;
    let request = json!({"from": alice().address(), "to": BOB, "value": "0x1"});
    let filled = node.client.call("eth_fillTransaction", json!([request])).await;
    let tx = &filled["tx"];
    let expected = json!(["0x0", "0x5208", "0x539", "0x2"]);
    assert_eq!(json!([tx["nonce"], tx["gas"], tx["chainId"], tx["type"]]), expected);
    assert!(filled["raw"].as_str().unwrap().starts_with("0x02"), "{filled}");
}

#[tokio::test]
async fn geth_debug_and_admin_methods_retrace_blocks_and_report_node_info() {
    let node = start_node().await;
    let store = node.deploy(0, STORE_CODE);
    let block = node.append_block(&[transfer(1, 1), contract_call(2, store, &[0x11; 32])]);
    let client = node.client;
    let raw = client.call("debug_getRawBlock", json!(["latest"])).await;
    let tracer = json!({"tracer": "callTracer"});
    let traces = client.call("debug_traceBlock", json!([raw, tracer])).await;
    let known = client.call("debug_traceBlockByNumber", json!(["latest", tracer])).await;
    assert_eq!(traces, known);
    let error = client.error_code_and_message("debug_traceBlock", json!(["0x00"])).await;
    assert!(error.1.starts_with("could not decode block"), "{error:?}");

    // The stub backend returns the parent block's number as the state root.
    let roots = client.call("debug_intermediateRoots", json!([block.hash()])).await;
    assert_eq!(roots, json!([format!("{:#066x}", 1), format!("{:#066x}", 1)]));
    let modified = client.call("debug_getModifiedAccountsByNumber", json!(["0x2"])).await;
    let mut expected = vec![
        to_lowercase_hex(alice().address()),
        to_lowercase_hex(BOB),
        to_lowercase_hex(store),
        to_lowercase_hex(alloy_primitives::Address::repeat_byte(0xfe)),
    ];
    expected.sort_unstable();
    let mut found: Vec<String> = serde_json::from_value(modified).unwrap();
    found.retain(|address| expected.contains(address));
    assert_eq!(found, expected);
    let config = client.call("debug_chainConfig", json!([])).await;
    assert_eq!(config["chainId"], 1337);
    let node_info = client.call("admin_nodeInfo", json!([])).await;
    assert_eq!(node_info["protocols"]["eth"]["head"], json!(block.hash()));
    assert_eq!(client.call("admin_peers", json!([])).await.as_array().map(Vec::len), Some(2));
}

#[tokio::test]
async fn chain_config_includes_a_scheduled_hardfork() {
    let node = start_node().await;
    let forks = [("amsterdamTime".to_owned(), Some(900))].into();
    let changes = vec![SettingsChange { from_block: Some(1), forks, ..Default::default() }];
    let settings = Some(StoredClusterSettings { index: 2, changes, ..Default::default() }.into());
    node.store.apply(StateMachineUpdate {
        settings,
        ..StateMachineUpdate::applied_position_only(node.store.applied_position())
    });
    let config = node.client.call("debug_chainConfig", json!([])).await;
    assert_eq!(json!([config["osakaTime"], config["amsterdamTime"]]), json!([0, 900]));
    let node_info = node.client.call("admin_nodeInfo", json!([])).await;
    assert_eq!(node_info["protocols"]["eth"]["config"], config);
}

#[tokio::test]
async fn address_search_finds_internal_transfers_and_otherwise_needs_no_historical_state() {
    let node = start_node_with_history(1).await;
    // Pays Bob nine wei out of the value that it receives.
    let payer = node.deploy(0, &format!("0x5f5f5f5f600973{}5af100", hex::encode(BOB)));
    let created = json!(node.store.block(1).unwrap().unwrap().transactions[0].tx_hash());
    let txs =
        [transfer(1, 7), contract_payment(2, payer, 9), contract_payment(3, ABSENT_ACCOUNT, 1)];
    node.append_block(&txs);
    let hashes = txs.map(|tx| json!(tx.tx_hash()));
    let search = async |address| -> Vec<Value> {
        let found = node.client.call("ots_searchTransactionsBefore", json!([address, 0, 9])).await;
        found["txs"].as_array().unwrap().iter().map(|tx| tx["hash"].clone()).collect()
    };
    assert_eq!(search(BOB).await, [hashes[1].clone(), hashes[0].clone()]);

    for _ in 0..3 {
        node.append_block(&[]);
        node.store.persist().unwrap();
    }
    while node.store.maintain_blocks(SegmentSealPolicy::AllBlocks).unwrap() {}
    assert!(node.store.oldest_state_block() > 2);
    assert_eq!(search(payer).await, [hashes[1].clone(), created.clone()]);
    let creator = node.client.call("ots_getContractCreator", json!([payer])).await;
    assert_eq!(creator["hash"], created);
    let params = json!([alice().address(), 3]);
    assert_eq!(node.client.call("ots_getTransactionBySenderAndNonce", params).await, hashes[2]);
}

#[tokio::test]
async fn log_queries_by_address_have_no_block_range_limit() {
    let node = start_node().await;
    let logger = node.deploy(0, "0x5f5fa000");
    let mut last = node.append_block(&[contract_call(1, logger, &[])]).header.clone();
    for _ in 0..RPC_LOGS_BLOCK_RANGE_MAX {
        last = Header { number: last.number + 1, parent_hash: last.hash(), ..Header::default() }
            .seal_slow();
        let header = last.clone();
        let transactions = Vec::new();
        let receipts = Vec::new();
        let block =
            SealedBlock { header, transactions, receipts, ommers: Vec::new(), withdrawals: None };
        let block =
            CommittedBlock { block: block.into(), diff: Default::default(), access_list: None };
        node.store.apply(StateMachineUpdate {
            block: Some(block),
            ..StateMachineUpdate::applied_position_only(node.store.applied_position())
        });
    }
    let logs =
        node.client.call("eth_getLogs", json!([{"fromBlock": "0x0", "address": logger}])).await;
    assert_eq!(logs.as_array().map(Vec::len), Some(1));
    let (_, text) =
        node.client.error_code_and_message("eth_getLogs", json!([{"fromBlock": "0x0"}])).await;
    assert!(text.starts_with("query exceeds max block range"), "{text}");
}
