//! An external development cluster, given with `--hosts`, on which the experiments run.

use super::cluster_members::ClusterMembers;
use alloy_primitives::U64;
use anyhow::{Context, ensure};
use blockraft_harness::http_client::HttpEndpoint;
use serde::Deserialize;
use serde_json::json;

/// Smallest mining interval that can be set in milliseconds. `evm_setIntervalMining` reads a
/// smaller number as seconds.
const MINING_INTERVAL_MS_MIN: u64 = 100;

/// An already running cluster that is used for the experiments, with its original mining mode.
#[derive(Debug)]
pub(super) struct ExternalCluster {
    endpoints: Vec<HttpEndpoint>,
    pub(super) chain_id: u64,
    pub(super) client_version: String,
    /// Block gas limit.
    pub(super) gas_limit: u64,
    is_automining: bool,
    block_time_ms: u64,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ChainSettingsResponse {
    chain_id: u64,
    block_time_ms: u64,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct BlockGasLimitResponse {
    gas_limit: U64,
}

/// Parses `host:port` or `http://host:port`.
pub(super) fn parse_host(text: &str) -> Result<HttpEndpoint, String> {
    let address = text.strip_prefix("http://").unwrap_or(text).trim_end_matches('/');
    if address.contains('/') || !address.contains(':') {
        return Err("expected host:port of a member that serves plain HTTP".to_owned());
    }
    format!("http://{address}").parse()
}

impl ExternalCluster {
    /// Checks that the cluster is an idle development chain. It changes nothing.
    pub(super) async fn inspect(endpoints: &[HttpEndpoint]) -> anyhow::Result<Self> {
        let mut nodes = ClusterMembers::connect(endpoints).await?;
        let leader = nodes.wait_for_leader().await?;
        // The method changes nothing, and needs the test key if there is one.
        let accounts = nodes.call_leader("eth_requestAccounts", json!([])).await;
        let _: serde_json::Value = accounts.context(
            "--hosts requires test methods: start the cluster with \"development\": true and without --test-key",
        )?;
        let is_automining = nodes.call_leader("anvil_getAutomine", json!([])).await?;
        let block: BlockGasLimitResponse =
            nodes.call_leader("eth_getBlockByNumber", json!(["latest", false])).await?;
        let gas_limit = block.gas_limit.to();
        ensure!(
            leader.pool_pending == 0,
            "the cluster given with --hosts has transactions in its pool: stop other clients, and wait until the pool is empty"
        );
        let ChainSettingsResponse { chain_id, block_time_ms } =
            nodes.call_leader("blockraft_clusterReport", json!([])).await?;
        let endpoints = endpoints.to_vec();
        let client_version = leader.client_version;
        Ok(Self { endpoints, chain_id, client_version, gas_limit, is_automining, block_time_ms })
    }

    /// Returns the number of members.
    pub(super) fn member_count(&self) -> usize {
        self.endpoints.len()
    }

    /// Opens new connections to all members.
    pub(super) async fn connect(&self) -> anyhow::Result<ClusterMembers> {
        ClusterMembers::connect(&self.endpoints).await
    }

    /// Restores the cluster's original mining mode. A block time below 100 ms becomes 100 ms.
    pub(super) async fn resume_mining(&self) -> anyhow::Result<()> {
        let mut nodes = self.connect().await?;
        match self.block_time_ms {
            0 => {
                nodes.call_leader_with_retries("evm_setAutomine", json!([self.is_automining])).await
            }
            ms => {
                nodes
                    .call_leader_with_retries(
                        "evm_setIntervalMining",
                        json!([ms.max(MINING_INTERVAL_MS_MIN)]),
                    )
                    .await
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_parse_as_socket_addresses_or_http_urls() {
        for text in ["127.0.0.1:8545", "http://127.0.0.1:8545", "http://127.0.0.1:8545/"] {
            assert_eq!(parse_host(text), Ok(HttpEndpoint::localhost(8545)));
        }
        for text in ["a", "https://a:8545", "a:8545/key", "a:port"] {
            assert!(parse_host(text).is_err(), "{text}");
        }
    }
}
