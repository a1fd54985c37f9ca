//! Divides a block into shares: sets of transactions that one thread of one worker runs in order.
//!
//! Transactions that are predicted to conflict form a group. A group's anchors are the partitions
//! of its senders and, unless it is a sender's only transaction, of the accounts that it names. The
//! group goes to the anchor's owner that would finish it first. Unless placement is strictly by
//! partition, a worker that would finish much sooner gets it instead.

use super::{
    AssignedTxSubset, AvailableExecutorNode, DistributedExecutionPlan, TxConflictGroupSummary,
    conflict_groups::{ConflictingTxGroup, PredictedTxConflicts},
    partition_affinity::{PartitionAffinityResolver, TxGroupPartitionAffinity},
    saves_enough_time,
};
use blockraft_primitives::{NodeId, limits::WORK_UNIT_QUEUE_LEN_MAX};
use std::cmp::Reverse;

/// Minimum predicted run time that justifies giving transactions to another thread of a member, in
/// nanoseconds.
const THREAD_SHARE_NS_MIN: u64 = 2_000_000;
/// Minimum predicted run time that justifies queuing a further share of a block for the same
/// thread, in nanoseconds.
const QUEUED_SHARE_NS_MIN: u64 = 10_000_000;
/// Maximum number of shares into which one thread's part of a block is divided. The last share
/// delays the end by at most this fraction.
const SHARES_PER_THREAD_MAX: u64 = 8;
/// The delay that is accepted to execute transactions on the member that is assigned their
/// accounts, in percent of an equal share of the block.
const OWNER_SLACK_PERCENT: u64 = 10;

/// Assigns a block's groups of conflicting transactions to members or threads for execution.
#[derive(Debug)]
pub(super) struct TxGroupScheduler<'a> {
    /// The members or threads that can execute transactions, beginning with this node.
    pub(super) workers: &'a [AvailableExecutorNode],
    /// Number of shares of the block that each member executes concurrently.
    pub(super) threads: u64,
    /// The time that this node needs for duties other than executing transactions, in nanoseconds.
    pub(super) reserved_ns: u64,
    /// The partition owners that may run each group of conflicting transactions; `None` if the
    /// workers are threads, which own no partitions.
    pub(super) anchors: Option<&'a PartitionAffinityResolver<'a>>,
    /// Whether conflicting transactions go to a member that is assigned their accounts, regardless
    /// of its load.
    pub(super) is_by_partition: bool,
}

/// An assignment of a block's transactions to members or threads, with its predicted execution
/// times.
#[derive(Debug)]
pub(super) struct EstimatedExecutionPlan {
    pub(super) plan: DistributedExecutionPlan,
    /// The predicted time at which the last member or thread finishes executing, in nanoseconds.
    pub(super) finish_ns: u64,
    /// The predicted time at which the first worker, which is this node, finishes executing, in
    /// nanoseconds.
    pub(super) local_finish_ns: u64,
    /// The predicted time for re-executions that result from splitting groups of conflicting
    /// transactions, in nanoseconds.
    pub(super) stale_ns: u64,
}

