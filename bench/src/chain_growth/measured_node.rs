//! Runs one node on a pre-filled data directory and measures it.

use crate::page_cache::list_files_recursively;
use anyhow::{Context, ensure};
use blockraft_harness::{
    cluster_harness::cgroup::Cgroup,
    local_cluster::command_in_cgroups,
    node_launcher::{LaunchedProgram, NodeLauncher, ReadinessProbe},
    stats::median,
    workload_file::{SignedTx, SignedWorkload},
    workload_sender::{self, SendWorkloadOptions},
};
use procfs_core::{
    FromRead,
    process::{Io, Status},
};
use serde_json::Value;
use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};

/// The probe that detects that the measured node has started. It polls often, because the startup
/// time is measured, and for long, because a first start builds the trie of a large state.
const STARTUP_PROBE: ReadinessProbe = ReadinessProbe {
    method: "eth_blockNumber",
    interval: Duration::from_millis(2),
    timeout: Duration::from_secs(1800),
};
/// Delay after a load, during which the node persists its last blocks.
const PERSIST_DELAY: Duration = Duration::from_millis(1500);

/// The settings with which the measured node is started.
#[derive(Clone, Debug)]
pub(super) struct MeasuredNodeConfig {
    pub(super) binary: PathBuf,
    pub(super) datadir: PathBuf,
    pub(super) port: u16,
    /// The value of `--trie-memory`, in MiB.
    pub(super) trie_memory_mib: Option<u32>,
    /// The value of `--memory`, in MiB.
    pub(super) memory_mib: Option<u32>,
    /// The control group that the node starts in.
    pub(super) cgroup: Option<Cgroup>,
}

/// Throughput, CPU time and disk writes of a node while it processes a transaction load.
#[derive(Clone, Copy, Debug)]
pub(super) struct TransactionLoadCost {
    pub(super) txs_per_second: f64,
    pub(super) cpu_us_per_tx: f64,
    pub(super) written_bytes_per_tx: f64,
}

/// Returns the median of each figure.
pub(super) fn median_cost(costs: &[TransactionLoadCost]) -> TransactionLoadCost {
    TransactionLoadCost {
        txs_per_second: median(costs.iter().map(|cost| cost.txs_per_second)),
        cpu_us_per_tx: median(costs.iter().map(|cost| cost.cpu_us_per_tx)),
        written_bytes_per_tx: median(costs.iter().map(|cost| cost.written_bytes_per_tx)),
    }
}

impl MeasuredNodeConfig {
    pub(super) async fn start(&self) -> anyhow::Result<LaunchedProgram> {
        let cgroup_file = self.cgroup.as_ref().map(Cgroup::procs_file);
        let mut command = command_in_cgroups(cgroup_file.as_slice(), &self.binary);
        if let Some(mib) = self.trie_memory_mib {
            command.env("BLOCKRAFT_TRIE_MEMORY", mib.to_string());
        }
        if let Some(mib) = self.memory_mib {
            command.env("BLOCKRAFT_MEMORY", mib.to_string());
        }
        let launcher = NodeLauncher::single_member(command, &self.datadir, self.port);
        launcher.with_probe(STARTUP_PROBE).launch(&self.datadir.with_extension("log")).await
    }

    /// Updates the running node's incremental backup, and returns the size of the new files in
    /// bytes.
    pub(super) fn save_incremental_backup(&self) -> anyhow::Result<u64> {
        let folder = self.datadir.with_extension("backup");
        let before = list_file_sizes(&folder).unwrap_or_default();
        let mut save = Command::new(&self.binary);
        save.args(["snapshot", "save", "--incremental"]).arg(&folder);
        let output = save.arg("--datadir").arg(&self.datadir).output()?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        Ok(list_file_sizes(&folder)?.difference(&before).map(|(_, bytes)| bytes).sum())
    }
}

/// Sends transactions in batches and waits until they are on the node's disk.
pub(super) async fn measure_load(
    node: &mut LaunchedProgram,
    transactions: Vec<SignedTx>,
) -> anyhow::Result<TransactionLoadCost> {
    let pid = node.process.pid();
    let count = transactions.len() as f64;
    let resource_usage = || {
        anyhow::Ok((
            blockraft_harness::cpu_time::process_cpu_ms(pid)?,
            Io::from_file(format!("/proc/{pid}/io"))?.wchar,
        ))
    };
    let options = SendWorkloadOptions {
        connections: 20,
        batch: 100,
        tps: None,
        timeout: 1800,
        sample: Some(10),
        poll_ms: 20,
    };
    let endpoints = [node.client.endpoint().clone()];
    let before = resource_usage()?;
    let report = workload_sender::send_workload(
        SignedWorkload::new(transactions)?,
        &endpoints,
        &options,
        &[],
    )
    .await?;
    ensure!(
        report.all_succeeded_once(),
        "some transactions of the load test did not succeed:\n{report}"
    );
    tokio::time::sleep(PERSIST_DELAY).await;
    let after = resource_usage()?;
    Ok(TransactionLoadCost {
        txs_per_second: report.included_per_s,
        cpu_us_per_tx: (after.0 - before.0) as f64 * 1e3 / count,
        written_bytes_per_tx: (after.1 - before.1) as f64 / count,
    })
}

/// Returns the median latency of RPC calls, in milliseconds. `is_expected` checks each result.
pub(super) async fn median_call_ms(
    node: &mut LaunchedProgram,
    method: &str,
    calls: impl IntoIterator<Item = Value>,
    is_expected: impl Fn(&Value) -> bool,
) -> anyhow::Result<f64> {
    let mut times = Vec::new();
    for params in calls {
        let started_at = Instant::now();
        let result: Value = node.client.call(method, params).await?;
        times.push(started_at.elapsed().as_secs_f64() * 1e3);
        ensure!(is_expected(&result), "{method} returned an unexpected result: {result}");
    }
    Ok(median(times))
}

/// Returns a node's resident memory without memory-mapped files, in MiB.
pub(super) fn memory_mib(node: &LaunchedProgram) -> anyhow::Result<f64> {
    let status = Status::from_file(format!("/proc/{}/status", node.process.pid()))?;
    Ok(status.rssanon.context("the kernel does not report RssAnon")? as f64 / 1024.0)
}

/// Returns the files in a folder and below it, with their sizes.
fn list_file_sizes(folder: &Path) -> anyhow::Result<BTreeSet<(PathBuf, u64)>> {
    let mut all = BTreeSet::new();
    for path in list_files_recursively(folder)? {
        let bytes = path.metadata()?.len();
        all.insert((path, bytes));
    }
    Ok(all)
}
