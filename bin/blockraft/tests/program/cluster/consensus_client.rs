//! Tests block production slot by slot under a consensus client, while members are killed and
//! stopped at random times.
//!
//! The client behaves as real ones do: it sends each payload once, tries another member only when a
//! connection breaks, and uses the specification's timeout for each call. `BLOCKRAFT_SLOTS=1000`
//! runs that many slots and kills a member in every tenth, and `BLOCKRAFT_STOPS=50` stops all
//! members that many times. With either variable, the limits on missed slots and shutdown time are
//! asserted. `BLOCKRAFT_SLOTS_SEED=N` reproduces the timing of the faults.

use crate::cluster::{
    engine_api::authenticated_engine_client,
    harness::{
        Devnet, assert_same_chain, eventually, reserve_ports, rpc_call, send_signal,
        signed_transfer,
    },
};
use alloy_primitives::{Address, B256};
use blockraft_rpc::JwtSecret;
use jsonrpsee::{core::ClientError, http_client::HttpClient};
use serde_json::{Value, json};
use std::time::{Duration, Instant};

const SLOT_DURATION: Duration = Duration::from_secs(1);
/// How long the cluster may take to be ready again when all members have started.
const READY_TIMEOUT: Duration = Duration::from_secs(30);

/// The SplitMix64 pseudo-random number generator.
struct SplitMix64(u64);

impl SplitMix64 {
    fn next_below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (z ^ (z >> 31)) % end
    }

    fn next_delay(&mut self, within: Duration) -> Duration {
        Duration::from_millis(self.next_below(within.as_millis() as u64))
    }
}

/// A simulated consensus client of a validator, which knows the Engine API URLs of all members.
struct ConsensusClient {
    urls: Vec<String>,
    secret: JwtSecret,
    /// Hashes of the accepted blocks, with the head last.
    block_hashes: Vec<B256>,
    /// The payload id for the next slot, whose build started in the previous slot.
    prepared_payload_id: Option<Value>,
}

impl ConsensusClient {
    async fn call_with_failover(
        &self,
        method: &str,
        params: Vec<Value>,
        seconds: u64,
    ) -> Result<Value, String> {
        let mut transport_error = String::new();
        for url in &self.urls {
            let engine = authenticated_engine_client(url, &self.secret);
            let response = rpc_call(&engine, method, params.clone());
            match tokio::time::timeout(Duration::from_secs(seconds), response).await {
                Ok(Ok(response)) => return Ok(response),
                Ok(Err(ClientError::Transport(error))) => transport_error = error.to_string(),
                Ok(Err(error)) => return Err(format!("{method}: {error}")),
                Err(_) => return Err(format!("{method}: no answer in {seconds} s")),
            }
        }
        Err(format!("{method}: no member is reached: {transport_error}"))
    }

    async fn update_forkchoice(&self, attributes: Option<Value>) -> Result<Value, String> {
        let back =
            |count: usize| self.block_hashes[self.block_hashes.len().saturating_sub(count + 1)];
        let state = json!({
            "headBlockHash": back(0), "safeBlockHash": back(2), "finalizedBlockHash": back(4),
        });
        let params = [Some(state), attributes].into_iter().flatten().collect();
        let response = self.call_with_failover("engine_forkchoiceUpdatedV3", params, 8).await?;
        match response["payloadStatus"]["status"].as_str() {
            Some("VALID") => Ok(response["payloadId"].clone()),
            _ => Err(format!("forkchoice: {response}")),
        }
    }

    /// Starts building the next slot's block, and returns its payload id. Clients do so two thirds
    /// into a slot.
    async fn prepare_payload(&self, timestamp: u64) -> Result<Value, String> {
        let attributes = json!({
            "timestamp": format!("0x{timestamp:x}"), "prevRandao": B256::ZERO, "withdrawals": [],
            "suggestedFeeRecipient": Address::ZERO, "parentBeaconBlockRoot": B256::ZERO,
        });
        self.update_forkchoice(Some(attributes)).await
    }

    /// Proposes one block: gets the payload, submits it for validation, and makes it the head.
    async fn propose_block(&mut self, timestamp: u64) -> Result<(), String> {
        let id = match self.prepared_payload_id.take() {
            Some(id) => id,
            None => self.prepare_payload(timestamp).await?,
        };
        let built = self.call_with_failover("engine_getPayloadV5", vec![id], 1).await?;
        let payload = &built["executionPayload"];
        let requests = built["executionRequests"].clone();
        let params = vec![payload.clone(), json!([]), json!(B256::ZERO), requests];
        let status = self.call_with_failover("engine_newPayloadV4", params, 8).await?;
        if status["status"] != "VALID" {
            return Err(format!("newPayload: {status}"));
        }
        // From here on the client's fork choice includes the block, even if the next call fails.
        self.block_hashes.push(parse_hash(&payload["blockHash"]));
        self.update_forkchoice(None).await.map(drop)
    }
}

