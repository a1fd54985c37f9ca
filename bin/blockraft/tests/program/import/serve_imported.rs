//! Tests serving imported chains. An external chain is read-only, while a chain that a cluster
//! produced is continued.

use super::serving_node::{start_dev, start_node};
use crate::{
    import::harness::{
        all_hardforks_chain, exported_blocks, import_command, last_stdout_line, split_rlp_items,
        stderr_text,
    },
    test_node::TestNode,
};
use alloy_consensus::{SignableTransaction, TxEip1559, TxEnvelope};
use alloy_eips::eip2718::Encodable2718;
use alloy_primitives::{Address, TxKind, U256, hex};
use alloy_signer::SignerSync;
use alloy_signer_local::PrivateKeySigner;
use serde_json::{Value, json};
use std::fs;

#[test]
fn imported_external_chain_is_served_read_only_and_accepts_later_imports() {
    let dir = tempfile::tempdir().unwrap();
    let Some(chain) = all_hardforks_chain(dir.path()) else { return };
    let datadir = dir.path().join("data");
    let file = dir.path().join("part.rlp");
    fs::write(&file, split_rlp_items(&chain.read_rlp())[..36].concat()).unwrap();
    assert!(chain.import(&file, &datadir, &[]).status.success());

    let raw =
        "0xf86d8085e8d4a51000825208947dcd17433742f4c0ca53122ab541d0ba67fc27df8609184e72a000801ca0";
    let check = |server: &TestNode, head: u64| {
        let head = format!("0x{head:x}");
        assert_eq!(server.call("eth_blockNumber", json!([])), head);
        for tag in ["latest", "safe", "finalized"] {
            let block = server.call("eth_getBlockByNumber", json!([tag, false]));
            assert_eq!(block["number"], head, "{tag}");
        }
        let chain_id = server.call("eth_chainId", json!([]));
        assert_eq!(chain_id, format!("{:#x}", 3503995874084926u64));
        let refused = server.call_raw("eth_sendRawTransaction", json!([raw])).unwrap();
        assert_eq!(refused["error"]["code"], -32000, "{refused}");
        let text = refused["error"]["message"].as_str().unwrap();
        assert!(text.contains("in read-only mode"), "{text}");
        // A block omits the fields of later hardforks. Receipts before Byzantium have a state root
        // instead of a status.
        let old = server.call("eth_getBlockByNumber", json!(["0x4", true]));
        for field in
            ["baseFeePerGas", "withdrawals", "withdrawalsRoot", "blobGasUsed", "requestsHash"]
        {
            assert_eq!(old.get(field), None, "{field}");
        }
        assert_ne!(old["difficulty"], "0x0");
        let receipts = server.call("eth_getBlockReceipts", json!(["0x2"]));
        for receipt in receipts.as_array().unwrap() {
            assert!(receipt["root"].is_string() && receipt.get("status").is_none(), "{receipt}");
        }
        // The state of an early block is served, as well as the latest state.
        let balance = |tag: &str| server.call("eth_getBalance", json!([old["miner"], tag]));
        assert_ne!(balance("0x1"), balance("latest"));
    };
    let server = start_dev(&datadir, &[]);
    assert_eq!(server.banner["readOnly"], true);
    assert_eq!(server.banner["accounts"], json!([]));
    check(&server, 36);
    drop(server);

    let output = chain.import(&chain.rlp_path(), &datadir, &[]);
    assert!(
        last_stdout_line(&output).starts_with("imported 18 blocks"),
        "{}",
        stderr_text(&output)
    );
    check(&start_dev(&datadir, &[]), 54);
    check(&start_node(&datadir, &[]), 54);
    assert!(exported_blocks(&datadir) == chain.read_rlp(), "serving changed nothing");
}

/// Returns a cluster's genesis file with one funded account.
fn cluster_genesis(funded_account: Address) -> Value {
    json!({
        "config": {
            "chainId": 1337, "homesteadBlock": 0, "eip150Block": 0, "eip155Block": 0, "eip158Block": 0,
            "byzantiumBlock": 0, "constantinopleBlock": 0, "petersburgBlock": 0, "istanbulBlock": 0,
            "berlinBlock": 0, "londonBlock": 0, "terminalTotalDifficulty": 0, "shanghaiTime": 0,
            "cancunTime": 0, "pragueTime": 0, "osakaTime": 0, "blockraft": { "shards": 2 },
        },
        "difficulty": "0x0", "gasLimit": "0x1c9c380",
        "alloc": { funded_account.to_string(): { "balance": "0xffffffffffffffffffff" } },
    })
}

#[test]
fn imported_cluster_chain_resumes_block_production() {
    let dir = tempfile::tempdir().unwrap();
    let key = PrivateKeySigner::from_slice(&[0x45; 32]).unwrap();
    let genesis = dir.path().join("genesis.json");
    fs::write(&genesis, cluster_genesis(key.address()).to_string()).unwrap();
    let genesis_flag = ["--genesis", genesis.to_str().unwrap()];
    let send = |server: &TestNode, nonce: u64| {
        let tx = TxEip1559 {
            chain_id: 1337,
            nonce,
            gas_limit: 21_000,
            max_fee_per_gas: 100_000_000_000,
            to: TxKind::Call(Address::repeat_byte(9)),
            value: U256::from(1),
            ..Default::default()
        };
        let signature = key.sign_hash_sync(&tx.signature_hash()).unwrap();
        let raw = TxEnvelope::from(tx.into_signed(signature)).encoded_2718();
        let receipt = server.call("eth_sendRawTransactionSync", json!([hex::encode_prefixed(raw)]));
        assert_eq!(receipt["status"], "0x1");
    };
    let first = dir.path().join("first");
    let server = start_dev(&first, &genesis_flag);
    (0..3).for_each(|nonce| send(&server, nonce));
    drop(server);
    let file = dir.path().join("chain.rlp");
    fs::write(&file, exported_blocks(&first)).unwrap();

    let second = dir.path().join("second");
    let output = import_command(&genesis, &file, &second).output().unwrap();
    assert!(last_stdout_line(&output).starts_with("imported 3 blocks"), "{}", stderr_text(&output));
    let server = start_dev(&second, &[]);
    assert_eq!(server.banner["readOnly"], false);
    send(&server, 3);
    assert_eq!(server.call("eth_blockNumber", json!([])), "0x4");
    let balance = server.call("eth_getBalance", json!([Address::repeat_byte(9), "latest"]));
    assert_eq!(balance, "0x4");
    drop(server);
    // The directory now belongs to a member, which takes blocks only from its Raft log.
    let output = import_command(&genesis, &file, &second).output().unwrap();
    assert_eq!(output.status.code(), Some(1));
    assert!(
        stderr_text(&output).contains("belongs to a cluster member"),
        "{}",
        stderr_text(&output)
    );
}
