//! Tests the development node features that test suites use: reverts, time control, intervals and
//! saved chains.

use super::{
    KEYLESS_ACCOUNT, PAST_TIMESTAMP, STORE_AND_LOAD_CODE, TIME_MARGIN_SECS, start_anvil,
    start_command,
};
use crate::{cluster::harness::parse_quantity, test_node::TestNode};
use alloy_primitives::map::IndexMap;
use jsonrpsee::{
    core::client::{ClientT, Subscription, SubscriptionClientT},
    rpc_params,
    ws_client::WsClientBuilder,
};
use serde_json::{Value, json};

/// Init code that stores 1 in slot 0, and deploys a contract that emits a log.
const LOGGER_INIT_CODE: &str = "0x60015f55635f5fa0005f526004601cf3";

#[tokio::test(flavor = "multi_thread")]
async fn mining_continues_after_concurrent_reverts() {
    let node = start_anvil(&[]);
    let transfer = json!([{ "to": KEYLESS_ACCOUNT, "gas": "0x5208" }]);
    for round in 0..160 {
        let snapshot = node.request("evm_snapshot", json!([])).await;
        let revert = async {
            for _ in 0..round % 8 {
                node.head_number_and_timestamp().await;
            }
            node.request("evm_revert", json!([snapshot])).await
        };
        // The transaction and the request for a block may come before or after the revert. Both
        // must complete.
        let (_, _, reverted) = tokio::join!(
            node.try_request("eth_sendTransaction", transfer.clone()),
            node.request("evm_mine", json!([])),
            revert
        );
        let (before, _) = node.head_number_and_timestamp().await;
        node.request("evm_mine", json!([])).await;
        assert!(
            reverted == true && node.head_number_and_timestamp().await.0 > before,
            "round {round}"
        );
    }
    node.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn subscription_stays_open_after_evm_revert_unwinds_many_blocks() {
    let node = start_anvil(&[]);
    let snapshot = node.request("evm_snapshot", json!([])).await;
    for _ in 0..11 {
        node.request("anvil_mine", json!([100])).await;
    }
    let socket =
        WsClientBuilder::default().build(format!("ws://127.0.0.1:{}", node.port)).await.unwrap();
    let mut heads: Subscription<Value> = socket
        .subscribe("eth_subscribe", rpc_params!["newHeads"], "eth_unsubscribe")
        .await
        .unwrap();
    node.request("evm_revert", json!([snapshot])).await;
    node.request("evm_mine", json!([])).await;
    assert_eq!(heads.next().await.unwrap().unwrap()["number"], "0x1");
    // The node must stop while the WebSocket is still open.
    node.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn time_interval_and_instance_id_methods_match_anvil_or_hardhat() {
    let dir = tempfile::tempdir().unwrap();
    let mut instances = Vec::new();
    let dev = ["--datadir", dir.path().to_str().unwrap()];
    for (command, flags) in [("anvil", &[][..]), ("dev", &dev)] {
        let node = start_command(command, flags);
        let is_anvil = command == "anvil";
        let instance =
            async || node.request("hardhat_metadata", json!([])).await["instanceId"].to_string();
        instances.push(instance().await);
        for _ in 0..3 {
            node.request("eth_sendTransaction", json!([{ "to": KEYLESS_ACCOUNT }])).await;
            let (_, before) = node.head_number_and_timestamp().await;
            node.request("hardhat_mine", json!(["0x1", "0x1"])).await;
            assert!(node.head_number_and_timestamp().await.1 > before, "{command}");
        }
        assert_eq!(
            node.try_request("evm_setTime", json!([PAST_TIMESTAMP])).await.is_ok(),
            is_anvil
        );
        node.request("evm_mine", json!([])).await;
        assert_eq!(
            node.head_number_and_timestamp().await.1 < PAST_TIMESTAMP + TIME_MARGIN_SECS,
            is_anvil
        );
        node.request("debug_setHead", json!(["0x2"])).await;
        assert_eq!(node.head_number_and_timestamp().await.0, 2);
        assert!(node.try_request("debug_setHead", json!(["0x3"])).await.is_err());
        node.request("anvil_reset", json!([])).await;
        instances.push(instance().await);
        for (method, seconds) in [("anvil", 600_000), ("evm", if is_anvil { 600_000 } else { 600 })]
        {
            node.request(&format!("{method}_setIntervalMining"), json!([600_000])).await;
            assert_eq!(
                node.request("anvil_getIntervalMining", json!([])).await,
                seconds,
                "{command}"
            );
        }
        node.stop();
    }
    let last = instances[3].clone();
    instances.sort();
    instances.dedup();
    assert_eq!(instances.len(), 4);
    let node = start_command("dev", &dev);
    let same = node.request("hardhat_metadata", json!([])).await["instanceId"].to_string();
    assert_eq!(same, last, "the same chain");
}

#[tokio::test(flavor = "multi_thread")]
async fn saved_chain_reloads_with_its_hashes_receipts_and_history() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("state.json");
    let flags = ["--state", file.to_str().unwrap(), "--auto-impersonate"];
    let node = start_anvil(&flags);
    let created =
        node.request("eth_sendTransactionSync", json!([{ "data": LOGGER_INIT_CODE }])).await;
    let logger = &created["contractAddress"];
    node.request("anvil_setBalance", json!([KEYLESS_ACCOUNT, "0xde0b6b3a7640000"])).await;
    node.request("eth_sendTransaction", json!([{ "from": KEYLESS_ACCOUNT, "to": logger }])).await;
    node.request("anvil_mine", json!([300])).await;
    node.request("anvil_setStorageAt", json!([logger, 0, "0x0"])).await;
    let read = async |node: &TestNode| {
        let mut results = Vec::new();
        for (method, params) in [
            ("eth_getBlockByNumber", json!(["latest", true])),
            ("eth_getBlockReceipts", json!(["0x2"])),
            ("eth_getLogs", json!([{ "fromBlock": "0x0" }])),
            ("eth_getStorageAt", json!([logger, "0x0", "0x1"])),
            ("eth_getStorageAt", json!([logger, "0x0", "latest"])),
            (
                "debug_traceTransaction",
                json!([created["transactionHash"], { "tracer": "callTracer" }]),
            ),
        ] {
            results.push(node.request(method, params).await);
        }
        results
    };
    let before = read(&node).await;
    assert_eq!((before[2].as_array().unwrap().len(), parse_quantity(&before[3])), (1, 1));
    node.stop();
    for _ in 0..2 {
        let node = start_anvil(&flags);
        assert_eq!(read(&node).await, before);
        node.stop();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn state_of_a_fork_starts_a_chain_at_its_height_or_gives_only_its_accounts() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("state.json");
    let account = json!({ "nonce": 1, "balance": "0x1", "code": STORE_AND_LOAD_CODE, "storage": { "0x1": "0x5" } });
    let block = json!({ "number": 20_000_000, "timestamp": 1 });
    let fork = json!({ "block": block, "best_block_number": 20_000_000, "accounts": { KEYLESS_ACCOUNT: account } });
    std::fs::write(&file, format!("\u{feff}{fork}")).unwrap();
    for height in [20_000_000, 20_000_001] {
        let node = start_anvil(&["--state", file.to_str().unwrap()]);
        assert_eq!(node.head_number_and_timestamp().await.0, height);
        let slot = node.request("eth_getStorageAt", json!([KEYLESS_ACCOUNT, "0x1", "latest"]));
        assert_eq!(parse_quantity(&slot.await), 5);
        node.request("evm_mine", json!([])).await;
        node.stop();
    }

    let node = start_anvil(&[]);
    let dump = json!([alloy_primitives::hex::encode_prefixed(fork.to_string())]);
    node.request("anvil_loadState", dump).await;
    assert_eq!(node.head_number_and_timestamp().await.0, 0);
    let code = node.request("eth_getCode", json!([KEYLESS_ACCOUNT, "latest"])).await;
    assert_eq!(code, STORE_AND_LOAD_CODE);
}

#[tokio::test(flavor = "multi_thread")]
async fn field_order_and_simulation_errors_match_anvil() {
    let node = start_anvil(&[]);
    let from = node.request("eth_accounts", json!([])).await[0].take();
    let hash = node.request("eth_sendTransaction", json!([{ "from": from, "to": from }])).await;
    let socket =
        WsClientBuilder::default().build(format!("ws://127.0.0.1:{}", node.port)).await.unwrap();
    for (method, params, fields) in [
        ("eth_getBlockByNumber", rpc_params!["0x1", false], "totalDifficulty size uncles"),
        ("eth_getBlockByNumber", rpc_params!["pending", false], "hash parentHash sha3Uncles"),
        ("eth_getTransactionByHash", rpc_params![&hash], "type chainId nonce gas maxFeePerGas"),
        ("eth_getTransactionReceipt", rpc_params![&hash], "blobGasPrice from to"),
    ] {
        let result: IndexMap<String, Value> = socket.request(method, params).await.unwrap();
        let names = result.into_keys().collect::<Vec<_>>().join(" ");
        assert!(names.contains(fields), "{method}: {names}");
    }
    for (call, text) in [
        (json!({ "from": from, "to": from, "gas": "0x64" }), "intrinsic gas too high --"),
        (
            json!({ "from": KEYLESS_ACCOUNT, "to": from, "value": "0x1" }),
            "Insufficient funds for gas",
        ),
    ] {
        let params = rpc_params![json!({ "blockStateCalls": [{ "calls": [call] }] })];
        let error = socket.request::<Value, _>("eth_simulateV1", params).await.unwrap_err();
        assert!(error.to_string().contains(text), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn call_sender_must_afford_its_fee_cap_even_with_zero_base_fee() {
    let node = start_anvil(&["--base-fee", "0"]);
    let call = json!([{ "from": KEYLESS_ACCOUNT, "to": KEYLESS_ACCOUNT, "gas": "0x5208", "maxFeePerGas": "0x2" }]);
    node.request("anvil_setBalance", json!([KEYLESS_ACCOUNT, 2 * 21_000 - 1])).await;
    let error = node.try_request("eth_call", call.clone()).await.unwrap_err();
    assert!(error.to_string().contains("Insufficient funds for gas"), "{error}");
    node.request("anvil_setBalance", json!([KEYLESS_ACCOUNT, 2 * 21_000])).await;
    assert_eq!(node.request("eth_call", call).await, "0x");
}
