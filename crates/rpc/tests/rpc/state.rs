//! Tests the methods that read the state at a given block.

use crate::fixture::{
    ABSENT_ACCOUNT, BOB, STORE_CODE, alice, contract_call, start_node, start_node_with_history,
    transfer,
};
use serde_json::{Value, json};

#[tokio::test]
async fn state_reads_use_the_requested_block() {
    let node = start_node().await;
    let block = node.append_block(&[transfer(0, 5)]);
    let start = json!("0x21e19e0c9bab2400000");
    let after = json!("0x21e19e0c9bab2400005");
    let latest = json!("latest");
    let hash = json!(block.hash());
    let genesis = json!(node.store.header(0).unwrap().unwrap().hash());
    let rows: [(Value, &Value); 10] = [
        (json!([BOB]), &after),
        (json!([BOB, latest]), &after),
        (json!([BOB, "safe"]), &after),
        (json!([BOB, "finalized"]), &after),
        (json!([BOB, "pending"]), &after),
        (json!([BOB, "earliest"]), &start),
        (json!([BOB, "0x0"]), &start),
        (json!([BOB, hash]), &after),
        (json!([BOB, {"blockHash": genesis, "requireCanonical": true}]), &start),
        (json!([BOB, {"blockNumber": "0x1"}]), &after),
    ];
    for (params, expected) in rows {
        let balance = node.client.call("eth_getBalance", params.clone()).await;
        assert_eq!(&balance, expected, "{params}");
    }
    assert_eq!(node.client.call("eth_getBalance", json!([ABSENT_ACCOUNT])).await, "0x0");
}

#[tokio::test]
async fn pruned_state_error_matches_geth() {
    let node = start_node_with_history(2).await;
    for nonce in 0..6 {
        node.append_block(&[transfer(nonce, 5)]);
        node.store.persist().unwrap();
    }
    let oldest = node.store.oldest_state_block();
    assert_eq!(oldest, 4);
    for number in 0..=6u64 {
        let params = json!([BOB, format!("{number:#x}")]);
        if number >= oldest {
            let balance = node.client.call("eth_getBalance", params).await;
            assert_eq!(balance, format!("{:#x}", 10_000 * 10u128.pow(18) + 5 * u128::from(number)));
            continue;
        }
        let root = node.store.header(number).unwrap().unwrap().state_root;
        let text = format!("historical state {} is not available", &root.to_string()[2..]);
        assert_eq!(
            node.client.error_code_and_message("eth_getBalance", params).await,
            (-32000, text)
        );
        let block =
            node.client.call("eth_getBlockByNumber", json!([format!("{number:#x}"), false]));
        assert!(block.await.is_object(), "the block itself stays");
    }
}

#[tokio::test]
async fn get_code_and_get_storage_return_stored_values() {
    let node = start_node().await;
    let contract = node.deploy(0, STORE_CODE);
    node.append_block(&[contract_call(1, contract, &[0x11; 32])]);
    let client = node.client;
    let word = json!("0x1111111111111111111111111111111111111111111111111111111111111111");
    let zero = json!("0x0000000000000000000000000000000000000000000000000000000000000000");
    assert_eq!(client.call("eth_getCode", json!([contract])).await, STORE_CODE);
    assert_eq!(client.call("eth_getCode", json!([ABSENT_ACCOUNT, "latest"])).await, "0x");
    assert_eq!(client.call("eth_getStorageAt", json!([contract, "0x0", "latest"])).await, word);
    assert_eq!(client.call("eth_getStorageAt", json!([contract, "0x0", "0x1"])).await, zero);
    assert_eq!(client.call("eth_getStorageAt", json!([ABSENT_ACCOUNT, "0x1"])).await, zero);
    let request =
        json!([{contract.to_string(): ["0x0", "0x1"], ABSENT_ACCOUNT.to_string(): ["0x0"]}]);
    let expected = json!({
        format!("{contract:#x}"): [word, zero], format!("{ABSENT_ACCOUNT:#x}"): [zero],
    });
    assert_eq!(client.call("eth_getStorageValues", request).await, expected);
    let empty = client.error_code_and_message("eth_getStorageValues", json!([{}, "latest"])).await;
    assert_eq!(empty, (-32602, "empty request".to_owned()));
}

#[tokio::test]
async fn state_read_at_an_unknown_block_fails() {
    let node = start_node().await;
    let unknown = "0x00000000000000000000000000000000000000000000000000000000deadbeef";
    let rows = [
        (json!([BOB, "0x99"]), "header not found"),
        (json!([BOB, unknown]), "header for hash not found"),
        (json!([BOB, {"blockHash": unknown}]), "header for hash not found"),
    ];
    for (params, text) in rows {
        let refusal = node.client.error_code_and_message("eth_getBalance", params).await;
        assert_eq!(refusal, (-32000, text.to_owned()));
    }
}

#[tokio::test]
async fn pending_nonce_includes_pooled_transactions() {
    let node = start_node().await;
    let client = node.client;
    let count = |tag: &'static str| async move {
        client.call("eth_getTransactionCount", json!([alice().address(), tag])).await
    };
    assert_eq!((count("latest").await, count("pending").await), (json!("0x0"), json!("0x0")));
    for nonce in [0, 1, 3] {
        let sent = json!([crate::fixture::encode_raw(&transfer(nonce, 1))]);
        client.call("eth_sendRawTransaction", sent).await;
    }
    // Nonce 3 waits for 2.
    assert_eq!((count("latest").await, count("pending").await), (json!("0x0"), json!("0x2")));
}

#[tokio::test]
async fn get_proof_returns_the_backend_proof() {
    let node = start_node().await;
    let full = "0x0000000000000000000000000000000000000000000000000000000000000003";
    let proof = node.client.call("eth_getProof", json!([BOB, ["0x00", full]])).await;
    let expected = json!({
        "address": format!("{BOB:#x}"),
        "balance": "0x7",
        "nonce": "0x0",
        "codeHash": "0xc5d2460186f7233c927e7db2dcc703c0e500b653ca82273b7bfad8045d85a470",
        "storageHash": "0x0202020202020202020202020202020202020202020202020202020202020202",
        "accountProof": [format!("{BOB:#x}")],
        // As in geth, a short key is returned as a quantity, and a 32-byte key unchanged.
        "storageProof": [
            {"key": "0x0", "value": "0x0", "proof": []},
            {"key": full, "value": "0x3", "proof": []},
        ],
    });
    assert_eq!(proof, expected);
    let many = vec!["0x0"; 1025];
    let refusal = node.client.error_code_and_message("eth_getProof", json!([BOB, many])).await;
    assert_eq!(refusal, (-32602, "too many slots (max 1024)".to_owned()));
}