impl TxGroupScheduler<'_> {
    /// Assigns a block's groups of conflicting transactions to members or threads. A group that
    /// exceeds an equal share is split if that saves time despite the re-executions.
    pub(super) fn place(&self, conflicts: &PredictedTxConflicts) -> EstimatedExecutionPlan {
        let groups = conflicts.groups(u64::MAX);
        let total_ns: u64 = groups.iter().map(|group| group.cost_ns).sum();
        let equal_ns = total_ns / self.workers.len() as u64 / self.threads;
        let is_uneven = groups.first().is_some_and(|largest| largest.cost_ns > equal_ns);
        let whole = self.assign(groups, conflicts.tx_count(), equal_ns);
        if !is_uneven {
            return whole;
        }
        let mut cut = self.assign(conflicts.groups(equal_ns / 2), conflicts.tx_count(), equal_ns);
        cut.stale_ns =
            conflicts.stale_ns(cut.plan.tx_assignments.iter().map(|share| &share.tx_indices[..]));
        if saves_enough_time(cut.finish_ns + cut.stale_ns, whole.finish_ns) { cut } else { whole }
    }

    /// Gives each group of conflicting transactions, in descending order of cost, to the owner that
    /// would finish it first.
    fn assign(
        &self,
        groups: Vec<ConflictingTxGroup>,
        tx_count: usize,
        equal_ns: u64,
    ) -> EstimatedExecutionPlan {
        let mut groups: Vec<(ConflictingTxGroup, Vec<TxGroupPartitionAffinity>)> = groups
            .into_iter()
            .map(|group| {
                let anchors = self.anchors.map(|anchors| anchors.anchors_of_group(&group.indices));
                (group, anchors.unwrap_or_default())
            })
            .collect();
        if self.is_by_partition {
            // Groups with a single owner go first, so that the others can even out the load.
            groups.sort_by_key(|(_, anchors)| anchors.len() != 1);
        }

        let slack_ns = equal_ns * OWNER_SLACK_PERCENT / 100;
        let mut busy_ns: Vec<u64> = self.workers.iter().map(|worker| worker.overhead_ns).collect();
        busy_ns[0] += self.reserved_ns;
        let mut assigned: Vec<Vec<ConflictingTxGroup>> =
            self.workers.iter().map(|_| Vec::new()).collect();
        let mut plan = DistributedExecutionPlan {
            tx_assignments: Vec::new(),
            conflict_group_by_tx: vec![TxConflictGroupSummary::default(); tx_count],
            duty_ns: 0,
        };
        let mut finish_ns = 0;

        for (group, anchors) in groups {
            let thread_ns = group.cost_ns / self.threads;
            let end_ns = |worker: usize| busy_ns[worker] + thread_ns;
            let soonest = (0..self.workers.len()).min_by_key(|worker| end_ns(*worker)).unwrap_or(0);
            let best_anchor = anchors.into_iter().min_by_key(|anchor| end_ns(anchor.worker));
            let (worker, anchor_partition) = if let Some(anchor) = best_anchor
                && (self.is_by_partition || end_ns(anchor.worker) <= end_ns(soonest) + slack_ns)
            {
                (anchor.worker, Some(anchor.partition))
            } else {
                (soonest, None)
            };

            busy_ns[worker] = end_ns(worker);
            finish_ns = finish_ns.max(busy_ns[worker]);
            let summary =
                TxConflictGroupSummary { tx_count: group.indices.len() as u32, anchor_partition };
            for index in &group.indices {
                plan.conflict_group_by_tx[*index] = summary;
            }
            assigned[worker].push(group);
        }

        for (worker, groups) in self.workers.iter().zip(assigned) {
            plan.tx_assignments.extend(self.pack_into_shares(worker.node, groups));
        }
        // A share runs on one thread, however many are idle.
        let finish_ns =
            plan.tx_assignments.iter().map(|share| share.cost_ns).fold(finish_ns, u64::max);
        EstimatedExecutionPlan { plan, finish_ns, local_finish_ns: busy_ns[0], stale_ns: 0 }
    }

    /// Packs a member's groups of conflicting transactions into shares of similar run time, the
    /// most expensive first. Shares beyond one per thread wait in a queue, from which a faster
    /// worker can take them; a strict placement by partition therefore has none.
    fn pack_into_shares(
        &self,
        node: NodeId,
        mut groups: Vec<ConflictingTxGroup>,
    ) -> Vec<AssignedTxSubset> {
        let total_ns: u64 = groups.iter().map(|group| group.cost_ns).sum();
        let slots = self.threads.min(WORK_UNIT_QUEUE_LEN_MAX as u64);
        let count_min = (total_ns / THREAD_SHARE_NS_MIN).clamp(1, slots);
        let count_max = if self.is_by_partition { slots } else { slots * SHARES_PER_THREAD_MAX };
        let count = (total_ns / QUEUED_SHARE_NS_MIN).clamp(count_min, count_max) as usize;

        let empty = AssignedTxSubset { node, tx_indices: Vec::new(), cost_ns: 0 };
        let mut shares = vec![empty; count.min(groups.len())];
        groups.sort_by_key(|group| Reverse(group.cost_ns));
        for group in groups {
            let share = shares.iter_mut().min_by_key(|share| share.cost_ns);
            let share = share.expect("there is a share if there is a group");
            share.cost_ns += group.cost_ns;
            share.tx_indices.extend(group.indices);
        }

        for share in &mut shares {
            share.tx_indices.sort_unstable();
        }
        shares.sort_by_key(|share| Reverse(share.cost_ns));
        shares
    }
}
