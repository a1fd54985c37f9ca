//! Tests that every field of geth's transaction request is honoured or refused, singly and in
//! pairs.

use super::harness::{
    ALICE, BOB, COUNTER_CODE, assert_no_failures, hex_quantity, merge_objects, start_node,
};
use alloy_eips::eip4844::{BYTES_PER_BLOB, kzg_to_versioned_hash};
use alloy_primitives::{B256, hex::decode};
use serde_json::{Value, json};
use std::fs;

/// Returns the point at infinity, which is the KZG commitment and proof of a blob of zeros.
fn point_at_infinity() -> String {
    format!("0xc0{}", "00".repeat(47))
}

fn empty_blob() -> String {
    format!("0x{}", "00".repeat(BYTES_PER_BLOB))
}

fn empty_blob_hash() -> B256 {
    kzg_to_versioned_hash(&decode(point_at_infinity()).unwrap())
}

/// Returns pairs of a request fragment and the transaction fields that it must produce.
fn request_field_cases(chain_id: &Value) -> Vec<(Value, Value)> {
    let authorization = json!({ "chainId": "0x0", "address": BOB, "nonce": "0x0", "yParity": "0x0", "r": "0x1", "s": "0x1" });
    let copied = [
        json!({ "to": ALICE }),
        json!({ "gas": "0x77777" }),
        json!({ "gasPrice": hex_quantity(1 << 34) }),
        json!({ "maxFeePerGas": hex_quantity(1 << 35) }),
        json!({ "maxPriorityFeePerGas": "0x0" }),
        json!({ "value": "0x5" }),
        json!({ "nonce": "0x9" }),
        json!({ "input": "0x01" }),
        json!({ "chainId": chain_id }),
        json!({ "chainId": "0x7777" }),
        json!({ "accessList": [{ "address": BOB, "storageKeys": [] }] }),
        json!({ "authorizationList": [authorization] }),
        json!({ "maxFeePerBlobGas": "0x99" }),
        json!({ "blobVersionedHashes": [format!("0x01{:062}", 1)] }),
    ];
    let with_blob = json!({ "blobVersionedHashes": [empty_blob_hash()] });
    let sidecar = json!({ "blobs": [empty_blob()], "commitments": [point_at_infinity()], "proofs": [point_at_infinity()] });
    let mut fields = vec![
        (json!({ "data": "0x02" }), json!({ "input": "0x02" })),
        (sidecar, with_blob.clone()),
        (json!({ "commitments": [point_at_infinity()] }), with_blob.clone()),
        (json!({ "proofs": [point_at_infinity()] }), with_blob),
    ];
    fields.extend(copied.map(|field| (field.clone(), field)));
    fields
}

fn object_keys(object: &Value) -> Vec<&String> {
    object.as_object().unwrap().keys().collect()
}

/// Returns the transaction of a result without its signature; `None` for a refusal.
fn unsigned_fields(result: &Result<Value, String>) -> Option<Value> {
    let signature = json!({ "r": null, "s": null, "v": null, "yParity": null, "hash": null });
    result.as_ref().ok().map(|result| merge_objects(&result["tx"], &signature))
}

#[test]
fn signed_transaction_has_every_field_of_its_request_or_is_refused() {
    // The fields that are refused on their own: first from London on, then before London.
    let incomplete = "chainId commitments proofs";
    let after_berlin = format!(
        "{incomplete} maxFeePerGas maxPriorityFeePerGas authorizationList blobs blobVersionedHashes"
    );
    let config = json!({
        "chainId": 4711, "homesteadBlock": 0, "eip150Block": 0, "eip155Block": 0, "eip158Block": 0,
        "byzantiumBlock": 0, "constantinopleBlock": 0, "petersburgBlock": 0, "istanbulBlock": 0,
        "berlinBlock": 0, "blockraft": { "development": true },
    });
    let berlin = json!({ "config": config, "gasLimit": "0x1c9c380", "alloc": {} });
    let mut failures = Vec::new();
    for (rules, refused) in
        [("--hardfork osaka", incomplete), ("--genesis berlin.json", &after_berlin)]
    {
        let home = tempfile::tempdir().unwrap();
        fs::write(home.path().join("berlin.json"), berlin.to_string()).unwrap();
        let node = start_node(home.path(), &format!("dev --datadir data {rules}"));
        let fields = request_field_cases(&node.call("eth_chainId", json!([])));
        // With a gas limit there is no estimate, which would refuse some requests by itself.
        let base = json!({ "from": ALICE, "to": BOB, "gas": "0x88888", "unknownKey": [{}] });
        for (index, (first, first_effect)) in fields.iter().enumerate() {
            for (second, second_effect) in &fields[index..] {
                let is_single_field = first == second;
                if !is_single_field
                    && object_keys(first).iter().any(|key| second.get(key).is_some())
                {
                    continue;
                }
                let request = merge_objects(&merge_objects(&base, first), second);
                let case = format!("{rules} {:?} {:?}", object_keys(first), object_keys(second));
                let signed = node.try_call("eth_signTransaction", json!([request]));
                let filled = node.try_call("eth_fillTransaction", json!([request]));
                if unsigned_fields(&filled) != unsigned_fields(&signed) {
                    failures.push(format!("{case}: eth_fillTransaction differs"));
                }
                match signed {
                    Ok(signed) => {
                        let effects = [first_effect, second_effect].into_iter();
                        let mut effects = effects.flat_map(|effect| effect.as_object().unwrap());
                        // A transaction without blobs stays below any cap on their fee.
                        let has_blobs = signed["tx"]["type"] == "0x3";
                        if let Some((key, _)) = effects.find(|(key, value)| {
                            signed["tx"][key] != **value
                                && (has_blobs || *key != "maxFeePerBlobGas")
                        }) {
                            failures.push(format!("{case}: {key} is {}", signed["tx"][key]));
                        }
                    }
                    Err(error)
                        if is_single_field
                            && !refused.split(' ').any(|key| first.get(key).is_some()) =>
                    {
                        failures.push(format!("{case}: {error}"));
                    }
                    Err(_) => {}
                }
            }
        }
    }
    assert_no_failures(&failures);
}

