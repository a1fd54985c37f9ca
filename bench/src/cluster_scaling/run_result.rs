//! The measurements of one run of the scaling benchmark.

use serde::Serialize;
use std::fmt;

/// The measurements of one run of a workload on one cluster.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ClusterScalingRunResult {
    pub(crate) workload: String,
    pub(crate) nodes: u16,
    /// CPU quota of each node, in percent of a core; 0 means no quota.
    pub(crate) quota: u64,
    /// Whether the cluster ran with `--distribution off`, so that the leader executed all
    /// transactions itself.
    pub(crate) is_sharing_off: bool,
    /// Whether the nodes ran the program of `--baseline`.
    pub(crate) is_baseline_program: bool,
    pub(crate) leader: u64,
    /// Whether another member led at the end of the run.
    #[serde(skip)]
    pub(crate) has_changed_leader: bool,
    /// Transactions per second, including the time to persist and seal their blocks.
    pub(crate) rate: f64,
    /// Transactions per second until the last block.
    pub(crate) inclusion_rate: f64,
    /// CPU time per transaction of each node in microseconds, in the order of node ids. It includes
    /// persisting and sealing.
    pub(crate) cpu_us: Vec<f64>,
    /// The lowest amount that a node has sealed, in percent of the measured transactions.
    pub(crate) sealed_percent: f64,
    pub(crate) loader_us: f64,
    /// For each node, the number of quota periods in which it was throttled.
    pub(crate) throttled: Vec<u64>,
    pub(crate) loader_throttled: u64,
    /// Bytes written to the leader's Raft log.
    pub(crate) log_bytes: u64,
    /// Bytes that all nodes sent to each other.
    pub(crate) wire_bytes: u64,
    /// Number of transactions that a follower executed and whose execution outcome the leader
    /// reused.
    pub(crate) shared: u64,
    /// Total size of the raw transactions, in bytes.
    pub(crate) raw_bytes: u64,
    pub(crate) transactions: u64,
    pub(crate) blocks: u64,
    /// Whether every transaction was included once and succeeded.
    pub(crate) clean: bool,
    /// The number of the repetition, from 1.
    pub(crate) repetition: u32,
    /// The number of the run's group. A run is compared only with those of its group.
    pub(crate) group: u32,
    /// Whether the other runs of the group are compared with this one.
    pub(crate) is_baseline: bool,
    /// The machine's speed: the mean of a measurement before the run and one after it.
    pub(crate) hashes_per_ms: f64,
}

impl ClusterScalingRunResult {
    /// Adds the CPU time that each node used after the last block, in milliseconds. Under a steady
    /// load, that work would take a part of the busiest node's quota, so it also lowers the rate.
    pub(super) fn add_deferred_work(&mut self, deferred_ms: &[f64]) {
        let mut busiest_us = 0.0;
        let mut busiest_deferred_us = 0.0;
        for (cpu_us, ms) in self.cpu_us.iter_mut().zip(deferred_ms) {
            let deferred_us = ms * 1e3 / self.transactions as f64;
            *cpu_us += deferred_us;
            if *cpu_us > busiest_us {
                busiest_us = *cpu_us;
                busiest_deferred_us = deferred_us;
            }
        }

        if self.quota > 0 {
            self.rate = 1e6 / (1e6 / self.rate + busiest_deferred_us * 100.0 / self.quota as f64);
        }
    }

    pub(super) fn has_config_of(&self, other: &Self) -> bool {
        self.workload == other.workload
            && self.nodes == other.nodes
            && self.quota == other.quota
            && self.is_sharing_off == other.is_sharing_off
            && self.is_baseline_program == other.is_baseline_program
    }

    /// Returns whether this is a run of one node with the total quota of `cluster`.
    pub(super) fn has_total_quota_of(&self, cluster: &Self) -> bool {
        let total_quota = cluster.quota * u64::from(cluster.nodes);
        self.nodes == 1 && self.quota == total_quota && total_quota > cluster.quota
    }

    pub(super) fn total_cpu_us(&self) -> f64 {
        self.cpu_us.iter().sum()
    }

    pub(super) fn leader_cpu_us(&self) -> f64 {
        self.cpu_us.get(self.leader as usize - 1).copied().unwrap_or_default()
    }

    /// Returns the mean CPU time of the followers, or 0 for a single node.
    pub(super) fn follower_cpu_us(&self) -> f64 {
        (self.total_cpu_us() - self.leader_cpu_us()) / f64::from(self.nodes.max(2) - 1)
    }

    pub(super) fn leader_cpu_percent(&self) -> f64 {
        100.0 * self.leader_cpu_us() / self.total_cpu_us().max(1e-9)
    }

    pub(super) fn log_bytes_per_raw_byte(&self) -> f64 {
        self.log_bytes as f64 / self.raw_bytes.max(1) as f64
    }

    pub(super) fn wire_bytes_per_tx(&self) -> f64 {
        self.wire_bytes as f64 / self.transactions.max(1) as f64
    }

    pub(super) fn follower_executed_percent(&self) -> f64 {
        100.0 * self.shared as f64 / self.transactions.max(1) as f64
    }

    pub(super) fn are_all_nodes_throttled(&self) -> bool {
        self.throttled.iter().all(|periods| *periods > 0)
    }
}

impl fmt::Display for ClusterScalingRunResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cpu: Vec<_> = self.cpu_us.iter().map(|us| format!("{us:.0}")).collect();
        write!(
            f,
            "{} on {}{}{} at {} %: {:.0}/s, CPU us/tx {} (leader {}: {:.0} %, loader {:.0}), throttled {:?} \
             (loader {}), {} blocks, {:.0} % executed by followers, {:.0} % sealed",
            self.workload,
            self.nodes,
            if self.is_sharing_off { " without sharing" } else { "" },
            if self.is_baseline_program { " with the baseline" } else { "" },
            self.quota,
            self.rate,
            cpu.join(" "),
            self.leader,
            self.leader_cpu_percent(),
            self.loader_us,
            self.throttled,
            self.loader_throttled,
            self.blocks,
            self.follower_executed_percent(),
            self.sealed_percent,
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_after_the_last_block_counts_as_if_the_busiest_node_did_it_within_its_quota() {
        // The leader's 10 µs take 50 µs at a fifth of a core, after 200 µs until inclusion.
        for (quota, rate) in [(20, 4_000.0), (0, 5_000.0)] {
            let mut run = ClusterScalingRunResult {
                quota,
                transactions: 1_000,
                rate: 5_000.0,
                cpu_us: vec![10.0, 40.0],
                ..Default::default()
            };
            run.add_deferred_work(&[20.0, 10.0]);
            assert_eq!(run.cpu_us, [30.0, 50.0]);
            assert_eq!(run.rate, rate);
        }
    }
}
