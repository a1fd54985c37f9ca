//! `blockraft-bench large-state`: measures calls on an aged state that is larger than the memory of
//! the node's control group.

mod report;
mod usage;

use super::measured_node::{MeasuredNodeConfig, memory_mib};
use crate::page_cache;
use alloy_primitives::U64;
use alloy_signer_local::PrivateKeySigner;
use anyhow::ensure;
use blockraft_harness::{
    child_process::{
        blockraft_binary, check_baseline_binary, create_scratch_dir, ensure_port_free,
    },
    cluster_harness::cgroup::CgroupTree,
    funded_accounts::{self, DEV_ACCOUNT_COUNT},
    genesis::{self},
    local_cluster,
    node_launcher::{LaunchedProgram, RAFT_PORT_OFFSET},
    slot_counter::SlotCounters,
    stdout::BenchOutputFormat,
    workload_file::SignedWorkload,
    workload_sender::{SendWorkloadOptions, report::SendWorkloadReport, send_workload_then},
};
use clap::Args;
use report::{LargeStateReport, ProgramFigures};
use serde_json::json;
use std::{
    fs,
    path::{Path, PathBuf},
};
use usage::ResourceUsage;

/// The slots that a measured call updates, as a token transfer between old holders does.
const SLOTS_PER_CALL: u64 = 2;
/// The slots that a call updates while the state is aged. With more new ones, its fee would exceed
/// the node's cap.
const SLOTS_PER_AGING_CALL: u64 = 400;
/// The limit of the trie while the state is aged, in MiB. With the default, aging takes longer.
const AGING_TRIE_MEMORY_MIB: u32 = 3_072;
/// The number of calls after a cold start that are not measured.
const WARM_UP_CALL_COUNT: u64 = 60_000;

/// `blockraft-bench large-state`
#[derive(Debug, Args)]
pub(crate) struct LargeStateBenchArgs {
    /// Number of storage slots in the genesis.
    #[arg(long, default_value_t = 16_000_000)]
    slots: u64,
    /// Number of contracts among which the slots are divided.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..))]
    contracts: u64,
    /// Percentage of the calls' slots that are not in the genesis.
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u64).range(..100))]
    new_slots: u64,
    /// Memory of the node's control group, with its page cache, in MiB.
    #[arg(long, default_value_t = 1_024)]
    memory: u32,
    /// Number of slot updates before the measurement [default: the number of slots].
    #[arg(long)]
    age: Option<u64>,
    /// Number of measured calls. The default covers two rounds of the sweep.
    #[arg(long, default_value_t = 2_000_000, value_parser = clap::value_parser!(u64).range(1..))]
    calls: u64,
    /// Number of measured calls of the baseline [default: the same].
    #[arg(long, requires = "baseline", value_parser = clap::value_parser!(u64).range(1..))]
    baseline_calls: Option<u64>,
    /// Calls that are offered each second.
    #[arg(long, default_value_t = 4_000.0)]
    tps: f64,
    /// Path of another `blockraft` program, which is measured on a state of its own.
    #[arg(long)]
    baseline: Option<PathBuf>,
    /// Folder that keeps the aged states for further runs [default: a temporary one].
    #[arg(long)]
    dir: Option<PathBuf>,
    /// RPC port of the node. Its Raft port is this port plus 100.
    #[arg(long, default_value_t = 19_300)]
    port: u16,
    /// Path of the `blockraft` program. By default, it is in the same folder as this program.
    #[arg(long)]
    bin: Option<PathBuf>,
}

struct LargeStateBenchmark<'a> {
    args: &'a LargeStateBenchArgs,
    format: BenchOutputFormat,
    dir: PathBuf,
    counters: SlotCounters,
    signers: Vec<PrivateKeySigner>,
    cgroups: CgroupTree,
}

/// Runs the benchmark and prints its report.
pub(crate) async fn run(
    args: &LargeStateBenchArgs,
    format: BenchOutputFormat,
) -> anyhow::Result<()> {
    ensure!(args.slots >= args.contracts, "--slots must be at least --contracts");
    ensure_port_free(args.port)?;
    ensure_port_free(args.port.saturating_add(RAFT_PORT_OFFSET))?;
    let binary = blockraft_binary(args.bin.as_deref())?;
    args.baseline.as_deref().map(check_baseline_binary).transpose()?;
    let cgroups = CgroupTree::with_controller("memory", "run this command with sudo")?;
    let dir = args.dir.clone().map_or_else(|| create_scratch_dir("large-state"), Ok)?;
    fs::create_dir_all(&dir)?;
    ensure!(
        page_cache::can_evict_page_cache(&dir)?,
        "this benchmark needs Linux, and a --dir or TMPDIR on a disk"
    );

    let counters = SlotCounters {
        contract_count: args.contracts,
        slots_per_contract: args.slots / args.contracts,
        new_slot_percent: args.new_slots,
    };
    let signers = funded_accounts::workload_senders(DEV_ACCOUNT_COUNT);
    let mut bench = LargeStateBenchmark { args, format, dir, counters, signers, cgroups };
    let program = bench.measure("program", &binary, args.calls).await?;
    let mut report = LargeStateReport { program, baseline: None };
    if let Some(baseline) = &args.baseline {
        let calls = args.baseline_calls.unwrap_or(args.calls);
        report.baseline = Some(bench.measure("baseline", baseline, calls).await?);
    }
    if args.dir.is_none() {
        fs::remove_dir_all(&bench.dir)?;
    }
    format.print_result(&report);
    Ok(())
}

