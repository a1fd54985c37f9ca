//! Jobs that hash a block's changes: each member hashes the subtries of its own partitions, and the leader puts the state root
//! together (decision 0014).
//!
//! At the end, the caller hashes the subtries that have no root and reports how long its own hashing took
//! ([`JobTracker::record_hashing`]). The commands and events are defined in `jobs.rs`.
//!
//! **Invariant**: each partition that changes is hashed by one of the members asked or by the leader.

use super::{
    EvidenceSubject, JobCommand, JobKind, JobTarget, JobTracker, Micros, workers::Readmission,
};
use crate::{
    partition::{PARTITION_COUNT, PartitionId, PartitionMap},
    plan::{Distribution, LocalReason, Worker},
    units::{SubtrieWork, UnitWork},
};
use alloy_primitives::{B256, Bytes};
use blockraft_primitives::{NodeId, PartitionSet};

/// Changed keys below which a block is not worth a message.
const KEY_COUNT_MIN: u64 = 2_000;
/// Assumed time of one thread to write and hash a key, before it was measured, nanoseconds.
const KEY_NS_DEFAULT: u64 = 4_000;
/// Leader's work for a key that another member hashes: to pick it out and send it.
const SEND_NS: u64 = 300;
/// Least part of the time that must be saved, percent.
const GAIN_PERCENT_MIN: u64 = 10;
/// A new measurement has the weight 1 / `SMOOTHING`.
const SMOOTHING: u64 = 8;
/// Own hashing of fewer keys says nothing about speed.
const SAMPLE_KEY_COUNT_MIN: u64 = 200;

/// A block that has run and has no state root yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RootWork {
    /// The term that it is built in.
    pub term: u64,
    /// Height.
    pub height: u64,
    /// Hash of the parent block.
    pub parent: B256,
    /// Changed keys by partition: [`PARTITION_COUNT`] of them.
    pub keys: Vec<u32>,
}

/// The kind of job that hashes subtries.
#[derive(Debug)]
pub struct Hashing {
    threads: u64,
    /// The members that the partition map was drawn up for.
    mapped: Vec<NodeId>,
    /// Measured time of one thread for a key.
    key_ns: u64,
}

impl JobKind for Hashing {
    type Part = PartitionSet;
    /// The encoded changes for each member's partitions.
    type Block = Vec<(PartitionSet, Bytes)>;
    // The owner of a subtrie must keep it up to date: there is nothing to probe it with.
    const READMISSION: Readmission = Readmission::AfterPause;
    const IS_MOVABLE: bool = false;

    fn work(changes: &Self::Block, partitions: &PartitionSet) -> UnitWork {
        let changes = changes.iter().find(|(changed, _)| changed == partitions);
        let changes = changes.map(|(_, bytes)| bytes.clone()).unwrap_or_default();
        UnitWork::Subtries(SubtrieWork { partitions: *partitions, changes })
    }

    fn subject(_: &Self::Block, partitions: &PartitionSet) -> EvidenceSubject {
        EvidenceSubject::Subtries(*partitions)
    }
}

impl JobTracker<Hashing> {
    /// Creates the tracker of a node that does not lead yet and hashes on `threads` threads.
    pub fn new(node: NodeId, cluster: B256, threads: usize, distribution: Distribution) -> Self {
        let threads = threads.max(1) as u64;
        let kind = Hashing { threads, mapped: Vec::new(), key_ns: KEY_NS_DEFAULT };
        // One share is hashed on all threads.
        Self::with_kind(kind, (node, cluster), 1, distribution)
    }

