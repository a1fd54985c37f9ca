//! Tests of distributed execution while members are killed and paused. The blocks must be equal on
//! every member, and must match serial execution on a fresh state.

mod partitions;

use crate::cluster::{
    harness::{
        Devnet, assert_same_chain, eventually, http_client_with_timeout, latest_block_number,
        rpc_call, send_signal,
    },
    serial_reexecution,
};
use alloy_consensus::{SignableTransaction, TxEip1559, TxEnvelope};
use alloy_eips::eip2718::Encodable2718;
use alloy_primitives::{Address, B256, Bytes, TxKind, U256, hex, keccak256};
use alloy_signer::SignerSync;
use alloy_signer_local::PrivateKeySigner;
use blockraft_test_support::http_get;
use jsonrpsee::{core::ClientError, http_client::HttpClient};
use std::{
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

const SENDER_COUNT: usize = 16;

/// Token bytecode: `balances[caller] -= arg1; balances[arg0] += arg1`, with the balances in the
/// mapping of slot 0.
const TOKEN_CODE: &str =
    "33600052600060205260406000208054602435900390556004356000526040600020805460243501905500";
/// Bytecode that hashes in a loop, then performs `slot[arg0 % 2] += 1` and emits a log. Arguments
/// never repeat, so the planner cannot predict the conflicts.
const CONFLICTING_CODE: &str =
    "60ff5b6020600020600052600190038060025750 600435600116 8054600101 9055 60206000a000";
/// Bytecode that hashes in a loop, then performs `slot[caller] += 1`. Its calls never conflict.
pub(crate) const INDEPENDENT_CODE: &str =
    "60ff5b6020600020600052600190038060025750335460010133 5500";

#[tokio::test(flavor = "multi_thread")]
async fn single_member_chain_matches_serial_execution() {
    check_execution_under_faults(1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn three_members_agree_and_match_serial_execution() {
    check_execution_under_faults(3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn five_members_agree_and_match_serial_execution() {
    check_execution_under_faults(5).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn seven_members_agree_and_match_serial_execution() {
    check_execution_under_faults(7).await;
}

async fn check_execution_under_faults(members: usize) {
    let dir = tempfile::tempdir().unwrap();
    let settings = [("BLOCKRAFT_DISTRIBUTION", "always")];
    let accounts = SENDER_COUNT.to_string();
    let extra = ["--block-time", "0.1", "--accounts", &accounts];
    let mut net = Devnet::start_nodes(members as u16, dir.path(), &extra, &settings);
    let load = BackgroundLoad::start(&net).await;
    let wait_for_progress = async |load: &BackgroundLoad| {
        let goal = load.acknowledged_count() + 150;
        eventually("the load goes on", Duration::from_secs(60), async || {
            (load.acknowledged_count() >= goal).then_some(())
        })
        .await;
    };
    wait_for_progress(&load).await;
    if members > 1 {
        // This is checked before any kill, because a kill resets the process's counters.
        eventually("others run units", Duration::from_secs(60), async || {
            net.nodes
                .iter()
                .any(|node| read_metric(&node.url, WORK_UNIT_RESPONSES_METRIC) > 0)
                .then_some(())
        })
        .await;
    }
    for round in 0..2 {
        let leader = wait_for_agreed_leader(&net).await;
        let follower = net.nodes.iter().map(|n| n.id).find(|id| *id != leader);
        if let Some(follower) = follower {
            pause_process(net.node(follower).pid, Duration::from_millis(700)).await;
            wait_for_progress(&load).await;
            net.node(follower).kill();
            wait_for_progress(&load).await;
            net.node(follower).restart();
        }
        if round == 0 && members > 1 {
            pause_process(net.node(leader).pid, Duration::from_millis(1_500)).await;
        } else {
            net.node(leader).kill();
            net.node(leader).restart();
        }
        wait_for_progress(&load).await;
    }
    let acknowledged = load.stop().await;
    println!("{members} members: {acknowledged} transactions");

    let clients: Vec<HttpClient> = net.nodes.iter().map(|n| n.client()).collect();
    let target = wait_until_settled(&clients).await;
    assert!(assert_same_chain(&clients).await >= target);
    let datadirs: Vec<PathBuf> = net.nodes.iter().map(|n| n.datadir.clone()).collect();
    net.stop();
    for datadir in datadirs {
        let report = serial_reexecution::reexecute_chain(&datadir);
        assert!(report.height >= target, "{report:?}");
        assert!(
            report.transaction_count >= acknowledged,
            "{report:?}, {acknowledged} acknowledged"
        );
    }
}

/// The metric that counts work units which other members executed in time.
pub(crate) const WORK_UNIT_RESPONSES_METRIC: &str =
    r#"blockraft_execution_units_total{event="answered"}"#;

/// Suspends a process with SIGSTOP, and resumes it after `duration`.
async fn pause_process(pid: u32, duration: Duration) {
    send_signal(pid, "STOP");
    tokio::time::sleep(duration).await;
    send_signal(pid, "CONT");
}

/// Waits until all members agree on a leader, and returns its id.
pub(crate) async fn wait_for_agreed_leader(net: &Devnet) -> u64 {
    let clients: Vec<HttpClient> = net.nodes.iter().map(|n| n.client()).collect();
    eventually("all agree on a leader", Duration::from_secs(20), async || {
        let mut leaders = Vec::new();
        for client in &clients {
            leaders
                .push(rpc_call(client, "blockraft_status", vec![]).await.ok()?["leader"].as_u64()?);
        }
        leaders.iter().all(|l| *l == leaders[0]).then_some(leaders[0])
    })
    .await
}

/// Waits until all pools are empty and every node has reached the highest head at that time.
/// Returns that height.
async fn wait_until_settled(clients: &[HttpClient]) -> u64 {
    for client in clients {
        eventually("the pool empties", Duration::from_secs(30), async || {
            let status = rpc_call(client, "txpool_status", vec![]).await.ok()?;
            (status["pending"] == "0x0" && status["queued"] == "0x0").then_some(())
        })
        .await;
    }
    let mut target = 0;
    for client in clients {
        target = target.max(latest_block_number(client).await.unwrap_or(0));
    }
    for client in clients {
        eventually("all catch up", Duration::from_secs(30), async || {
            latest_block_number(client).await.filter(|n| *n >= target)
        })
        .await;
    }
    target
}

/// Returns a counter from `GET /metrics`, or 0 if it is not exported yet.
pub(crate) fn read_metric(url: &str, name: &str) -> u64 {
    let (_, text) = http_get(&format!("{url}/metrics")).unwrap();
    let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    line.map_or(0, |value| value.trim().parse::<f64>().unwrap() as u64)
}

/// Background senders that run until they are stopped.
struct BackgroundLoad {
    stop: Arc<AtomicBool>,
    acknowledged: Arc<AtomicU64>,
    tasks: Vec<tokio::task::JoinHandle<()>>,
}

impl BackgroundLoad {
    async fn start(net: &Devnet) -> Self {
        let clients: Vec<HttpClient> = net
            .nodes
            .iter()
            .map(|n| http_client_with_timeout(&n.url, Duration::from_secs(3)))
            .collect();
        let stop = Arc::new(AtomicBool::new(false));
        let acknowledged = Arc::new(AtomicU64::new(0));
        let deployer = &net.keys[0];
        for (nonce, code) in
            [TOKEN_CODE, CONFLICTING_CODE, INDEPENDENT_CODE].into_iter().enumerate()
        {
            let raw = sign_load_transaction(
                deployer,
                nonce as u64,
                TxKind::Create,
                init_code_for(code),
                0,
            );
            send_until_acknowledged(&clients, nonce, &raw).await;
        }
        let contracts: [Address; 3] = std::array::from_fn(|n| deployer.address().create(n as u64));
        let spawn = |(index, key): (usize, &PrivateKeySigner)| {
            let sender = LoadSender {
                key: key.clone(),
                index,
                nonce: if index == 0 { 3 } else { 0 },
                all_accounts: net.keys.iter().map(|key| key.address()).collect(),
                contracts,
            };
            tokio::task::spawn(sender.run(clients.clone(), stop.clone(), acknowledged.clone()))
        };
        let tasks = net.keys.iter().take(SENDER_COUNT).enumerate().map(spawn).collect();
        Self { stop, acknowledged, tasks }
    }

    fn acknowledged_count(&self) -> u64 {
        self.acknowledged.load(Ordering::Relaxed)
    }

    async fn stop(self) -> u64 {
        self.stop.store(true, Ordering::Relaxed);
        for task in self.tasks {
            task.await.unwrap();
        }
        self.acknowledged.load(Ordering::Relaxed)
    }
}

/// One account of the background load, which sends its transactions in nonce order.
struct LoadSender {
    key: PrivateKeySigner,
    index: usize,
    nonce: u64,
    all_accounts: Vec<Address>,
    contracts: [Address; 3],
}

impl LoadSender {
    async fn run(mut self, clients: Vec<HttpClient>, stop: Arc<AtomicBool>, sent: Arc<AtomicU64>) {
        while !stop.load(Ordering::Relaxed) {
            let raw = self.next_transaction();
            send_until_acknowledged(&clients, self.index + self.nonce as usize, &raw).await;
            sent.fetch_add(1, Ordering::Relaxed);
            self.nonce += 1;
        }
    }

    /// Returns the next signed transaction. The mix has ether and token transfers to a hub and to
    /// other senders, conflicting and independent calls, and some calls that run out of gas.
    fn next_transaction(&self) -> String {
        let [token, pool, independent] = self.contracts;
        let hub = Address::repeat_byte(0x77);
        let other =
            self.all_accounts[(self.index * 7 + self.nonce as usize) % self.all_accounts.len()];
        let tokens = |to: Address| call_data(&[to.into_word(), B256::with_last_byte(3)]);
        let (to, data, value) = match (self.index as u64 * 5 + self.nonce) % 9 {
            0 => (hub, Bytes::new(), 1),
            1 => (other, Bytes::new(), 1_000_000),
            2 => (token, tokens(hub), 0),
            3 | 4 => (token, tokens(other), 0),
            5 | 6 => (pool, call_data(&[keccak256(format!("{} {}", self.index, self.nonce))]), 0),
            _ => (independent, call_data(&[]), 0),
        };
        sign_load_transaction(&self.key, self.nonce, TxKind::Call(to), data, value)
    }
}

pub(crate) fn call_data(words: &[B256]) -> Bytes {
    let mut data = vec![1, 2, 3, 4];
    words.iter().for_each(|word| data.extend_from_slice(word.as_slice()));
    data.into()
}

/// Returns init code that deploys the hexadecimal runtime bytecode `code`.
pub(crate) fn init_code_for(code: &str) -> Bytes {
    let code = hex::decode(code.replace(' ', "")).unwrap();
    let header = [0x60, code.len() as u8, 0x80, 0x60, 0x0b, 0x60, 0, 0x39, 0x60, 0, 0xf3];
    [&header[..], &code].concat().into()
}

/// Returns a signed transaction as hexadecimal bytes. Every eleventh nonce gets a low gas limit.
pub(crate) fn sign_load_transaction(
    key: &PrivateKeySigner,
    nonce: u64,
    to: TxKind,
    input: Bytes,
    value: u64,
) -> String {
    let tx = TxEip1559 {
        chain_id: crate::cluster::harness::CHAIN_ID,
        nonce,
        gas_limit: if nonce % 11 == 10 { 30_000 } else { 200_000 },
        max_fee_per_gas: 100_000_000_000,
        max_priority_fee_per_gas: 1_000_000_000,
        to,
        value: U256::from(value),
        input,
        ..Default::default()
    };
    let signature = key.sign_hash_sync(&tx.signature_hash()).unwrap();
    hex::encode_prefixed(TxEnvelope::from(tx.into_signed(signature)).encoded_2718())
}

/// Sends a raw transaction to the nodes in turn, until one acknowledges it.
async fn send_until_acknowledged(clients: &[HttpClient], attempt: usize, raw: &str) {
    for attempt in attempt.. {
        let client = &clients[attempt % clients.len()];
        match rpc_call(client, "eth_sendRawTransaction", vec![raw.into()]).await {
            Ok(_) => return,
            Err(ClientError::Call(error)) => {
                assert_eq!(error.code(), -32002, "only `no leader` may be refused: {error}");
            }
            Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
        }
    }
}
