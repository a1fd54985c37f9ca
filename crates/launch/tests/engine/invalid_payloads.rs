//! Tests the Engine API's responses to invalid payloads.

use crate::{
    client::{ConsensusClient, NewPayloadArgs, invalid_status, syncing_status, valid_status},
    harness::{EngineCluster, alice, osaka_genesis, payload_attributes, raw_transfer},
};
use alloy_consensus::{Block, TxEnvelope, proofs::calculate_transaction_root};
use alloy_primitives::{Address, B256, Bloom, U256, bytes, hex};
use alloy_rpc_types_engine::{
    CancunPayloadFields, ExecutionPayload, ExecutionPayloadSidecar, PraguePayloadFields,
};
use serde_json::json;

const FEE_RECIPIENT: Address = Address::repeat_byte(0xfe);

/// Converts a payload into its block.
fn payload_to_block(payload: &NewPayloadArgs) -> Block<TxEnvelope> {
    let cancun = CancunPayloadFields {
        parent_beacon_block_root: payload.beacon_root,
        versioned_hashes: payload.versioned_hashes.clone(),
    };
    let prague =
        PraguePayloadFields::new(alloy_eips::eip7685::Requests::new(payload.requests.clone()));
    let sidecar = ExecutionPayloadSidecar::v4(cancun, prague);
    let execution: ExecutionPayload = serde_json::from_value(payload.payload.clone()).unwrap();
    execution.try_into_block_with_sidecar(&sidecar).unwrap()
}

/// Applies `change` to a payload's block, and returns the result as a payload with a matching block
/// hash.
fn modified_payload(
    payload: &NewPayloadArgs,
    change: impl FnOnce(&mut Block<TxEnvelope>),
) -> NewPayloadArgs {
    let mut block = payload_to_block(payload);
    change(&mut block);
    NewPayloadArgs { requests: payload.requests.clone(), ..NewPayloadArgs::from_block(4, &block) }
}

