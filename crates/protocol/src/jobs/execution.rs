//! Jobs that execute a block: a leader plans its block and has members run shares of it on the parent state. A payload that
//! a consensus client sends is shared out in the same way by the member that was asked about it.
//!
//! At the end, the caller executes the transactions that have no outcome and reports the block's measurements
//! ([`JobTracker::learn`]). The commands and events are defined in `jobs.rs`.

use super::{JobCommand, JobTarget, JobTracker, Micros, workers::Patience};
use crate::{
    partition::PartitionMap,
    plan::{Distribution, LocalReason, Plan, WriteSet},
    units::{PayloadWork, PoolWork, UnitWork},
};
use alloy_consensus::Header;
use alloy_primitives::{Address, B256};
use blockraft_primitives::{AdmissionId, NodeId, Transaction};
use std::{collections::BTreeMap, sync::Arc};

/// Number of blocks between checks of the partition map's balance.
const REBALANCE_INTERVAL: u64 = 32;
/// Predicted cost of a probe on this node, nanoseconds.
const PROBE_NS: u64 = 2_000_000;
/// Most transactions in a probe.
const PROBE_TX_COUNT_MAX: usize = 64;

/// A block that is to be executed.
#[derive(Clone, Debug, PartialEq)]
pub struct BlockWork {
    /// Height.
    pub height: u64,
    /// Hash of the parent block.
    pub parent: B256,
    /// Where the block comes from.
    pub source: BlockSource,
    /// The transactions, in block order.
    pub transactions: Vec<Transaction>,
}

/// The source of a block, with the data that members need to execute it.
#[derive(Clone, Debug, PartialEq)]
pub enum BlockSource {
    /// This node builds the block from the pool, as leader.
    Pool(PoolBlock),
    /// A consensus client has sent the block or ordered it. Any member may share it out, leader or not.
    Payload(Arc<Header>),
}

/// A block that is built from the pool.
#[derive(Clone, Debug, PartialEq)]
pub struct PoolBlock {
    /// The term that it is built in.
    pub term: u64,
    /// Seconds since 1970.
    pub timestamp: u64,
    /// The header's fee recipient.
    pub fee_recipient: Address,
    /// The header's gas limit.
    pub gas_limit: u64,
    /// Index of a log entry after which every member's pool holds the transactions.
    pub pool_index: u64,
    /// Pool ids of the transactions.
    pub ids: Vec<AdmissionId>,
}

impl BlockWork {
    /// The term that the block belongs to; `None` for a payload.
    fn term(&self) -> Option<u64> {
        match &self.source {
            BlockSource::Pool(block) => Some(block.term),
            BlockSource::Payload(_) => None,
        }
    }
}

/// The measurements of a block, for the cost model.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct BlockFeedback {
    /// Gas used, by index in the block, of some or all transactions.
    pub gas_used: Vec<(usize, u64)>,
    /// Locations written, by index in the block, where they are known.
    pub writes: BTreeMap<usize, WriteSet>,
    /// The shares that this node ran, and how long each took one thread, nanoseconds.
    pub own: Vec<(Vec<usize>, u64)>,
    /// Whether other members ran a part of the block.
    pub shared: bool,
}

/// A block that members are executing. Height and parent are in its fence.
#[derive(Debug)]
pub(super) struct SharedBlock {
    source: BlockSource,
    transactions: Vec<Transaction>,
}

impl SharedBlock {
    /// Returns the work of a unit with the transactions at `indices`.
    pub(super) fn work(&self, indices: &[usize]) -> UnitWork {
        match &self.source {
            BlockSource::Pool(pool) => UnitWork::Pool(PoolWork {
                timestamp: pool.timestamp,
                fee_recipient: pool.fee_recipient,
                gas_limit: pool.gas_limit,
                pool_index: pool.pool_index,
                transactions: indices.iter().map(|index| pool.ids[*index]).collect(),
            }),
            BlockSource::Payload(header) => UnitWork::Payload(PayloadWork {
                header: header.clone(),
                transactions: indices.iter().map(|i| self.transactions[*i].clone()).collect(),
            }),
        }
    }

    /// Returns the hashes of the transactions at `indices`.
    pub(super) fn hashes(&self, indices: &[usize]) -> Vec<B256> {
        indices.iter().map(|index| *self.transactions[*index].tx_hash()).collect()
    }
}

impl JobTracker {
    /// Creates a tracker for measurements of all members: each gets a share of every block however slow it has been, and is
    /// waited for as long as a unit may take. Only a member that fails is left out.
    pub fn for_measuring(node: NodeId, cluster: B256, threads: usize) -> Self {
        let mut tracker = Self::new(node, cluster, threads, Distribution::Always);
        tracker.workers.patience = Patience::Measuring;
        tracker
    }

