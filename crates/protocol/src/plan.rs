//! Plans a block's execution: which member runs which transactions, and whether distributing them is worthwhile.
//!
//! A wrong prediction costs time, never correctness, because every outcome is validated in block order. [`Predictor`] predicts
//! a transaction's cost and writes from earlier ones of its kind. [`Planner::plan`] keeps likely conflicts together, assigns the
//! groups largest first, and compares the result with running the block alone.
//!
//! [`Planner::plan_by_partition`] predicts no gain: it gives each transaction to the owner of its sender's partition.
//!
//! **Terms**: a transaction's *main account* is the contract that it calls, or its sender if it calls none; its *kind* is callee
//! and selector; a *worker* is a member that may get work, this node included.

mod place;
mod predict;

pub use predict::{CallKind, Predictor, WriteLocation, WriteSet};

use crate::partition::{PARTITION_COUNT, PartitionId, PartitionMap};
use alloy_consensus::Transaction as _;
use alloy_primitives::Address;
use blockraft_primitives::{NodeId, Transaction};
use place::{Item, PIECE_NS_MIN, Piece, Placement, place, stale_cost};
use std::collections::BTreeMap;

/// Minimum predicted work for distributing a block, in nanoseconds.
const WORK_NS_MIN: u64 = 1_000_000;
/// Leader's work for a transaction that another member ran: to decode and validate its outcome.
const REMOTE_OUTCOME_NS: u64 = 1_500;
/// Leader's work for each transaction besides running it (admission, log, trie); other members cannot take it over.
const LEADER_NS: u64 = 6_000;
/// Minimum time saving for distributing a block, in percent.
const GAIN_PERCENT_MIN: u64 = 10;
/// How much later than the least loaded worker the owner of a main account may finish and still get the work, percent of an
/// equal share.
const OWNER_SLACK_PERCENT: u64 = 25;
/// Decay of a partition's recorded cost: each block removes 1 / `COST_MEMORY` of it.
const COST_MEMORY: u64 = 16;

/// A member that may get work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Worker {
    /// The member.
    pub node: NodeId,
    /// The member's run time relative to this node's; 1000 is the same.
    pub slowness_permille: u64,
    /// Fixed cost of giving it work: the round trip, nanoseconds.
    pub overhead_ns: u64,
}

/// A part of a block that one thread runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Share {
    /// The member that it is meant for.
    pub node: NodeId,
    /// Ascending indices in the block.
    pub indices: Vec<usize>,
    /// Predicted run time on this node, nanoseconds.
    pub cost_ns: u64,
}

/// The policy for distributing blocks across members.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Distribution {
    /// Never distribute execution.
    Off,
    /// If that is predicted to save time.
    #[default]
    Auto,
    /// Whenever another member is available. Transactions of the pool go to the owners of their senders' partitions.
    Always,
}

impl Distribution {
    /// Returns the value as flags and configuration files spell it.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Off => "off",
            Self::Auto => "auto",
            Self::Always => "always",
        }
    }
}

/// Why a node does a block's work alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LocalReason {
    /// Distribution is switched off.
    Off,
    /// No other member is available and fast enough.
    Alone,
    /// Too little work.
    Light,
    /// The parts would conflict too much, or the round trips are too long.
    NoGain,
    /// This node does not lead in the term that the block is built in.
    Deposed,
    /// This node owns the partitions of all transactions.
    OwnPartition,
}

impl LocalReason {
    /// All of them.
    pub const ALL: [Self; 6] =
        [Self::Off, Self::Alone, Self::Light, Self::NoGain, Self::Deposed, Self::OwnPartition];

    /// The reason in one word, for metrics.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Off => "off",
            Self::Alone => "alone",
            Self::Light => "light",
            Self::NoGain => "no_gain",
            Self::Deposed => "deposed",
            Self::OwnPartition => "own_partition",
        }
    }
}

/// The decision on a block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Plan {
    /// This node runs it alone.
    Local(LocalReason),
    /// The workers run it: some non-empty shares for each, in the order of the workers.
    Shares(Vec<Share>),
}

/// The main account of a transaction: the called contract, else the sender.
pub fn main_account(tx: &Transaction) -> Address {
    match tx.to() {
        Some(to) if !tx.input().is_empty() => to,
        Some(_) | None => tx.signer(),
    }
}

/// Plans blocks and updates its cost model with the results.
#[derive(Clone, Debug)]
pub struct Planner {
    predictor: Predictor,
    /// Recent run time by partition, nanoseconds.
    partition_costs: Vec<u64>,
}

impl Default for Planner {
    fn default() -> Self {
        Self { predictor: Predictor::default(), partition_costs: vec![0; PARTITION_COUNT] }
    }
}

impl Planner {
    /// Plans a block. `workers` begins with this node; each of them runs a block on `threads` threads.
    pub fn plan(
        &self,
        transactions: &[Transaction],
        map: &PartitionMap,
        workers: &[Worker],
        (distribution, threads): (Distribution, usize),
    ) -> Plan {
        if workers.len() < 2 {
            return Plan::Local(LocalReason::Alone);
        }
        if transactions.is_empty() {
            return Plan::Local(LocalReason::Light);
        }
        let threads = threads.max(1) as u64;
        let items = self.items(transactions, map);
        if distribution == Distribution::Always {
            let without_overhead =
                workers.iter().map(|worker| Worker { overhead_ns: 0, ..*worker });
            let placement = place(&items, &without_overhead.collect::<Vec<_>>(), threads, 0);
            return shares(placement, workers);
        }
        let estimate = Estimate::new(&items, threads);
        if estimate.work_ns < WORK_NS_MIN {
            return Plan::Local(LocalReason::Light);
        }
        if !estimate.is_gain(estimate.alone_ns - estimate.saved_ns_max) {
            return Plan::Local(LocalReason::NoGain);
        }
        let placement = place(&items, workers, threads, estimate.leader_ns);
        if !estimate.is_gain(shared_ns(&items, &placement)) {
            return Plan::Local(LocalReason::NoGain);
        }
        shares(placement, workers)
    }

