//! Tests of the flags that set a development node's listen addresses and chain rules.

use super::{KEYLESS_ACCOUNT, spawn_node, start_anvil, start_command};
use crate::cluster::harness::{http_client, parse_quantity, rpc_call};
use blockraft_test_support::has_loopback_aliases;
use serde_json::{Value, json};
use std::{
    io::{BufRead, BufReader, Write},
    os::unix::{fs::symlink, net::UnixStream},
    process::Command,
};

#[tokio::test(flavor = "multi_thread")]
async fn binary_invoked_as_anvil_listens_on_all_given_hosts_and_ipc() {
    if !has_loopback_aliases() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let program = dir.path().join("anvil");
    let socket = dir.path().join("ipc");
    symlink(crate::binary_path(), &program).unwrap();
    let flags = ["--host", "127.0.0.1,127.0.0.2", "--mnemonic-seed-unsafe", "1", "--ipc"];
    let node = spawn_node(Command::new(program).args(flags).arg(&socket));
    assert_eq!(node.banner["available_accounts"][0], "0x95132632579b073d12a6673e18ab05777a6b86f8");
    let second = http_client(&format!("http://127.0.0.2:{}", node.port));
    assert_eq!(rpc_call(&second, "eth_chainId", vec![]).await.unwrap(), "0x7a69");

    let mut stream = UnixStream::connect(&socket).unwrap();
    let mut lines = BufReader::new(stream.try_clone().unwrap()).lines();
    let mut next = || serde_json::from_str::<Value>(&lines.next().unwrap().unwrap()).unwrap();
    let request =
        json!({ "jsonrpc": "2.0", "id": 1, "method": "eth_subscribe", "params": ["newHeads"] });
    write!(stream, "{request}").unwrap();
    let id = next()["result"].clone();
    node.request("evm_mine", json!([])).await;
    assert_eq!(next()["params"]["subscription"], id);
    node.stop();
    assert!(!socket.exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn dev_and_devnet_listen_on_the_configured_host() {
    if !has_loopback_aliases() {
        return;
    }
    for command in [&["dev"][..], &["devnet", "--nodes", "1"]] {
        let dir = tempfile::tempdir().unwrap();
        let flags = ["--host", "127.0.0.2", "--datadir", dir.path().to_str().unwrap()];
        let node = start_command(command[0], &[&command[1..], &flags].concat());
        let url = format!("http://127.0.0.2:{}", node.port);
        assert_eq!(node.banner["nodes"][0]["rpc"], url);
        assert_eq!(rpc_call(&http_client(&url), "eth_chainId", vec![]).await.unwrap(), "0x539");
        node.stop();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn devnet_member_signs_for_dev_accounts_without_storing_keys_in_its_config() {
    let dir = tempfile::tempdir().unwrap();
    let folder = dir.path().to_str().unwrap();
    let flags = ["--nodes", "1", "--accounts", "2", "--block-time", "0", "--datadir", folder];
    let node = start_command("devnet", &flags);
    let [first, second] = [0, 1].map(|index| &node.banner["accounts"][index]);
    let accounts = node.request("eth_accounts", json!([])).await;
    assert_eq!(accounts, json!([first["address"], second["address"]]));
    let transfer = json!([{ "from": accounts[1], "to": accounts[0] }]);
    let receipt = node.request("eth_sendTransactionSync", transfer).await;
    assert_eq!((&receipt["from"], &receipt["status"]), (&accounts[1], &json!("0x1")));
    let settings = std::fs::read_to_string(dir.path().join("node-1/node.toml")).unwrap();
    assert!(!settings.contains(&first["privateKey"].as_str().unwrap()[2..]));
    node.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn every_old_hardfork_accepts_a_transfer_at_the_suggested_gas_price() {
    for (hardfork, price) in
        [("frontier", 7), ("berlin", 7), ("london", 1_000_000_005), ("merge", 1_000_000_005)]
    {
        let node = start_anvil(&["--hardfork", hardfork, "--gas-price", "7", "--base-fee", "5"]);
        let receipt =
            node.request("eth_sendTransactionSync", json!([{ "to": KEYLESS_ACCOUNT }])).await;
        assert_eq!(parse_quantity(&receipt["effectiveGasPrice"]), price, "{hardfork}");
        let set = node.try_request("anvil_setMinGasPrice", json!([9])).await;
        let suggested = parse_quantity(&node.request("eth_gasPrice", json!([])).await);
        assert_eq!((set.is_ok(), suggested == 9), (price == 7, price == 7), "{hardfork}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn chain_id_flag_applies_to_signatures_and_the_chainid_opcode() {
    let node = start_anvil(&["--fund-accounts", &format!("{KEYLESS_ACCOUNT}:2")]);
    assert_eq!(
        node.request("eth_getBalance", json!([KEYLESS_ACCOUNT, "latest"])).await,
        "0x1bc16d674ec80000"
    );
    node.request("anvil_setChainId", json!([5])).await;
    let hash = node.request("eth_sendTransaction", json!([{ "to": KEYLESS_ACCOUNT }])).await;
    let tx = node.request("eth_getTransactionByHash", json!([hash])).await;
    assert_eq!((&tx["chainId"], &tx["blockNumber"]), (&json!("0x5"), &json!("0x1")));
    let seen = node.request("eth_call", json!([{ "data": "0x465f5260205ff3" }])).await;
    assert_eq!(
        (parse_quantity(&seen), node.request("eth_chainId", json!([])).await),
        (5, json!("0x5"))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn blobs_of_a_mined_transaction_are_retrievable() {
    let node = start_anvil(&["--hardfork", "cancun"]);
    // The empty blob has the point at infinity for commitment and proof.
    let blob = format!("0x{}", "00".repeat(1 << 17));
    let point = format!("0xc0{}", "00".repeat(47));
    let request = json!({ "to": KEYLESS_ACCOUNT, "blobs": [blob], "commitments": [point], "proofs": [point] });
    let hash = node.request("eth_sendTransaction", json!([request])).await;
    let tx = node.request("eth_getTransactionByHash", json!([hash])).await;
    assert_eq!(
        node.request("anvil_getBlobByHash", json!([tx["blobVersionedHashes"][0]])).await,
        blob
    );
    assert_eq!(node.request("anvil_getBlobsByTransactionHash", json!([hash])).await, json!([blob]));
    node.request("anvil_rollback", json!([1])).await;
    assert_eq!(node.request("anvil_getBlobsByTransactionHash", json!([hash])).await, Value::Null);
}

#[tokio::test(flavor = "multi_thread")]
async fn signal_right_after_startup_shuts_down_gracefully() {
    for _ in 0..10 {
        let dir = tempfile::tempdir().unwrap();
        start_command("dev", &["--datadir", dir.path().to_str().unwrap()]).stop();
        start_anvil(&[]).stop();
    }
}
