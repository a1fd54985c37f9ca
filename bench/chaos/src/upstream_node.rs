//! The chain that a following cluster takes its blocks from, and the take-over that ends it.

use super::fault_injector::FaultInjector;
use anyhow::ensure;
use blockraft_harness::{
    child_process::ChildProcess,
    cluster_harness::CLUSTER_SETTLE_TIMEOUT,
    node_launcher::{LaunchedProgram, NodeLauncher, ReadinessProbe},
    rpc::JsonRpcClient,
};
use blockraft_primitives::{ReplicatedBlockSource, StoredClusterSettings};
use serde_json::{Value, json};
use std::{
    path::Path,
    process::Command,
    time::{Duration, Instant},
};

/// Maximum delay between starting `blockraft take-over` and killing the leader, in milliseconds.
/// The command takes a little longer.
const LEADER_KILL_DELAY_MS_MAX: u64 = 3500;

/// The development node whose chain the cluster follows in a chaos run. It produces a block every
/// 100 ms.
#[derive(Debug)]
pub(crate) struct UpstreamDevNode {
    node: LaunchedProgram,
}

impl UpstreamDevNode {
    /// Starts the upstream node with the chaos run's genesis.
    pub(crate) async fn start(binary: &Path, dir: &Path, port: u16) -> anyhow::Result<Self> {
        let mut dev = Command::new(binary);
        dev.args(["dev", "--silent", "--block-time", "0.1", "--port", &port.to_string()]);
        dev.arg("--genesis").arg(dir.join("genesis.json"));
        dev.arg("--datadir").arg(dir.join("upstream"));
        let launcher =
            NodeLauncher::new(dev, port).with_probe(ReadinessProbe::new("eth_blockNumber"));
        Ok(Self { node: launcher.launch(&dir.join("upstream.log")).await? })
    }

    /// Makes the cluster take over the followed chain despite a leader crash. It stops the
    /// upstream's block production, kills the leader during `blockraft take-over`, and repeats that
    /// command until the cluster produces its own blocks.
    pub(crate) async fn take_over_with_leader_crash(
        self,
        injector: &mut FaultInjector,
        seed: u64,
    ) -> anyhow::Result<()> {
        let mut client = JsonRpcClient::new(self.node.client.endpoint().clone());
        let _: Value = client.call("evm_setAutomine", json!([false])).await?;
        let _: Value = client.call("evm_setIntervalMining", json!([0])).await?;
        let log = injector.dir.join("take-over.log");
        let mut command = Command::new(&injector.binary);
        let archive_id = injector.features.archive_replica_id();
        command.args(["take-over", "--datadir"]).arg(injector.datadir(archive_id));
        let cluster = &mut injector.cluster;
        let mut archive =
            JsonRpcClient::new(cluster.endpoints().swap_remove(archive_id as usize - 1));
        let (leader, _) = cluster.wait_for_leader(CLUSTER_SETTLE_TIMEOUT).await?;
        let mut attempt = ChildProcess::start(&mut command, &log)?;
        let delay_ms = seed.wrapping_mul(397) % LEADER_KILL_DELAY_MS_MAX;
        tokio::time::sleep(Duration::from_millis(delay_ms)).await;
        cluster.kill_member(leader)?;
        let deadline = Instant::now() + 2 * CLUSTER_SETTLE_TIMEOUT;
        while !attempt.wait(CLUSTER_SETTLE_TIMEOUT).await? && !is_taken_over(&mut archive).await {
            ensure!(
                Instant::now() < deadline,
                "`blockraft take-over` of the followed chain failed; see take-over.log"
            );
            attempt = ChildProcess::start(&mut command, &log)?;
        }
        cluster.start_member(leader)?;
        let height = cluster.highest_head_number().await;
        cluster.wait_for_block_above(height, CLUSTER_SETTLE_TIMEOUT).await
    }
}

/// Returns whether a member has applied the take-over, the switch from following the upstream to
/// producing blocks. A command that lost its leader may have taken effect although it failed.
async fn is_taken_over(member: &mut JsonRpcClient) -> bool {
    let settings = member.call::<StoredClusterSettings>("blockraft_settings", json!([])).await;
    settings.is_ok_and(|settings| matches!(settings.source, ReplicatedBlockSource::TakenOver(_)))
}
