//! `blockraft-bench straggler`: block times while one member is slow, and while it is stopped.

mod report;

use crate::{
    generate::{GenArgs, Kind, generate},
    http::Endpoint,
    output::Format,
    scenario::{
        QuotaArgs, Quotas, SETTLED_WITHIN, Scenario, TestCluster, check_agreement, metrics,
    },
    send::{SendOptions, drive},
    workload::Workload,
};
use anyhow::{Context, ensure};
use clap::Args;
use report::{Phase, PhaseReport, Straggler, Units};

/// Seconds by which a phase may exceed its planned duration before it times out.
const EXTRA_TIME_S: u64 = 60;

/// Measures how long blocks take while one member is slow, and while it is stopped.
#[derive(Args, Clone, Debug)]
pub(crate) struct StragglerArgs {
    /// Members.
    #[arg(long, default_value_t = 3)]
    nodes: u16,
    /// Kind of transactions to send.
    #[arg(long, value_enum, default_value_t = Kind::Heavy)]
    workload: Kind,
    /// Transactions a second, to the members that stay as they are.
    #[arg(long, default_value_t = 350.0)]
    tps: f64,
    /// Seconds of each phase.
    #[arg(long, default_value_t = 40)]
    seconds: u64,
    /// Repetitions of all phases.
    #[arg(long, default_value_t = 1)]
    repeats: u32,
    /// Senders.
    #[arg(long, default_value_t = 400)]
    accounts: usize,
    /// Percent of a core that each node has.
    #[arg(long, default_value_t = 20)]
    quota: u64,
    /// How many times slower the slow member is.
    #[arg(long, default_value_t = 20)]
    slower: u64,
    #[command(flatten)]
    quotas: QuotaArgs,
}

/// Runs the command. Returns false if something was lost or a block took too long.
pub(crate) async fn run(args: &StragglerArgs, format: Format) -> anyhow::Result<bool> {
    ensure!(
        args.nodes >= 3,
        "--nodes must be at least 3, so that a majority remains when one member is stopped"
    );
    ensure!(
        args.slower >= 1 && args.slower <= args.quota,
        "--slower must be between 1 and --quota, so that the slow member keeps at least 1 % of a core"
    );
    let scenario = Scenario::new("straggler", &args.quotas, format)?;
    scenario.run(measure(args, &scenario)).await
}

async fn measure(args: &StragglerArgs, scenario: &Scenario) -> anyhow::Result<Straggler> {
    let mut quotas = Quotas::new(&args.quotas)?;
    let dir = scenario.dir.clone();
    let cores = 1;
    let mut nodes =
        TestCluster::start(&args.quotas, Some(&mut quotas), dir, args.nodes, cores).await?;
    let (leader, _) = nodes.cluster.wait_for_leader(SETTLED_WITHIN).await?;
    let straggler = (1..=u64::from(args.nodes)).rev().find(|id| *id != leader);
    let straggler = straggler.context("the cluster has no follower to slow down")?;
    nodes.limit(Some(args.quota))?;
    quotas.begin_load()?;
    let mut bench = Bench { args, nodes, leader, straggler };
    let mut reports = Vec::new();
    for (phase, workload) in phases(args)? {
        let report = bench.run_phase(phase, workload).await;
        let report = report.with_context(|| format!("{phase:?}"))?;
        scenario.format.note(format_args!("{report}"));
        reports.push(report);
    }
    let mut nodes = bench.nodes;
    quotas.end_load()?;
    nodes.limit(None)?;
    let head = nodes.cluster.highest_head().await;
    check_agreement(&mut nodes.cluster, head).await?;
    nodes.stop_and_replay(straggler, Some(&mut quotas))?;
    Ok(Straggler::of(reports))
}

