//! The model of a cluster's CPU time, and the speedups that follow from it.
//!
//! A transaction has divisible work D, work F that every follower repeats, and the leader's own
//! work L, which includes F. The busiest of N members needs `max((D + L + (N - 1) F) / N, L)`.

use blockraft_harness::text_table::{TableColumn, TableLayout};
use serde::Serialize;

/// The share of executions on followers below which the leader's saving is mostly noise.
const EXTRAPOLATED_SHARE_MIN: f64 = 0.25;

/// The columns of the text report.
pub(super) const MODEL_TABLE: TableLayout<'static> = TableLayout::FixedWidth(&[
    TableColumn::Left("model, CPU us/tx", 16),
    TableColumn::Right("nodes", 8),
    TableColumn::Right("one node", 10),
    TableColumn::Right("D", 8),
    TableColumn::Right("L", 8),
    TableColumn::Right("F", 8),
    TableColumn::Right("3 members", 11),
    TableColumn::Right("5 members", 11),
    TableColumn::Right("ceiling", 16),
]);

/// The measured CPU time of a transaction on a cluster, in microseconds.
#[derive(Clone, Copy, Debug)]
pub(super) struct ClusterCpuTimes {
    pub(super) total_us: f64,
    pub(super) leader_us: f64,
    /// The share of transactions that followers executed, from 0 to 1.
    pub(super) follower_share: f64,
}

/// The terms of the model, in microseconds of CPU for a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ClusterCpuModel {
    one_node_us: f64,
    divisible_us: f64,
    leader_own_us: f64,
    repeated_us: f64,
    /// The throughput of any number of members, relative to one node.
    ceiling: f64,
    /// Whether `leader_own_us` still includes the execution that the leader kept.
    is_lower_bound: bool,
}

impl ClusterCpuModel {
    /// Derives the model from one node, and from a cluster of at least two members with and without
    /// distributed execution.
    pub(super) fn fit(
        one_node_us: f64,
        nodes: u16,
        cluster: ClusterCpuTimes,
        without_sharing: Option<ClusterCpuTimes>,
    ) -> Self {
        let follower_count = f64::from(nodes - 1);
        let added_us = without_sharing.unwrap_or(cluster).total_us - one_node_us;
        let repeated_us = (added_us / follower_count).max(0.0);

        // Each transaction that a follower executes saves the leader the same time, so its own work
        // is what would remain if followers executed all.
        let share = cluster.follower_share;
        let without_sharing = without_sharing.filter(|_| share >= EXTRAPOLATED_SHARE_MIN);
        let saved_us = without_sharing.map_or(0.0, |off| off.leader_us - cluster.leader_us);
        let divisible_on_leader_us =
            if saved_us > 0.0 { saved_us * (1.0 - share) / share } else { 0.0 };
        let leader_own_us = (cluster.leader_us - divisible_on_leader_us).max(repeated_us);

        Self {
            one_node_us,
            divisible_us: (cluster.total_us - leader_own_us - follower_count * repeated_us)
                .max(0.0),
            leader_own_us,
            repeated_us,
            ceiling: one_node_us / leader_own_us,
            is_lower_bound: without_sharing.is_none(),
        }
    }

    /// Returns the predicted throughput of a cluster, relative to one node.
    fn speedup(&self, nodes: u16) -> f64 {
        let repeated_us = f64::from(nodes - 1) * self.repeated_us;
        let mean_us = (self.divisible_us + self.leader_own_us + repeated_us) / f64::from(nodes);
        self.one_node_us / mean_us.max(self.leader_own_us)
    }

    /// Formats a row of [`MODEL_TABLE`].
    pub(super) fn format_line(&self, workload: &str, nodes: &str) -> String {
        let bound = if self.is_lower_bound { "at least " } else { "" };
        MODEL_TABLE.format_row(&[
            workload,
            nodes,
            &format!("{:.0}", self.one_node_us),
            &format!("{:.0}", self.divisible_us),
            &format!("{:.0}", self.leader_own_us),
            &format!("{:.0}", self.repeated_us),
            &format!("{:.2}x", self.speedup(3)),
            &format!("{:.2}x", self.speedup(5)),
            &format!("{bound}{:.2}x", self.ceiling),
        ])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the times of three members with D = 200, L = 100 and F = 50, where all of D is
    /// execution.
    fn three_members(follower_share: f64) -> ClusterCpuTimes {
        let leader_us = 100.0 + 200.0 * (1.0 - follower_share);
        ClusterCpuTimes { total_us: 400.0, leader_us, follower_share }
    }

    #[test]
    fn terms_are_recovered_whatever_share_the_followers_execute() {
        let expected = ClusterCpuModel {
            one_node_us: 300.0,
            divisible_us: 200.0,
            leader_own_us: 100.0,
            repeated_us: 50.0,
            ceiling: 3.0,
            is_lower_bound: false,
        };
        for share in [0.25, 0.5, 0.75, 1.0] {
            let off = Some(three_members(0.0));
            assert_eq!(ClusterCpuModel::fit(300.0, 3, three_members(share), off), expected);
        }
        assert_eq!([3, 5, 50].map(|nodes| expected.speedup(nodes)), [2.25, 3.0, 3.0]);
    }

    #[test]
    fn ceiling_is_a_lower_bound_if_the_leaders_saving_is_unknown() {
        for (share, off, ceiling) in [(0.5, None, 1.5), (0.0, Some(three_members(0.0)), 1.0)] {
            let model = ClusterCpuModel::fit(300.0, 3, three_members(share), off);
            assert_eq!(model.ceiling, ceiling);
            assert!(model.is_lower_bound);
        }
    }

    #[test]
    fn leaders_own_work_includes_the_repeated_work() {
        let off = ClusterCpuTimes { leader_us: 390.0, ..three_members(0.0) };
        let model = ClusterCpuModel::fit(300.0, 3, three_members(0.5), Some(off));
        assert_eq!(model.leader_own_us, model.repeated_us);
    }
}