/// Sends the value transfers of one account, and retries each until it is accepted.
struct TransferSender {
    nonce: u64,
    accepted: Vec<B256>,
}

impl TransferSender {
    async fn send(&mut self, key: &alloy_signer_local::PrivateKeySigner, clients: &[HttpClient]) {
        for client in clients {
            let (hash, raw) = signed_transfer(key, self.nonce, Address::repeat_byte(9));
            if rpc_call(client, "eth_sendRawTransaction", vec![raw.into()]).await.is_ok() {
                self.accepted.push(hash);
                self.nonce += 1;
            }
        }
    }
}

/// A devnet with its consensus client, transaction load and random faults.
struct SlotScenario {
    net: Devnet,
    client: ConsensusClient,
    sender: TransferSender,
    random: SplitMix64,
    /// The Unix timestamp of the current slot's block. It advances by one second per slot.
    timestamp: u64,
}

impl SlotScenario {
    async fn start(dir: &std::path::Path, seed: u64) -> Self {
        let port = reserve_ports(3);
        let mut net = Devnet::start(dir, &["--authrpc.port", &port.to_string()]);
        let secret = std::fs::read_to_string(dir.join("jwtsecret")).expect("a secret");
        let secret = JwtSecret::from_hex(&secret).expect("a secret");
        let urls = (port..port + 3).map(|port| format!("http://127.0.0.1:{port}")).collect();
        // From here on the nodes are this test's own children.
        net.stop();
        net.nodes.iter_mut().for_each(|node| node.restart());
        let mut scenario = Self {
            net,
            client: ConsensusClient {
                urls,
                secret,
                block_hashes: Vec::new(),
                prepared_payload_id: None,
            },
            sender: TransferSender { nonce: 0, accepted: Vec::new() },
            random: SplitMix64(seed),
            timestamp: u64::from(u32::MAX),
        };
        scenario.wait_until_ready().await;
        let latest = vec!["latest".into(), false.into()];
        let head = rpc_call(&scenario.net.nodes[0].client(), "eth_getBlockByNumber", latest).await;
        let head = head.expect("a head");
        scenario.client.block_hashes.push(parse_hash(&head["hash"]));
        scenario
    }

    /// Waits until every member follows a leader.
    async fn wait_until_ready(&self) {
        for node in &self.net.nodes {
            let client = node.client();
            eventually("a member is ready", READY_TIMEOUT, async || {
                let status = rpc_call(&client, "blockraft_status", vec![]).await.ok()?;
                status["leader"].as_u64()
            })
            .await;
        }
    }

    fn clients(&self) -> Vec<HttpClient> {
        self.net.nodes.iter().map(|node| node.client()).collect()
    }

    /// Runs one slot, in which a member is killed and restarted if `kills_member`. Returns the
    /// reason if the slot has no block.
    async fn run_slot(&mut self, kills_member: bool) -> Option<String> {
        let started_at = Instant::now();
        let clients = self.clients();
        self.timestamp += 1;
        let victim = self.random.next_below(3) as usize;
        let delays = [self.random.next_delay(SLOT_DURATION), self.random.next_delay(SLOT_DURATION)];
        let Self { net, client, sender, timestamp, .. } = self;
        let key = net.keys[0].clone();
        let node = &mut net.nodes[victim];
        let fault = async {
            if kills_member {
                tokio::time::sleep(delays[0]).await;
                node.kill();
                tokio::time::sleep(delays[1]).await;
                node.restart();
            }
        };
        let duties = async {
            let proposed = client.propose_block(*timestamp).await;
            tokio::time::sleep((SLOT_DURATION * 2 / 3).saturating_sub(started_at.elapsed())).await;
            client.prepared_payload_id = client.prepare_payload(*timestamp + 1).await.ok();
            proposed.err()
        };
        let (missed, (), ()) = tokio::join!(duties, fault, sender.send(&key, &clients));
        tokio::time::sleep(SLOT_DURATION.saturating_sub(started_at.elapsed())).await;
        // A slot that overran skips the slots that it overlapped.
        self.timestamp += started_at.elapsed().as_secs().saturating_sub(1);
        missed
    }

