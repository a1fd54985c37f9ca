//! Tests that send transactions to three members in the patterns of wallets and load generators.

use crate::cluster::harness::{
    CHAIN_ID, Devnet, eventually, parse_quantity, rpc_call, sign_transaction, signed_transfer,
    wait_for_receipt,
};
use alloy_consensus::TxEip1559;
use alloy_primitives::{Address, B256, TxKind, U256, bytes};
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
struct SubmissionPattern {
    name: &'static str,
    sender_count: usize,
    /// The number of transactions that each sender sends.
    transactions_per_sender: u64,
    batch_size: usize,
    concurrent_requests: usize,
}

const SUBMISSION_PATTERNS: [SubmissionPattern; 7] = [
    SubmissionPattern {
        name: "contender's funding",
        sender_count: 1,
        transactions_per_sender: 100,
        batch_size: 1,
        concurrent_requests: 25,
    },
    SubmissionPattern {
        name: "spamoor's funding",
        sender_count: 1,
        transactions_per_sender: 200,
        batch_size: 1,
        concurrent_requests: 200,
    },
    SubmissionPattern {
        name: "polycli",
        sender_count: 1,
        transactions_per_sender: 500,
        batch_size: 1,
        concurrent_requests: 100,
    },
    SubmissionPattern {
        name: "contender, ten senders",
        sender_count: 10,
        transactions_per_sender: 20,
        batch_size: 1,
        concurrent_requests: 200,
    },
    SubmissionPattern {
        name: "contender, batches",
        sender_count: 1,
        transactions_per_sender: 1000,
        batch_size: 100,
        concurrent_requests: 10,
    },
    SubmissionPattern {
        name: "pandoras-box",
        sender_count: 10,
        transactions_per_sender: 100,
        batch_size: 20,
        concurrent_requests: 50,
    },
    SubmissionPattern {
        name: "batches in order",
        sender_count: 1,
        transactions_per_sender: 600,
        batch_size: 100,
        concurrent_requests: 3,
    },
];

async fn account_nonce(client: &HttpClient, key: &PrivateKeySigner, tag: &str) -> u64 {
    let params = vec![json!(key.address()), json!(tag)];
    parse_quantity(&rpc_call(client, "eth_getTransactionCount", params).await.unwrap())
}

