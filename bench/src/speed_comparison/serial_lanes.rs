//! Measures the serial lanes: work that more cores do not speed up. The lanes run beside each
//! other, so the longest limits the throughput of a large machine.
//!
//! Some lanes are timed by the wall clock. Sending, mining and persisting therefore take turns, so
//! that nothing competes with a block for the cores, and all programs build the same blocks.

use super::{
    SpeedBenchmark,
    compared_programs::BenchmarkedProgram,
    report::{SerialLane, SpeedBenchSample},
    request_latency::UNREACHED_BLOCK_TIME_SECONDS,
    thread_usage::{ProcessThreads, ThreadUsage},
    workload_measurements::{BATCHED_SENDING, SAMPLED_RECEIPT_COUNT, SERIAL_SECONDS_METRIC},
};
use crate::cluster_scaling::workloads::{ClusterScalingWorkload, PreparedWorkload};
use anyhow::{Context, ensure};
use blockraft_harness::{
    cluster_harness::{
        CLUSTER_SETTLE_TIMEOUT, metrics_scraper::fetch_metrics, scenario_genesis, sealing,
        verify_chain_agreement,
    },
    http_client::HttpEndpoint,
    local_cluster::{LocalCluster, LocalClusterConfig},
    rpc::JsonRpcClient,
    workload_file::{SignedTx, SignedWorkload},
    workload_generator::realistic_traffic::ContractInstallError,
    workload_sender::{SendWorkloadOptions, send_workload},
};
use serde_json::{Value, json};
use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

/// Name of the histogram of the wall time that each stage of a block takes.
const STAGE_SECONDS_METRIC: &str = "blockraft_pipeline_stage_duration_seconds_sum";
/// Number of cores for which the measured nodes size their thread pools.
const CORE_COUNT: usize = 2;
const TXS_PER_BLOCK: usize = 4_000;
/// Number of blocks with which a follower's apply is measured.
const FOLLOWER_BLOCK_COUNT: usize = 5;
/// The pause after each block. The persister writes every half second.
const PERSIST_PAUSE: Duration = Duration::from_millis(600);
const POOL_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The times and sizes that a single node has measured over a whole workload.
#[derive(Debug, Default)]
struct NodeUsage {
    tx_count: usize,
    stage_seconds: BTreeMap<String, f64>,
    pool_lock_seconds: f64,
    threads: Vec<ThreadUsage>,
    segment_bytes: u64,
    /// The share of the transactions that the segments hold, from 0 to 1.
    sealed_share: f64,
}

