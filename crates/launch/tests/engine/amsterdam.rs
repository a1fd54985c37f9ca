//! Tests payload building across the activation of Amsterdam, after which payloads carry their
//! block access list and slot number.

use crate::{
    client::{forkchoice_state, valid_status},
    harness::{EngineCluster, genesis_with_config, payload_attributes, raw_transfer},
};
use alloy_primitives::{Address, B256};
use serde_json::json;

#[tokio::test(flavor = "multi_thread")]
async fn amsterdam_payload_is_built_and_served_with_its_block_access_list() {
    let genesis = genesis_with_config(&json!({ "amsterdamTime": 24 }));
    let builder_cluster = EngineCluster::start(&genesis, 1).await;
    let importer_cluster = EngineCluster::start(&genesis, 1).await;
    let builder = builder_cluster.consensus_client(1);
    let importer = importer_cluster.consensus_client(1);
    let fee_recipient = Address::repeat_byte(0xfe);
    builder.call("eth_sendRawTransaction", json!([raw_transfer(0, 100)])).await;
    let last = builder.build_payload(genesis.hash(), payload_attributes(12, fee_recipient)).await;
    assert_eq!(importer.new_payload(&last).await, valid_status(last.hash()));

    builder.call("eth_sendRawTransaction", json!([raw_transfer(1, 100)])).await;
    let state = forkchoice_state(last.hash(), B256::ZERO, B256::ZERO);
    let mut requested_attributes = payload_attributes(24, fee_recipient);
    assert_eq!(
        builder
            .error_code("engine_forkchoiceUpdatedV3", json!([state, requested_attributes]))
            .await,
        -38005
    );
    requested_attributes["slotNumber"] = json!("0x7");
    requested_attributes["targetGasLimit"] = json!("0x3938700");
    let build_started =
        builder.call("engine_forkchoiceUpdatedV4", json!([state, requested_attributes])).await;
    let built = builder.call("engine_getPayloadV6", json!([build_started["payloadId"]])).await;
    let payload = &built["executionPayload"];
    assert_eq!(payload["slotNumber"], "0x7");
    assert_eq!(payload["transactions"], json!([raw_transfer(1, 100)]));

    // A node that did not build the payload executes it with its block access list.
    let params = json!([
        payload,
        [],
        requested_attributes["parentBeaconBlockRoot"],
        built["executionRequests"]
    ]);
    let status = importer.call("engine_newPayloadV5", params).await;
    assert_eq!(status["status"], "VALID", "{status}");
    let hash: B256 = serde_json::from_value(payload["blockHash"].clone()).unwrap();
    assert_eq!(importer.set_head(hash).await, valid_status(hash));
    let bodies = importer.call("engine_getPayloadBodiesByRangeV2", json!(["0x1", "0x2"])).await;
    let lists = [&bodies[0]["blockAccessList"], &bodies[1]["blockAccessList"]];
    assert_eq!(lists, [&json!(null), &payload["blockAccessList"]]);
    assert!(lists[1].is_string());
    builder_cluster.stop().await;
    importer_cluster.stop().await;
}