/// Returns the benchmark's phases in order, each with its transactions.
fn phases(args: &StragglerArgs) -> anyhow::Result<Vec<(Phase, Workload)>> {
    let mut order = vec![Phase::WarmUp];
    for _ in 0..args.repeats {
        order.extend([Phase::Healthy, Phase::Slow, Phase::Healthy, Phase::Stopped]);
    }
    // Use whole rounds of senders, so that each sender's nonces continue in the next phase.
    let rounds = (args.tps * args.seconds as f64 / args.accounts as f64).ceil() as usize;
    let txs_per_phase = rounds.max(1) * args.accounts;
    let all = generate(&GenArgs {
        count: (txs_per_phase * order.len()) as u64,
        accounts: args.accounts,
        ..GenArgs::of(args.workload)
    })?;
    let Workload { mut setup, measured } = all;
    let parts = measured.chunks(txs_per_phase).map(<[_]>::to_vec);
    let parts = parts.map(|measured| Workload { setup: std::mem::take(&mut setup), measured });
    Ok(order.into_iter().zip(parts).collect())
}

/// The cluster of the straggler benchmark, with the ids of its leader and of the impaired member.
struct Bench<'a> {
    args: &'a StragglerArgs,
    nodes: TestCluster,
    leader: u64,
    straggler: u64,
}

impl Bench<'_> {
    async fn run_phase(&mut self, phase: Phase, workload: Workload) -> anyhow::Result<PhaseReport> {
        let endpoints = self.nodes.cluster.endpoints();
        let healthy_endpoints = (1..).zip(&endpoints).filter(|(id, _)| *id != self.straggler);
        let healthy_endpoints: Vec<Endpoint> =
            healthy_endpoints.map(|(_, endpoint)| endpoint.clone()).collect();
        let options = SendOptions {
            connections: 8 * healthy_endpoints.len(),
            batch: 10,
            tps: Some(self.args.tps),
            timeout: self.args.seconds + EXTRA_TIME_S,
            sample: None,
            poll_ms: 10,
        };
        let leader = &endpoints[self.leader as usize - 1];
        let before = Units::of(&metrics::read(leader).await?);
        self.impair(phase)?;
        let sent = drive(workload, &healthy_endpoints, &options, &[]).await;
        self.repair(phase)?;
        let sent = sent?;
        let (current_leader, _) = self.nodes.cluster.wait_for_leader(SETTLED_WITHIN).await?;
        ensure!(
            current_leader == self.leader,
            "the leader changed during the measurement: node {current_leader} replaced node {}",
            self.leader
        );
        let units = Units::of(&metrics::read(leader).await?).since(&before);
        let head = self.nodes.cluster.highest_head().await;
        self.nodes.cluster.wait_for_member(self.straggler, head, SETTLED_WITHIN).await?;
        Ok(PhaseReport::of(phase, &sent, units))
    }

    fn impair(&self, phase: Phase) -> anyhow::Result<()> {
        match phase {
            Phase::WarmUp | Phase::Healthy => Ok(()),
            Phase::Slow => self.limit(self.args.quota / self.args.slower),
            Phase::Stopped => self.nodes.cluster.signal_member(self.straggler, "STOP"),
        }
    }

    fn repair(&self, phase: Phase) -> anyhow::Result<()> {
        match phase {
            Phase::WarmUp | Phase::Healthy => Ok(()),
            Phase::Slow => self.limit(self.args.quota),
            Phase::Stopped => self.nodes.cluster.signal_member(self.straggler, "CONT"),
        }
    }

    fn limit(&self, percent: u64) -> anyhow::Result<()> {
        self.nodes.groups[self.straggler as usize - 1].limit(Some(percent))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        args: StragglerArgs,
    }

    #[test]
    fn slow_node_benchmark_generates_one_valid_transaction_sequence_across_its_phases() {
        let line = ["straggler", "--tps", "10", "--seconds", "1", "--accounts", "4"];
        let phases = phases(&Line::parse_from(line).args).unwrap();
        let order: Vec<Phase> = phases.iter().map(|(phase, _)| *phase).collect();
        let healthy = Phase::Healthy;
        assert_eq!(order, [Phase::WarmUp, healthy, Phase::Slow, healthy, Phase::Stopped]);
        assert!(!phases[0].1.setup.is_empty() && phases[1].1.setup.is_empty());
        let lines = phases.iter().flat_map(|(_, workload)| workload.lines().cloned()).collect();
        assert_eq!(Workload::new(lines).unwrap().measured.len(), 5 * 12);
    }
}
