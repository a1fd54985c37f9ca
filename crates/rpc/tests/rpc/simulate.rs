//! Tests that `eth_simulateV1` reproduces results that follow from geth's implementation details.

use crate::fixture::{ABSENT_ACCOUNT, BOB, start_node};
use alloy_primitives::Address;
use serde_json::{Value, json};

fn parse_quantity(value: &Value) -> u64 {
    u64::from_str_radix(value.as_str().unwrap().trim_start_matches("0x"), 16).unwrap()
}

#[tokio::test]
async fn original_precompile_addresses_stay_warm_after_a_move_override() {
    let node = start_node().await;
    let identity = Address::with_last_byte(4);
    let moved = Address::repeat_byte(4);
    let reader = ABSENT_ACCOUNT;
    let read = |address: Address| json!({"to": reader, "input": address.into_word()});
    let block = json!({
        "stateOverrides": {
            identity.to_string(): {"code": "0x00", "movePrecompileToAddress": moved},
            // Reads the balance of the address in its input.
            reader.to_string(): {"code": "0x5f353100"},
        },
        "calls": [read(identity), read(Address::with_last_byte(5)), read(moved), read(Address::repeat_byte(5))],
    });
    let blocks = node.client.call("eth_simulateV1", json!([{"blockStateCalls": [block]}])).await;
    let gas = [0, 1, 2, 3].map(|call| parse_quantity(&blocks[0]["calls"][call]["gasUsed"]));
    assert_eq!((gas[0], gas[2]), (gas[1], gas[3]));
    assert!(gas[2] > gas[0] + 2_000, "{gas:?}");
}

#[tokio::test]
async fn reverted_logs_still_consume_a_log_index_in_simulation() {
    let node = start_node().await;
    let pay = |to: Address| json!({"from": BOB, "to": to, "value": "0x1"});
    let block = json!({
        "stateOverrides": {ABSENT_ACCOUNT.to_string(): {"code": "0x5f5ffd"}},
        "calls": [pay(ABSENT_ACCOUNT), pay(Address::repeat_byte(9))],
    });
    let payload = json!([{"blockStateCalls": [block], "traceTransfers": true}]);
    let calls = &node.client.call("eth_simulateV1", payload).await[0]["calls"];
    assert_eq!((&calls[0]["logs"], &calls[1]["logs"][0]["logIndex"]), (&json!([]), &json!("0x1")));
}
