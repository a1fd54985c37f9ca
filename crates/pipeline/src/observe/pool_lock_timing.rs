//! Measures how long each stage holds the pool's lock. The sum for a transaction bounds the
//! throughput of a cluster.

use crate::clock::Stopwatch;
use blockraft_replica::TxPoolLockStage;
use std::{
    ops::{Deref, DerefMut},
    sync::atomic::{AtomicU64, Ordering},
};

const POOL_LOCK_STAGES: [(TxPoolLockStage, &str); 4] = [
    (TxPoolLockStage::Precheck, "precheck"),
    (TxPoolLockStage::Admit, "admit"),
    (TxPoolLockStage::SelectCandidates, "cut"),
    (TxPoolLockStage::IncludeBlock, "include"),
];

/// Total time for which each processing stage has held the transaction pool's lock, in nanoseconds.
/// It is stored outside the metrics registry to avoid a lookup for every log entry.
static POOL_LOCK_TOTALS_NS: [AtomicU64; POOL_LOCK_STAGES.len()] =
    [const { AtomicU64::new(0) }; POOL_LOCK_STAGES.len()];

/// A lock guard that adds its hold time to a stage's total. The time spent waiting for the lock is
/// not counted.
pub(crate) struct TimedLockGuard<G> {
    guard: G,
    stage: TxPoolLockStage,
    acquired: Stopwatch,
}

impl<G> TimedLockGuard<G> {
    pub(crate) fn new(guard: G, stage: TxPoolLockStage) -> Self {
        Self { guard, stage, acquired: Stopwatch::start() }
    }
}

impl<G: Deref> Deref for TimedLockGuard<G> {
    type Target = G::Target;

    fn deref(&self) -> &G::Target {
        &self.guard
    }
}

impl<G: DerefMut> DerefMut for TimedLockGuard<G> {
    fn deref_mut(&mut self) -> &mut G::Target {
        &mut self.guard
    }
}

impl<G> Drop for TimedLockGuard<G> {
    fn drop(&mut self) {
        POOL_LOCK_TOTALS_NS[self.stage as usize]
            .fetch_add(self.acquired.elapsed_ns(), Ordering::Relaxed);
    }
}

/// Returns the seconds for which each stage has held the transaction pool's lock, with the stage's
/// label.
pub(super) fn lock_seconds_by_stage() -> [(&'static str, f64); POOL_LOCK_STAGES.len()] {
    POOL_LOCK_STAGES.map(|(stage, label)| {
        (label, POOL_LOCK_TOTALS_NS[stage as usize].load(Ordering::Relaxed) as f64 / 1e9)
    })
}
