//! The load of `--large-state`: scattered slot updates, which make the members buffer their rows.

use crate::feature_selection::SLOT_WRITER_INDEX;
use alloy_primitives::{B256, U64};
use alloy_signer_local::PrivateKeySigner;
use anyhow::ensure;
use blockraft_harness::{
    cluster_harness::metrics_scraper::fetch_metrics, funded_accounts::stress_accounts,
    http_client::HttpEndpoint, rpc::JsonRpcClient, slot_counter::SlotCounters,
};
use serde_json::json;
use std::time::Duration;
use tokio::{task::JoinSet, time::timeout};

/// The contracts, whose slots take twice the members' buffers.
pub(crate) const COUNTERS: SlotCounters =
    SlotCounters { contract_count: 3, slots_per_contract: 100_000, new_slot_percent: 10 };
/// The value of `--memory` in MiB, a tenth of which is the limit of the buffers.
pub(crate) const MEMBER_MEMORY_MIB: u32 = 128;
/// The memory of buffered rows that shows a member to be near its limit.
const SWEEPING_BYTES_MIN: f64 = (MEMBER_MEMORY_MIB << 20) as f64 / 16.0;
const SLOTS_PER_CALL: u64 = 300;
const CALL_INTERVAL: Duration = Duration::from_millis(200);
const CALL_TIMEOUT: Duration = Duration::from_millis(500);

/// Sends the calls until it is dropped.
pub(crate) struct SlotWriteLoad {
    endpoints: Vec<HttpEndpoint>,
    _task: JoinSet<()>,
}

impl SlotWriteLoad {
    pub(crate) fn start(endpoints: Vec<HttpEndpoint>) -> Self {
        let mut task = JoinSet::new();
        let members = endpoints.clone();
        task.spawn(async move {
            let signer = stress_accounts(SLOT_WRITER_INDEX + 1).swap_remove(SLOT_WRITER_INDEX);
            for endpoint in members.iter().cycle() {
                // A member under a fault fails, and the next one gets the same nonce.
                let _sent = timeout(CALL_TIMEOUT, send_call(endpoint.clone(), &signer)).await;
                tokio::time::sleep(CALL_INTERVAL).await;
            }
        });
        Self { endpoints, _task: task }
    }

    /// Ends the load. Fails unless it has filled the buffers of a member.
    pub(crate) async fn stop(self) -> anyhow::Result<()> {
        let mut bytes = 0_f64;
        for endpoint in &self.endpoints {
            let caches =
                fetch_metrics(endpoint).await?.values_by_label("blockraft_cache_bytes", "cache");
            bytes = bytes.max(caches.get("state_rows").copied().unwrap_or_default());
        }
        ensure!(
            bytes >= SWEEPING_BYTES_MIN,
            "the members have buffered at most {bytes} bytes of state, too few to test their \
             sweep: raise --minutes"
        );
        Ok(())
    }
}

async fn send_call(endpoint: HttpEndpoint, signer: &PrivateKeySigner) -> anyhow::Result<B256> {
    let mut client = JsonRpcClient::new(endpoint);
    let account = json!([signer.address(), "pending"]);
    let nonce = client.call::<U64>("eth_getTransactionCount", account).await?.to();
    let tx = COUNTERS.sign_call(signer, nonce, SLOTS_PER_CALL);
    client.call("eth_sendRawTransaction", json!([tx.raw])).await
}