    /// Plans a block and shares it out, if that pays. Closes the job before it.
    pub fn begin(&mut self, now: Micros, work: BlockWork) -> Vec<JobCommand> {
        let mut out = Vec::new();
        self.close(&mut out);
        let is_by_partition = self.is_by_partition(&work);
        let plan = match is_by_partition {
            true => self.plan_by_partition(&work),
            false => self.plan(&work),
        };
        let target = JobTarget {
            term: work.term().unwrap_or_default(),
            height: work.height,
            parent: work.parent,
        };
        let shares = match plan {
            Plan::Shares(shares) => shares,
            Plan::Local(reason) => {
                let may_probe = match reason {
                    LocalReason::NoGain | LocalReason::Alone | LocalReason::OwnPartition => true,
                    // The map follows the members on an idle chain, too.
                    LocalReason::Light => is_by_partition,
                    LocalReason::Off | LocalReason::Deposed => false,
                };
                if may_probe {
                    let all = 0..work.transactions.len();
                    self.probe(now, target, self.probe_sample(&work, all), &mut out);
                }
                self.counters.count_decision(reason.name());
                out.push(JobCommand::RunAlone { reason });
                return out;
            }
        };
        let own = shares.iter().find(|share| share.node == self.node);
        let sampled = own.or_else(|| shares.first()).map_or(&[][..], |share| &share.indices);
        let sample = self.probe_sample(&work, sampled.iter().copied());
        // This node's first share may be empty: it has other things to do besides.
        let empty = own.is_none().then(|| (self.node, Vec::new(), 0));
        let shares = shares.into_iter().map(|s| (s.node, s.indices, s.cost_ns / 1000));
        let BlockWork { source, transactions, .. } = work;
        let block = SharedBlock { source, transactions };
        self.open(now, target, block, shares.chain(empty), &mut out);
        self.probe(now, target, sample, &mut out);
        self.close_or_wake(&mut out);
        out
    }

    /// Returns whether each transaction of a block goes to the owner of its sender's partition. Payloads are placed by predicted
    /// conflicts under every distribution.
    pub fn is_by_partition(&self, work: &BlockWork) -> bool {
        self.distribution == Distribution::Always && work.term().is_some()
    }

    /// Updates the cost model with a block that was built.
    pub fn learn(&mut self, transactions: &[Transaction], feedback: &BlockFeedback) {
        let planner = &mut self.planner;
        for (index, gas_used) in &feedback.gas_used {
            let Some(tx) = transactions.get(*index) else { continue };
            planner.learn(tx, *gas_used, feedback.writes.get(index));
        }
        for (indices, ns) in &feedback.own {
            let own = indices.iter().filter_map(|index| transactions.get(*index));
            planner.calibrate(own, *ns);
        }
        if feedback.shared {
            planner.record_partitions(transactions);
        }
    }

    /// The reason why no block at all would be shared out, if there is one; it is then counted as the decision on a block.
    pub fn decline(&mut self) -> Option<LocalReason> {
        let reason = self.local_reason()?;
        self.counters.count_decision(reason.name());
        Some(reason)
    }

    /// Builds a probe from the first few transactions. Returns it as a block, with its indices and predicted cost. A probe of an
    /// owner is empty, because only its response matters and not its speed.
    fn probe_sample(
        &self,
        work: &BlockWork,
        indices: impl Iterator<Item = usize>,
    ) -> Option<(SharedBlock, Vec<usize>, u64)> {
        let mut cost_ns = 0;
        let mut taken = Vec::new();
        let count_max = if self.is_by_partition(work) { 0 } else { PROBE_TX_COUNT_MAX };
        for index in indices.take(count_max) {
            taken.push(index);
            cost_ns += self.planner.cost_ns(&work.transactions[index]);
            if cost_ns >= PROBE_NS {
                break;
            }
        }
        let transactions = taken.iter().map(|index| work.transactions[*index].clone());
        let transactions: Vec<_> = transactions.collect();
        let source = match &work.source {
            BlockSource::Pool(block) => {
                let ids = taken.iter().map(|index| block.ids[*index]).collect();
                BlockSource::Pool(PoolBlock { ids, ..*block })
            }
            payload @ BlockSource::Payload(_) => payload.clone(),
        };
        let all = (0..transactions.len()).collect();
        let sample = (SharedBlock { source, transactions }, all, cost_ns / 1000);
        (count_max == 0 || !taken.is_empty()).then_some(sample)
    }

    /// Updates the partition map and assigns the transactions by it. A member that has failed, or has an outstanding unit of an
    /// earlier block, owns no partitions.
    fn plan_by_partition(&mut self, work: &BlockWork) -> Plan {
        let ready: Vec<NodeId> = match self.available_workers(work.term(), work.height) {
            Ok(workers) => {
                let nodes = workers.iter().map(|worker| worker.node);
                nodes.filter(|node| !self.workers.has_units(*node, None)).collect()
            }
            Err(LocalReason::Alone) => vec![self.node],
            Err(reason) => return Plan::Local(reason),
        };
        let map = self.map.take().unwrap_or_else(|| PartitionMap::split_evenly(&self.members));
        let map = self.map.insert(map.reassign(&self.members, &ready));
        if ready.len() < 2 {
            return Plan::Local(LocalReason::Alone);
        }
        match self.planner.plan_by_partition(&work.transactions, map, self.slots) {
            shares if shares.is_empty() => Plan::Local(LocalReason::Light),
            shares if shares.iter().all(|share| share.node == self.node) => {
                Plan::Local(LocalReason::OwnPartition)
            }
            shares => Plan::Shares(shares),
        }
    }

    fn plan(&mut self, work: &BlockWork) -> Plan {
        let workers = match self.available_workers(work.term(), work.height) {
            Ok(workers) => workers,
            Err(reason) => return Plan::Local(reason),
        };
        self.planned_count += 1;
        let members = &self.members;
        let map = match self.map.take() {
            None => PartitionMap::split_evenly(members),
            Some(map) if self.planned_count.is_multiple_of(REBALANCE_INTERVAL) => {
                map.rebalance(self.planner.partition_costs(), members).unwrap_or(map)
            }
            Some(map) => map,
        };
        let options = (self.distribution, self.threads);
        let plan = self.planner.plan(&work.transactions, &map, &workers, options);
        self.map = Some(map);
        match plan {
            Plan::Shares(shares) if shares.iter().all(|share| share.node == self.node) => {
                Plan::Local(LocalReason::NoGain)
            }
            plan => plan,
        }
    }
}

#[cfg(test)]
mod tests;
