//! Tests the signing methods of a node that holds its clients' keys, as a development node does.

use crate::fixture::{ABSENT_ACCOUNT, BOB, alice, start_node_with_config};
use alloy_consensus::Transaction as _;
use alloy_primitives::{Bytes, Signature, b256};
use serde_json::{Value, json};

#[tokio::test]
async fn send_transaction_fills_missing_fields_and_signs() {
    let node = start_node_with_config(|config| config.signers.push(alice())).await;
    let client = node.client;
    let from = alice().address();
    assert_eq!(client.call("eth_accounts", json!([])).await, json!([format!("{from:#x}")]));
    for nonce in 0..2 {
        let request = json!([{"from": from, "to": BOB, "value": "0x5"}]);
        let hash = client.call("eth_sendTransaction", request).await;
        let hash = serde_json::from_value(hash).unwrap();
        let (_, tx) = node.pool.read().get_by_hash(&hash).map(|(id, tx)| (id, tx.clone())).unwrap();
        let base_fee = u128::from(node.store.head().base_fee_per_gas.unwrap());
        assert_eq!((tx.signer(), tx.nonce(), tx.gas_limit()), (from, nonce, 21_000));
        assert!(tx.max_fee_per_gas() > base_fee && tx.is_eip1559());
    }
    let creation = json!([{"from": from, "data": "0x5f5ff3", "gasPrice": "0x77359400"}]);
    let signed = client.call("eth_signTransaction", creation).await;
    assert_eq!((&signed["tx"]["to"], &signed["tx"]["nonce"]), (&Value::Null, &json!("0x2")));
    let hash = client.call("eth_sendRawTransaction", json!([signed["raw"]])).await;
    assert_eq!(hash, signed["tx"]["hash"]);
}

#[tokio::test]
async fn only_node_managed_accounts_can_sign_messages() {
    let node = start_node_with_config(|config| config.signers.push(alice())).await;
    let client = node.client;
    let from = alice().address();
    let signature = client.call("eth_sign", json!([from, "0x6869"])).await;
    assert_eq!(client.call("personal_sign", json!(["0x6869", from, ""])).await, signature);
    let signature: Bytes = serde_json::from_value(signature).unwrap();
    let signature = Signature::from_raw(&signature).unwrap();
    assert_eq!(signature.recover_address_from_msg("hi").unwrap(), from);

    // The example of EIP-712, as an object and as the JSON string that wallets receive.
    let mail = include_str!("typed_data.json");
    let signature = client.call("eth_signTypedData_v4", json!([from, mail])).await;
    let parsed: Value = serde_json::from_str(mail).unwrap();
    assert_eq!(client.call("eth_signTypedData_v4", json!([from, parsed])).await, signature);
    assert_eq!(client.call("eth_signTypedData", json!([from, parsed])).await, signature);
    let signature: Bytes = serde_json::from_value(signature).unwrap();
    let digest = b256!("be609aee343fb3c4b28e1df9e632fca64fcfaede20f02e86244efddf30957bd2");
    let signature = Signature::from_raw(&signature).unwrap();
    assert_eq!(signature.recover_address_from_prehash(&digest).unwrap(), from);

    let unknown = (-32000, "unknown account".to_owned());
    assert_eq!(
        client.error_code_and_message("eth_sign", json!([ABSENT_ACCOUNT, "0x"])).await,
        unknown
    );
    let request = json!([{"from": ABSENT_ACCOUNT, "to": BOB}]);
    assert_eq!(
        client.error_code_and_message("eth_sendTransaction", request.clone()).await,
        unknown
    );
    let elsewhere = json!([{"from": from, "to": BOB, "chainId": "0x1"}]);
    let text = "chainId does not match node's (have=1, want=1337)".to_owned();
    assert_eq!(
        client.error_code_and_message("eth_sendTransaction", elsewhere).await,
        (-32000, text)
    );

    let without_keys = start_node_with_config(|_| {}).await;
    let (code, _) =
        without_keys.client.error_code_and_message("eth_sendTransaction", request).await;
    assert_eq!(code, -32601);
}

#[tokio::test]
async fn hex_like_strings_are_accepted_in_typed_data_and_tracer_configs() {
    let node = start_node_with_config(|config| config.signers.push(alice())).await;
    let client = node.client;
    let from = alice().address();
    let fields = json!([{"name": "id", "type": "string"}, {"name": "amount", "type": "uint256"}]);
    let data = json!({
        "types": {"EIP712Domain": [], "Order": fields}, "primaryType": "Order", "domain": {},
        "message": {"id": "a1b2c3d4e5f60718", "amount": "1".repeat(40)},
    });
    let signature = client.call("eth_signTypedData_v4", json!([from, data])).await;
    let of_text = client.call("eth_signTypedData_v4", json!([from, data.to_string()])).await;
    assert_eq!(of_text, signature);

    let mut options = json!({"tracer": "noopTracer", "tracerConfig": {"sel": "a9059cbb"}});
    let trace = client.call("debug_traceCall", json!([{"to": BOB}, "latest", options])).await;
    assert_eq!(trace, json!({}));
    options["stateOverrides"] = json!({BOB.to_string(): {"code": "5f5f5ffd"}});
    let refusal = client
        .error_code_and_message("debug_traceCall", json!([{"to": BOB}, "latest", options]))
        .await;
    assert_eq!(refusal, (-32602, "invalid argument 2: hex string without 0x prefix".to_owned()));
}