#[test]
fn blobs_without_commitments_are_called_and_mined_as_blobs() {
    let home = tempfile::tempdir().unwrap();
    let node = start_node(home.path(), "dev --datadir data --hardfork prague");
    // The contract returns the first blob hash.
    let request =
        json!({ "to": node.deploy_estimated("60004960005260206000f3"), "blobs": [empty_blob()] });
    // Admission has no time limit, so the trusted setup is loaded when this transaction is mined.
    let proven = merge_objects(
        &request,
        &json!({ "commitments": [point_at_infinity()], "proofs": [point_at_infinity()] }),
    );
    for request in [proven, request] {
        assert_eq!(node.call("eth_call", json!([request])), json!(empty_blob_hash()));
        assert_eq!(node.send_and_wait(&request)["type"], "0x3");
    }
}

#[test]
fn call_with_blob_hashes_computes_no_commitments() {
    let home = tempfile::tempdir().unwrap();
    let node = start_node(home.path(), "anvil");
    // Its elements lie outside the field, so this blob has no commitment.
    let blob = format!("0x{}", "ff".repeat(BYTES_PER_BLOB));
    let request = json!({ "from": ALICE, "to": BOB, "blobs": [blob], "blobVersionedHashes": [empty_blob_hash()] });
    assert_eq!(node.call("eth_call", json!([request])), "0x");
    assert_eq!(node.call("eth_estimateGas", json!([request])), "0x5208");
}

#[test]
fn blob_fee_needs_no_blobs_but_a_list_of_hashes_does() {
    let home = tempfile::tempdir().unwrap();
    let node = start_node(home.path(), "dev --datadir data");
    assert_eq!(node.send_and_wait(&json!({ "to": BOB, "maxFeePerBlobGas": "0x9" }))["type"], "0x2");
    let request = json!({ "from": ALICE, "to": BOB, "gas": "0x5208", "blobVersionedHashes": [] });
    let error = node.try_call("eth_signTransaction", json!([request])).unwrap_err();
    assert!(error.contains("need at least 1 blob"), "{error}");
}

#[test]
fn anvil_simulates_a_call_with_both_prices() {
    let home = tempfile::tempdir().unwrap();
    let node = start_node(home.path(), "anvil");
    let price = hex_quantity(1 << 34);
    let call = json!({ "from": ALICE, "to": BOB, "gasPrice": price, "maxFeePerGas": price });
    let blocks = node.call("eth_simulateV1", json!([{ "blockStateCalls": [{ "calls": [call] }] }]));
    assert_eq!(blocks[0]["calls"][0]["status"], "0x1");
}

#[test]
fn only_anvil_takes_bytes_without_their_prefix() {
    let home = tempfile::tempdir().unwrap();
    let dev = start_node(home.path(), "dev --datadir data");
    let counter = dev.deploy_estimated(COUNTER_CODE);
    let sent = dev.send_and_wait(&json!({ "to": counter }))["transactionHash"].take();
    let fork = start_node(home.path(), &format!("anvil --fork-url {}", dev.url));
    let [address, hash] = [&counter, &sent].map(|text| text.as_str().unwrap());
    for (method, params) in [
        ("eth_getCode", json!([address, "latest"])),
        ("eth_call", json!([{ "to": address, "data": "0xa9059cbb" }, "0x1"])),
        ("eth_getLogs", json!([{ "fromBlock": "earliest", "address": address }])),
        ("eth_getTransactionByHash", json!([hash])),
    ] {
        let unprefixed =
            params.to_string().replace(address, &address[2..]).replace(hash, &hash[2..]);
        let unprefixed: Value = serde_json::from_str(&unprefixed.replace("0xa9", "a9")).unwrap();
        assert!(
            dev.try_call(method, unprefixed.clone()).unwrap_err().contains("without 0x prefix")
        );
        assert_eq!(fork.call(method, unprefixed), dev.call(method, params), "{method}");
    }
}
