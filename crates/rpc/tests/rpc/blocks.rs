//! Tests the JSON of blocks, transactions and receipts, field by field.

use crate::fixture::{
    BOB, STORE_CODE, alice, contract_call, encode_raw, start_node, transfer, underpriced_transfer,
};
use serde_json::{Value, json};

const UNKNOWN_HASH: &str = "0x00000000000000000000000000000000000000000000000000000000deadbeef";

#[tokio::test]
async fn block_json_matches_geth() {
    let node = start_node().await;
    let block = node.append_block(&[transfer(0, 5)]);
    let header = &block.header;
    let mut expected = json!({
        "hash": block.hash(),
        "parentHash": header.parent_hash,
        "sha3Uncles": "0x1dcc4de8dec75d7aab85b567b6ccd41ad312451b948a7413f0a142fd40d49347",
        "miner": "0xfefefefefefefefefefefefefefefefefefefefe",
        "stateRoot": header.state_root,
        "transactionsRoot": header.transactions_root,
        "receiptsRoot": header.receipts_root,
        "logsBloom": header.logs_bloom,
        "difficulty": "0x0",
        "number": "0x1",
        "gasLimit": format!("{:#x}", header.gas_limit),
        "gasUsed": "0x5208",
        "timestamp": format!("{:#x}", header.timestamp),
        "extraData": "0x",
        "mixHash": header.mix_hash,
        "nonce": "0x0000000000000000",
        "baseFeePerGas": format!("{:#x}", header.base_fee_per_gas.unwrap()),
        "withdrawalsRoot": "0x56e81f171bcc55a6ff8345e692c0f86e5b48e01b996cadc001622fb5e363b421",
        "blobGasUsed": "0x0",
        "excessBlobGas": "0x0",
        "parentBeaconBlockRoot": header.parent_beacon_block_root.unwrap(),
        "requestsHash": "0xe3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855",
        "uncles": [],
        "withdrawals": [],
        "transactions": [block.transactions[0].tx_hash()],
    });
    let client = node.client;
    let length = client.call("debug_getRawBlock", json!(["0x1"])).await;
    let length = (length.as_str().unwrap().len() - 2) / 2;
    expected["size"] = json!(format!("{length:#x}"));

    for params in [json!(["0x1", false]), json!(["latest"]), json!(["finalized", null])] {
        assert_eq!(client.call("eth_getBlockByNumber", params).await, expected);
    }
    let by_hash = client.call("eth_getBlockByHash", json!([block.hash(), false])).await;
    assert_eq!(by_hash, expected);

    let mut expected_header = expected.clone();
    for name in ["size", "transactions", "uncles", "withdrawals"] {
        expected_header.as_object_mut().unwrap().remove(name);
    }
    assert_eq!(client.call("eth_getHeaderByNumber", json!(["latest"])).await, expected_header);
    assert_eq!(client.call("eth_getHeaderByHash", json!([block.hash()])).await, expected_header);

    expected["transactions"] = json!([expected_transfer_json(&block, 0)]);
    assert_eq!(client.call("eth_getBlockByNumber", json!(["0x1", true])).await, expected);
}

/// Returns the expected JSON of Alice's first value transfer, at `index` in `block`.
fn expected_transfer_json(block: &blockraft_primitives::SealedBlock, index: usize) -> Value {
    let tx = &block.transactions[index];
    let signature = tx.signature();
    let parity = format!("{:#x}", u8::from(signature.v()));
    json!({
        "blockHash": block.hash(),
        "blockNumber": format!("{:#x}", block.number()),
        "blockTimestamp": format!("{:#x}", block.header.timestamp),
        "transactionIndex": format!("{index:#x}"),
        "hash": tx.tx_hash(),
        "type": "0x2",
        "chainId": "0x539",
        "nonce": "0x0",
        "from": format!("{:#x}", alice().address()),
        "to": format!("{BOB:#x}"),
        "value": "0x5",
        "input": "0x",
        "gas": "0x5208",
        "gasPrice": format!("{:#x}", block.effective_gas_price(index)),
        "maxFeePerGas": "0x77359400",
        "maxPriorityFeePerGas": "0x1",
        "accessList": [],
        "v": parity,
        "yParity": parity,
        "r": format!("{:#x}", signature.r()),
        "s": format!("{:#x}", signature.s()),
    })
}