impl LargeStateBenchmark<'_> {
    async fn measure(
        &mut self,
        name: &str,
        binary: &Path,
        calls: u64,
    ) -> anyhow::Result<ProgramFigures> {
        let LargeStateBenchArgs { slots, contracts, memory, port, tps, .. } = *self.args;
        let mut config = MeasuredNodeConfig {
            binary: binary.to_owned(),
            datadir: self.dir.join(format!("{name}-{slots}-{contracts}")),
            port,
            trie_memory_mib: None,
            memory_mib: Some(memory),
            cgroup: None,
        };
        if !config.datadir.exists() {
            self.create_aged_state(name, &config).await?;
        }

        self.format.print_progress(format_args!("{name}: sending {calls} calls, {tps} a second"));
        let cgroup = self.cgroups.create_child(name)?;
        cgroup.set_memory_limit(memory.into())?;
        config.cgroup = Some(cgroup);
        // Pages that another group has read would not count against the limit.
        page_cache::evict_folder(&config.datadir)?;
        let mut node = config.start().await?;
        let start_after_stop = node.startup_time;
        let mut warm_up = self.sign(&mut node, WARM_UP_CALL_COUNT + calls, SLOTS_PER_CALL).await?;
        let measured = warm_up.measured.split_off(WARM_UP_CALL_COUNT as usize);
        let measured = SignedWorkload { measured, ..SignedWorkload::default() };

        let (_, before) = send(&node, warm_up, Some(tps), &config.datadir).await?;
        let (sent, after) = send(&node, measured, Some(tps), &config.datadir).await?;
        let memory_mib = memory_mib(&node)?;
        node.process.kill()?;
        let node = config.start().await?;
        let start_after_kill = node.startup_time;
        node.stop()?;

        let files = page_cache::list_files_recursively(&config.datadir)?;
        let state_files = files.iter().filter(|path| {
            let folder = path.parent().and_then(Path::file_name).unwrap_or_default();
            folder.as_encoded_bytes().starts_with(b"state-")
        });
        let state_bytes = state_files.map(|path| path.metadata().map(|file| file.len()));
        Ok(ProgramFigures {
            calls_per_second: sent.included_per_s,
            per_call: after.per_call_since(&before, calls),
            longest_pause_s: sent.blocks.interval.max_ms / 1e3,
            memory_mib,
            start_after_stop_s: start_after_stop.as_secs_f64(),
            start_after_kill_s: start_after_kill.as_secs_f64(),
            state_mib: (state_bytes.sum::<Result<u64, _>>()? >> 20) as f64,
        })
    }

    /// Creates the data directory, and updates its slots without a limit on the page cache. It gets
    /// its name only when it is complete.
    async fn create_aged_state(
        &self,
        name: &str,
        target: &MeasuredNodeConfig,
    ) -> anyhow::Result<()> {
        let LargeStateBenchArgs { slots, age, .. } = *self.args;
        let config = MeasuredNodeConfig {
            datadir: target.datadir.with_extension("aging"),
            trie_memory_mib: Some(AGING_TRIE_MEMORY_MIB),
            ..target.clone()
        };
        if config.datadir.exists() {
            fs::remove_dir_all(&config.datadir)?;
        }

        self.format.print_progress(format_args!("{name}: creating {slots} slots"));
        let [.., (_, text)] = genesis::genesis_files();
        let mut rules = genesis::genesis_without_blobs(&text);
        rules["config"]["blockraft"]["blockTimeMs"] = json!(250);
        let path = config.datadir.with_extension("json");
        self.counters.write_genesis(rules, &path)?;
        local_cluster::init_datadir(&config.binary, &path, &config.datadir, 1)?;
        fs::remove_file(path)?;

        let updates = age.unwrap_or(slots);
        self.format.print_progress(format_args!("{name}: aging them by {updates} updates"));
        let mut node = config.start().await?;
        if updates > 0 {
            let calls = updates.div_ceil(SLOTS_PER_AGING_CALL);
            let workload = self.sign(&mut node, calls, SLOTS_PER_AGING_CALL).await?;
            send(&node, workload, None, &config.datadir).await?;
        }
        node.stop()?;
        Ok(fs::rename(&config.datadir, &target.datadir)?)
    }

    /// Signs the next `count` calls of the node's chain.
    async fn sign(
        &self,
        node: &mut LaunchedProgram,
        count: u64,
        slot_count: u64,
    ) -> anyhow::Result<SignedWorkload> {
        node.wait_for_leader().await?;
        let params = self.signers.iter().map(|signer| json!([signer.address(), "pending"]));
        let nonces: Vec<U64> =
            node.client.call_batch("eth_getTransactionCount", params.collect()).await?;
        let nonces: Vec<u64> = nonces.iter().map(U64::to).collect();
        self.counters.sign_calls(&self.signers, &nonces, count, slot_count)
    }
}

/// Sends calls, and returns the report with the node's usage at their last block.
async fn send(
    node: &LaunchedProgram,
    workload: SignedWorkload,
    tps: Option<f64>,
    datadir: &Path,
) -> anyhow::Result<(SendWorkloadReport, ResourceUsage)> {
    let options = SendWorkloadOptions {
        connections: 2,
        batch: 500,
        tps,
        timeout: 7_200,
        sample: Some(10),
        poll_ms: 50,
    };
    let pid = node.process.pid();
    let usage = async { ResourceUsage::read(pid, datadir) };
    let (report, usage) =
        send_workload_then(workload, &node.endpoints, &options, &[], usage).await?;
    ensure!(report.all_succeeded_once(), "some calls did not succeed:\n{report}");
    Ok((report, usage))
}
