//! Tests `blockraft settings set --hardfork` on a running chain.

use super::harness::{CHAIN_ID, Devnet, rpc_call, run_on_datadir, wait_for_receipt};
use alloy_consensus::{SignableTransaction, TxEnvelope, TxLegacy};
use alloy_eips::{eip2718::Encodable2718, eip2935::HISTORY_STORAGE_ADDRESS};
use alloy_primitives::{Bytes, TxKind, bytes, hex};
use alloy_signer::SignerSync;
use alloy_signer_local::PrivateKeySigner;
use jsonrpsee::http_client::HttpClient;
use serde_json::{Value, json};

/// Init code that runs PUSH0 (Shanghai), MCOPY (Cancun) and CLZ (Osaka).
const OSAKA_CODE: Bytes = bytes!("5f5f5f5e5f1e00");

/// Runs init code in a transaction with a gas price of 0, and returns its receipt.
async fn run_osaka_code_without_fee(
    client: &HttpClient,
    key: &PrivateKeySigner,
    nonce: u64,
) -> Value {
    let tx = TxLegacy {
        chain_id: Some(CHAIN_ID),
        nonce,
        gas_limit: 100_000,
        to: TxKind::Create,
        input: OSAKA_CODE,
        ..Default::default()
    };
    let signature = key.sign_hash_sync(&tx.signature_hash()).unwrap();
    let tx = TxEnvelope::from(tx.into_signed(signature));
    let raw = hex::encode_prefixed(tx.encoded_2718());
    rpc_call(client, "eth_sendRawTransaction", vec![json!(raw)]).await.unwrap();
    wait_for_receipt(client, *tx.tx_hash()).await
}

#[tokio::test(flavor = "multi_thread")]
async fn zero_fee_chain_upgrades_from_istanbul_to_osaka_in_one_block() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("genesis.json");
    let config = json!({
        "chainId": CHAIN_ID, "homesteadBlock": 0, "eip150Block": 0, "eip155Block": 0, "eip158Block": 0,
        "byzantiumBlock": 0, "constantinopleBlock": 0, "istanbulBlock": 0, "terminalTotalDifficulty": 0,
        "berlinBlock": 1_000_000, "londonBlock": 1_000_000,
    });
    let genesis = json!({ "config": config, "gasLimit": "0x1c9c380", "alloc": {} });
    std::fs::write(&file, genesis.to_string()).unwrap();
    let flags = ["--genesis", file.to_str().unwrap(), "--block-time", "0"];
    let net = Devnet::start(&dir.path().join("chain"), &flags);
    let follower = &net.nodes[net.leader as usize % 3];
    let client = follower.client();
    let key = PrivateKeySigner::random();
    assert_eq!(run_osaka_code_without_fee(&client, &key, 0).await["status"], "0x0");

    let upgrade = ["settings", "set", "--hardfork", "osaka", "--free-gas"];
    let refusal = run_on_datadir(&follower.datadir, &upgrade[..4]).unwrap_err();
    assert!(refusal.contains("`--free-gas`"), "{refusal}");
    let hardforks = run_on_datadir(&follower.datadir, &upgrade).unwrap()["forks"].take();
    assert_eq!(
        (&hardforks["londonBlock"], &hardforks["petersburgBlock"]),
        (&json!(2), &Value::Null)
    );

    let first =
        rpc_call(&client, "eth_getBlockByNumber", vec![json!("0x2"), json!(false)]).await.unwrap();
    assert_eq!(first["baseFeePerGas"], "0x0");
    assert!(first["requestsHash"].is_string(), "{first}");
    let code = rpc_call(&client, "eth_getCode", vec![json!(HISTORY_STORAGE_ADDRESS), json!("0x2")]);
    assert_ne!(code.await.unwrap(), "0x");
    assert_eq!(run_osaka_code_without_fee(&client, &key, 1).await["status"], "0x1");
    assert_eq!(run_on_datadir(&follower.datadir, &upgrade).unwrap()["forks"], hardforks);

    // Block 1 would have Shanghai's fields without London's.
    let refusal = rpc_call(&client, "debug_setHead", vec![json!("0x0")]).await.unwrap_err();
    assert!(refusal.to_string().contains("block 0 is too far back"), "{refusal}");
    rpc_call(&client, "debug_setHead", vec![json!("0x1")]).await.unwrap();
    assert_eq!(run_osaka_code_without_fee(&client, &key, 1).await["status"], "0x1");
}
