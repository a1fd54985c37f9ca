//! Hands over the leadership of a member whose producer or block build hangs, as on a disk that
//! does not complete a read. Raft does not notice that, because heartbeats continue and nothing is
//! written.
//!
//! It runs as a task of its own, because the producer reads the state too.

use super::{
    fitness::{ProducerFitness, ProducerStall},
    hand_over::LeadershipHandOver,
};
use blockraft_execution::TxTimeoutWatchdog;
use blockraft_primitives::limits::PRODUCER_STALL_SECONDS_MAX;
use blockraft_raft::RaftNode;
use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

/// The interval between checks. Stalls are timed by counting checks, so a pause of the whole
/// process is none.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The time for which a member must lead without a stall before its limit returns to the initial
/// one, in seconds.
const LIMIT_RESET_SECONDS: u64 = 600;

/// Counts the steps of the producer. While a block build is running, only its transactions count.
/// Clones share the count.
#[derive(Clone, Debug)]
pub(super) struct ProducerProgress {
    steps: Arc<AtomicU64>,
    /// The watchdog of the block builds, which notices when a transaction begins.
    watchdog: TxTimeoutWatchdog,
}

impl ProducerProgress {
    pub(super) fn new(watchdog: TxTimeoutWatchdog) -> Self {
        Self { steps: Arc::default(), watchdog }
    }

    pub(super) fn record_step(&self) {
        self.steps.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns a number that rises with any progress.
    fn step_count(&self) -> u64 {
        self.steps.load(Ordering::Relaxed) + u64::from(self.watchdog.last_start_tick())
    }
}

/// Reports each stall of the leader's producer until it ends, and transfers leadership.
pub(super) async fn watch_for_stalls(
    progress: ProducerProgress,
    raft: RaftNode,
    fitness: Arc<dyn ProducerFitness>,
    hand_over: Arc<LeadershipHandOver>,
) {
    let stall_count = metrics::counter!("blockraft_producer_stalls_total");
    stall_count.increment(0);

    let mut detector = StallDetector::new();
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let is_leader = raft.status().borrow().is_leader();
        let verdict = detector.check(progress.step_count(), is_leader);
        if verdict == StallVerdict::Began {
            stall_count.increment(1);
            tracing::error!(
                "this leader has made no progress in a block or a batch of transactions for {} s; \
                 check its disk, its memory and its network",
                detector.stalled_seconds
            );
        }

        if verdict == StallVerdict::None {
            fitness.set_stall(None);
        } else if is_leader {
            fitness.set_stall(Some(ProducerStall::Leading));
            hand_over.attempt().await;
        } else {
            fitness.set_stall(Some(ProducerStall::Deposed));
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StallVerdict {
    None,
    Began,
    Continues,
}

/// Decides once a second whether the producer is stalled.
///
/// A block can be slow on every member. Each stall therefore doubles the limit, so that some leader
/// completes that block.
#[derive(Debug)]
struct StallDetector {
    step_count: u64,
    /// The time without a step. It counts only on a leader, until it has reached the limit.
    stalled_seconds: u64,
    stalled_seconds_max: u64,
    /// The time for which this member has led since it last exceeded the initial limit.
    healthy_seconds: u64,
}

impl StallDetector {
    fn new() -> Self {
        let stalled_seconds_max = PRODUCER_STALL_SECONDS_MAX;
        Self { step_count: 0, stalled_seconds: 0, stalled_seconds_max, healthy_seconds: 0 }
    }

    fn check(&mut self, step_count: u64, is_leader: bool) -> StallVerdict {
        let was_stalled = self.stalled_seconds >= self.stalled_seconds_max;
        if step_count == self.step_count && (is_leader || was_stalled) {
            self.stalled_seconds += 1;
        } else {
            if was_stalled {
                self.stalled_seconds_max *= 2;
            }
            self.stalled_seconds = 0;
            self.step_count = step_count;
        }

        if self.stalled_seconds >= PRODUCER_STALL_SECONDS_MAX {
            self.healthy_seconds = 0;
        } else if is_leader {
            self.healthy_seconds += 1;
        }
        if self.healthy_seconds >= LIMIT_RESET_SECONDS {
            self.stalled_seconds_max = PRODUCER_STALL_SECONDS_MAX;
        }

        match self.stalled_seconds.checked_sub(self.stalled_seconds_max) {
            None => StallVerdict::None,
            Some(0) => StallVerdict::Began,
            Some(_) => StallVerdict::Continues,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the seconds after which a leader without progress is reported.
    fn seconds_until_stall(detector: &mut StallDetector) -> u64 {
        (1..10_000)
            .find(|_| detector.check(detector.step_count, true) != StallVerdict::None)
            .unwrap()
    }

    #[test]
    fn only_a_leader_without_progress_is_stalled_and_is_reported_once() {
        for (is_leader, step_interval, began_count, continued_count) in
            [(true, 1, 0, 0), (true, 30, 0, 0), (false, 1_000, 0, 0), (true, 1_000, 1, 70)]
        {
            let mut detector = StallDetector::new();
            let verdicts: Vec<_> =
                (1..=100).map(|second| detector.check(second / step_interval, is_leader)).collect();
            let count = |verdict| verdicts.iter().filter(|other| **other == verdict).count();
            assert_eq!(
                (count(StallVerdict::Began), count(StallVerdict::Continues)),
                (began_count, continued_count),
                "leader: {is_leader}, a step every {step_interval} s"
            );
        }
    }

    #[test]
    fn stall_outlasts_leadership_and_ends_with_the_next_step() {
        let mut detector = StallDetector::new();
        seconds_until_stall(&mut detector);
        for is_leader in [false, true, false] {
            assert_eq!(detector.check(0, is_leader), StallVerdict::Continues);
        }
        assert_eq!(detector.check(1, false), StallVerdict::None);
    }

    #[test]
    fn each_stall_doubles_the_limit_until_the_member_has_led_for_long_without_one() {
        for (is_leader, seconds_between, expected) in [
            (false, 1, [30, 60, 120]),
            (false, 10 * LIMIT_RESET_SECONDS, [30, 60, 120]),
            (true, 1, [30, 60, 120]),
            (true, LIMIT_RESET_SECONDS, [30, 30, 30]),
        ] {
            let mut detector = StallDetector::new();
            let limits = expected.map(|_| {
                let seconds = seconds_until_stall(&mut detector);
                for _ in 0..seconds_between {
                    let verdict = detector.check(detector.step_count + 1, is_leader);
                    assert_eq!(verdict, StallVerdict::None);
                }
                seconds
            });
            assert_eq!(limits, expected, "leader: {is_leader}, {seconds_between} s between");
        }
    }
}