/// Sends transactions in one request, and fails if one is refused.
async fn send_raw_transactions(client: &HttpClient, raw: &[String]) {
    if let [raw] = raw {
        rpc_call(client, "eth_sendRawTransaction", vec![json!(raw)]).await.unwrap();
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
    for SubmissionPattern {
        name,
        sender_count,
        transactions_per_sender,
        batch_size,
        concurrent_requests,
    } in SUBMISSION_PATTERNS
    {
        let mut raw = Vec::new();
        let mut ends = Vec::new();
        for key in &net.keys[..sender_count] {
            let first = account_nonce(&clients[0], key, "latest").await;
            raw.extend(
                (first..first + transactions_per_sender)
                    .map(|nonce| signed_transfer(key, nonce, RECEIVER).1),
            );
            ends.push((key, first + transactions_per_sender));
        }
        let requests = stream::iter(raw.chunks(batch_size).zip(clients.iter().cycle()));
        requests
            .for_each_concurrent(concurrent_requests, |(raw, client)| {
                send_raw_transactions(client, raw)
            })
            .await;
        for (key, end) in ends {
            let is_mined =
                async || (account_nonce(&clients[0], key, "latest").await == end).then_some(());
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
        let (hash, raw) = signed_transfer(key, sent, RECEIVER);
        send_raw_transactions(client, &[raw]).await;
        if sent % 2 == 0 {
            assert_eq!(account_nonce(client, key, "pending").await, sent + 1);
        } else {
            let found =
                rpc_call(client, "eth_getTransactionByHash", vec![json!(hash)]).await.unwrap();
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
        sign_transaction(key, tx)
    };
    let generous =
        |nonce| sign_with_key(nonce, 1_000_000, 10_u128.pow(11), TxKind::Call(RECEIVER), bytes!());
    let (hashes, raw): (Vec<_>, Vec<_>) = (0..40).map(generous).unzip();
    send_raw_transactions(&client, &raw).await;
    let first = wait_for_receipt(&client, hashes[0]).await;
    let last = wait_for_receipt(&client, hashes[39]).await;
    assert_eq!(first["blockHash"], last["blockHash"]);

    // Each fills its block with an invalid instruction, which lifts the base fee above what the
    // next one pays.
    let price = parse_quantity(&rpc_call(&client, "eth_baseFee", vec![]).await.unwrap()).into();
    let burner = |nonce| sign_with_key(nonce, 2_000_000, price, TxKind::Create, bytes!("fe"));
    let (hashes, raw): (Vec<_>, Vec<_>) = (40..44).map(burner).unzip();
    send_raw_transactions(&client, &raw).await;
    let mined = parse_quantity(&wait_for_receipt(&client, hashes[3]).await["blockNumber"]);
    assert_eq!(
        mined,
        parse_quantity(&last["blockNumber"]) + 7,
        "one empty block between two full ones"
    );
}

/// With one member stopped, the remaining follower has logged each transaction before the leader
/// acknowledges it.
#[tokio::test(flavor = "multi_thread")]
async fn transaction_is_visible_on_a_follower_right_after_the_leader_acknowledges_it() {
    let dir = tempfile::tempdir().unwrap();
    let mut net = Devnet::start(dir.path(), &["--block-time", "100"]);
    let status = rpc_call(&net.node(1).client(), "blockraft_status", vec![]).await.unwrap();
    let leader = status["leader"].as_u64().unwrap();
    net.node((leader + 1) % 3 + 1).kill();
    let follower = net.node(leader % 3 + 1).client();
    let leader = net.node(leader).client();
    let key = &net.keys[0];
    for sent in 0..30 {
        let (hash, raw) = signed_transfer(key, sent, RECEIVER);
        rpc_call(&leader, "eth_sendRawTransaction", vec![json!(raw)]).await.unwrap();
        match sent % 3 {
            0 => assert_eq!(account_nonce(&follower, key, "pending").await, sent + 1),
            1 => {
                let found =
                    rpc_call(&follower, "eth_getTransactionByHash", vec![json!(hash)]).await;
                assert_eq!(found.unwrap()["hash"], json!(hash));
            }
            _ => {
                let pool = rpc_call(&follower, "txpool_status", vec![]).await.unwrap();
                assert_eq!(parse_quantity(&pool["pending"]), sent + 1);
            }
        }
    }
}

/// Sends the transactions as one batch, and returns the hash or the error message of each.
async fn send_batch(client: &HttpClient, raws: &[&String]) -> Vec<Result<B256, String>> {
    let mut batch = BatchRequestBuilder::new();
    for raw in raws {
        batch.insert("eth_sendRawTransaction", rpc_params![raw]).unwrap();
    }
    let responses = client.batch_request(batch).await.unwrap().into_iter();
    responses.map(|response| response.map_err(|error| error.message().to_owned())).collect()
}

/// Signs a sender's first transfer, of one ether, with twice the fees of [`signed_transfer`].
fn signed_payment(key: &PrivateKeySigner, to: Address) -> (B256, String) {
    let tx = TxEip1559 {
        chain_id: CHAIN_ID,
        gas_limit: 21_000,
        max_fee_per_gas: 200_000_000_000,
        max_priority_fee_per_gas: 2_000_000_000,
        to: TxKind::Call(to),
        value: U256::from(10_u64.pow(18)),
        ..Default::default()
    };
    sign_transaction(key, tx)
}

#[tokio::test(flavor = "multi_thread")]
async fn duplicate_in_a_batch_gets_its_hash_although_a_replacement_follows() {
    for block_time in ["0", "60"] {
        let dir = tempfile::tempdir().unwrap();
        let net = Devnet::start(dir.path(), &["--block-time", block_time]);
        for (node, key) in net.nodes.iter().zip(&net.keys) {
            let original = signed_transfer(key, 0, RECEIVER);
            let replacement = signed_payment(key, RECEIVER);
            let batch = [&original.1, &original.1, &replacement.1];
            let results = send_batch(&node.client(), &batch).await;
            assert_eq!(results, [original.0, original.0, replacement.0].map(Ok));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn single_node_refuses_a_transaction_that_precedes_its_funds_in_a_batch() {
    let dir = tempfile::tempdir().unwrap();
    let net = Devnet::start_nodes(1, dir.path(), &["--block-time", "0"], &[]);
    let unfunded_key = PrivateKeySigner::from_slice(&[7; 32]).unwrap();
    let spending = signed_transfer(&unfunded_key, 0, RECEIVER);
    let funding = signed_payment(&net.keys[0], unfunded_key.address());

    let results = send_batch(&net.nodes[0].client(), &[&spending.1, &funding.1]).await;
    assert!(results[0].as_ref().unwrap_err().starts_with("insufficient funds"), "{results:?}");
    assert_eq!(results[1], Ok(funding.0));
}

#[tokio::test(flavor = "multi_thread")]
async fn overload_at_a_base_fee_that_cannot_return_strands_nothing() {
    for block_time in ["0", "0.1"] {
        let dir = tempfile::tempdir().unwrap();
        let flags = ["--block-time", block_time, "--gas-limit", "210000"];
        let net = Devnet::start_nodes(1, dir.path(), &flags, &[]);
        let client = net.nodes[0].client();
        for (key, fee) in net.keys.iter().zip([0, 3]) {
            rpc_call(&client, "anvil_setNextBlockBaseFeePerGas", vec![json!(fee)]).await.unwrap();
            let mut batch = BatchRequestBuilder::new();
            for nonce in 0..25 {
                let tx = TxEip1559 {
                    chain_id: CHAIN_ID,
                    nonce,
                    gas_limit: 21_000,
                    max_fee_per_gas: fee,
                    to: TxKind::Call(RECEIVER),
                    ..TxEip1559::default()
                };
                batch
                    .insert("eth_sendRawTransaction", rpc_params![sign_transaction(key, tx).1])
                    .unwrap();
            }
            for hash in client.batch_request::<B256>(batch).await.unwrap() {
                wait_for_receipt(&client, hash.unwrap()).await;
            }
        }
    }
}
