//! A minimal consensus client for tests: JSON-RPC over HTTP with a JWT.

use alloy_consensus::{Block, TxEnvelope};
use alloy_eips::eip4844::kzg_to_versioned_hash;
use alloy_primitives::{B256, Bytes};
use alloy_rpc_types_engine::{ExecutionPayloadV1, ExecutionPayloadV2, ExecutionPayloadV3};
use blockraft_rpc::JwtSecret;
use blockraft_test_support::RpcClient;
use serde_json::{Value, json};
use std::{net::SocketAddr, time::SystemTime};

/// The JWT secret shared by all test nodes and their consensus client.
pub(crate) const JWT_SECRET: JwtSecret = JwtSecret::new([0x5e; 32]);

/// A minimal consensus client that calls one node's Engine API.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ConsensusClient(pub(crate) SocketAddr);

impl ConsensusClient {
    /// Calls a method and returns the whole JSON-RPC response.
    pub(crate) async fn call_raw(&self, method: &str, params: Value) -> Value {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap().as_secs();
        let client = RpcClient::localhost(self.0.port()).with_token(&JWT_SECRET.token(now));
        let name = method.to_owned();
        let response = tokio::task::spawn_blocking(move || client.call_raw(&name, params));
        response.await.unwrap().unwrap_or_else(|error| panic!("{method}: {error}"))
    }

    /// Calls a method that must succeed, and returns its result.
    pub(crate) async fn call(&self, method: &str, params: Value) -> Value {
        let response = self.call_raw(method, params).await;
        response.get("result").unwrap_or_else(|| panic!("{method}: {response}")).clone()
    }

    /// Calls a method that must fail, and returns its error code.
    pub(crate) async fn error_code(&self, method: &str, params: Value) -> i64 {
        let response = self.call_raw(method, params).await;
        response["error"]["code"].as_i64().unwrap_or_else(|| panic!("{method}: {response}"))
    }

    /// Sends a payload and returns its `status` and `latestValidHash`. Only an invalid payload may
    /// have an error text.
    pub(crate) async fn new_payload(&self, payload: &NewPayloadArgs) -> (String, Option<B256>) {
        let status = self.call(payload.method(), payload.params()).await;
        assert_eq!(
            status["validationError"].is_string(),
            status["status"] == "INVALID",
            "{status}"
        );
        status_and_latest_valid_hash(&status)
    }

    /// Sets the head by a forkchoice update without safe or finalized blocks. Returns its `status`
    /// and `latestValidHash`.
    pub(crate) async fn set_head(&self, head: B256) -> (String, Option<B256>) {
        let updated = self.update_forkchoice(head, B256::ZERO, B256::ZERO).await;
        status_and_latest_valid_hash(&updated["payloadStatus"])
    }

    /// Sends a forkchoice update and returns its whole result.
    pub(crate) async fn update_forkchoice(&self, head: B256, safe: B256, finalized: B256) -> Value {
        let state = forkchoice_state(head, safe, finalized);
        self.call("engine_forkchoiceUpdatedV3", json!([state])).await
    }

    /// Sets the head and returns the payload that the node builds on it.
    pub(crate) async fn build_payload(&self, head: B256, attributes: Value) -> NewPayloadArgs {
        let state = forkchoice_state(head, B256::ZERO, B256::ZERO);
        let updated = self.call("engine_forkchoiceUpdatedV3", json!([state, attributes])).await;
        assert_eq!(updated["payloadStatus"]["status"], "VALID", "{updated}");
        let built = self.call("engine_getPayloadV5", json!([updated["payloadId"]])).await;
        let commitments: Vec<Bytes> =
            serde_json::from_value(built["blobsBundle"]["commitments"].clone()).unwrap();
        let versioned_hashes = commitments.iter().map(|c| kzg_to_versioned_hash(c)).collect();
        NewPayloadArgs {
            version: 4,
            payload: built["executionPayload"].clone(),
            versioned_hashes,
            beacon_root: serde_json::from_value(attributes["parentBeaconBlockRoot"].clone())
                .unwrap(),
            requests: serde_json::from_value(built["executionRequests"].clone()).unwrap(),
        }
    }

