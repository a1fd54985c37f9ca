//! Tests that cached and optimised reads stay correct after test methods change the state.

use super::{KEYLESS_ACCOUNT, start_anvil, start_command};
use serde_json::{Value, json};

/// Bytecode that multiplies slot 0 by three and adds the call value, so that the order of calls
/// matters. It then calls `0xdead`.
const ORDER_DEPENDENT_CODE: &str = "0x5f5460030234015f555f5f5f5f5f61dead5af100";

#[tokio::test(flavor = "multi_thread")]
async fn trace_filter_by_sender_finds_calls_of_an_account_whose_code_was_set_then_removed() {
    for command in ["dev", "anvil"] {
        let node = start_command(command, &["--hardfork", "shanghai"]);
        let accounts = node.request("eth_accounts", json!([])).await;
        for (code, from) in [("0x", 0), ("0x", 1), (ORDER_DEPENDENT_CODE, 1), ("0x", 1), ("0x", 0)]
        {
            node.request("anvil_setCode", json!([accounts[0], code])).await;
            node.request(
                "eth_sendTransaction",
                json!([{"from": accounts[from], "to": accounts[0]}]),
            )
            .await;
        }
        let filter = json!([{"fromBlock": "0x0", "toBlock": "0x5", "fromAddress": [accounts[0]]}]);
        let calls = node.request("trace_filter", filter).await;
        let blocks: Value =
            calls.as_array().unwrap().iter().map(|it| it["blockNumber"].clone()).collect();
        assert_eq!(blocks, json!([1, 3, 5]), "{command}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn pending_state_and_traces_reflect_anvil_state_changes_reverts_and_fee_ordering() {
    let node = start_anvil(&["--no-mining", "--hardfork", "shanghai"]);
    let accounts = node.request("eth_accounts", json!([])).await;
    node.request("anvil_setCode", json!([KEYLESS_ACCOUNT, ORDER_DEPENDENT_CODE])).await;
    // With a fixed timestamp, the clock does not discard the pending block.
    node.request("anvil_setBlockTimestampInterval", json!([1])).await;
    let slot = async |tag: &str| {
        node.request("eth_getStorageAt", json!([KEYLESS_ACCOUNT, "0x0", tag])).await
    };
    for (gwei, edited_at) in [([9_u64, 9, 8], 0), ([9, 9, 8], 2), ([7, 8, 9], 0), ([9, 7, 8], 1)] {
        let snapshot = node.request("evm_snapshot", json!([])).await;
        let mut pending = Value::Null;
        for (index, gwei) in gwei.into_iter().enumerate() {
            if index == edited_at {
                node.request(
                    "anvil_setStorageAt",
                    json!([KEYLESS_ACCOUNT, "0x0", format!("{:#066x}", index + 1)]),
                )
                .await;
            }
            let value = format!("{index:#x}");
            let price = format!("{:#x}", gwei * 1_000_000_000);
            let tx = json!({"from": accounts[index], "to": KEYLESS_ACCOUNT, "gas": "0x20000", "value": value, "gasPrice": price});
            node.request("eth_sendTransaction", json!([tx])).await;
            pending = slot("pending").await;
        }
        node.request("evm_mine", json!([])).await;
        assert_eq!(slot("latest").await, pending, "{gwei:?}");
        let tracer = json!({"tracer": "prestateTracer"});
        let block_traces =
            node.request("debug_traceBlockByNumber", json!(["latest", tracer])).await;
        for index in [2, 1] {
            let trace = node
                .request("debug_traceTransaction", json!([block_traces[index]["txHash"], tracer]))
                .await;
            assert_eq!(trace, block_traces[index]["result"]);
        }
        node.request("evm_revert", json!([snapshot])).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_block_that_is_built_again_after_a_fork_reset_is_traced_on_its_new_state() {
    // Moves slot 0 to slot 1, so two calls leave no sign of the first value.
    const SHIFTER: &str = "0x5f546001555f5f5500";
    let flags = ["--no-mining", "--hardfork", "shanghai", "--timestamp", "1000"];
    let upstream = start_anvil(&flags);
    let node = start_anvil(&flags);
    upstream.request("anvil_mine", json!([3])).await;
    let fork = json!([{"forking": {"jsonRpcUrl": format!("http://127.0.0.1:{}", upstream.port)}}]);
    let accounts = node.request("eth_accounts", json!([])).await;
    let word = |value: u8| format!("{value:#066x}");
    let mut hashes = Vec::new();
    for value in [word(7), word(8)] {
        node.request("anvil_reset", fork.clone()).await;
        node.request("anvil_reset", json!([])).await;
        node.request("anvil_setCode", json!([KEYLESS_ACCOUNT, SHIFTER])).await;
        node.request("anvil_setStorageAt", json!([KEYLESS_ACCOUNT, "0x0", value])).await;
        node.request("evm_setNextBlockTimestamp", json!([2_000_000_000])).await;
        node.request("anvil_setNextBlockPrevRandao", json!([word(1)])).await;
        let tx = json!([{"from": accounts[0], "to": KEYLESS_ACCOUNT, "gas": "0x20000", "gasPrice": "0x200000000"}]);
        node.request("eth_sendTransaction", tx.clone()).await;
        let second = node.request("eth_sendTransaction", tx).await;
        node.request("evm_mine", json!([])).await;
        let trace = node
            .request("debug_traceTransaction", json!([second, {"tracer": "prestateTracer"}]))
            .await;
        assert_eq!(trace[KEYLESS_ACCOUNT]["storage"][word(1)], value);
        hashes.push(
            node.request("eth_getTransactionReceipt", json!([second])).await["blockHash"].take(),
        );
    }
    assert_eq!(hashes[0], hashes[1]);
}