    /// Stops all members at a random time in a slot, and restarts them. Returns how long the last
    /// one took to exit.
    async fn restart_all_members(&mut self) -> Duration {
        let is_kill = self.random.next_below(2) == 0;
        let delay = self.random.next_delay(SLOT_DURATION);
        let pids: Vec<u32> = self.net.nodes.iter().map(|node| node.pid).collect();
        self.timestamp += 1;
        let key = self.net.keys[0].clone();
        let clients = self.clients();
        let Self { client, sender, timestamp, .. } = self;
        // A transaction is in flight when the signal arrives.
        let send = async {
            tokio::time::sleep(delay).await;
            sender.send(&key, &clients).await;
        };
        let stop = async {
            tokio::time::sleep(delay).await;
            pids.iter().for_each(|pid| send_signal(*pid, if is_kill { "KILL" } else { "TERM" }));
            Instant::now()
        };
        let (_, (), stopped) = tokio::join!(client.propose_block(*timestamp), send, stop);
        client.prepared_payload_id = None;
        for node in &mut self.net.nodes {
            node.wait_for_exit();
        }
        let elapsed = stopped.elapsed();
        self.net.nodes.iter_mut().for_each(|node| node.restart());
        self.wait_until_ready().await;
        elapsed
    }

    /// Runs three more slots, then asserts that every transaction accepted before them is in a
    /// block, and that all members have the same chain.
    async fn assert_no_transaction_lost(&mut self) {
        let accepted = self.sender.accepted.clone();
        for _ in 0..3 {
            self.run_slot(false).await;
        }
        let clients = self.clients();
        assert!(assert_same_chain(&clients).await > 0);
        for hash in &accepted {
            let params = vec![hash.to_string().into()];
            let receipt = rpc_call(&clients[0], "eth_getTransactionReceipt", params).await;
            assert!(receipt.is_ok_and(|receipt| !receipt.is_null()), "{hash} is lost");
        }
    }
}

fn parse_hash(value: &Value) -> B256 {
    value.as_str().expect("a hash").parse::<B256>().expect("a hash")
}

fn number_from_env(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().expect("a number"))
}

#[tokio::test(flavor = "multi_thread")]
async fn consensus_client_progresses_despite_member_failures() {
    let slots = number_from_env("BLOCKRAFT_SLOTS");
    let stops = number_from_env("BLOCKRAFT_STOPS");
    let is_quick = slots.or(stops).is_none();
    let seed = number_from_env("BLOCKRAFT_SLOTS_SEED").unwrap_or(1);
    println!("BLOCKRAFT_SLOTS_SEED={seed}");
    let dir = tempfile::tempdir().unwrap();
    let mut scenario = SlotScenario::start(dir.path(), seed).await;

    let mut kill_count = 0_u64;
    let mut missed = 0_u64;
    let mut consecutive_misses = 0_u64;
    let mut longest = 0_u64;
    for slot in 1..=slots.unwrap_or(if is_quick { 5 } else { 0 }) {
        let is_kill = if is_quick { slot == 2 } else { slot % 10 == 0 };
        kill_count += u64::from(is_kill);
        match scenario.run_slot(is_kill).await {
            Some(reason) => {
                println!("slot {slot}: {reason}");
                missed += 1;
                consecutive_misses += 1;
                longest = longest.max(consecutive_misses);
            }
            None => consecutive_misses = 0,
        }
    }
    println!("{kill_count} members killed: {missed} slots missed, at most {longest} in turn");

    let mut slowest = Duration::ZERO;
    let mut slots_needed_max = 0_u64;
    for stop in 1..=stops.unwrap_or_else(|| u64::from(is_quick)) {
        slowest = slowest.max(scenario.restart_all_members().await);
        let mut needed = 1;
        while let Some(reason) = scenario.run_slot(false).await {
            println!("stop {stop}, slot {needed} after it: {reason}");
            needed += 1;
            assert!(needed <= 10, "the chain stands still");
        }
        slots_needed_max = slots_needed_max.max(needed);
    }
    println!(
        "all members ended in {slowest:?} at most; the chain went on in slot {slots_needed_max} at the latest"
    );
    scenario.assert_no_transaction_lost().await;
    println!("{} transactions accepted, none lost", scenario.sender.accepted.len());
    if !is_quick {
        assert!(missed <= kill_count && longest <= 1, "more than one slot missed a kill");
        assert!(
            slots_needed_max <= 2 && slowest < Duration::from_secs(1),
            "{slots_needed_max} slots, {slowest:?}"
        );
    }
    for node in &mut scenario.net.nodes {
        node.terminate();
    }
}
