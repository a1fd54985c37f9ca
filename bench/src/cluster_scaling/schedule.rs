//! The order of the runs. Runs that are compared form a group and follow each other directly, so
//! that they see nearly the same machine speed.

use super::workloads::ClusterScalingWorkload;
use std::fmt;

/// The configuration of one scaling run: a workload, a number of nodes, and each node's share of a
/// core.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ClusterScalingRunConfig {
    pub(super) kind: ClusterScalingWorkload,
    pub(super) nodes: u16,
    /// CPU quota of each node, in percent of a core; 0 means no quota.
    pub(super) quota: u64,
    /// Whether the cluster runs with `--distribution off`, so that the leader executes all
    /// transactions itself.
    pub(super) is_sharing_off: bool,
    /// Whether the nodes run the program of `--baseline`.
    pub(super) is_baseline_program: bool,
}

/// A run and its place in the schedule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ScheduledScalingRun {
    pub(super) config: ClusterScalingRunConfig,
    /// The number of the repetition, from 1.
    pub(super) repetition: u32,
    /// The number of the run's group in the whole schedule, from 1.
    pub(super) group: u32,
    /// Whether the other runs of the group are compared with this one.
    pub(super) is_baseline: bool,
}

/// The systems that the command line selects.
pub(super) struct ClusterScalingPlan {
    pub(super) workloads: Vec<ClusterScalingWorkload>,
    /// The cluster sizes, of which the first is the baseline. There is at least one.
    pub(super) sizes: Vec<u16>,
    /// CPU quota of each node, in percent of a core; 0 means no quota.
    pub(super) quota: u64,
    /// Whether clusters also run real contracts with `--distribution off`.
    pub(super) includes_sharing_off: bool,
    /// Whether one node also runs with the total quota of each cluster.
    pub(super) includes_equal_cpu: bool,
    /// Whether each size is compared only with the same size of another program.
    pub(super) compares_programs: bool,
}

impl ClusterScalingPlan {
    /// Returns all runs in their order. Every second repetition reverses each group, so that a
    /// steady drift favours no system.
    pub(super) fn schedule(&self, repeats: u32) -> Vec<ScheduledScalingRun> {
        let mut runs = Vec::new();
        let mut group = 0;
        for repetition in 1..=repeats {
            for &kind in &self.workloads {
                let baseline = self.cluster_config(kind, self.sizes[0]);
                for mut configs in self.groups(baseline) {
                    if repetition.is_multiple_of(2) {
                        configs.reverse();
                    }
                    group += 1;
                    runs.extend(configs.into_iter().map(|config| ScheduledScalingRun {
                        config,
                        repetition,
                        group,
                        is_baseline: if self.compares_programs {
                            config.is_baseline_program
                        } else {
                            config == baseline
                        },
                    }));
                }
            }
        }
        runs
    }

    /// Returns the groups of one workload: one for each size that has something to compare.
    fn groups(&self, baseline: ClusterScalingRunConfig) -> Vec<Vec<ClusterScalingRunConfig>> {
        if self.compares_programs {
            let clusters =
                self.sizes.iter().map(|&nodes| self.cluster_config(baseline.kind, nodes));
            return clusters
                .map(|tested| {
                    vec![ClusterScalingRunConfig { is_baseline_program: true, ..tested }, tested]
                })
                .collect();
        }

        let mut groups: Vec<_> =
            self.sizes.iter().map(|&nodes| self.group_of_size(baseline, nodes)).collect();
        groups.retain(|group| group.len() > 1);
        if groups.is_empty() {
            groups.push(vec![baseline]);
        }
        groups
    }

    /// Returns the runs for one cluster size. The baseline is between the cluster's two modes, and
    /// the cluster is between the baseline and the node with equal CPU.
    fn group_of_size(
        &self,
        baseline: ClusterScalingRunConfig,
        nodes: u16,
    ) -> Vec<ClusterScalingRunConfig> {
        let cluster = self.cluster_config(baseline.kind, nodes);
        let is_real = matches!(cluster.kind, ClusterScalingWorkload::Real(_));

        let mut group = Vec::new();
        if nodes > 1 && is_real && self.includes_sharing_off {
            group.push(ClusterScalingRunConfig { is_sharing_off: true, ..cluster });
        }
        group.push(baseline);
        if cluster != baseline {
            group.push(cluster);
        }
        if nodes > 1 && self.quota > 0 && self.includes_equal_cpu {
            let quota = self.quota * u64::from(nodes);
            group.push(ClusterScalingRunConfig { nodes: 1, quota, ..cluster });
        }
        group
    }

