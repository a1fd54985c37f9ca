//! Tests of the anvil dialect: rules that the differential test does not cover, and methods that
//! are newer than the anvil release which that test uses.

use super::{KEYLESS_ACCOUNT, STORE_AND_LOAD_CODE, start_anvil, start_command};
use crate::{cluster::harness::parse_quantity, test_node::TestNode};
use alloy_primitives::{B256, hex, keccak256};
use blockraft_test_support::{RpcClient, http_get};
use serde_json::{Value, json};

/// Posts a request or a batch, and returns the whole response.
fn post_json(node: &TestNode, body: &Value) -> Value {
    RpcClient::localhost(node.port).post(&body.to_string()).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_call_in_a_batch_sees_the_calls_before_it() {
    let calls = [
        ("anvil_impersonateAccount", json!([KEYLESS_ACCOUNT])),
        ("anvil_setBalance", json!([KEYLESS_ACCOUNT, "0xde0b6b3a7640000"])),
        ("eth_sendTransactionSync", json!([{ "from": KEYLESS_ACCOUNT, "to": KEYLESS_ACCOUNT }])),
        ("anvil_setNextBlockBaseFeePerGas", json!(["0x7"])),
        ("eth_feeHistory", json!([1, "latest"])),
        ("evm_mine", json!([])),
        ("eth_feeHistory", json!([1, "0x1"])),
        ("eth_getTransactionCount", json!([KEYLESS_ACCOUNT])),
    ];
    let batch = calls.map(
        |(method, params)| json!({ "jsonrpc": "2.0", "id": 1, "method": method, "params": params }),
    );
    for command in ["anvil", "dev"] {
        let responses = post_json(&start_command(command, &[]), &json!(batch));
        let next_fee = |index: usize| &responses[index]["result"]["baseFeePerGas"][1];
        assert_eq!(
            [next_fee(4), next_fee(6), &responses[7]["result"]],
            ["0x7", "0x7", "0x1"],
            "{responses}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn account_nonce_decides_whether_a_mined_transaction_can_be_resent() {
    let node = start_anvil(&[]);
    let from = &node.banner["available_accounts"][0];
    let raw = json!([node
        .request("eth_signTransaction", json!([{ "to": KEYLESS_ACCOUNT, "value": "0x1" }]))
        .await]);
    for round in 1..=3 {
        let receipt = node.request("eth_sendRawTransactionSync", raw.clone()).await;
        assert_eq!(parse_quantity(&receipt["blockNumber"]), round);
        let again = node.try_request("eth_sendRawTransaction", raw.clone()).await;
        assert!(again.unwrap_err().to_string().contains("nonce too low"));
        // A dump writes the blocks to disk, where another index finds them.
        node.request("anvil_dumpState", json!([])).await;
        assert_eq!(
            node.request("eth_getTransactionReceipt", json!([receipt["transactionHash"]])).await,
            receipt
        );
        node.request("anvil_setNonce", json!([from, 0])).await;
    }
    assert_eq!(node.request("eth_getBalance", json!([KEYLESS_ACCOUNT])).await, "0x3");
}

#[tokio::test(flavor = "multi_thread")]
async fn storage_of_a_codeless_account_survives_a_touch_and_allows_deployment() {
    let node = start_anvil(&[]);
    // The address of the first account's third transaction, if it creates a contract.
    let future = "0x9fe46736679d2d9a65f0992f2272de9f3c7fa6e0";
    node.request("anvil_setStorageAt", json!([future, 1, 5])).await;
    for value in ["0x0", "0x1"] {
        node.request("eth_sendTransactionSync", json!([{ "to": future, "value": value }])).await;
        node.request("anvil_setBalance", json!([future, "0x0"])).await;
        assert_eq!(
            parse_quantity(&node.request("eth_getStorageAt", json!([future, "0x1"])).await),
            5
        );
    }
    let receipt = node.request("eth_sendTransactionSync", json!([{ "data": "0x60015ff3" }])).await;
    assert_eq!([&receipt["status"], &receipt["contractAddress"]], ["0x1", future]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_genesis_file_sets_the_first_block_and_unlocks_accounts() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let from = "0x7e5f4552091a69125d5dfcb7b8c2659029395bdf";
    let key = B256::with_last_byte(1);
    let alloc = json!({ from: { "balance": "0xde0b6b3a7640000", "secretKey": key } });
    std::fs::write(
        &file,
        json!({ "number": "0x49", "baseFeePerGas": "0x80", "alloc": alloc }).to_string(),
    )
    .unwrap();
    let node = start_anvil(&["--init", file.path().to_str().unwrap()]);
    node.request("eth_sendTransactionSync", json!([{ "from": from, "to": KEYLESS_ACCOUNT }])).await;
    let block = node.request("eth_getBlockByNumber", json!([0x4a, false])).await;
    assert_eq!(block["baseFeePerGas"], "0x80");
    let deployer = "0x4e59b44847b379578588920ca78fbf26c0b4956c";
    assert_eq!(node.request("ots_getContractCreator", json!([deployer])).await, Value::Null);
}

#[tokio::test(flavor = "multi_thread")]
async fn eth_simulate_allows_as_much_gas_as_eth_estimate_gas() {
    let node = start_anvil(&["--gas-limit", "1000000000"]);
    // Expands memory at a cost of 72 million gas.
    node.request("anvil_setCode", json!([KEYLESS_ACCOUNT, "0x625d000051"])).await;
    let call = json!({ "to": KEYLESS_ACCOUNT });
    let gas = node.request("eth_estimateGas", json!([call])).await;
    let blocks =
        node.request("eth_simulateV1", json!([{ "blockStateCalls": [{ "calls": [call] }] }])).await;
    assert!(parse_quantity(&gas) > 50_000_000);
    assert_eq!(blocks[0]["calls"][0]["gasUsed"], gas);
}

#[tokio::test(flavor = "multi_thread")]
async fn state_load_replaces_an_unusable_block_only_if_no_receipt_is_lost() {
    let source = start_anvil(&[]);
    source
        .request("eth_sendTransactionSync", json!([{ "to": KEYLESS_ACCOUNT, "value": "0x5" }]))
        .await;
    source.request("anvil_mine", json!([2])).await;
    let dump =
        hex::decode(source.request("anvil_dumpState", json!([])).await.as_str().unwrap()).unwrap();
    let saved: Value = serde_json::from_reader(flate2::read::GzDecoder::new(&dump[..])).unwrap();
    let dump_with = |saved: &Value, pointer: &str, value: Value| {
        let mut state = saved.clone();
        *state.pointer_mut(pointer).unwrap() = value;
        json!([hex::encode_prefixed(state.to_string())])
    };

    let node = start_anvil(&[]);
    for (pointer, value) in [
        ("/blocks/1/transactions/0", json!("of another version")),
        ("/blocks/1/header/number", json!("0x2")),
        ("/blocks/2/header", Value::Null),
        ("/transactions/0/receipt", Value::Null),
    ] {
        let refused = node.try_request("anvil_loadState", dump_with(&saved, pointer, value)).await;
        let error = refused.unwrap_err().to_string();
        assert!(error.contains("to load only the accounts"), "{pointer}: {error}");
        assert_eq!(node.head_number_and_timestamp().await.0, 0, "{pointer}");
        assert_eq!(node.request("eth_getBalance", json!([KEYLESS_ACCOUNT])).await, "0x0");
    }

    // Early versions of anvil saved no receipts.
    let early = saved.to_string().replace("\"blockraft_", "\"unknown_");
    let mut early: Value = serde_json::from_str(&early).unwrap();
    early["transactions"] = Value::Null;
    for (state, pointer, value, transaction_count) in [
        (&saved, "/blocks/1/header/withdrawalsRoot", Value::Null, "0x1"),
        (&saved, "/transactions", Value::Null, "0x0"),
        (&early, "/blocks/1/transactions/0", json!("of another version"), "0x0"),
        (&early, "/blocks/2/header", Value::Null, "0x0"),
    ] {
        let node = start_anvil(&[]);
        node.request("anvil_loadState", dump_with(state, pointer, value)).await;
        assert_eq!(node.head_number_and_timestamp().await.0, 3, "{pointer}");
        assert_eq!(
            node.request("eth_getBalance", json!([KEYLESS_ACCOUNT])).await,
            "0x5",
            "{pointer}"
        );
        let count = node.request("eth_getBlockTransactionCountByNumber", json!([1])).await;
        assert_eq!(count, transaction_count, "{pointer}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn recently_added_anvil_rpc_methods_are_served() {
    let node = start_anvil(&["--no-mining", "--base-fee", "0", "--timestamp", "1000"]);
    let from = &node.banner["available_accounts"][0];
    node.request("anvil_setCode", json!([KEYLESS_ACCOUNT, STORE_AND_LOAD_CODE])).await;
    let key = format!("0x63{:x}", keccak256(hex::decode(STORE_AND_LOAD_CODE).unwrap()));
    assert_eq!(node.request("debug_dbGet", json!([key])).await, STORE_AND_LOAD_CODE);

    let tx = json!({ "from": from, "to": KEYLESS_ACCOUNT, "nonce": "0x0", "gas": "0x20000", "gasPrice": "0x2" });
    let raw = node.request("eth_signTransaction", json!([tx])).await;
    let bundle = json!({ "txs": [raw], "blockNumber": "0x1", "stateBlockNumber": "latest" });
    let bundle = node.request("eth_callBundle", json!([bundle])).await;
    let fees = (2 * parse_quantity(&bundle["totalGasUsed"])).to_string();
    assert_eq!([&bundle["coinbaseDiff"], &bundle["results"][0]["value"]], [fees.as_str(), "0x"]);

    assert!(node.try_request("eth_resend", json!([tx, "0x4"])).await.is_err(), "nothing is pooled");
    node.request("eth_sendRawTransactionConditional", json!([raw, {}])).await;
    let hash = node.request("eth_resend", json!([tx, "0x4"])).await;
    node.request("evm_mine", json!([])).await;
    assert!(node.request("anvil_getLastBlockWallTime", json!([])).await.as_u64() > Some(1 << 40));
    let mined = node.request("eth_getRawTransactionByHash", json!([hash])).await;
    assert_eq!(node.request("debug_getRawTransactions", json!(["0x1"])).await, json!([mined]));
    assert_eq!(node.request("debug_accountInfoAt", json!(["0x1", 0, from])).await["nonce"], "0x1");
    assert_eq!(
        node.request("debug_accountInfoAt", json!(["0x1", 0, KEYLESS_ACCOUNT])).await["code"],
        STORE_AND_LOAD_CODE
    );
    let gas = node.request("trace_transactionOpcodeGas", json!([hash])).await;
    assert_eq!(gas["opcodeGas"][0], json!({ "opcode": "PUSH1", "count": 3, "gasUsed": 9 }));
    assert_eq!(
        node.request("trace_blockOpcodeGas", json!(["0x1"])).await["transactions"],
        json!([gas])
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn beacon_endpoints_serve_block_blobs() {
    let node = start_anvil(&["--timestamp", "1000", "--hardfork", "cancun"]);
    // Commitment and proof of a blob of zeros are the point at infinity.
    let blob = format!("0x{}", "00".repeat(131_072));
    let point = format!("0xc0{}", "00".repeat(47));
    let tx = json!({ "to": KEYLESS_ACCOUNT, "blobs": [blob], "commitments": [point], "proofs": [point] });
    // The first blob loads the KZG setup, which may outlast the usual client's timeout.
    let send =
        json!({ "jsonrpc": "2.0", "id": 1, "method": "eth_sendTransactionSync", "params": [tx] });
    let sent = post_json(&node, &send);
    assert_eq!(sent["result"]["status"], "0x1", "{sent}");
    let get = |path: &str| {
        let url = format!("http://127.0.0.1:{}/eth/v1/beacon/{path}", node.port);
        let (status, body) = http_get(&url).unwrap();
        (status, serde_json::from_str::<Value>(&body).unwrap())
    };
    assert_eq!(get("genesis").1["data"]["genesis_time"], "1000");
    assert!(get("blobs/1").1["data"] == json!([blob]) && get("blobs/head") == get("blobs/1"));
    assert_eq!(get(&format!("blobs/1?versioned_hashes={}", B256::ZERO)).1["data"], json!([]));
    let refusals = ["blobs/2", "blobs/x", "blobs/1?versioned_hashes=x", "blob_sidecars/1"];
    assert_eq!(refusals.map(|path| get(path).0), [404, 400, 400, 410]);
}

#[tokio::test(flavor = "multi_thread")]
async fn values_cleared_on_a_fork_stay_cleared_in_its_saved_state() {
    let upstream = start_anvil(&[]);
    let funded = "0x00000000000000000000000000000000000f00d5";
    upstream.request("anvil_setCode", json!([KEYLESS_ACCOUNT, STORE_AND_LOAD_CODE])).await;
    upstream.request("anvil_setStorageAt", json!([KEYLESS_ACCOUNT, 1, 5])).await;
    upstream.request("eth_sendTransactionSync", json!([{ "to": funded, "value": "0x5" }])).await;
    let url = format!("http://127.0.0.1:{}", upstream.port);
    let [first, second] =
        [(); 2].map(|()| start_anvil(&["--fork-url", &url, "--no-storage-caching"]));
    first.request("anvil_setStorageAt", json!([KEYLESS_ACCOUNT, 1, 0])).await;
    first.request("anvil_setBalance", json!([funded, 0])).await;
    second
        .request("anvil_loadState", json!([first.request("anvil_dumpState", json!([])).await]))
        .await;
    assert_eq!(
        parse_quantity(&second.request("eth_getStorageAt", json!([KEYLESS_ACCOUNT, "0x1"])).await),
        0
    );
    assert_eq!(second.request("eth_getBalance", json!([funded])).await, "0x0");
}

#[tokio::test(flavor = "multi_thread")]
async fn transaction_is_mined_after_more_anvil_state_changes_than_fit_in_one_block() {
    let node = start_anvil(&[]);
    let post_call = |method: &str, params: Value| {
        let call = json!({ "jsonrpc": "2.0", "id": 1, "method": method, "params": params });
        post_json(&node, &call)
    };
    let noise: String = (0..1u32 << 15).map(|n| hex::encode(keccak256(n.to_be_bytes()))).collect();
    for index in 0..=blockraft_primitives::limits::BLOCK_ENTRY_BYTES_MAX >> 20 {
        let address = format!("0x{:040x}", 0x1000 + index);
        post_call("anvil_setCode", json!([address, format!("0x00{index:02x}{noise}")]));
    }
    let sent = post_call("eth_sendTransactionSync", json!([{ "to": KEYLESS_ACCOUNT }]));
    assert_eq!(
        [&sent["result"]["status"], &sent["result"]["blockNumber"]],
        ["0x1", "0x1"],
        "{sent}"
    );
}
