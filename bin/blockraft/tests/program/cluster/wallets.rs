//! Tests that send transactions to three members in the patterns of wallets and load generators.

use crate::cluster::harness::{
    CHAIN_ID, Devnet, call, eventually, quantity, receipt, signed, transfer,
};
use alloy_consensus::TxEip1559;
use alloy_primitives::{Address, TxKind, bytes};
use alloy_signer_local::PrivateKeySigner;
use futures::{StreamExt, stream};
use jsonrpsee::{
    core::{client::ClientT, params::BatchRequestBuilder},
    http_client::HttpClient,
    rpc_params,
};
use serde_json::{Value, json};
use std::time::Duration;

const RECEIVER: Address = Address::repeat_byte(1);

/// The sending pattern of a load generator. No generator retries a refused transaction.
struct Pattern {
    name: &'static str,
    senders: usize,
    /// The number of transactions that each sender sends.
    count: u64,
    batch: usize,
    in_flight: usize,
}

const PATTERNS: [Pattern; 7] = [
    Pattern { name: "contender's funding", senders: 1, count: 100, batch: 1, in_flight: 25 },
    Pattern { name: "spamoor's funding", senders: 1, count: 200, batch: 1, in_flight: 200 },
    Pattern { name: "polycli", senders: 1, count: 500, batch: 1, in_flight: 100 },
    Pattern { name: "contender, ten senders", senders: 10, count: 20, batch: 1, in_flight: 200 },
    Pattern { name: "contender, batches", senders: 1, count: 1000, batch: 100, in_flight: 10 },
    Pattern { name: "pandoras-box", senders: 10, count: 100, batch: 20, in_flight: 50 },
    Pattern { name: "batches in order", senders: 1, count: 600, batch: 100, in_flight: 3 },
];

async fn nonce(client: &HttpClient, key: &PrivateKeySigner, tag: &str) -> u64 {
    let params = vec![json!(key.address()), json!(tag)];
    quantity(&call(client, "eth_getTransactionCount", params).await.unwrap())
}

/// Sends transactions in one request, and fails if one is refused.
async fn send(client: &HttpClient, raw: &[String]) {
    if let [raw] = raw {
        call(client, "eth_sendRawTransaction", vec![json!(raw)]).await.unwrap();
        return;
    }
    let mut batch = BatchRequestBuilder::new();
    raw.iter().for_each(|raw| batch.insert("eth_sendRawTransaction", rpc_params![raw]).unwrap());
    for response in client.batch_request::<Value>(batch).await.unwrap() {
        response.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn all_load_generator_transactions_sent_to_three_members_are_mined() {
    let dir = tempfile::tempdir().unwrap();
    let net = Devnet::start(dir.path(), &["--block-time", "0.25"]);
    let clients: Vec<_> = net.nodes.iter().map(|node| node.client()).collect();
    for Pattern { name, senders, count, batch, in_flight } in PATTERNS {
        let mut raw = Vec::new();
        let mut ends = Vec::new();
        for key in &net.keys[..senders] {
            let first = nonce(&clients[0], key, "latest").await;
            raw.extend((first..first + count).map(|nonce| transfer(key, nonce, RECEIVER).1));
            ends.push((key, first + count));
        }
        let requests = stream::iter(raw.chunks(batch).zip(clients.iter().cycle()));
        requests.for_each_concurrent(in_flight, |(raw, client)| send(client, raw)).await;
        for (key, end) in ends {
            let is_mined = async || (nonce(&clients[0], key, "latest").await == end).then_some(());
            eventually(name, Duration::from_secs(60), is_mined).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn transaction_is_visible_on_the_member_that_acknowledged_it() {
    let dir = tempfile::tempdir().unwrap();
    let net = Devnet::start(dir.path(), &["--block-time", "0.25"]);
    let clients: Vec<_> = net.nodes.iter().map(|node| node.client()).collect();
    let key = &net.keys[0];
    for (sent, client) in (0..300).zip(clients.iter().cycle()) {
        let (hash, raw) = transfer(key, sent, RECEIVER);
        send(client, &[raw]).await;
        if sent % 2 == 0 {
            assert_eq!(nonce(client, key, "pending").await, sent + 1);
        } else {
            let found = call(client, "eth_getTransactionByHash", vec![json!(hash)]).await.unwrap();
            assert_eq!(found["hash"], json!(hash));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn blocks_fill_by_gas_used_and_mining_continues_until_the_base_fee_drops() {
    let dir = tempfile::tempdir().unwrap();
    let net = Devnet::start(dir.path(), &["--block-time", "0", "--gas-limit", "2000000"]);
    let client = net.nodes[0].client();
    let key = &net.keys[0];
    let sign_with_key = |nonce, gas_limit, max_fee_per_gas, to, input| {
        let tx = TxEip1559 {
            chain_id: CHAIN_ID,
            nonce,
            gas_limit,
            max_fee_per_gas,
            to,
            input,
            ..Default::default()
        };
        signed(key, tx)
    };
    let generous =
        |nonce| sign_with_key(nonce, 1_000_000, 10_u128.pow(11), TxKind::Call(RECEIVER), bytes!());
    let (hashes, raw): (Vec<_>, Vec<_>) = (0..40).map(generous).unzip();
    send(&client, &raw).await;
    let first = receipt(&client, hashes[0]).await;
    let last = receipt(&client, hashes[39]).await;
    assert_eq!(first["blockHash"], last["blockHash"]);

    // Each fills its block with an invalid instruction, which lifts the base fee above what the
    // next one pays.
    let price = quantity(&call(&client, "eth_baseFee", vec![]).await.unwrap()).into();
    let burner = |nonce| sign_with_key(nonce, 2_000_000, price, TxKind::Create, bytes!("fe"));
    let (hashes, raw): (Vec<_>, Vec<_>) = (40..44).map(burner).unzip();
    send(&client, &raw).await;
    let mined = quantity(&receipt(&client, hashes[3]).await["blockNumber"]);
    assert_eq!(mined, quantity(&last["blockNumber"]) + 7, "one empty block between two full ones");
}

/// With one member stopped, the remaining follower has logged each transaction before the leader
/// acknowledges it.
#[tokio::test(flavor = "multi_thread")]
async fn transaction_is_visible_on_a_follower_right_after_the_leader_acknowledges_it() {
    let dir = tempfile::tempdir().unwrap();
    let mut net = Devnet::start(dir.path(), &["--block-time", "100"]);
    let status = call(&net.node(1).client(), "blockraft_status", vec![]).await.unwrap();
    let leader = status["leader"].as_u64().unwrap();
    net.node((leader + 1) % 3 + 1).kill();
    let follower = net.node(leader % 3 + 1).client();
    let leader = net.node(leader).client();
    let key = &net.keys[0];
    for sent in 0..30 {
        let (hash, raw) = transfer(key, sent, RECEIVER);
        call(&leader, "eth_sendRawTransaction", vec![json!(raw)]).await.unwrap();
        match sent % 3 {
            0 => assert_eq!(nonce(&follower, key, "pending").await, sent + 1),
            1 => {
                let found = call(&follower, "eth_getTransactionByHash", vec![json!(hash)]).await;
                assert_eq!(found.unwrap()["hash"], json!(hash));
            }
            _ => {
                let pool = call(&follower, "txpool_status", vec![]).await.unwrap();
                assert_eq!(quantity(&pool["pending"]), sent + 1);
            }
        }
    }
}
