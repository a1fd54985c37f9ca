//! `blockraft-bench straggler`: block times while one member is slow, and while it is stopped.

mod report;

use anyhow::{Context, ensure};
use blockraft_harness::{
    cluster_harness::{
        CLUSTER_SETTLE_TIMEOUT, CpuQuotaArgs, ScenarioCluster, ScenarioCpuQuotas, ScenarioRunner,
        metrics_scraper, verify_chain_agreement,
    },
    http_client::HttpEndpoint,
    stdout::BenchOutputFormat,
    workload_file::SignedWorkload,
    workload_generator::{GenerateWorkloadArgs, WorkloadKind, generate_workload},
    workload_sender::{SendWorkloadOptions, send_workload},
};
use clap::Args;
use report::{StragglerPhase, StragglerPhaseReport, StragglerReport, WorkUnitCounts};

/// Seconds by which a phase may exceed its planned duration before it times out.
const PHASE_GRACE_SECONDS: u64 = 60;

/// Measures how long blocks take while one member is slow, and while it is stopped.
#[derive(Args, Clone, Debug)]
pub(crate) struct StragglerBenchArgs {
    /// Number of cluster members.
    #[arg(long, default_value_t = 3)]
    nodes: u16,
    /// Kind of transactions to send.
    #[arg(long, value_enum, default_value_t = WorkloadKind::Heavy)]
    workload: WorkloadKind,
    /// Transactions per second. They are sent only to the members that are not slowed down.
    #[arg(long, default_value_t = 350.0)]
    tps: f64,
    /// Duration of each phase, in seconds.
    #[arg(long, default_value_t = 40)]
    seconds: u64,
    /// Number of repetitions of all phases.
    #[arg(long, default_value_t = 1)]
    repeats: u32,
    /// Number of senders.
    #[arg(long, default_value_t = 400)]
    accounts: usize,
    /// CPU quota of each node, in percent of a core.
    #[arg(long, default_value_t = 20)]
    quota: u64,
    /// Factor by which the slow member's CPU quota is reduced.
    #[arg(long, default_value_t = 20)]
    slower: u64,
    #[command(flatten)]
    quotas: CpuQuotaArgs,
}

/// Runs the benchmark with one slow or stopped member. Returns `false` if a transaction was lost or
/// a block took too long.
pub(crate) async fn run(
    args: &StragglerBenchArgs,
    format: BenchOutputFormat,
) -> anyhow::Result<bool> {
    ensure!(
        args.nodes >= 3,
        "--nodes must be at least 3, so that a majority remains when one member is stopped"
    );
    ensure!(
        args.slower >= 1 && args.slower <= args.quota,
        "--slower must be between 1 and --quota, so that the slow member keeps at least 1 % of a core"
    );
    let scenario = ScenarioRunner::new("straggler", &args.quotas, format)?;
    scenario.run(measure_straggler(args, &scenario)).await
}

async fn measure_straggler(
    args: &StragglerBenchArgs,
    scenario: &ScenarioRunner,
) -> anyhow::Result<StragglerReport> {
    let mut quotas = ScenarioCpuQuotas::new(&args.quotas)?;
    let dir = scenario.dir.clone();
    let cores = 1;
    let mut nodes =
        ScenarioCluster::start(&args.quotas, Some(&mut quotas), dir, args.nodes, cores).await?;
    let (leader, _) = nodes.cluster.wait_for_leader(CLUSTER_SETTLE_TIMEOUT).await?;
    let straggler = (1..=u64::from(args.nodes)).rev().find(|id| *id != leader);
    let straggler = straggler.context("the cluster has no follower to slow down")?;
    nodes.set_cpu_quota(Some(args.quota))?;
    quotas.enter_load_generator_cgroup()?;
    let mut bench = StragglerBenchmark { args, nodes, leader, straggler };
    let mut reports = Vec::new();
    for (phase, workload) in phase_workloads(args)? {
        let report = bench.run_phase(phase, workload).await;
        let report = report.with_context(|| format!("cannot measure the phase {phase:?}"))?;
        scenario.format.print_progress(format_args!("{report}"));
        reports.push(report);
    }
    let mut nodes = bench.nodes;
    quotas.leave_load_generator_cgroup()?;
    nodes.set_cpu_quota(None)?;
    let head = nodes.cluster.highest_head_number().await;
    verify_chain_agreement(&mut nodes.cluster, head).await?;
    nodes.stop_and_reexecute_chain(straggler, Some(&mut quotas))?;
    Ok(StragglerReport::from_phases(reports))
}