/// Sends a payload that must be invalid, and returns its `latestValidHash` and `validationError`.
async fn send_invalid_payload(
    client: &ConsensusClient,
    payload: &NewPayloadArgs,
) -> (String, String) {
    let status = client.call(payload.method(), payload.params()).await;
    let text = status["validationError"].as_str().unwrap_or_else(|| panic!("{status}")).to_owned();
    (status["latestValidHash"].as_str().unwrap_or("null").to_owned(), text)
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_payload_reports_the_violated_rule() {
    let genesis = osaka_genesis();
    let cluster = EngineCluster::start(&genesis, 1).await;
    let client = cluster.consensus_client(1);
    let first = client.build_payload(genesis.hash(), payload_attributes(12, FEE_RECIPIENT)).await;
    assert_eq!(client.set_head(first.hash()).await, valid_status(first.hash()));
    client.call("eth_sendRawTransaction", json!([raw_transfer(0, 100)])).await;
    let good = client.build_payload(first.hash(), payload_attributes(24, FEE_RECIPIENT)).await;
    assert_eq!(good.transaction_count(), 1);
    assert_eq!(modified_payload(&good, |_| ()).hash(), good.hash());

    let rows: [(NewPayloadArgs, &str); 12] = [
        (
            modified_payload(&good, |block| block.header.state_root = B256::repeat_byte(1)),
            "state root",
        ),
        (
            modified_payload(&good, |block| block.header.receipts_root = B256::repeat_byte(1)),
            "receipts root",
        ),
        (modified_payload(&good, |block| block.header.logs_bloom = Bloom::repeat_byte(1)), "bloom"),
        (modified_payload(&good, |block| block.header.gas_used = 21_001), "gas used"),
        (
            modified_payload(&good, |block| block.header.gas_limit += block.header.gas_limit),
            "gas limit",
        ),
        (modified_payload(&good, |block| block.header.number = 3), "number"),
        (modified_payload(&good, |block| block.header.timestamp = 12), "timestamp"),
        (modified_payload(&good, |block| block.header.base_fee_per_gas = Some(1)), "base fee"),
        (
            modified_payload(&good, |block| block.header.blob_gas_used = Some(131_072)),
            "blob gas used",
        ),
        (
            modified_payload(&good, |block| block.header.excess_blob_gas = Some(131_072)),
            "excess blob gas",
        ),
        (
            modified_payload(&good, |block| block.header.extra_data = vec![0; 33].into()),
            "extra data",
        ),
        (
            // The transaction appears twice, so its nonce is already used the second time.
            modified_payload(&good, |block| {
                let again = block.body.transactions[0].clone();
                block.body.transactions.push(again);
                block.header.transactions_root =
                    calculate_transaction_root(&block.body.transactions);
            }),
            "nonce",
        ),
    ];
    for (payload, expected) in rows {
        let (latest_valid, text) = send_invalid_payload(&client, &payload).await;
        assert_eq!(latest_valid, first.hash().to_string(), "{expected}: {text}");
        assert!(text.to_lowercase().contains(expected), "{expected}: {text}");
        // The payload stays invalid, cannot become the head, and invalidates its children.
        assert_eq!(client.new_payload(&payload).await, invalid_status(first.hash()));
        assert_eq!(client.set_head(payload.hash()).await, invalid_status(first.hash()));
        let child = modified_payload(&good, |block| {
            block.header.parent_hash = payload.hash();
            block.header.number = 3;
        });
        assert_eq!(client.new_payload(&child).await, invalid_status(first.hash()));
    }
    assert_eq!(client.head().await, (1, first.hash()));
    // Rejected payloads have no lasting effect: the unmodified payload is still valid.
    assert_eq!(client.new_payload(&good).await, valid_status(good.hash()));
    assert_eq!(client.set_head(good.hash()).await, valid_status(good.hash()));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_last_invalid_payloads_are_listed_as_bad_blocks() {
    let genesis = osaka_genesis();
    let cluster = EngineCluster::start(&genesis, 1).await;
    let client = cluster.consensus_client(1);
    let public = cluster.public_client(1);
    client.call("eth_sendRawTransaction", json!([raw_transfer(0, 100)])).await;
    let good = client.build_payload(genesis.hash(), payload_attributes(12, FEE_RECIPIENT)).await;
    assert_eq!(client.new_payload(&good).await, valid_status(good.hash()));
    assert_eq!(public.call("debug_getBadBlocks", json!([])).await, json!([]));

    let with_root =
        |byte| modified_payload(&good, |block| block.header.state_root = B256::repeat_byte(byte));
    let payloads: Vec<NewPayloadArgs> = (0..12).map(with_root).collect();
    for payload in payloads.iter().chain(payloads.last()) {
        assert_eq!(client.new_payload(payload).await, invalid_status(genesis.hash()));
    }
    let bad_blocks = public.call("debug_getBadBlocks", json!([])).await;
    assert_eq!(bad_blocks.as_array().unwrap().len(), 10);
    for (bad, payload) in bad_blocks.as_array().unwrap().iter().zip(payloads.iter().rev()) {
        assert_eq!([&bad["hash"], &bad["block"]["hash"]], [&json!(payload.hash()); 2]);
        assert_eq!(bad["rlp"], hex::encode_prefixed(alloy_rlp::encode(payload_to_block(payload))));
        assert_eq!(bad["block"]["transactions"][0]["from"], json!(alice().address()));
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn new_payload_validates_its_sidecar_parameters() {
    let genesis = osaka_genesis();
    let cluster = EngineCluster::start(&genesis, 1).await;
    let client = cluster.consensus_client(1);
    let good = client.build_payload(genesis.hash(), payload_attributes(12, FEE_RECIPIENT)).await;
    let mut rows = Vec::new();
    for (text, change) in [
        (
            "block hash mismatch",
            NewPayloadArgs { beacon_root: B256::repeat_byte(5), ..good.clone() },
        ),
        ("block hash mismatch", NewPayloadArgs { requests: vec![bytes!("00ff")], ..good.clone() }),
        (
            "the expected blob versioned hashes",
            NewPayloadArgs { versioned_hashes: vec![B256::repeat_byte(1)], ..good.clone() },
        ),
    ] {
        rows.push((text, change));
    }
    let mut other = good.clone();
    other.payload["gasUsed"] = json!("0x1");
    rows.push(("block hash mismatch", other));
    let mut fee = good.clone();
    fee.payload["baseFeePerGas"] = json!(U256::MAX);
    rows.push(("base fee", fee));
    for (expected, payload) in rows {
        let (latest_valid, text) = send_invalid_payload(&client, &payload).await;
        assert_eq!(latest_valid, "null", "{text}");
        assert!(text.starts_with(expected), "{text}");
    }
    // An orphan is not invalid: its parent may still arrive.
    let orphan = modified_payload(&good, |block| block.header.parent_hash = B256::repeat_byte(8));
    assert_eq!(client.new_payload(&orphan).await, syncing_status());
    assert_eq!(client.new_payload(&good).await, valid_status(good.hash()));
    cluster.stop().await;
}
