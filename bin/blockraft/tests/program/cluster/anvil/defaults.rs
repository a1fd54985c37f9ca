//! Tests of the development nodes' defaults that differ from those of a public node.

use super::{KEYLESS_ACCOUNT, spawn_node, start_anvil};
use crate::cluster::harness::blockraft_command;
use alloy_consensus::{SignableTransaction, TxEnvelope, TxLegacy};
use alloy_eips::eip2718::Encodable2718;
use alloy_primitives::{Address, B256, U64, hex};
use alloy_signer::SignerSync;
use alloy_signer_local::PrivateKeySigner;
use blockraft_primitives::limits::RPC_RESPONSE_BYTES_MAX;
use blockraft_test_support::{RpcClient, wait_until};
use serde_json::json;
use std::{fs, process::Command};

#[test]
fn development_nodes_accept_any_origin_unprotected_transactions_and_test_blocks() {
    for command in [&["dev"][..], &["devnet", "--nodes", "1"]] {
        let dir = tempfile::tempdir().unwrap();
        let node = spawn_node(blockraft_command(command).env("TMPDIR", dir.path()));
        let client = RpcClient::localhost(node.port);

        let preflight = Command::new("curl")
            .args(["-si", "--noproxy", "*", "-X", "OPTIONS", "-H", "Origin: https://ide.example"])
            .args([
                "-H",
                "Access-Control-Request-Method: POST",
                &format!("http://127.0.0.1:{}", node.port),
            ])
            .output();
        let headers = String::from_utf8(preflight.unwrap().stdout).unwrap();
        assert!(headers.contains("access-control-allow-origin"), "{command:?}: {headers}");

        let key: PrivateKeySigner =
            node.banner["accounts"][0]["privateKey"].as_str().unwrap().parse().unwrap();
        let tx = TxLegacy {
            chain_id: None,
            gas_price: 1 << 34,
            gas_limit: 100_000,
            ..TxLegacy::default()
        };
        let signature = key.sign_hash_sync(&tx.signature_hash()).unwrap();
        let raw = hex::encode_prefixed(TxEnvelope::from(tx.into_signed(signature)).encoded_2718());
        let hash = client.call("eth_sendRawTransaction", json!([raw]));
        let parent = wait_until("the receipt", || {
            client.call("eth_getTransactionReceipt", json!([hash])).get("blockHash").cloned()
        });

        let attributes = json!({
            "timestamp": "0xffffffff", "prevRandao": B256::ZERO, "suggestedFeeRecipient": KEYLESS_ACCOUNT,
            "withdrawals": [], "parentBeaconBlockRoot": B256::ZERO,
        });
        let built = client.call("testing_buildBlockV1", json!([parent, attributes, [], "0x"]));
        assert_eq!(built["executionPayload"]["parentHash"], parent);
        node.stop();
    }
}

#[test]
fn kubernetes_service_links_and_empty_variables_are_not_settings() {
    for (value, chain_id) in [("7", "0x7"), ("tcp://127.0.0.1:1", "0x539"), ("", "0x539")] {
        let dir = tempfile::tempdir().unwrap();
        let node = spawn_node(
            blockraft_command(&["dev"]).env("TMPDIR", dir.path()).env("BLOCKRAFT_CHAIN_ID", value),
        );
        assert_eq!(RpcClient::localhost(node.port).call("eth_chainId", json!([])), chain_id);
        node.stop();
    }
}

#[test]
fn anvil_lifts_the_limits_on_size_nonce_gaps_replacements_and_call_gas() {
    let node = start_anvil(&["--no-mining", "--gas-limit", "1000000000"]);
    let client = RpcClient::localhost(node.port);
    for tx in [
        json!({ "to": KEYLESS_ACCOUNT, "data": hex::encode_prefixed(vec![1; 200_000]), "gas": "0xa00000" }),
        json!({ "to": KEYLESS_ACCOUNT, "nonce": "0x1", "maxFeePerGas": "0x400000000" }),
        json!({ "to": KEYLESS_ACCOUNT, "nonce": "0x1", "maxFeePerGas": "0x400000001" }),
        json!({ "to": KEYLESS_ACCOUNT, "nonce": "0x100", "gas": "0x5208" }),
    ] {
        client.call("eth_sendTransaction", json!([tx]));
    }
    assert_eq!(
        client.call("txpool_status", json!([])),
        json!({ "pending": "0x2", "queued": "0x1" })
    );
    // The init code returns its remaining gas in eight bytes.
    let gas: U64 =
        serde_json::from_value(client.call("eth_call", json!([{ "data": "0x5a5f5260086018f3" }])))
            .unwrap();
    assert!(gas > U64::from(999_000_000), "{gas}");
    node.stop();
}

#[test]
fn anvil_keeps_a_zero_gas_price_after_a_full_block() {
    let node = start_anvil(&["--base-fee", "0", "--gas-price", "0", "--disable-min-priority-fee"]);
    let client = RpcClient::localhost(node.port);
    for _ in 0..2 {
        // An invalid instruction consumes all gas.
        let tx = json!({ "data": "0xfe", "gas": U64::from(30_000_000), "gasPrice": "0x0" });
        assert_eq!(client.call("eth_sendTransactionSync", json!([tx]))["gasUsed"], tx["gas"]);
        assert_eq!(client.call("eth_gasPrice", json!([])), "0x0");
    }
    node.stop();
}

#[test]
fn periodic_saves_preserve_the_state_across_a_kill() {
    let dir = tempfile::tempdir().unwrap();
    let start = || {
        spawn_node(
            blockraft_command(&["anvil", "--state", "state.json", "--state-interval", "1"])
                .current_dir(&dir)
                .env("TMPDIR", dir.path()),
        )
    };
    let mut node = start();
    RpcClient::localhost(node.port).call("anvil_setBalance", json!([KEYLESS_ACCOUNT, "0x2a"]));
    wait_until("a periodic save", || {
        fs::read_to_string(dir.path().join("state.json"))
            .ok()
            .filter(|state| state.contains(KEYLESS_ACCOUNT))
    });
    node.process.stop("KILL");
    let node = start();
    assert_eq!(
        RpcClient::localhost(node.port).call("eth_getBalance", json!([KEYLESS_ACCOUNT, "latest"])),
        "0x2a"
    );
}

#[test]
fn state_larger_than_an_rpc_response_is_saved() {
    let dir = tempfile::tempdir().unwrap();
    let node =
        spawn_node(blockraft_command(&["anvil", "--dump-state", "state.json"]).current_dir(&dir));
    // Each account adds 1 MiB of hexadecimal digits, which gzip cannot shrink below their 512 KiB.
    let code: String = (0..1_u32 << 14)
        .map(|n| hex::encode(alloy_primitives::keccak256(n.to_be_bytes())))
        .collect();
    for index in 0..=(RPC_RESPONSE_BYTES_MAX >> 20) {
        let params = json!([Address::ZERO.create(index.into()), format!("0x00{index:02x}{code}")]);
        RpcClient::localhost(node.port).call("anvil_setCode", params);
    }
    node.stop();
    assert!(
        fs::metadata(dir.path().join("state.json")).unwrap().len()
            > u64::from(RPC_RESPONSE_BYTES_MAX)
    );
}