impl SpeedBenchmark<'_> {
    /// Signs the workload of the next measurement of lanes, and writes its genesis. Returns what
    /// the measurement needs, if it cannot run here.
    pub(super) fn prepare_lane_workload(
        &mut self,
        kind: ClusterScalingWorkload,
    ) -> anyhow::Result<Option<String>> {
        if !Path::new("/proc/self/schedstat").exists() {
            return Ok(Some("needs the scheduler statistics of Linux".to_owned()));
        }
        if self.lane_workload.as_ref().is_some_and(|(known, _)| *known == kind) {
            return Ok(None);
        }

        let format = self.scenario.format;
        let prepared = match kind.prepare(self.args.count, self.args.accounts.into(), format) {
            Err(error) if error.is::<ContractInstallError>() => {
                return Ok(Some(format!("needs the contracts from npm: {error:#}")));
            }
            prepared => prepared?,
        };
        let mut genesis = scenario_genesis(&prepared.traffic.contracts)?;
        genesis["config"]["blockraft"]["development"] = true.into();
        fs::write(self.lane_genesis_path(), genesis.to_string())?;
        self.lane_workload = Some((kind, prepared));
        Ok(None)
    }

    /// Returns the time per transaction of every lane, in microseconds. The value is the longest.
    pub(super) async fn lane_times(
        &self,
        program: &BenchmarkedProgram,
        dir: &Path,
    ) -> anyhow::Result<SpeedBenchSample> {
        let mut lanes = self.measure_node(program, dir).await?.lanes_us()?;
        lanes.insert(SerialLane::FollowerApply, self.follower_apply_us(program, dir).await?);
        let longest = lanes.values().copied().fold(0.0, f64::max);
        Ok(SpeedBenchSample { lanes, ..longest.into() })
    }

    /// Returns the builder's serial time per transaction in microseconds, in total and by stage.
    pub(super) async fn builder_time(
        &self,
        program: &BenchmarkedProgram,
        dir: &Path,
    ) -> anyhow::Result<SpeedBenchSample> {
        let stages = self.measure_node(program, dir).await?.builder_stages_us()?;
        let total: f64 = stages.values().sum();
        Ok(SpeedBenchSample { stages, ..total.into() })
    }

    /// Sends the whole workload to `blockraft dev`, and waits until its blocks are sealed.
    async fn measure_node(
        &self,
        program: &BenchmarkedProgram,
        dir: &Path,
    ) -> anyhow::Result<NodeUsage> {
        let prepared = self.prepared_lane_workload();
        let txs = &prepared.traffic.workload.measured;
        let datadir = dir.join("data");
        let mut command = Command::new(&program.path);
        command.args(["dev", "--block-time", &UNREACHED_BLOCK_TIME_SECONDS.to_string()]);
        command.arg("--genesis").arg(self.lane_genesis_path()).arg("--datadir").arg(&datadir);
        command.env("BLOCKRAFT_CORES", CORE_COUNT.to_string());
        let node = self.launch_node(command, &dir.join("data.log")).await?;
        let endpoint = node.client.endpoint();
        let pid = node.process.pid();

        let threads_before = ProcessThreads::read(pid)?;
        mine_in_turns(endpoint, txs).await?;
        let datadirs = if prepared.fills_segment { vec![datadir.clone()] } else { Vec::new() };
        sealing::DeferredWorkMeter::start(&[pid])?.finish(endpoint, &datadirs).await?;
        let threads = ProcessThreads::read(pid)?.since(&threads_before);
        let metrics = fetch_metrics(endpoint).await?;
        node.stop()?;

        Ok(NodeUsage {
            tx_count: txs.len(),
            stage_seconds: metrics.values_by_label(STAGE_SECONDS_METRIC, "stage"),
            pool_lock_seconds: metrics
                .values_by_label(SERIAL_SECONDS_METRIC, "stage")
                .values()
                .sum(),
            threads,
            segment_bytes: sealing::segment_bytes(&datadir),
            sealed_share: sealing::sealed_share(&datadir)?,
        })
    }

    /// Returns the time per transaction for which a follower applies entries, in microseconds and
    /// without the state root's threads. It is the only follower, and neither executes nor recovers
    /// senders, so that few threads compete with it.
    async fn follower_apply_us(
        &self,
        program: &BenchmarkedProgram,
        dir: &Path,
    ) -> anyhow::Result<f64> {
        let txs = &self.prepared_lane_workload().traffic.workload.measured;
        let txs = &txs[..txs.len().min(FOLLOWER_BLOCK_COUNT * TXS_PER_BLOCK)];
        let mut cluster = LocalCluster::start(&LocalClusterConfig {
            binary: &program.path,
            genesis: &self.lane_genesis_path(),
            dir,
            voter_count: 2,
            first_rpc_port: self.args.port,
            first_raft_proxy_port: None,
            member_envs: vec![vec![("BLOCKRAFT_CORES", CORE_COUNT.to_string().into())]; 2],
            extra_settings: &format!(
                "block-time = {UNREACHED_BLOCK_TIME_SECONDS:?}\ndistribution = \"off\"\n\
                 recover-at = \"gateway\"\n"
            ),
            cgroup_files: Vec::new(),
        })
        .await?;
        let (leader_id, _) = cluster.wait_for_leader(CLUSTER_SETTLE_TIMEOUT).await?;
        let mut endpoints = cluster.endpoints();
        let leader = endpoints.swap_remove(leader_id as usize - 1);
        let mut pids = cluster.pids();
        pids.swap_remove(leader_id as usize - 1);

        let threads_before = ProcessThreads::read(pids[0])?;
        mine_in_turns(&leader, txs).await?;
        let head = cluster.highest_head_number().await;
        verify_chain_agreement(&mut cluster, head).await?;

        let metrics = fetch_metrics(&endpoints[0]).await?;
        let stages = metrics.values_by_label(STAGE_SECONDS_METRIC, "stage");
        let threads = ProcessThreads::read(pids[0])?.since(&threads_before);
        let parallel_seconds = mean_cpu_seconds(&threads_named(&threads, "compute-")?);
        let serial_seconds = (seconds_of_stage(&stages, "apply")? - parallel_seconds).max(0.0);
        Ok(serial_seconds * 1e6 / txs.len() as f64)
    }

    fn prepared_lane_workload(&self) -> &PreparedWorkload {
        &self.lane_workload.as_ref().expect("the workload is prepared before the repetitions").1
    }

    fn lane_genesis_path(&self) -> PathBuf {
        self.scenario.dir.join("lane-genesis.json")
    }
}