#[tokio::test]
async fn transaction_is_found_by_hash_and_by_block_index() {
    let node = start_node().await;
    let block = node.append_block(&[transfer(0, 5)]);
    let expected = expected_transfer_json(&block, 0);
    let hash = block.transactions[0].tx_hash();
    let rows = [
        ("eth_getTransactionByHash", json!([hash])),
        ("eth_getTransactionByBlockHashAndIndex", json!([block.hash(), "0x0"])),
        ("eth_getTransactionByBlockNumberAndIndex", json!(["latest", "0x0"])),
    ];
    for (method, params) in rows {
        assert_eq!(node.client.call(method, params).await, expected, "{method}");
    }
    let bytes = json!(encode_raw(&block.transactions[0]));
    let rows = [
        ("eth_getRawTransactionByHash", json!([hash])),
        ("eth_getRawTransactionByBlockHashAndIndex", json!([block.hash(), "0x0"])),
        ("eth_getRawTransactionByBlockNumberAndIndex", json!(["0x1", 0])),
        ("debug_getRawTransaction", json!([hash])),
    ];
    for (method, params) in rows {
        assert_eq!(node.client.call(method, params).await, bytes, "{method}");
    }
}

#[tokio::test]
async fn receipt_logs_include_their_block_positions() {
    let node = start_node().await;
    let contract = node.deploy(0, STORE_CODE);
    let block = node.append_block(&[
        transfer(1, 5),
        contract_call(2, contract, &[1; 32]),
        contract_call(3, contract, &[2; 32]),
    ]);
    let hash = block.transactions[2].tx_hash();
    let receipt = &block.receipts[2];
    let position = json!({
        "blockHash": block.hash(), "blockNumber": "0x2",
        "transactionHash": hash, "transactionIndex": "0x2",
    });
    let with_position = |mut value: Value| {
        let fields = value.as_object_mut().unwrap();
        fields.extend(position.as_object().unwrap().clone());
        value
    };
    let log = with_position(json!({
        "address": format!("{contract:#x}"),
        "topics": ["0x000000000000000000000000000000000000000000000000000000000000002a"],
        "data": format!("0x{}", "02".repeat(32)),
        "blockTimestamp": format!("{:#x}", block.header.timestamp),
        "logIndex": "0x1",
        "removed": false,
    }));
    let expected = with_position(json!({
        "type": "0x2",
        "status": "0x1",
        "from": format!("{:#x}", alice().address()),
        "to": format!("{contract:#x}"),
        "contractAddress": null,
        "gasUsed": format!("{:#x}", block.transaction_gas_used(2)),
        "cumulativeGasUsed": format!("{:#x}", receipt.cumulative_gas_used),
        "effectiveGasPrice": format!("{:#x}", block.effective_gas_price(2)),
        "logsBloom": receipt.bloom_slow(),
        "logs": [log],
    }));
    let client = node.client;
    assert_eq!(client.call("eth_getTransactionReceipt", json!([hash])).await, expected);
    let all = client.call("eth_getBlockReceipts", json!(["latest"])).await;
    assert_eq!((all.as_array().unwrap().len(), &all[2]), (3, &expected));
    let by_hash = client.call("eth_getBlockReceipts", json!([block.hash()])).await;
    assert_eq!(by_hash, all);

    let creation = node.store.block(1).unwrap().unwrap();
    let creation =
        client.call("eth_getTransactionReceipt", json!([creation.transactions[0].tx_hash()])).await;
    assert_eq!(creation["contractAddress"], format!("{contract:#x}"));
    assert_eq!(creation["to"], Value::Null);
}

#[tokio::test]
async fn transaction_and_uncle_counts_match_the_block_by_number_or_hash() {
    let node = start_node().await;
    let block = node.append_block(&[transfer(0, 1), transfer(1, 1)]);
    let rows = [
        ("eth_getBlockTransactionCountByNumber", json!(["latest"]), json!("0x2")),
        ("eth_getBlockTransactionCountByHash", json!([block.hash()]), json!("0x2")),
        ("eth_getBlockTransactionCountByNumber", json!(["0x0"]), json!("0x0")),
        ("eth_getUncleCountByBlockNumber", json!(["latest"]), json!("0x0")),
        ("eth_getUncleCountByBlockHash", json!([block.hash()]), json!("0x0")),
    ];
    for (method, params, expected) in rows {
        assert_eq!(node.client.call(method, params).await, expected, "{method}");
    }
}

