//! Tests of the test methods on a cluster: any member accepts them, and has applied their effect
//! when it responds.

use crate::cluster::harness::{
    Devnet, assert_same_chain, block_number, call, eventually, free_ports, quantity, run,
};
use alloy_consensus::{SignableTransaction, TxLegacy};
use alloy_eips::Encodable2718;
use alloy_primitives::{B256, Bytes};
use alloy_signer::SignerSync;
use alloy_signer_local::PrivateKeySigner;
use jsonrpsee::http_client::HttpClient;
use rand::{Rng, SeedableRng, rngs::SmallRng, seq::IndexedRandom};
use serde_json::{Value, json};
use std::time::Duration;

const PATIENCE: Duration = Duration::from_secs(20);
const STEP_COUNT: usize = 150;

/// Calls an RPC method and returns its result. Panics on an error.
async fn ask(client: &HttpClient, method: &str, params: Value) -> Value {
    let Value::Array(list) = params else { unreachable!("a list of arguments") };
    match call(client, method, list.clone()).await {
        Ok(result) => result,
        Err(error) => panic!("{method} {list:?}: {error}"),
    }
}

fn random_address(rng: &mut SmallRng) -> String {
    format!("0x{:040x}", 0x1000 + rng.random_range(0..5))
}

/// Changes an account without a block, and reads the change.
async fn edit(client: &HttpClient, rng: &mut SmallRng) {
    let address = random_address(rng);
    let before = block_number(client).await;
    let [balance, slot] = [1_u64 << 62, 4].map(|max| format!("{:#x}", rng.random_range(1..max)));
    ask(client, "anvil_setBalance", json!([address, balance])).await;
    assert_eq!(ask(client, "eth_getBalance", json!([address, "latest"])).await, balance);
    ask(client, "hardhat_setStorageAt", json!([address, slot, format!("{:#066x}", 7)])).await;
    let value = ask(client, "eth_getStorageAt", json!([address, slot, "latest"])).await;
    assert_eq!(value, format!("{:#066x}", 7));
    assert_eq!(block_number(client).await, before);
}

/// Sends a transaction from an impersonated account, and checks its receipt.
async fn send(client: &HttpClient, rng: &mut SmallRng) {
    let [from, to] = [random_address(rng), random_address(rng)];
    ask(client, "hardhat_setBalance", json!([from, "0xde0b6b3a7640000"])).await;
    ask(client, "hardhat_impersonateAccount", json!([from])).await;
    let hash = ask(client, "eth_sendTransaction", json!([{ "from": from, "to": to }])).await;
    let receipt = ask(client, "eth_getTransactionReceipt", json!([hash])).await;
    assert_eq!((&receipt["from"], &receipt["status"]), (&json!(from), &json!("0x1")), "{receipt}");
    ask(client, "hardhat_stopImpersonatingAccount", json!([from])).await;
    let refused = call(client, "eth_sendTransaction", vec![json!({ "from": from, "to": to })]);
    refused.await.expect_err("it has no key");
}

async fn mine(client: &HttpClient, rng: &mut SmallRng) {
    let before = block_number(client).await.unwrap();
    let count = rng.random_range(1..20);
    let interval = rng.random_range(2..100);
    ask(client, "hardhat_mine", json!([format!("{count:#x}"), format!("{interval:#x}")])).await;
    assert_eq!(block_number(client).await, Some(before + count));
    let time = async |number: u64| {
        let block = ask(client, "eth_getBlockByNumber", json!([format!("{number:#x}"), false]));
        quantity(&block.await["timestamp"])
    };
    assert_eq!(time(before + count).await - time(before + 1).await, (count - 1) * interval);
}