    /// Shares out a block's hashing, if that pays. `encode` gives the block's changes in some partitions. Closes the job before
    /// it.
    pub fn begin(
        &mut self,
        now: Micros,
        work: &RootWork,
        encode: impl Fn(&PartitionSet) -> Bytes,
    ) -> Vec<JobCommand<PartitionSet>> {
        let mut out = Vec::new();
        self.close(&mut out);
        let shares = match self.plan(now, work) {
            Ok(shares) => shares,
            Err(reason) => {
                self.count_local_block(reason);
                out.push(JobCommand::RunAlone { reason });
                return out;
            }
        };
        // Unchanged subtries keep their roots. This node's own share is there in any case, and comes first.
        let node = self.node;
        let shares = shares.iter().filter(|share| share.keys > 0 || share.worker.node == node);
        let others = shares.clone().filter(|share| share.worker.node != node);
        let changes = others.map(|share| (share.partitions, encode(&share.partitions))).collect();
        let cost_us = |share: &HashShare| self.cost_ns(share.keys) / 1000;
        let shares: Vec<_> =
            shares.map(|share| (share.worker.node, share.partitions, cost_us(share))).collect();
        let RootWork { term, height, parent, .. } = *work;
        let target = JobTarget { term, height, parent };
        self.open(now, target, changes, shares.into_iter(), &mut out);
        self.close_or_wake(&mut out);
        out
    }

    /// Records how long this node took to write and hash some keys.
    pub fn record_hashing(&mut self, keys: u64, took_ns: u64) {
        let Hashing { threads, key_ns, .. } = &mut self.kind;
        if keys >= SAMPLE_KEY_COUNT_MIN {
            let sample = took_ns.saturating_mul(*threads) / keys;
            *key_ns = (*key_ns * (SMOOTHING - 1)).saturating_add(sample) / SMOOTHING;
        }
    }

    /// The shares by member, this node's first.
    fn plan(&mut self, now: Micros, work: &RootWork) -> Result<Vec<HashShare>, LocalReason> {
        let workers = self.available_workers(now, Some(work.term), work.height)?;
        let auto = self.distribution == Distribution::Auto;
        let keys: u64 = work.keys.iter().map(|keys| u64::from(*keys)).sum();
        if auto && keys < KEY_COUNT_MIN {
            return Err(LocalReason::Light);
        }
        let map = self.update_map(&workers);
        let shares: Vec<_> =
            workers.iter().map(|worker| HashShare::new(*worker, &map, &work.keys)).collect();
        self.map = Some(map);
        if auto && !self.saves_time(keys, &shares) {
            return Err(LocalReason::NoGain);
        }
        Ok(shares)
    }

    /// The partition map for these members. A partition stays where its subtrie is up to date, unless its owner is not
    /// available or a member is new.
    fn update_map(&mut self, workers: &[Worker]) -> PartitionMap {
        let nodes: Vec<NodeId> = workers.iter().map(|worker| worker.node).collect();
        let map = match self.map.take() {
            None => PartitionMap::split_evenly(&nodes),
            Some(map) if nodes != self.kind.mapped => {
                map.rebalance(&[1; PARTITION_COUNT], &nodes).unwrap_or(map)
            }
            Some(map) => map,
        };
        self.kind.mapped = nodes;
        map
    }

    fn saves_time(&self, keys: u64, shares: &[HashShare]) -> bool {
        let alone_ns = self.cost_ns(keys);
        let others = keys - shares[0].keys;
        let time_ns = |share: &HashShare| {
            let Worker { slowness_permille, overhead_ns, .. } = share.worker;
            overhead_ns + self.cost_ns(share.keys).saturating_mul(slowness_permille) / 1000
        };
        let longest_ns = shares.iter().map(time_ns).max().unwrap_or_default();
        longest_ns + others * SEND_NS <= alone_ns * (100 - GAIN_PERCENT_MIN) / 100
    }

    fn cost_ns(&self, keys: u64) -> u64 {
        keys.saturating_mul(self.kind.key_ns) / self.kind.threads
    }
}

/// A member's share of a block's hashing.
#[derive(Clone, Copy, Debug)]
struct HashShare {
    worker: Worker,
    partitions: PartitionSet,
    /// Changed keys in these partitions.
    keys: u64,
}

impl HashShare {
    fn new(worker: Worker, map: &PartitionMap, keys: &[u32]) -> Self {
        let owned = map.partitions_of(worker.node);
        let keys = owned.iter().map(|PartitionId(p)| u64::from(keys[usize::from(*p)])).sum();
        let partitions = owned.into_iter().map(|PartitionId(partition)| partition).collect();
        Self { worker, partitions, keys }
    }
}

#[cfg(test)]
mod tests;