    /// Gives each transaction to the owner of its sender's partition, which keeps a sender's nonces together. An owner gets at
    /// most `slots` shares, so it can begin all of them at once and no share waits for another member to take it.
    pub fn plan_by_partition(
        &self,
        transactions: &[Transaction],
        map: &PartitionMap,
        slots: usize,
    ) -> Vec<Share> {
        let mut by_owner: BTreeMap<NodeId, Vec<(usize, PartitionId, u64)>> = BTreeMap::new();
        for (index, tx) in transactions.iter().enumerate() {
            let partition = PartitionId::of(tx.signer());
            let owned = by_owner.entry(map.owner(partition)).or_default();
            owned.push((index, partition, self.cost_ns(tx)));
        }
        let split = |(node, owned): (NodeId, Vec<(usize, PartitionId, u64)>)| {
            let total_ns: u64 = owned.iter().map(|(_, _, cost_ns)| cost_ns).sum();
            let count = (total_ns / PIECE_NS_MIN).clamp(1, slots.max(1) as u64) as usize;
            let mut shares = vec![Share { node, indices: Vec::new(), cost_ns: 0 }; count];
            for (index, partition, cost_ns) in owned {
                let share = &mut shares[usize::from(partition.0) % count];
                share.indices.push(index);
                share.cost_ns += cost_ns;
            }
            shares
        };
        by_owner.into_iter().flat_map(split).filter(|share| !share.indices.is_empty()).collect()
    }

    fn items(&self, transactions: &[Transaction], map: &PartitionMap) -> Vec<Item> {
        let item = |tx: &Transaction| Item {
            cost_ns: self.predictor.cost_ns(tx),
            is_plain_transfer: self.predictor.is_plain_transfer(tx),
            writes: self.predictor.predicted_writes(tx),
            owner: map.owner(PartitionId::of(main_account(tx))),
        };
        transactions.iter().map(item).collect()
    }

    /// Predicted cost of a transaction, nanoseconds.
    pub fn cost_ns(&self, tx: &Transaction) -> u64 {
        self.predictor.cost_ns(tx)
    }

    /// Records a transaction's gas use and writes; `writes` is `None` if they were not sampled.
    pub fn learn(&mut self, tx: &Transaction, gas_used: u64, writes: Option<&WriteSet>) {
        self.predictor.learn(tx, gas_used, writes);
    }

    /// Records that one thread of this node took `actual_ns` for these transactions.
    pub fn calibrate<'a>(
        &mut self,
        transactions: impl Iterator<Item = &'a Transaction> + Clone,
        actual_ns: u64,
    ) {
        self.predictor.calibrate(transactions, actual_ns);
    }

    /// Adds a block's cost to the partitions of its main accounts.
    pub fn record_partitions(&mut self, transactions: &[Transaction]) {
        for cost in &mut self.partition_costs {
            *cost -= *cost / COST_MEMORY;
        }
        for tx in transactions {
            let partition = usize::from(PartitionId::of(main_account(tx)).0);
            self.partition_costs[partition] += self.predictor.cost_ns(tx);
        }
    }

    /// Recent run time by partition, nanoseconds.
    pub fn partition_costs(&self) -> &[u64] {
        &self.partition_costs
    }
}

/// Predicted times of a block, nanoseconds.
struct Estimate {
    /// One thread's time to run everything.
    work_ns: u64,
    /// The leader's work besides running transactions.
    leader_ns: u64,
    /// The leader's time if it runs the block alone.
    alone_ns: u64,
    /// The leader's gain if other members ran everything, at no cost but its own work on their outcomes.
    saved_ns_max: u64,
}

impl Estimate {
    fn new(items: &[Item], threads: u64) -> Self {
        let work_ns: u64 = items.iter().map(|item| item.cost_ns).sum();
        let leader_ns = items.len() as u64 * LEADER_NS;
        let calls = items.iter().filter(|item| !item.is_plain_transfer);
        let saved = calls.map(|i| (i.cost_ns / threads).saturating_sub(REMOTE_OUTCOME_NS));
        let alone_ns = work_ns / threads + leader_ns;
        Self { work_ns, leader_ns, alone_ns, saved_ns_max: saved.sum() }
    }

    /// Whether a duration saves enough time.
    const fn is_gain(&self, duration_ns: u64) -> bool {
        duration_ns * 100 <= self.alone_ns * (100 - GAIN_PERCENT_MIN)
    }
}

/// Returns the predicted duration of a block under this placement.
fn shared_ns(items: &[Item], placement: &Placement) -> u64 {
    let Placement { pieces, finish_ns, leader_ns } = placement;
    // One thread runs a piece, however many threads there are.
    let longest_ns = pieces.iter().map(|piece| piece.cost_ns).max().unwrap_or_default();
    let remote = pieces.iter().filter(|piece| piece.worker > 0);
    let remote_count = remote.map(|piece| piece.members.len()).sum::<usize>() as u64;
    let validation_ns = remote_count * REMOTE_OUTCOME_NS;
    let leader_ns = leader_ns + validation_ns + stale_cost(items, pieces);
    leader_ns.max(*finish_ns).max(longest_ns)
}

fn shares(placement: Placement, workers: &[Worker]) -> Plan {
    let share = |Piece { worker, cost_ns, members: indices }| {
        let node = workers[worker].node;
        Share { node, indices, cost_ns }
    };
    Plan::Shares(placement.pieces.into_iter().map(share).collect())
}

#[cfg(test)]
mod tests;
