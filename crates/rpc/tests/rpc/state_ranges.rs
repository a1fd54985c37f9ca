//! Tests paginated state queries, and queries of the state before a transaction inside a block.

use crate::fixture::{contract_call, start_node};
use alloy_primitives::{B256, keccak256};
use base64::{Engine, engine::general_purpose::STANDARD};
use serde_json::{Value, json};

/// Bytecode that writes a slot: `sstore(calldataload(0), calldataload(32))`.
const SET_SLOT_CODE: &str = "0x6020355f355500";

fn word(byte: u8) -> B256 {
    B256::with_last_byte(byte)
}

fn set_slot_input(slot: u8, value: u8) -> Vec<u8> {
    [word(slot), word(value)].concat()
}

#[tokio::test]
async fn storage_range_returns_the_state_before_a_transaction() {
    let node = start_node().await;
    let store = node.deploy(0, SET_SLOT_CODE);
    node.append_block(&[contract_call(1, store, &set_slot_input(1, 7))]);
    let block = node.append_block(&[
        contract_call(2, store, &set_slot_input(2, 8)),
        contract_call(3, store, &set_slot_input(1, 0)),
    ]);
    // Slots are ordered by their hashes, so slot 2 comes first.
    let one = keccak256(word(1));
    let two = keccak256(word(2));
    let page = |slot: u8, value: u8, next: Option<B256>| {
        let entry = json!({"key": word(slot), "value": word(value)});
        json!({"storage": {keccak256(word(slot)).to_string(): entry}, "nextKey": next})
    };
    for (index, from, expected) in [
        (0, B256::ZERO, page(1, 7, None)),
        (1, B256::ZERO, page(2, 8, Some(one))),
        (1, one, page(1, 7, None)),
        (2, two, page(2, 8, None)),
    ] {
        let params = json!([block.hash(), index, store, from, 1]);
        assert_eq!(node.client.call("debug_storageRangeAt", params).await, expected, "{index}");
    }
}

#[tokio::test]
async fn account_range_pages_cover_the_whole_state() {
    let node = start_node().await;
    let store = node.deploy(0, SET_SLOT_CODE);
    node.append_block(&[contract_call(1, store, &set_slot_input(1, 7))]);
    node.append_block(&[contract_call(2, store, &set_slot_input(1, 8))]);
    let range = async |params: Value| node.client.call("debug_accountRange", params).await;
    let all = range(json!(["0x2"])).await;
    let contract = &all["accounts"][store.to_string()];
    assert_eq!(
        json!([contract["nonce"], contract["code"], contract["storage"], all["next"]]),
        json!([1, SET_SLOT_CODE, {word(1).to_string(): "07"}, null])
    );

    let first = range(json!(["0x2", "0x", 3])).await;
    let next = B256::from_slice(&STANDARD.decode(first["next"].as_str().unwrap()).unwrap());
    let rest = range(json!(["0x2", next])).await;
    let mut accounts = first["accounts"].as_object().unwrap().clone();
    assert_eq!(accounts.len(), 3);
    accounts.extend(rest["accounts"].as_object().unwrap().clone());
    assert_eq!(json!(accounts), all["accounts"]);

    let bare = range(json!(["0x2", keccak256(store), 1, true, true])).await;
    let contract = &bare["accounts"][store.to_string()];
    assert_eq!(
        json!([contract["nonce"], contract["code"], contract["storage"]]),
        json!([1, null, null])
    );
}

#[tokio::test]
async fn trace_call_runs_on_the_state_before_the_given_transaction_index() {
    let node = start_node().await;
    let store = node.deploy(0, SET_SLOT_CODE);
    node.append_block(&[
        contract_call(1, store, &set_slot_input(0, 7)),
        contract_call(2, store, &set_slot_input(0, 8)),
    ]);
    let params = |index: &str| {
        let options = json!({"tracer": "prestateTracer", "txIndex": index});
        json!([{"to": store}, "latest", options])
    };
    for (index, value) in [("0x0", 0), ("0x1", 7), ("0x2", 8)] {
        let before = node.client.call("debug_traceCall", params(index)).await;
        let expected = json!({word(0).to_string(): word(value)});
        assert_eq!(before[format!("{store:#x}")]["storage"], expected, "{index}");
    }
    let text = "transaction index 3 out of range: the block has 2".to_owned();
    assert_eq!(
        node.client.error_code_and_message("debug_traceCall", params("0x3")).await,
        (-32000, text)
    );
}