    fn cluster_config(&self, kind: ClusterScalingWorkload, nodes: u16) -> ClusterScalingRunConfig {
        ClusterScalingRunConfig {
            kind,
            nodes,
            quota: self.quota,
            is_sharing_off: false,
            is_baseline_program: false,
        }
    }
}

impl fmt::Display for ClusterScalingRunConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { kind, nodes, quota, is_sharing_off, is_baseline_program } = *self;
        let noun = if nodes == 1 { "node" } else { "members" };
        write!(f, "{kind} on {nodes} {noun}")?;
        if quota > 0 {
            write!(f, " at {quota} % of a core")?;
        }
        if is_sharing_off {
            f.write_str(" without sharing")?;
        }
        if is_baseline_program {
            f.write_str(" with the baseline program")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use blockraft_harness::workload_generator::{WorkloadKind, realistic_traffic::TxTrafficKind};

    const REAL: ClusterScalingWorkload = ClusterScalingWorkload::Real(TxTrafficKind::Aave);
    const SYNTHETIC: ClusterScalingWorkload =
        ClusterScalingWorkload::Synthetic(WorkloadKind::Erc20);

    fn plan(kind: ClusterScalingWorkload, sizes: &[u16], quota: u64) -> ClusterScalingPlan {
        ClusterScalingPlan {
            workloads: vec![kind],
            sizes: sizes.to_vec(),
            quota,
            includes_sharing_off: true,
            includes_equal_cpu: true,
            compares_programs: false,
        }
    }

    /// Formats each run as nodes and quota, with baselines in brackets and bars between groups.
    fn format_schedule(runs: &[ScheduledScalingRun]) -> String {
        let format_run = |run: &ScheduledScalingRun| {
            let mode = if run.config.is_sharing_off { "-off" } else { "" };
            let text = format!("{}x{}{mode}", run.config.nodes, run.config.quota);
            if run.is_baseline { format!("[{text}]") } else { text }
        };
        let groups: Vec<String> = runs
            .chunk_by(|earlier, later| earlier.group == later.group)
            .map(|group| group.iter().map(format_run).collect::<Vec<_>>().join(" "))
            .collect();
        groups.join(" | ")
    }

    #[test]
    fn every_cluster_runs_next_to_a_baseline() {
        for (plan, expected) in [
            (plan(REAL, &[1, 3, 5], 20), "3x20-off [1x20] 3x20 1x60 | 5x20-off [1x20] 5x20 1x100"),
            (plan(REAL, &[3, 5], 0), "3x0-off [3x0] | 5x0-off [3x0] 5x0"),
            (plan(REAL, &[3], 20), "3x20-off [3x20] 1x60"),
            (plan(REAL, &[1], 20), "[1x20]"),
            (plan(SYNTHETIC, &[1, 3], 20), "[1x20] 3x20 1x60"),
            (plan(SYNTHETIC, &[3, 1], 0), "[3x0] 1x0"),
        ] {
            assert_eq!(format_schedule(&plan.schedule(1)), expected);
        }
    }

    #[test]
    fn every_second_repetition_reverses_the_groups() {
        let plan = ClusterScalingPlan { includes_equal_cpu: false, ..plan(REAL, &[1, 3], 20) };
        assert_eq!(
            format_schedule(&plan.schedule(3)),
            "3x20-off [1x20] 3x20 | 3x20 [1x20] 3x20-off | 3x20-off [1x20] 3x20"
        );
    }

    #[test]
    fn comparison_of_programs_has_only_alternating_pairs() {
        let plan = ClusterScalingPlan { compares_programs: true, ..plan(REAL, &[3, 5], 20) };
        let runs = plan.schedule(2);
        assert_eq!(format_schedule(&runs), "[3x20] 3x20 | [5x20] 5x20 | 3x20 [3x20] | 5x20 [5x20]");
        assert!(runs.iter().all(|run| run.is_baseline == run.config.is_baseline_program));
    }

    #[test]
    fn workloads_never_share_a_group() {
        let plan = ClusterScalingPlan { workloads: vec![SYNTHETIC, REAL], ..plan(REAL, &[1], 20) };
        let places: Vec<_> =
            plan.schedule(2).iter().map(|run| (run.repetition, run.group)).collect();
        assert_eq!(places, [(1, 1), (1, 2), (2, 3), (2, 4)]);
    }
}
