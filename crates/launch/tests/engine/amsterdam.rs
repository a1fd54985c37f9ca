//! Building across the start of Amsterdam: payloads carry their access list and slot from then on.

use crate::{
    client::{forkchoice_state, valid},
    world::{World, attributes, genesis_with, transfer},
};
use alloy_primitives::{Address, B256};
use serde_json::json;

#[tokio::test(flavor = "multi_thread")]
async fn amsterdam_payload_is_built_and_served_with_its_block_access_list() {
    let genesis = genesis_with(&json!({ "amsterdamTime": 24 }));
    let world = World::start(&genesis, 1).await;
    let other = World::start(&genesis, 1).await;
    let builder = world.client(1);
    let importer = other.client(1);
    let fees = Address::repeat_byte(0xfe);
    builder.result("eth_sendRawTransaction", json!([transfer(0, 100)])).await;
    let last = builder.build(genesis.hash(), attributes(12, fees)).await;
    assert_eq!(importer.new_payload(&last).await, valid(last.hash()));

    builder.result("eth_sendRawTransaction", json!([transfer(1, 100)])).await;
    let state = forkchoice_state(last.hash(), B256::ZERO, B256::ZERO);
    let mut asked = attributes(24, fees);
    assert_eq!(builder.code("engine_forkchoiceUpdatedV3", json!([state, asked])).await, -38005);
    (asked["slotNumber"], asked["targetGasLimit"]) = (json!("0x7"), json!("0x3938700"));
    let begun = builder.result("engine_forkchoiceUpdatedV4", json!([state, asked])).await;
    let built = builder.result("engine_getPayloadV6", json!([begun["payloadId"]])).await;
    let payload = &built["executionPayload"];
    assert_eq!(payload["slotNumber"], "0x7");
    assert_eq!(payload["transactions"], json!([transfer(1, 100)]));

    // A node that has not built it executes it by its list.
    let params = json!([payload, [], asked["parentBeaconBlockRoot"], built["executionRequests"]]);
    let status = importer.result("engine_newPayloadV5", params).await;
    assert_eq!(status["status"], "VALID", "{status}");
    let hash: B256 = serde_json::from_value(payload["blockHash"].clone()).unwrap();
    assert_eq!(importer.set_head(hash).await, valid(hash));
    let bodies = importer.result("engine_getPayloadBodiesByRangeV2", json!(["0x1", "0x2"])).await;
    let lists = [&bodies[0]["blockAccessList"], &bodies[1]["blockAccessList"]];
    assert_eq!(lists, [&json!(null), &payload["blockAccessList"]]);
    assert!(lists[1].is_string());
    world.stop().await;
    other.stop().await;
}
