//! Measures how long each stage holds the pool's lock. The sum for a transaction bounds the throughput of a cluster.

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

/// Nanoseconds by stage. The registry is updated only when it is read, which spares every entry its lookups.
static TOTALS_NS: [AtomicU64; STAGES.len()] = [const { AtomicU64::new(0) }; STAGES.len()];

/// A lock guard whose lifetime is added to a stage. The wait for the lock is not.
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

/// Copies the totals to the registry.
pub(super) fn record_totals() {
    for (stage, label) in STAGES {
        let micros = TOTALS_NS[stage as usize].load(Ordering::Relaxed) / 1000;
        metrics::counter!("blockraft_serial_microseconds_total", "stage" => label).absolute(micros);
    }
}