#[tokio::test]
async fn unknown_blocks_and_transactions_return_null() {
    let node = start_node().await;
    let rows = [
        ("eth_getBlockByNumber", json!(["0x99", true])),
        ("eth_getBlockByHash", json!([UNKNOWN_HASH, true])),
        ("eth_getHeaderByNumber", json!(["0x99"])),
        ("eth_getHeaderByHash", json!([UNKNOWN_HASH])),
        ("eth_getBlockReceipts", json!([UNKNOWN_HASH])),
        ("eth_getBlockTransactionCountByNumber", json!(["0x99"])),
        ("eth_getBlockTransactionCountByHash", json!([UNKNOWN_HASH])),
        ("eth_getTransactionByHash", json!([UNKNOWN_HASH])),
        ("eth_getTransactionByBlockHashAndIndex", json!([UNKNOWN_HASH, "0x0"])),
        ("eth_getTransactionByBlockNumberAndIndex", json!(["0x0", "0x0"])),
        ("eth_getTransactionReceipt", json!([UNKNOWN_HASH])),
        ("eth_getRawTransactionByHash", json!([UNKNOWN_HASH])),
        ("eth_getUncleByBlockNumberAndIndex", json!(["0x0", "0x0"])),
        ("eth_getUncleByBlockHashAndIndex", json!([UNKNOWN_HASH, "0x0"])),
        ("eth_getUncleCountByBlockHash", json!([UNKNOWN_HASH])),
    ];
    for (method, params) in rows {
        assert_eq!(node.client.call(method, params).await, Value::Null, "{method}");
    }
}

#[tokio::test]
async fn pending_block_applies_pooled_transactions_to_the_head() {
    let node = start_node().await;
    let block = node.append_block(&[transfer(0, 5)]);
    let tx = transfer(1, 6);
    let client = node.client;
    client.call("eth_sendRawTransaction", json!([encode_raw(&tx)])).await;
    // This transaction cannot pay the base fee, so the pending block omits it.
    client.call("eth_sendRawTransaction", json!([encode_raw(&underpriced_transfer(2))])).await;
    let pending = client.call("eth_getBlockByNumber", json!(["pending", false])).await;
    let pending_field = |name: &str| pending[name].clone();
    assert_eq!(pending_field("number"), "0x2");
    assert_eq!(pending_field("parentHash"), json!(block.hash()));
    assert_eq!(pending_field("transactions"), json!([tx.tx_hash()]));
    assert_eq!(
        [pending_field("hash"), pending_field("nonce"), pending_field("miner")],
        [const { Value::Null }; 3]
    );
    let full = client.call("eth_getBlockByNumber", json!(["pending", true])).await;
    assert_eq!(full["transactions"][0]["hash"], json!(tx.tx_hash()));
    assert_eq!(full["transactions"][0]["blockHash"], Value::Null);
    let count = client.call("eth_getBlockTransactionCountByNumber", json!(["pending"])).await;
    assert_eq!(count, "0x1");
}

#[tokio::test]
async fn raw_encodings_decode_to_the_same_hashes() {
    use alloy_primitives::{Bytes, keccak256};
    let node = start_node().await;
    let block = node.append_block(&[transfer(0, 5)]);
    let header: Bytes =
        serde_json::from_value(node.client.call("debug_getRawHeader", json!(["0x1"])).await)
            .unwrap();
    assert_eq!(keccak256(header), block.hash());
    let receipts = node.client.call("debug_getRawReceipts", json!(["0x1"])).await;
    assert!(receipts[0].as_str().unwrap().starts_with("0x02"), "{receipts}");
    let bad = node.client.error_code_and_message("debug_getRawHeader", json!(["2"])).await;
    assert_eq!(bad.0, -32602);
}

#[tokio::test]
async fn cached_block_json_follows_the_head_and_the_requested_form() {
    let node = start_node().await;
    let parent = node.append_block(&[transfer(0, 1)]);
    // Each head replaces the last, and the first one returns.
    for wei in [2, 3, 2] {
        let head = node.append_block(&[transfer(1, wei)]);
        for block in [&head, &parent, &head] {
            let number = format!("{:#x}", block.header.number);
            for full in [true, false, true] {
                let json = node.client.call("eth_getBlockByNumber", json!([number, full])).await;
                let tx = &json["transactions"][0];
                let tx_hash = if full { &tx["hash"] } else { tx };
                assert_eq!(json["hash"], json!(block.hash()));
                assert_eq!(*tx_hash, json!(block.transactions[0].tx_hash()));
                let by_hash = json!([block.hash(), full]);
                assert_eq!(node.client.call("eth_getBlockByHash", by_hash).await, json);
            }
        }

        node.unwind_block();
        for full in [true, false] {
            let unwound = node.client.call("eth_getBlockByHash", json!([head.hash(), full])).await;
            assert_eq!(unwound, Value::Null);
        }
    }
}
