//! Kills or hangs the leader, and checks that block production resumes and no acknowledged
//! transaction is lost.

use crate::cluster::{
    distributed_execution::read_metric,
    harness::{
        Devnet, assert_same_chain, eventually, http_client_with_timeout, latest_block_number,
        parse_quantity, rpc_call, signed_transfer, wait_for_receipt,
    },
    replaced_blocks::move_leadership_to,
    split_brain::{send_first_transfer, wait_for_fault, wait_until_ready},
};
use alloy_primitives::{Address, B256};
use blockraft_primitives::limits::PRODUCER_STALL_SECONDS_MAX;
use jsonrpsee::http_client::HttpClient;
use serde_json::Value;
use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

const FAILOVER_COUNT: usize = 3;

#[tokio::test(flavor = "multi_thread")]
async fn leader_whose_block_build_hangs_hands_over_and_its_transaction_is_mined() {
    let dir = tempfile::tempdir().unwrap();
    let settings = [("BLOCKRAFT_DRAIN", "0")];
    let mut net = Devnet::start_with_env(dir.path(), &["--block-time", "0"], &settings);
    send_first_transfer(&mut net, 1, 0).await;
    net.node(1).set_env("BLOCKRAFT_INJECT_HUNG_BUILD", "2".to_owned());
    net.node(1).restart_gracefully().await;
    wait_until_ready(net.node(1)).await;
    move_leadership_to(&mut net, 1).await;

    // With instant blocks, the response waits for the block.
    let timeout = Duration::from_secs(3 * PRODUCER_STALL_SECONDS_MAX);
    let client = http_client_with_timeout(&net.node(2).url, timeout);
    let (hash, raw) = signed_transfer(&net.keys[1], 0, Address::repeat_byte(1));
    rpc_call(&client, "eth_sendRawTransaction", vec![raw.into()]).await.unwrap();
    wait_for_receipt(&client, hash).await;

    wait_for_fault(net.node(1), "that it began as leader").await;
    assert_eq!(read_metric(&net.node(1).url, "blockraft_producer_stalls_total"), 1);
    // The hung build must not keep the process alive.
    net.node(1).restart_gracefully().await;
    wait_until_ready(net.node(1)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hung_leader_without_a_successor_keeps_leading_and_reports_its_stall() {
    let dir = tempfile::tempdir().unwrap();
    let settings = [("BLOCKRAFT_DRAIN", "0"), ("BLOCKRAFT_INJECT_HUNG_BUILD", "2")];
    let mut net = Devnet::start_nodes(1, dir.path(), &["--block-time", "1"], &settings);
    let client = net.node(1).client();

    let timeout = Duration::from_secs(3 * PRODUCER_STALL_SECONDS_MAX);
    let status = eventually("writes are reported as stopped", timeout, async || {
        let status = rpc_call(&client, "blockraft_status", vec![]).await.ok()?;
        (status["writeStop"]["cause"] == "diskStalled").then_some(status)
    })
    .await;
    assert_eq!(status["leader"], 1);
    assert!(status["fault"].as_str().unwrap().contains("that it began as leader"), "{status}");
}

#[tokio::test(flavor = "multi_thread")]
async fn killing_the_leader_under_load_loses_no_transaction() {
    let dir = tempfile::tempdir().unwrap();
    let mut net = Devnet::start(dir.path(), &["--block-time", "0.1"]);
    let clients: Vec<HttpClient> = net.nodes.iter().map(|n| n.client()).collect();
    let stop = Arc::new(AtomicBool::new(false));
    let load: Vec<_> = (0..6)
        .map(|i| {
            let key = net.keys[i].clone();
            let clients = clients.clone();
            tokio::task::spawn(send_until_stopped(key, clients, i, stop.clone()))
        })
        .collect();

    for round in 0..FAILOVER_COUNT {
        tokio::time::sleep(Duration::from_millis(700)).await;
        let leader = wait_for_agreed_leader(&clients).await;
        let others: Vec<_> = surviving_clients(&net, &clients, leader);
        let killed = Instant::now();
        net.node(leader).kill();
        // Blocks of the old leader may still arrive, so the base height is read once another member
        // leads.
        let before = eventually("another leader", Duration::from_secs(5), async || {
            let status = rpc_call(&others[0], "blockraft_status", vec![]).await.ok()?;
            status["leader"].as_u64().filter(|id| *id != leader)?;
            Some(highest_block_number(&others).await)
        })
        .await;
        eventually(
            "a new block",
            Duration::from_secs(5).saturating_sub(killed.elapsed()),
            async || (highest_block_number(&others).await > before).then_some(()),
        )
        .await;
        println!("round {round}: next block {} ms after the kill", killed.elapsed().as_millis());
        net.node(leader).restart();
        let restarted = net.node(leader).client();
        let target = highest_block_number(&others).await;
        eventually("the killed node catches up", Duration::from_secs(20), async || {
            latest_block_number(&restarted).await.filter(|n| *n >= target)
        })
        .await;
    }
    stop.store(true, Ordering::Relaxed);
    let mut acknowledged = Vec::new();
    let mut last = Vec::new();
    for task in load {
        let hashes = task.await.unwrap();
        last.extend(hashes.last().copied());
        acknowledged.extend(hashes);
    }
    assert!(acknowledged.len() > 100, "the load ran: {}", acknowledged.len());
    assert_each_has_one_receipt(&clients, &acknowledged, &last).await;
    let height = assert_same_chain(&clients).await;
    println!("{} acknowledged transactions, {height} equal blocks", acknowledged.len());
}

/// Sends one account's transfers in order over all nodes in turn; a transaction that was not
/// acknowledged is sent again, elsewhere. Returns the acknowledged hashes.
async fn send_until_stopped(
    key: alloy_signer_local::PrivateKeySigner,
    clients: Vec<HttpClient>,
    account: usize,
    stop: Arc<AtomicBool>,
) -> Vec<B256> {
    let mut acknowledged = Vec::new();
    let mut attempt = account;
    let mut nonce = 0;
    while !stop.load(Ordering::Relaxed) {
        let (hash, raw) =
            signed_transfer(&key, nonce, Address::with_last_byte(0xf0 + account as u8));
        loop {
            attempt += 1;
            let client = &clients[attempt % clients.len()];
            match rpc_call(client, "eth_sendRawTransaction", vec![raw.clone().into()]).await {
                Ok(response) => {
                    assert_eq!(response, hash.to_string());
                    break;
                }
                Err(jsonrpsee::core::ClientError::Call(error)) => {
                    assert_eq!(error.code(), -32002, "only `no leader` may be refused: {error}");
                }
                Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
            }
        }
        acknowledged.push(hash);
        nonce += 1;
    }
    acknowledged
}

async fn wait_for_agreed_leader(clients: &[HttpClient]) -> u64 {
    eventually("all agree on a leader", Duration::from_secs(20), async || {
        let mut leaders = Vec::new();
        for client in clients {
            leaders
                .push(rpc_call(client, "blockraft_status", vec![]).await.ok()?["leader"].as_u64()?);
        }
        leaders.iter().all(|l| *l == leaders[0]).then_some(leaders[0])
    })
    .await
}

fn surviving_clients(net: &Devnet, clients: &[HttpClient], leader: u64) -> Vec<HttpClient> {
    let pairs = net.nodes.iter().zip(clients).filter(|(n, _)| n.id != leader);
    pairs.map(|(_, client)| client.clone()).collect()
}

async fn highest_block_number(clients: &[HttpClient]) -> u64 {
    let mut highest = 0;
    for client in clients {
        highest = highest.max(latest_block_number(client).await.unwrap_or(0));
    }
    highest
}

/// Asserts that every acknowledged transaction is in exactly one block, on every node. Once the
/// last one of each account is in a block, all the others must be: an account's nonces run in
/// order.
async fn assert_each_has_one_receipt(clients: &[HttpClient], acknowledged: &[B256], last: &[B256]) {
    for client in clients {
        for hash in last {
            crate::cluster::harness::wait_for_receipt(client, *hash).await;
        }
        let height = latest_block_number(client).await.unwrap();
        let mut included = std::collections::BTreeMap::<String, usize>::new();
        for number in 0..=height {
            let params: Vec<Value> = vec![format!("0x{number:x}").into()];
            let receipts = rpc_call(client, "eth_getBlockReceipts", params).await.unwrap();
            for receipt in receipts.as_array().unwrap() {
                assert_eq!(parse_quantity(&receipt["blockNumber"]), number);
                *included
                    .entry(receipt["transactionHash"].as_str().unwrap().into())
                    .or_default() += 1;
            }
        }
        for hash in acknowledged {
            assert_eq!(included.get(&hash.to_string()), Some(&1), "receipts of {hash}");
        }
    }
}
