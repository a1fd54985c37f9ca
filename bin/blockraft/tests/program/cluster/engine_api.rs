//! Tests of a devnet's Engine API. It is configured with one port and one secret, and builds blocks
//! only when a consensus client requests them.

use crate::cluster::{
    distributed_execution::{
        INDEPENDENT_CODE, WORK_UNIT_RESPONSES_METRIC, call_data, init_code_for, read_metric,
        sign_load_transaction, wait_for_agreed_leader,
    },
    harness::{
        Devnet, assert_same_chain, eventually, http_client, latest_block_number, parse_quantity,
        reserve_ports, rpc_call, signed_transfer,
    },
};
use alloy_primitives::{Address, B256, TxKind};
use blockraft_rpc::JwtSecret;
use jsonrpsee::http_client::{HeaderMap, HeaderValue, HttpClient, HttpClientBuilder};
use serde_json::{Value, json};
use std::{
    path::Path,
    time::{Duration, Instant, SystemTime},
};

/// Returns an Engine API client with a fresh JWT.
pub(crate) fn authenticated_engine_client(url: &str, secret: &JwtSecret) -> HttpClient {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap().as_secs();
    let bearer = HeaderValue::from_str(&format!("Bearer {}", secret.token(now))).unwrap();
    let headers = HeaderMap::from_iter([("authorization".parse().unwrap(), bearer)]);
    HttpClientBuilder::default().set_headers(headers).build(url).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn engine_api_devnet_builds_blocks_only_for_the_consensus_client() {
    let dir = tempfile::tempdir().unwrap();
    let port = reserve_ports(3);
    let net = Devnet::start(dir.path(), &["--authrpc.port", &port.to_string()]);
    let secret = std::fs::read_to_string(dir.path().join("jwtsecret")).unwrap();
    let secret = JwtSecret::from_hex(&secret).unwrap();
    let (hash, raw) = signed_transfer(&net.keys[0], 0, Address::repeat_byte(1));
    rpc_call(&net.nodes[0].client(), "eth_sendRawTransaction", vec![raw.into()]).await.unwrap();

    for (offset, node) in (0..).zip(&net.nodes) {
        let url = format!("http://127.0.0.1:{}", port + offset);
        let refused = rpc_call(&http_client(&url), "eth_chainId", vec![]).await.unwrap_err();
        assert!(refused.to_string().contains("401"), "{refused}");
        let engine = authenticated_engine_client(&url, &secret);
        let methods =
            rpc_call(&engine, "engine_exchangeCapabilities", vec![json!([])]).await.unwrap();
        assert!(methods.as_array().unwrap().contains(&json!("engine_newPayloadV4")));
        // The transaction is admitted, but stays pending until a client requests a block.
        eventually("the member has the transaction", Duration::from_secs(30), async || {
            let tx = rpc_call(&node.client(), "eth_getTransactionByHash", vec![json!(hash)]).await;
            tx.ok().filter(Value::is_object)
        })
        .await;
        assert_eq!(latest_block_number(&node.client()).await, Some(0));
    }
    let engine = authenticated_engine_client(&format!("http://127.0.0.1:{}", port + 1), &secret);
    let head = rpc_call(&engine, "eth_getBlockByNumber", vec!["latest".into(), false.into()]).await;
    let head = head.unwrap()["hash"].clone();
    let zero = format!("0x{}", "0".repeat(64));
    let state = json!({
        "headBlockHash": head, "safeBlockHash": zero, "finalizedBlockHash": zero,
    });
    let attributes = json!({
        "timestamp": format!("0x{:x}", u32::MAX), "prevRandao": zero, "withdrawals": [],
        "suggestedFeeRecipient": Address::ZERO, "parentBeaconBlockRoot": zero,
    });
    let updated = rpc_call(&engine, "engine_forkchoiceUpdatedV3", vec![state, attributes]).await;
    let id = updated.unwrap()["payloadId"].clone();
    let built = rpc_call(&engine, "engine_getPayloadV5", vec![id]).await.unwrap();
    let payload = built["executionPayload"].clone();
    assert_eq!(payload["transactions"].as_array().map(Vec::len), Some(1), "{hash}: {payload}");
    let params =
        vec![payload.clone(), json!([]), zero.clone().into(), built["executionRequests"].clone()];
    let status = rpc_call(&engine, "engine_newPayloadV4", params).await.unwrap();
    assert_eq!(status["status"], "VALID");
    let state = json!({
        "headBlockHash": payload["blockHash"], "safeBlockHash": zero, "finalizedBlockHash": zero,
    });
    let updated = rpc_call(&engine, "engine_forkchoiceUpdatedV3", vec![state]).await.unwrap();
    assert_eq!(updated["payloadStatus"]["status"], "VALID");
    assert_eq!(latest_block_number(&net.nodes[1].client()).await, Some(1));
}

/// A devnet that always distributes execution, and for which the test acts as consensus client.
struct EngineApiDevnet {
    net: Devnet,
    port: u16,
    secret: JwtSecret,
    /// The timestamp of the last built block. Each build increments it.
    timestamp: u64,
}

impl EngineApiDevnet {
    fn start(dir: &Path) -> Self {
        let port = reserve_ports(3);
        let arguments = ["--authrpc.port", &port.to_string(), "--accounts", "12"];
        let net = Devnet::start_with_env(dir, &arguments, &[("BLOCKRAFT_DISTRIBUTION", "always")]);
        let secret = std::fs::read_to_string(dir.join("jwtsecret")).unwrap();
        let secret = JwtSecret::from_hex(&secret).unwrap();
        Self { net, port, secret, timestamp: u64::from(u32::MAX) }
    }

    fn engine_client(&self, id: u64) -> HttpClient {
        authenticated_engine_client(
            &format!("http://127.0.0.1:{}", u64::from(self.port) + id - 1),
            &self.secret,
        )
    }

    /// Makes node `id` build a block from the pool on its head, and returns the payload envelope.
    async fn build_payload(&mut self, id: u64) -> Value {
        let engine = self.engine_client(id);
        let latest = vec!["latest".into(), false.into()];
        let head = rpc_call(&engine, "eth_getBlockByNumber", latest).await.unwrap()["hash"].clone();
        self.timestamp += 1;
        let attributes = json!({
            "timestamp": format!("0x{:x}", self.timestamp), "prevRandao": B256::ZERO,
            "withdrawals": [], "suggestedFeeRecipient": Address::ZERO,
            "parentBeaconBlockRoot": B256::ZERO,
        });
        let params = vec![forkchoice_state(&head), attributes];
        let updated = rpc_call(&engine, "engine_forkchoiceUpdatedV3", params).await.unwrap();
        rpc_call(&engine, "engine_getPayloadV5", vec![updated["payloadId"].clone()]).await.unwrap()
    }

    /// Sends `engine_newPayload` to a node that has not seen the block, and returns the response
    /// time.
    async fn submit_payload(&self, id: u64, built: &Value) -> Duration {
        let requests = built["executionRequests"].clone();
        let payload = built["executionPayload"].clone();
        let params = vec![payload, json!([]), json!(B256::ZERO), requests];
        let started_at = Instant::now();
        let status =
            rpc_call(&self.engine_client(id), "engine_newPayloadV4", params).await.unwrap();
        assert_eq!(status["status"], "VALID", "{status}");
        started_at.elapsed()
    }

    /// Makes the block the head through node `id`, and waits until the nodes in `awaited_ids` have
    /// it.
    async fn set_head(&self, id: u64, built: &Value, awaited_ids: &[u64]) {
        let hash = &built["executionPayload"]["blockHash"];
        let what = "the head moves";
        eventually(what, Duration::from_secs(30), async || {
            let params = vec![forkchoice_state(hash)];
            let response = rpc_call(&self.engine_client(id), "engine_forkchoiceUpdatedV3", params)
                .await
                .ok()?;
            (response["payloadStatus"]["status"] == "VALID").then_some(())
        })
        .await;
        let number = parse_quantity(&built["executionPayload"]["blockNumber"]);
        for id in awaited_ids {
            let client = self.net.nodes[*id as usize - 1].client();
            eventually("the others follow", Duration::from_secs(30), async || {
                (latest_block_number(&client).await == Some(number)).then_some(())
            })
            .await;
        }
    }

    /// Sends one transaction from every account. Nonce 0 deploys a contract, and later nonces call
    /// it.
    async fn send_from_all_accounts(&self, id: u64, nonce: u64) {
        let client = self.net.nodes[id as usize - 1].client();
        for key in &self.net.keys {
            let raw = match nonce {
                0 => sign_load_transaction(
                    key,
                    nonce,
                    TxKind::Create,
                    init_code_for(INDEPENDENT_CODE),
                    0,
                ),
                _ => {
                    let contract = TxKind::Call(key.address().create(0));
                    sign_load_transaction(key, nonce, contract, call_data(&[]), 0)
                }
            };
            rpc_call(&client, "eth_sendRawTransaction", vec![raw.into()]).await.unwrap();
        }
    }
}

fn forkchoice_state(head: &Value) -> Value {
    json!({"headBlockHash": head, "safeBlockHash": B256::ZERO, "finalizedBlockHash": B256::ZERO})
}

/// The metric that counts work units which a node executed for its peers.
const WORK_UNITS_EXECUTED_METRIC: &str = "blockraft_execution_units_run_total";

#[tokio::test(flavor = "multi_thread")]
async fn distributed_payload_execution_survives_a_killed_member() {
    let dir = tempfile::tempdir().unwrap();
    let mut driven = EngineApiDevnet::start(dir.path());
    let leader_id = wait_for_agreed_leader(&driven.net).await;
    // The payloads are sent to a follower for validation.
    let others: Vec<u64> = (1..=3).filter(|id| *id != leader_id).collect();
    let validating = others[0];
    let third = others[1];
    let metric_of = |driven: &EngineApiDevnet, id: u64, name: &str| {
        read_metric(&driven.net.nodes[id as usize - 1].url, name)
    };

    // The leader already has each block when `engine_newPayload` is sent, so all later work units
    // are executed for the validating follower. On a busy machine, some results arrive too late to
    // count.
    let run = |driven: &EngineApiDevnet| {
        metric_of(driven, leader_id, WORK_UNITS_EXECUTED_METRIC)
            + metric_of(driven, third, WORK_UNITS_EXECUTED_METRIC)
    };
    let mut blocks = 0;
    let mut nonce = 0;
    let mut pooled_count = 0;
    eventually("units are run and come back in time", Duration::from_secs(120), async || {
        // The time limit of a payload may leave some transactions for the next one.
        if pooled_count == 0 {
            driven.send_from_all_accounts(leader_id, nonce).await;
            nonce += 1;
            pooled_count = driven.net.keys.len();
        }
        let built = driven.build_payload(leader_id).await;
        pooled_count -= built["executionPayload"]["transactions"].as_array().unwrap().len();
        let executed_before = run(&driven);
        let responses_before = metric_of(&driven, validating, WORK_UNIT_RESPONSES_METRIC);
        driven.submit_payload(validating, &built).await;
        driven.set_head(validating, &built, &[1, 2, 3]).await;
        blocks += 1;
        (nonce > 2
            && pooled_count == 0
            && run(&driven) > executed_before
            && metric_of(&driven, validating, WORK_UNIT_RESPONSES_METRIC) > responses_before)
            .then_some(())
    })
    .await;

    // A killed member does not respond to its work units, and the block is still valid.
    driven.send_from_all_accounts(leader_id, nonce).await;
    let built = driven.build_payload(leader_id).await;
    driven.net.node(third).kill();
    let elapsed = driven.submit_payload(validating, &built).await;
    assert!(elapsed < Duration::from_secs(5), "a killed member cost {elapsed:?}");
    driven.set_head(validating, &built, &[leader_id, validating]).await;
    driven.net.node(third).restart();
    driven.set_head(validating, &built, &[1, 2, 3]).await;
    let clients: Vec<HttpClient> = driven.net.nodes.iter().map(|node| node.client()).collect();
    assert_eq!(assert_same_chain(&clients).await, blocks + 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn reorg_deeper_than_the_history_retained_by_a_majority_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let mut driven = EngineApiDevnet::start(dir.path());
    let id = wait_for_agreed_leader(&driven.net).await;
    let others = [id % 3 + 1, (id + 1) % 3 + 1];
    for other in others {
        let node = driven.net.node(other);
        node.set_env("BLOCKRAFT_HISTORY", "256".to_owned());
        node.restart_gracefully().await;
    }
    let mut blocks = Vec::new();
    for _ in 0..260 {
        let built = driven.build_payload(id).await;
        driven.set_head(id, &built, &[]).await;
        blocks.push(built);
    }
    for other in others {
        let client = driven.net.node(other).client();
        let params = vec![json!(Address::ZERO), json!("0x1")];
        // Only new blocks prune, and the state scrub may suspend that. At this rate, the reorgs
        // below stay within the history.
        let mut block_timer = tokio::time::interval(Duration::from_secs(1));
        let is_pruned = async || {
            block_timer.tick().await;
            let built = driven.build_payload(id).await;
            driven.set_head(id, &built, &[]).await;
            blocks.push(built);
            rpc_call(&client, "eth_getBalance", params.clone()).await.err()
        };
        eventually("the member prunes block 1", Duration::from_secs(60), is_pruned).await;
    }

    // The shallow reorg brings block 1 within the leader's own limit of depth.
    driven.set_head(id, &blocks[250], &[1, 2, 3]).await;
    let params = vec![forkchoice_state(&blocks[0]["executionPayload"]["blockHash"])];
    let refusal = rpc_call(&driven.engine_client(id), "engine_forkchoiceUpdatedV3", params)
        .await
        .unwrap_err();
    assert!(format!("{refusal:?}").contains("on a majority of the voting members"), "{refusal:?}");
    driven.set_head(id, &blocks[blocks.len() - 250], &[1, 2, 3]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn new_payload_returns_a_status_while_its_parent_is_unwound_and_restored() {
    /// Bytecode that hashes until 50,000 gas are left, and then reads a slot.
    const SLOW: &str = "5b6120005f205061c3505a115f575f5400";
    let dir = tempfile::tempdir().unwrap();
    let mut driven = EngineApiDevnet::start(dir.path());
    let client = driven.net.node(1).client();
    let rival = driven.build_payload(1).await;
    let parent = driven.build_payload(1).await;
    driven.set_head(1, &parent, &[1, 2, 3]).await;
    for key in &driven.net.keys {
        let contract = TxKind::Call(key.address().create(0));
        for raw in [
            sign_load_transaction(key, 0, TxKind::Create, init_code_for(SLOW), 0),
            sign_load_transaction(key, 1, contract, call_data(&[]), 0),
        ] {
            rpc_call(&client, "eth_sendRawTransaction", vec![raw.into()]).await.unwrap();
        }
    }
    for _ in 0..10 {
        let built = driven.build_payload(1).await;
        let engine = driven.engine_client(2);
        let payload = &built["executionPayload"];
        let requests = &built["executionRequests"];
        let params = vec![payload.clone(), json!([]), json!(B256::ZERO), requests.clone()];
        let reorganise = async {
            driven.set_head(1, &rival, &[]).await;
            driven.set_head(1, &parent, &[]).await;
        };
        let (status, ()) =
            tokio::join!(rpc_call(&engine, "engine_newPayloadV4", params), reorganise);
        assert_ne!(status.unwrap()["status"], "INVALID");
    }
}