    /// Returns the number and hash of the head block.
    pub(crate) async fn head(&self) -> (u64, B256) {
        self.block_number_and_hash("latest").await.unwrap()
    }

    /// Returns the number and hash of the block with this tag or number, if it exists.
    pub(crate) async fn block_number_and_hash(&self, id: &str) -> Option<(u64, B256)> {
        let block = self.call("eth_getBlockByNumber", json!([id, false])).await;
        let number = u64::from_str_radix(block["number"].as_str()?.trim_start_matches("0x"), 16);
        Some((number.unwrap(), block["hash"].as_str()?.parse().unwrap()))
    }
}

pub(crate) fn forkchoice_state(head: B256, safe: B256, finalized: B256) -> Value {
    json!({"headBlockHash": head, "safeBlockHash": safe, "finalizedBlockHash": finalized})
}

fn status_and_latest_valid_hash(status: &Value) -> (String, Option<B256>) {
    let hash = serde_json::from_value(status["latestValidHash"].clone()).unwrap();
    (status["status"].as_str().unwrap().to_owned(), hash)
}

pub(crate) fn valid_status(hash: B256) -> (String, Option<B256>) {
    ("VALID".to_owned(), Some(hash))
}

pub(crate) fn invalid_status(latest_valid: B256) -> (String, Option<B256>) {
    ("INVALID".to_owned(), Some(latest_valid))
}

pub(crate) fn syncing_status() -> (String, Option<B256>) {
    ("SYNCING".to_owned(), None)
}

/// The arguments of one `engine_newPayload` call, and the method's version.
#[derive(Clone, Debug)]
pub(crate) struct NewPayloadArgs {
    pub(crate) version: u8,
    pub(crate) payload: Value,
    pub(crate) versioned_hashes: Vec<B256>,
    pub(crate) beacon_root: B256,
    pub(crate) requests: Vec<Bytes>,
}

impl NewPayloadArgs {
    /// Converts a block into a payload of the given version. Blocks do not carry execution
    /// requests, so the payload has none.
    pub(crate) fn from_block(version: u8, block: &Block<TxEnvelope>) -> Self {
        use alloy_consensus::Transaction;
        let blobs = block.body.transactions.iter().filter_map(|tx| tx.blob_versioned_hashes());
        let payload = match (version, block.body.withdrawals.is_some()) {
            (1, _) | (2, false) => serde_json::to_value(ExecutionPayloadV1::from_block_slow(block)),
            (2, true) => serde_json::to_value(ExecutionPayloadV2::from_block_slow(block)),
            _ => serde_json::to_value(ExecutionPayloadV3::from_block_slow(block)),
        };
        Self {
            version,
            payload: payload.unwrap(),
            versioned_hashes: blobs.flatten().copied().collect(),
            beacon_root: block.header.parent_beacon_block_root.unwrap_or_default(),
            requests: Vec::new(),
        }
    }

    pub(crate) fn method(&self) -> &'static str {
        match self.version {
            1 => "engine_newPayloadV1",
            2 => "engine_newPayloadV2",
            3 => "engine_newPayloadV3",
            _ => "engine_newPayloadV4",
        }
    }

    pub(crate) fn params(&self) -> Value {
        match self.version {
            1 | 2 => json!([self.payload]),
            3 => json!([self.payload, self.versioned_hashes, self.beacon_root]),
            _ => json!([self.payload, self.versioned_hashes, self.beacon_root, self.requests]),
        }
    }

    pub(crate) fn hash(&self) -> B256 {
        serde_json::from_value(self.payload["blockHash"].clone()).unwrap()
    }

    pub(crate) fn parent_hash(&self) -> B256 {
        serde_json::from_value(self.payload["parentHash"].clone()).unwrap()
    }

    pub(crate) fn number(&self) -> u64 {
        let text = self.payload["blockNumber"].as_str().unwrap();
        u64::from_str_radix(text.trim_start_matches("0x"), 16).unwrap()
    }

    pub(crate) fn transaction_count(&self) -> usize {
        self.payload["transactions"].as_array().unwrap().len()
    }
}