impl NodeUsage {
    /// Returns the lanes of a single node, in microseconds per transaction.
    fn lanes_us(&self) -> anyhow::Result<BTreeMap<SerialLane, f64>> {
        let persister_ns: u64 =
            threads_named(&self.threads, "persister")?.iter().map(|t| t.cpu_ns).sum();
        let mut lanes = BTreeMap::from([
            (SerialLane::Builder, self.builder_stages_us()?.values().sum()),
            (SerialLane::Persister, self.us_per_tx(persister_ns as f64 / 1e9)),
            (SerialLane::PoolLock, self.us_per_tx(self.pool_lock_seconds)),
        ]);
        if let Some(sealer) = self.sealer_thread() {
            let us = self.us_per_tx(sealer.cpu_ns as f64 / 1e9) / self.sealed_share;
            lanes.insert(SerialLane::Sealer, us);
        }
        Ok(lanes)
    }

    /// Returns the builder's stages, in microseconds per transaction. Execution and the state root
    /// count without the mean CPU time of the block threads, which more threads would divide.
    fn builder_stages_us(&self) -> anyhow::Result<BTreeMap<String, f64>> {
        let seconds = |stage| seconds_of_stage(&self.stage_seconds, stage);
        let parallel_seconds = mean_cpu_seconds(&threads_named(&self.threads, "block-")?);

        let serial_seconds = (seconds("execute")? + seconds("root")? - parallel_seconds).max(0.0);
        let mut stages =
            BTreeMap::from([("execute and root".to_owned(), self.us_per_tx(serial_seconds))]);
        for stage in ["cut", "encode", "propose"] {
            stages.insert(stage.to_owned(), self.us_per_tx(seconds(stage)?));
        }
        Ok(stages)
    }

    /// Returns the thread that has sealed the segments. It has no name of its own, but it alone
    /// writes them and reads them back.
    fn sealer_thread(&self) -> Option<&ThreadUsage> {
        let bytes = |thread: &&ThreadUsage| thread.read_bytes.min(thread.written_bytes);
        let thread = self.threads.iter().max_by_key(bytes)?;
        (self.segment_bytes > 0 && bytes(&thread) >= self.segment_bytes / 2).then_some(thread)
    }

    fn us_per_tx(&self, seconds: f64) -> f64 {
        seconds * 1e6 / self.tx_count as f64
    }
}

fn threads_named<'a>(
    threads: &'a [ThreadUsage],
    prefix: &str,
) -> anyhow::Result<Vec<&'a ThreadUsage>> {
    let threads: Vec<_> = threads.iter().filter(|thread| thread.name.starts_with(prefix)).collect();
    ensure!(
        !threads.is_empty(),
        "the node has no thread whose name begins with `{prefix}`: select other rows with --only"
    );
    Ok(threads)
}

fn mean_cpu_seconds(threads: &[&ThreadUsage]) -> f64 {
    let cpu_ns: u64 = threads.iter().map(|thread| thread.cpu_ns).sum();
    cpu_ns as f64 / 1e9 / threads.len() as f64
}

fn seconds_of_stage(stages: &BTreeMap<String, f64>, stage: &str) -> anyhow::Result<f64> {
    stages.get(stage).copied().with_context(|| {
        format!("the node has no stage `{stage}` in {STAGE_SECONDS_METRIC}: select other rows with --only")
    })
}

