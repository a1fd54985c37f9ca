//! Tests a single node under a consensus client: building payloads, submitting them and setting the
//! head.

use crate::{
    client::{forkchoice_state, syncing_status, valid_status},
    harness::{
        BOB, EngineCluster, genesis_with_config, osaka_genesis, payload_attributes,
        raw_blob_transaction, raw_transfer,
    },
};
use alloy_consensus::{Block, TxEnvelope};
use alloy_primitives::{Address, B256, Bytes};
use serde_json::json;

const FEE_RECIPIENT: Address = Address::repeat_byte(0xfe);

#[tokio::test(flavor = "multi_thread")]
async fn pooled_transactions_are_mined_only_on_consensus_client_request() {
    let genesis = osaka_genesis();
    let cluster = EngineCluster::start(&genesis, 1).await;
    let client = cluster.consensus_client(1);
    for nonce in 0..3 {
        client.call("eth_sendRawTransaction", json!([raw_transfer(nonce, 100)])).await;
    }
    assert_eq!(client.head().await, (0, genesis.hash()));

    let built = client.build_payload(genesis.hash(), payload_attributes(12, FEE_RECIPIENT)).await;
    assert_eq!(
        (built.number(), built.parent_hash(), built.transaction_count()),
        (1, genesis.hash(), 3)
    );
    assert_eq!(client.new_payload(&built).await, valid_status(built.hash()));
    assert_eq!(client.head().await, (0, genesis.hash()));
    assert_eq!(client.set_head(built.hash()).await, valid_status(built.hash()));
    assert_eq!(client.head().await, (1, built.hash()));
    assert_eq!(client.call("eth_getBalance", json!([BOB, "latest"])).await, "0x12c");
    let pool = client.call("txpool_status", json!([])).await;
    assert_eq!(pool, json!({"pending": "0x0", "queued": "0x0"}));
    // Repeating the calls changes nothing.
    assert_eq!(client.new_payload(&built).await, valid_status(built.hash()));
    assert_eq!(client.set_head(built.hash()).await, valid_status(built.hash()));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn payload_id_is_deterministic_and_its_payload_is_immutable() {
    let genesis = osaka_genesis();
    let cluster = EngineCluster::start(&genesis, 1).await;
    let client = cluster.consensus_client(1);
    let state = forkchoice_state(genesis.hash(), B256::ZERO, B256::ZERO);
    let start_build = |attributes| {
        let params = json!([state, attributes]);
        async move { client.call("engine_forkchoiceUpdatedV3", params).await["payloadId"].clone() }
    };
    let id = start_build(payload_attributes(12, FEE_RECIPIENT)).await;
    assert_eq!(start_build(payload_attributes(12, FEE_RECIPIENT)).await, id);
    let other = start_build(payload_attributes(12, BOB)).await;
    assert_ne!(other, id);
    let first = client.call("engine_getPayloadV5", json!([id])).await;
    client.call("eth_sendRawTransaction", json!([raw_transfer(0, 100)])).await;
    assert_eq!(client.call("engine_getPayloadV5", json!([id])).await, first);
    // A transaction that arrives before the payload is first requested is included, and adds to the
    // block value.
    let second = client.call("engine_getPayloadV5", json!([other])).await;
    assert_eq!(second["executionPayload"]["transactions"], json!([raw_transfer(0, 100)]));
    assert_eq!(second["blockValue"], format!("{:#x}", 21_000 * 1_000));
    assert_eq!(second["blobsBundle"], json!({"commitments": [], "proofs": [], "blobs": []}));
    for (version, code) in [(1, -38005), (2, -38005), (3, -38005), (4, -38005)] {
        let method = format!("engine_getPayloadV{version}");
        assert_eq!(client.error_code(&method, json!([id])).await, code, "{method}");
    }
    assert_eq!(
        client.error_code("engine_getPayloadV5", json!(["0x0123456789abcdef"])).await,
        -38001
    );
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn built_payload_includes_the_blobs_of_its_transactions() {
    let genesis = osaka_genesis();
    let cluster = EngineCluster::start(&genesis, 1).await;
    let client = cluster.consensus_client(1);
    let (raw, blob) = raw_blob_transaction(0);
    let hash = client.call("eth_sendRawTransaction", json!([raw])).await;
    // Resending the transaction returns the same hash.
    assert_eq!(client.call("eth_sendRawTransaction", json!([raw])).await, hash);
    let pooled = client.call("eth_getTransactionByHash", json!([hash])).await;
    assert_eq!(pooled["blobVersionedHashes"], json!([blob]));
    assert!(pooled.get("blobs").is_none());
    let blobs = client.call("engine_getBlobsV2", json!([[blob]])).await;
    assert_eq!(blobs[0]["proofs"].as_array().unwrap().len(), 128);
    let unknown = json!([[blob, B256::repeat_byte(1)]]);
    assert!(client.call("engine_getBlobsV2", unknown.clone()).await.is_null());
    assert_eq!(client.error_code("engine_getBlobsV1", unknown).await, -38005);
    let many = json!([vec![blob; 129]]);
    assert_eq!(client.error_code("engine_getBlobsV2", many).await, -38004);

    let state = forkchoice_state(genesis.hash(), B256::ZERO, B256::ZERO);
    let params = json!([state, payload_attributes(12, FEE_RECIPIENT)]);
    let id = client.call("engine_forkchoiceUpdatedV3", params).await["payloadId"].clone();
    let payload = client.call("engine_getPayloadV5", json!([id])).await;
    let bundle = &payload["blobsBundle"];
    assert_eq!(bundle["blobs"], json!([blobs[0]["blob"]]));
    assert_eq!(bundle["proofs"], blobs[0]["proofs"]);
    assert_eq!(bundle["commitments"].as_array().unwrap().len(), 1);

    // The block contains the transaction without its blobs.
    let built = client.build_payload(genesis.hash(), payload_attributes(12, FEE_RECIPIENT)).await;
    assert_eq!(built.versioned_hashes, [blob]);
    let included = built.payload["transactions"][0].as_str().unwrap();
    assert!(included.len() < 1_000);
    assert_eq!(built.payload["blobGasUsed"], "0x20000");
    assert_eq!(client.new_payload(&built).await, valid_status(built.hash()));
    assert_eq!(client.set_head(built.hash()).await, valid_status(built.hash()));
    let receipt = client.call("eth_getTransactionReceipt", json!([hash])).await;
    assert_eq!((&receipt["status"], &receipt["blobGasUsed"]), (&json!("0x1"), &json!("0x20000")));
    assert!(client.call("engine_getBlobsV2", json!([[blob]])).await.is_null());
    // Resending the included transaction still returns its hash.
    assert_eq!(client.call("eth_sendRawTransaction", json!([raw])).await, hash);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn payload_attributes_are_validated_after_the_head_is_updated() {
    let genesis = osaka_genesis();
    let cluster = EngineCluster::start(&genesis, 1).await;
    let client = cluster.consensus_client(1);
    let built = client.build_payload(genesis.hash(), payload_attributes(12, FEE_RECIPIENT)).await;
    let state = forkchoice_state(built.hash(), B256::ZERO, B256::ZERO);
    let late = json!([state, payload_attributes(12, FEE_RECIPIENT)]);
    assert_eq!(client.error_code("engine_forkchoiceUpdatedV3", late).await, -38003);
    assert_eq!(client.head().await, (1, built.hash()));
    let old = json!({
        "timestamp": "0x18", "prevRandao": B256::ZERO, "suggestedFeeRecipient": FEE_RECIPIENT,
        "withdrawals": [],
    });
    assert_eq!(client.error_code("engine_forkchoiceUpdatedV3", json!([state, old])).await, -38003);
    assert_eq!(client.error_code("engine_forkchoiceUpdatedV2", json!([state, old])).await, -38005);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn payload_bodies_include_transactions_and_withdrawals() {
    let genesis = osaka_genesis();
    let cluster = EngineCluster::start(&genesis, 1).await;
    let client = cluster.consensus_client(1);
    client.call("eth_sendRawTransaction", json!([raw_transfer(0, 100)])).await;
    let withdrawal =
        json!({"index": "0x1", "validatorIndex": "0x2", "address": BOB, "amount": "0x3"});
    let mut with_withdrawal = payload_attributes(12, FEE_RECIPIENT);
    with_withdrawal["withdrawals"] = json!([withdrawal]);
    let first = client.build_payload(genesis.hash(), with_withdrawal).await;
    let second = client.build_payload(first.hash(), payload_attributes(24, FEE_RECIPIENT)).await;
    assert_eq!(client.new_payload(&first).await, valid_status(first.hash()));
    assert_eq!(client.set_head(second.hash()).await, valid_status(second.hash()));
    let wei = 100 + 3 * 1_000_000_000_u64;
    let balance = client.call("eth_getBalance", json!([BOB, "latest"])).await;
    assert_eq!(balance, format!("{wei:#x}"));

    let bodies = [
        json!({"transactions": [raw_transfer(0, 100)], "withdrawals": [withdrawal]}),
        json!({"transactions": [], "withdrawals": []}),
    ];
    let hashes = json!([[second.hash(), B256::repeat_byte(9), first.hash()]]);
    let by_hash = client.call("engine_getPayloadBodiesByHashV1", hashes).await;
    assert_eq!(by_hash, json!([bodies[1], null, bodies[0]]));
    let by_range = |start: &str, count: &str| {
        let params = json!([start, count]);
        async move { client.call("engine_getPayloadBodiesByRangeV1", params).await }
    };
    assert_eq!(by_range("0x1", "0x5").await, json!(bodies));
    assert_eq!(by_range("0x2", "0x1").await, json!([bodies[1]]));
    assert_eq!(by_range("0x3", "0x20").await, json!([]));
    let method = "engine_getPayloadBodiesByRangeV1";
    for (params, code) in [
        (json!(["0x0", "0x1"]), -32602),
        (json!(["0x1", "0x0"]), -32602),
        (json!(["0x1", "0x401"]), -38004),
    ] {
        assert_eq!(client.error_code(method, params).await, code);
    }
    let many = json!([vec![B256::ZERO; 1025]]);
    assert_eq!(client.error_code("engine_getPayloadBodiesByHashV1", many).await, -38004);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn safe_and_finalized_tags_follow_forkchoice_updates() {
    let genesis = osaka_genesis();
    let cluster = EngineCluster::start(&genesis, 1).await;
    let client = cluster.consensus_client(1);
    assert_eq!(client.block_number_and_hash("finalized").await, None);
    let mut hashes = vec![genesis.hash()];
    for number in 1..=3 {
        let built = client
            .build_payload(
                hashes[number - 1],
                payload_attributes(12 * number as u64, FEE_RECIPIENT),
            )
            .await;
        hashes.push(built.hash());
    }
    let updated = client.update_forkchoice(hashes[3], hashes[2], hashes[1]).await;
    assert_eq!(updated["payloadStatus"]["status"], "VALID");
    assert_eq!(client.block_number_and_hash("latest").await, Some((3, hashes[3])));
    assert_eq!(client.block_number_and_hash("safe").await, Some((2, hashes[2])));
    assert_eq!(client.block_number_and_hash("finalized").await, Some((1, hashes[1])));

    let unknown = B256::repeat_byte(9);
    for (safe, finalized) in [(unknown, B256::ZERO), (B256::ZERO, unknown)] {
        let state = forkchoice_state(hashes[3], safe, finalized);
        assert_eq!(client.error_code("engine_forkchoiceUpdatedV3", json!([state])).await, -38002);
    }
    assert_eq!(client.set_head(unknown).await, syncing_status());
    assert_eq!(client.set_head(B256::ZERO).await, ("INVALID".to_owned(), None));
    // A block below the finalized block can no longer become the head.
    let updated = client.update_forkchoice(hashes[0], B256::ZERO, B256::ZERO).await;
    assert_eq!(updated["payloadStatus"]["status"], "VALID");
    assert_eq!(client.block_number_and_hash("latest").await, Some((3, hashes[3])));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn engine_driven_chain_resumes_after_restart() {
    let genesis = osaka_genesis();
    let mut cluster = EngineCluster::start(&genesis, 1).await;
    let client = cluster.consensus_client(1);
    client.call("eth_sendRawTransaction", json!([raw_transfer(0, 100)])).await;
    let first = client.build_payload(genesis.hash(), payload_attributes(12, FEE_RECIPIENT)).await;
    assert_eq!(client.set_head(first.hash()).await, valid_status(first.hash()));
    let second = client.build_payload(first.hash(), payload_attributes(24, FEE_RECIPIENT)).await;
    let branch = client.build_payload(first.hash(), payload_attributes(25, FEE_RECIPIENT)).await;
    assert_eq!(client.set_head(second.hash()).await, valid_status(second.hash()));

    cluster.stop_node(1).await;
    cluster.start_node(1).await;
    cluster.wait_until_ready(1).await;
    let client = cluster.consensus_client(1);
    assert_eq!(client.head().await, (2, second.hash()));
    // The side branch survives the restart, so the client need not send its payload again.
    assert_eq!(client.set_head(branch.hash()).await, valid_status(branch.hash()));
    assert_eq!(client.head().await, (2, branch.hash()));
    let updated = client.update_forkchoice(branch.hash(), first.hash(), genesis.hash()).await;
    assert_eq!(updated["payloadStatus"]["status"], "VALID");

    cluster.stop_node(1).await;
    cluster.start_node(1).await;
    cluster.wait_until_ready(1).await;
    let client = cluster.consensus_client(1);
    assert_eq!(client.head().await, (2, branch.hash()));
    assert_eq!(client.call("eth_getBalance", json!([BOB, "latest"])).await, "0x64");
    assert_eq!(client.block_number_and_hash("safe").await, Some((1, first.hash())));
    assert_eq!(client.block_number_and_hash("finalized").await, Some((0, genesis.hash())));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn current_and_upcoming_hardforks_are_reported() {
    let blobs = json!({"target": 10, "max": 15, "baseFeeUpdateFraction": 8_346_193});
    let changes = json!({"bpo1Time": 1000, "blobSchedule": {"bpo1": blobs}});
    let cluster = EngineCluster::start(&genesis_with_config(&changes), 1).await;
    let client = cluster.consensus_client(1);
    let before = client.call("eth_config", json!([])).await;
    assert_eq!(
        (&before["current"]["activationTime"], &before["current"]["chainId"]),
        (&json!(0), &json!("0x7"))
    );
    let later = &before["next"];
    assert_eq!((&later["activationTime"], &later["blobSchedule"]), (&json!(1000), &blobs));
    assert_eq!(&before["last"], later);
    assert_ne!(before["current"]["forkId"], later["forkId"]);
    for (name, contract) in
        [("precompiles", "P256VERIFY"), ("systemContracts", "BEACON_ROOTS_ADDRESS")]
    {
        assert!(before["current"][name][contract].is_string(), "{before}");
    }

    let genesis = client.head().await.1;
    let first = client.build_payload(genesis, payload_attributes(1000, FEE_RECIPIENT)).await;
    assert_eq!(client.set_head(first.hash()).await, valid_status(first.hash()));
    let after = client.call("eth_config", json!([])).await;
    assert_eq!(after, json!({"current": later, "next": null, "last": null}));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn payloads_are_accepted_as_rlp_or_execution_data() {
    let genesis = osaka_genesis();
    let source = EngineCluster::start(&genesis, 1).await;
    let target = EngineCluster::start(&genesis, 1).await;
    let from = source.consensus_client(1);
    let to = target.consensus_client(1);
    from.call("eth_sendRawTransaction", json!([raw_transfer(0, 100)])).await;
    let built = from.build_payload(genesis.hash(), payload_attributes(12, FEE_RECIPIENT)).await;
    from.new_payload(&built).await;
    from.set_head(built.hash()).await;
    let rlp = from.call("debug_getRawBlock", json!(["0x1"])).await;

    let bytes: Bytes = serde_json::from_value(rlp.clone()).unwrap();
    let mut emptied: Block<TxEnvelope> = alloy_rlp::decode_exact(bytes).unwrap();
    let (payload, sidecar) = alloy_rpc_types_engine::ExecutionPayload::from_block_slow(&emptied);
    let data = json!(alloy_rpc_types_engine::ExecutionData { payload, sidecar });
    let mut changed = data.clone();
    changed["payload"]["transactions"] = json!([]);
    emptied.body.transactions.clear();
    for wrong in [
        json!(Bytes::from(alloy_rlp::encode(emptied))),
        json!({ "block": rlp, "bal": "0xc0" }),
        changed,
    ] {
        assert_eq!(to.call("reth_newPayload", json!([wrong])).await["status"], "INVALID");
    }
    assert_eq!(to.error_code("reth_newPayload", json!(["0x01"])).await, -32602);
    for params in [json!([data]), json!([rlp, true, null]), json!([{ "block": rlp }])] {
        let status = to.call("reth_newPayload", params).await;
        assert_eq!(
            (&status["status"], &status["latestValidHash"]),
            (&json!("VALID"), &json!(built.hash()))
        );
        assert!(status["latency_us"].is_u64());
    }
    let state = forkchoice_state(built.hash(), B256::ZERO, B256::ZERO);
    assert_eq!(
        to.call("reth_forkchoiceUpdated", json!([state])).await["payloadStatus"]["status"],
        "VALID"
    );
    assert_eq!(to.head().await, (1, built.hash()));
    assert_eq!(target.public_client(1).error_code("reth_newPayload", json!([rlp])).await, -32601);
    source.stop().await;
    target.stop().await;
}
