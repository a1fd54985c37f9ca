//! Measures how long each stage holds the pool's lock. The sum for a transaction bounds the
//! throughput of a cluster.

use crate::clock::Stopwatch;
use blockraft_replica::SerialStage;
use std::{
    ops::{Deref, DerefMut},
    sync::atomic::{AtomicU64, Ordering},
};

const STAGES: [(SerialStage, &str); 4] = [
    (SerialStage::Precheck, "precheck"),
    (SerialStage::Admit, "admit"),
    (SerialStage::Cut, "cut"),
    (SerialStage::Include, "include"),
];

/// Total lock hold time of each stage, in nanoseconds. It is stored outside the metrics registry to
/// avoid a lookup for every log entry.
static TOTALS_NS: [AtomicU64; STAGES.len()] = [const { AtomicU64::new(0) }; STAGES.len()];

/// A lock guard that adds its hold time to a stage's total. The time spent waiting for the lock is
/// not counted.
pub(crate) struct TimedGuard<G> {
    guard: G,
    stage: SerialStage,
    acquired: Stopwatch,
}

impl<G> TimedGuard<G> {
    pub(crate) fn new(guard: G, stage: SerialStage) -> Self {
        Self { guard, stage, acquired: Stopwatch::start() }
    }
}

impl<G: Deref> Deref for TimedGuard<G> {
    type Target = G::Target;

    fn deref(&self) -> &G::Target {
        &self.guard
    }
}

impl<G: DerefMut> DerefMut for TimedGuard<G> {
    fn deref_mut(&mut self) -> &mut G::Target {
        &mut self.guard
    }
}

impl<G> Drop for TimedGuard<G> {
    fn drop(&mut self) {
        TOTALS_NS[self.stage as usize].fetch_add(self.acquired.elapsed_ns(), Ordering::Relaxed);
    }
}

/// Returns the seconds for which each stage has held the lock, with the stage's label.
pub(super) fn seconds() -> [(&'static str, f64); STAGES.len()] {
    STAGES.map(|(stage, label)| {
        (label, TOTALS_NS[stage as usize].load(Ordering::Relaxed) as f64 / 1e9)
    })
}