/// Sends the transactions of one block at a time, and mines it. Fails unless each is included once.
async fn mine_in_turns(endpoint: &HttpEndpoint, txs: &[SignedTx]) -> anyhow::Result<()> {
    let options = SendWorkloadOptions {
        connections: BATCHED_SENDING.connections,
        batch: BATCHED_SENDING.batch,
        tps: None,
        timeout: 120,
        sample: Some(SAMPLED_RECEIPT_COUNT),
        poll_ms: 50,
    };
    for block in txs.chunks(TXS_PER_BLOCK) {
        let workload = SignedWorkload { setup: Vec::new(), measured: block.to_vec() };
        let report = tokio::select! {
            report = send_workload(workload, std::slice::from_ref(endpoint), &options, &[]) => report?,
            error = mine_when_pool_has(endpoint, block.len() as u64) => return Err(error),
        };
        ensure!(
            report.all_succeeded_once(),
            "some transactions of the load test did not succeed:\n{report}"
        );
        tokio::time::sleep(PERSIST_PAUSE).await;
    }
    Ok(())
}

/// Waits for `tx_count` pending transactions, and mines until none is left. Returns only an error.
async fn mine_when_pool_has(endpoint: &HttpEndpoint, tx_count: u64) -> anyhow::Error {
    let mut client = JsonRpcClient::new(endpoint.clone());
    let mine = async {
        while pending_tx_count(&mut client).await? < tx_count {
            tokio::time::sleep(POOL_POLL_INTERVAL).await;
        }
        while pending_tx_count(&mut client).await? > 0 {
            client.call::<Value>("evm_mine", json!([])).await?;
        }
        anyhow::Ok(())
    };
    match mine.await {
        Ok(()) => std::future::pending().await,
        Err(error) => error,
    }
}

async fn pending_tx_count(client: &mut JsonRpcClient) -> anyhow::Result<u64> {
    let status: Value = client.call("blockraft_status", json!([])).await?;
    status["poolPending"].as_u64().context("the node's status has no `poolPending`")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the usage of a million transactions, so that seconds are microseconds for each.
    fn usage() -> NodeUsage {
        let thread = |name: &str, seconds: u64, read_bytes, written_bytes| ThreadUsage {
            name: name.to_owned(),
            cpu_ns: seconds * 1_000_000_000,
            read_bytes,
            written_bytes,
        };
        let stages =
            [("cut", 2.0), ("execute", 40.0), ("root", 5.0), ("encode", 4.0), ("propose", 1.0)];
        NodeUsage {
            tx_count: 1_000_000,
            stage_seconds: stages.map(|(stage, seconds)| (stage.to_owned(), seconds)).into(),
            pool_lock_seconds: 6.0,
            threads: vec![
                thread("block-0", 40, 0, 0),
                thread("block-1", 30, 0, 0),
                thread("persister", 1, 0, 0),
                thread("persister-0", 13, 0, 9_000),
                thread("blockraft", 50, 10, 9_000),
                thread("blockraft", 6, 1_100, 1_100),
            ],
            segment_bytes: 1_000,
            sealed_share: 0.5,
        }
    }

    #[test]
    fn lanes_come_from_stages_and_threads() {
        let expected = [
            (SerialLane::Builder, 17.0),
            (SerialLane::Persister, 14.0),
            (SerialLane::Sealer, 12.0),
            (SerialLane::PoolLock, 6.0),
        ];
        assert_eq!(usage().lanes_us().unwrap(), expected.into());
    }

    #[test]
    fn sealer_is_absent_unless_a_thread_has_written_and_read_the_segments() {
        for segment_bytes in [0, 5_000] {
            let lanes = NodeUsage { segment_bytes, ..usage() }.lanes_us().unwrap();
            assert!(!lanes.contains_key(&SerialLane::Sealer), "{lanes:?}");
        }
    }

    #[test]
    fn missing_stage_or_thread_is_an_error_and_not_a_time_of_zero() {
        assert!(NodeUsage { stage_seconds: BTreeMap::new(), ..usage() }.lanes_us().is_err());
        assert!(NodeUsage { threads: Vec::new(), ..usage() }.lanes_us().is_err());
    }
}