#[tokio::test(flavor = "multi_thread")]
async fn every_member_serves_dev_rpc_methods() {
    let dir = tempfile::tempdir().unwrap();
    let mut net = Devnet::start(dir.path(), &["--block-time", "0", "--client-name", "anvil"]);
    let clients: Vec<_> = net.nodes.iter().map(|node| node.client()).collect();
    let version = ask(&clients[2], "web3_clientVersion", json!([])).await;
    assert!(version.as_str().unwrap().starts_with("anvil/blockraft/v"), "{version}");
    let mut rng = SmallRng::seed_from_u64(41);
    let mut snapshots = Vec::<(Value, Value)>::new();
    for _ in 0..STEP_COUNT {
        let client = clients.choose(&mut rng).unwrap();
        // This no-op command makes the member apply all commands that were sent to other members.
        ask(client, "evm_increaseTime", json!([0])).await;
        match rng.random_range(0..8) {
            0..2 => edit(client, &mut rng).await,
            2..4 => send(client, &mut rng).await,
            4 => mine(client, &mut rng).await,
            5 => {
                let id = ask(client, "evm_snapshot", json!([])).await;
                let block = ask(client, "eth_getBlockByNumber", json!(["latest", false])).await;
                snapshots.push((id, block));
            }
            6 => {
                let index = rng.random_range(0..=snapshots.len());
                let Some((id, block)) = snapshots.get(index).cloned() else { continue };
                snapshots.truncate(index);
                assert_eq!(ask(client, "evm_revert", json!([id])).await, true);
                assert_eq!(ask(client, "evm_revert", json!([id])).await, false);
                let latest = ask(client, "eth_getBlockByNumber", json!(["latest", false])).await;
                assert_eq!(latest, block);
            }
            _ => {
                ask(client, "evm_increaseTime", json!([rng.random_range(0..1000)])).await;
            }
        }
    }
    ask(&clients[0], "evm_mine", json!([])).await;
    let head = block_number(&clients[0]).await;
    for client in &clients {
        eventually("it has the last block", PATIENCE, async || {
            (block_number(client).await == head).then_some(())
        })
        .await;
    }
    assert_same_chain(&clients).await;

    // A restarted member recovers all changes from its disk and the log.
    let balance = json!([random_address(&mut rng), "0x7"]);
    ask(&clients[0], "anvil_setBalance", balance.clone()).await;
    let leader = net.leader;
    net.node(leader).kill();
    net.node(leader).restart();
    eventually("it is back with the change", PATIENCE, async || {
        let client = net.nodes.iter().find(|node| node.id == leader)?.client();
        let actual_balance =
            call(&client, "eth_getBalance", vec![balance[0].clone(), json!("latest")]).await;
        (actual_balance.ok()? == balance[1]).then_some(())
    })
    .await;
    ask(&clients[1], "evm_mine", json!([])).await;
    assert_eq!(block_number(&clients[1]).await, head.map(|head| head + 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn follower_pools_a_transaction_before_responding_when_mining_is_off() {
    let dir = tempfile::tempdir().unwrap();
    let net = Devnet::start(dir.path(), &["--block-time", "0"]);
    let follower = net.nodes.iter().find(|node| node.id != net.leader).unwrap().client();
    let key = PrivateKeySigner::from_bytes(&B256::repeat_byte(7)).unwrap();
    let from = key.address();
    ask(&follower, "anvil_setBalance", json!([from, "0xde0b6b3a7640000"])).await;
    ask(&follower, "anvil_impersonateAccount", json!([from])).await;
    ask(&follower, "evm_setAutomine", json!([false])).await;
    for nonce in 0..200 {
        if nonce % 2 == 0 {
            ask(&follower, "eth_sendTransaction", json!([{ "from": from, "to": from }])).await;
        } else {
            let gas_limit = 21_000;
            let gas_price = 2_000_000_000;
            let tx =
                TxLegacy { nonce, gas_limit, gas_price, to: from.into(), ..Default::default() };
            let signature = key.sign_hash_sync(&tx.signature_hash()).unwrap();
            let raw = Bytes::from(tx.into_signed(signature).encoded_2718());
            ask(&follower, "eth_sendRawTransaction", json!([raw])).await;
        }
        let status = ask(&follower, "txpool_status", json!([])).await;
        assert_eq!(quantity(&status["pending"]), nonce + 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn devnet_has_no_fee_cap_and_reverts_within_retained_history() {
    let dir = tempfile::tempdir().unwrap();
    let net = Devnet::start(dir.path(), &["--block-time", "0", "--history", "10"]);
    let clients: Vec<_> = net.nodes.iter().map(|node| node.client()).collect();
    let snapshot = ask(&clients[0], "evm_snapshot", json!([])).await;
    // The gas of a whole block at 20 gwei: 2 ether.
    let from = net.keys[0].address();
    let costly = json!({ "from": from, "to": from, "gas": "0x5f5e100", "gasPrice": "0x4a817c800" });
    ask(&clients[0], "eth_sendUnsignedTransaction", json!([costly])).await;
    for client in &clients {
        ask(client, "anvil_mine", json!([30])).await;
        // A dump writes all blocks to the disk, which prunes the state.
        ask(client, "anvil_dumpState", json!([])).await;
    }
    let refused = call(&clients[0], "evm_revert", vec![snapshot]).await.unwrap_err().to_string();
    assert!(refused.contains("the history begins at block 81"), "{refused}");
    ask(&clients[1], "anvil_rollback", json!([10])).await;
    for (client, height) in clients.iter().zip(82..) {
        ask(client, "evm_mine", json!([])).await;
        assert_eq!(block_number(client).await, Some(height));
    }
    let error = run(dir.path(), &["dev", "--port", &free_ports(1).to_string()]).unwrap_err();
    assert!(error.contains("was created by `blockraft devnet`"), "{error}");
}