/// Returns the benchmark's phases in order, each with its transactions.
fn phase_workloads(
    args: &StragglerBenchArgs,
) -> anyhow::Result<Vec<(StragglerPhase, SignedWorkload)>> {
    let mut order = vec![StragglerPhase::WarmUp];
    for _ in 0..args.repeats {
        order.extend([
            StragglerPhase::Healthy,
            StragglerPhase::Slow,
            StragglerPhase::Healthy,
            StragglerPhase::Stopped,
        ]);
    }
    // Use whole rounds of senders, so that each sender's nonces continue in the next phase.
    let rounds = (args.tps * args.seconds as f64 / args.accounts as f64).ceil() as usize;
    let txs_per_phase = rounds.max(1) * args.accounts;
    let all = generate_workload(&GenerateWorkloadArgs {
        count: (txs_per_phase * order.len()) as u64,
        accounts: args.accounts,
        ..GenerateWorkloadArgs::with_defaults(args.workload)
    })?;
    let SignedWorkload { mut setup, measured } = all;
    let parts = measured.chunks(txs_per_phase).map(<[_]>::to_vec);
    let parts =
        parts.map(|measured| SignedWorkload { setup: std::mem::take(&mut setup), measured });
    Ok(order.into_iter().zip(parts).collect())
}

/// The cluster of the straggler benchmark, with the ids of its leader and of the impaired member.
struct StragglerBenchmark<'a> {
    args: &'a StragglerBenchArgs,
    nodes: ScenarioCluster,
    leader: u64,
    straggler: u64,
}

impl StragglerBenchmark<'_> {
    async fn run_phase(
        &mut self,
        phase: StragglerPhase,
        workload: SignedWorkload,
    ) -> anyhow::Result<StragglerPhaseReport> {
        let endpoints = self.nodes.cluster.endpoints();
        let healthy_endpoints = (1..).zip(&endpoints).filter(|(id, _)| *id != self.straggler);
        let healthy_endpoints: Vec<HttpEndpoint> =
            healthy_endpoints.map(|(_, endpoint)| endpoint.clone()).collect();
        let options = SendWorkloadOptions {
            connections: 8 * healthy_endpoints.len(),
            batch: 10,
            tps: Some(self.args.tps),
            timeout: self.args.seconds + PHASE_GRACE_SECONDS,
            sample: None,
            poll_ms: 10,
        };
        let leader = &endpoints[self.leader as usize - 1];
        let before = WorkUnitCounts::from_metrics(&metrics_scraper::fetch_metrics(leader).await?);
        self.impair_straggler(phase)?;
        let sent = send_workload(workload, &healthy_endpoints, &options, &[]).await;
        self.restore_straggler(phase)?;
        let sent = sent?;
        let (current_leader, _) =
            self.nodes.cluster.wait_for_leader(CLUSTER_SETTLE_TIMEOUT).await?;
        ensure!(
            current_leader == self.leader,
            "the leader changed during the measurement: node {current_leader} replaced node {}; run again, or raise --quota",
            self.leader
        );
        let units = WorkUnitCounts::from_metrics(&metrics_scraper::fetch_metrics(leader).await?)
            .since(&before);
        let head = self.nodes.cluster.highest_head_number().await;
        self.nodes
            .cluster
            .wait_for_member_height(self.straggler, head, CLUSTER_SETTLE_TIMEOUT)
            .await?;
        Ok(StragglerPhaseReport::new(phase, &sent, units))
    }

    fn impair_straggler(&self, phase: StragglerPhase) -> anyhow::Result<()> {
        match phase {
            StragglerPhase::WarmUp | StragglerPhase::Healthy => Ok(()),
            StragglerPhase::Slow => self.set_straggler_quota(self.args.quota / self.args.slower),
            StragglerPhase::Stopped => self.nodes.cluster.signal_member(self.straggler, "STOP"),
        }
    }

    fn restore_straggler(&self, phase: StragglerPhase) -> anyhow::Result<()> {
        match phase {
            StragglerPhase::WarmUp | StragglerPhase::Healthy => Ok(()),
            StragglerPhase::Slow => self.set_straggler_quota(self.args.quota),
            StragglerPhase::Stopped => self.nodes.cluster.signal_member(self.straggler, "CONT"),
        }
    }

    fn set_straggler_quota(&self, percent: u64) -> anyhow::Result<()> {
        self.nodes.cgroups[self.straggler as usize - 1].set_cpu_quota(Some(percent))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct StragglerTestCli {
        #[command(flatten)]
        args: StragglerBenchArgs,
    }

    #[test]
    fn slow_node_benchmark_generates_one_valid_transaction_sequence_across_its_phases() {
        let line = ["straggler", "--tps", "10", "--seconds", "1", "--accounts", "4"];
        let phases = phase_workloads(&StragglerTestCli::parse_from(line).args).unwrap();
        let order: Vec<StragglerPhase> = phases.iter().map(|(phase, _)| *phase).collect();
        let healthy = StragglerPhase::Healthy;
        assert_eq!(
            order,
            [
                StragglerPhase::WarmUp,
                healthy,
                StragglerPhase::Slow,
                healthy,
                StragglerPhase::Stopped
            ]
        );
        assert!(!phases[0].1.setup.is_empty() && phases[1].1.setup.is_empty());
        let lines =
            phases.iter().flat_map(|(_, workload)| workload.transactions().cloned()).collect();
        assert_eq!(SignedWorkload::new(lines).unwrap().measured.len(), 5 * 12);
    }
}
