//! `eth_simulateV1` where geth's results follow from how geth works.

use crate::fixture::{BOB, NOBODY, node};
use alloy_primitives::Address;
use serde_json::{Value, json};

fn number(value: &Value) -> u64 {
    u64::from_str_radix(value.as_str().unwrap().trim_start_matches("0x"), 16).unwrap()
}

#[tokio::test]
async fn the_usual_addresses_of_precompiles_are_warm_wherever_they_move() {
    let node = node().await;
    let (identity, moved, reader) = (Address::with_last_byte(4), Address::repeat_byte(4), NOBODY);
    let read = |address: Address| json!({"to": reader, "input": address.into_word()});
    let block = json!({
        "stateOverrides": {
            identity.to_string(): {"code": "0x00", "movePrecompileToAddress": moved},
            // Reads the balance of the address in its input.
            reader.to_string(): {"code": "0x5f353100"},
        },
        "calls": [read(identity), read(Address::with_last_byte(5)), read(moved), read(Address::repeat_byte(5))],
    });
    let blocks = node.client.result("eth_simulateV1", json!([{"blockStateCalls": [block]}])).await;
    let gas = [0, 1, 2, 3].map(|call| number(&blocks[0]["calls"][call]["gasUsed"]));
    assert_eq!((gas[0], gas[2]), (gas[1], gas[3]));
    assert!(gas[2] > gas[0] + 2_000, "{gas:?}");
}

#[tokio::test]
async fn logs_that_were_taken_back_keep_their_index() {
    let node = node().await;
    let pay = |to: Address| json!({"from": BOB, "to": to, "value": "0x1"});
    let block = json!({
        "stateOverrides": {NOBODY.to_string(): {"code": "0x5f5ffd"}},
        "calls": [pay(NOBODY), pay(Address::repeat_byte(9))],
    });
    let payload = json!([{"blockStateCalls": [block], "traceTransfers": true}]);
    let calls = &node.client.result("eth_simulateV1", payload).await[0]["calls"];
    assert_eq!((&calls[0]["logs"], &calls[1]["logs"][0]["logIndex"]), (&json!([]), &json!("0x1")));
}
