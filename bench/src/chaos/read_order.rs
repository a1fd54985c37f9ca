//! The check that the cluster address never goes back: while the cluster has a majority, a request
//! sees everything that an earlier response or notification has shown to any client.
//!
//! Successful linearizable reads at the members prove the majority. The fault plan cannot, because
//! a member may still be recovering from the previous step.

use alloy_primitives::Address;
use serde::Serialize;
use std::{
    collections::BTreeMap,
    ops::Range,
    time::{Duration, Instant},
};

/// The longest time between two proofs of a majority that does not count as an outage.
const PROOF_GAP_MAX: Duration = Duration::from_millis(500);
/// The time that members and the forwarder get to notice the end of an outage.
const RECOVERY_TIME: Duration = Duration::from_secs(2);
/// The number of stale reads that the report describes.
const EXAMPLE_COUNT_MAX: usize = 5;

/// A value that only grows while the chain is not reverted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum MonotonicValue {
    BlockNumber,
    LatestNonce(Address),
    PendingNonce(Address),
}

/// A read that has been sent.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StartedRead {
    value: MonotonicValue,
    sent_at: Instant,
    /// The highest result that any client had been shown by then.
    shown: u64,
}

#[derive(Clone, Copy, Debug)]
struct CompletedRead {
    start: StartedRead,
    received_at: Instant,
    result: u64,
}

/// The values that the cluster address has shown, and the periods in which its guarantee applied.
#[derive(Clone, Debug, Default)]
pub(crate) struct ReadOrderHistory {
    /// Whether the guarantee does not apply now, even with a majority.
    pub(crate) is_suspended: bool,
    /// Number of requests that went to another member than the forwarder's primary.
    pub(crate) divided_requests: u64,
    shown: BTreeMap<MonotonicValue, u64>,
    reads: Vec<CompletedRead>,
    majority_periods: Vec<Range<Instant>>,
}

/// The result of the check that reads at the cluster address never go back.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ReadOrderReport {
    /// Number of reads to which the guarantee applied.
    pub(crate) checked: usize,
    /// Number of checked reads that went back.
    pub(crate) stale: usize,
    /// Number of other reads.
    pub(crate) exempt: usize,
    /// Number of exempt reads that went back.
    pub(crate) exempt_stale: usize,
    pub(crate) divided_requests: u64,
    /// Descriptions of the first violations.
    pub(crate) examples: Vec<String>,
}

impl ReadOrderHistory {
    /// Records that a response or a notification has shown a value to be at least `result`.
    pub(crate) fn record_shown(&mut self, value: MonotonicValue, result: u64) {
        let shown = self.shown.entry(value).or_default();
        *shown = result.max(*shown);
    }

    pub(crate) fn start_read(&self, value: MonotonicValue, now: Instant) -> StartedRead {
        StartedRead { value, sent_at: now, shown: self.shown.get(&value).copied().unwrap_or(0) }
    }

    pub(crate) fn complete_read(&mut self, start: StartedRead, result: u64, now: Instant) {
        self.record_shown(start.value, result);
        self.reads.push(CompletedRead { start, received_at: now, result });
    }

    /// Records that a linearizable read has succeeded at a member.
    pub(crate) fn record_majority(&mut self, now: Instant) {
        if self.is_suspended {
            return;
        }
        match self.majority_periods.last_mut() {
            Some(period) if now <= period.end + PROOF_GAP_MAX => period.end = now,
            _ => self.majority_periods.push(now..now),
        }
    }

    pub(crate) fn report(&self) -> ReadOrderReport {
        let mut report =
            ReadOrderReport { divided_requests: self.divided_requests, ..Default::default() };
        for read in &self.reads {
            let StartedRead { value, shown, .. } = read.start;
            let is_stale = read.result < shown;
            if !self.is_guaranteed(read) {
                report.exempt += 1;
                report.exempt_stale += usize::from(is_stale);
                continue;
            }

            report.checked += 1;
            report.stale += usize::from(is_stale);
            if is_stale && report.examples.len() < EXAMPLE_COUNT_MAX {
                report.examples.push(format!("{value:?} went from {shown} to {}", read.result));
            }
        }
        report
    }

    fn is_guaranteed(&self, read: &CompletedRead) -> bool {
        let index = self.majority_periods.partition_point(|period| period.end < read.received_at);
        let period = self.majority_periods.get(index);
        period.is_some_and(|period| period.start + RECOVERY_TIME <= read.start.sent_at)
    }
}

#[cfg(test)]
mod tests {
    use super::{MonotonicValue::*, *};

    #[test]
    fn read_must_reach_what_was_shown_before_it_was_sent_while_a_majority_exists() {
        let origin = Instant::now();
        let at = |ms| origin + Duration::from_millis(ms);
        let mut history = ReadOrderHistory::default();
        // An outage from 5 to 6 s, and a suspension from 10 s on.
        for ms in (0..=5_000).step_by(100).chain((6_000..15_000).step_by(100)) {
            history.is_suspended = ms > 10_000;
            history.record_majority(at(ms));
        }
        let earlier = history.start_read(BlockNumber, origin);
        history.complete_read(earlier, 7, origin);

        // The columns are checked reads, stale ones among them, and stale ones that are exempt.
        for (value, result, time_ms, expected) in [
            (BlockNumber, 7, 3_000..3_010, [1, 0, 0]),
            (BlockNumber, 6, 3_000..3_010, [1, 1, 0]),
            (LatestNonce(Address::ZERO), 6, 3_000..3_010, [1, 0, 0]),
            (BlockNumber, 6, 4_900..9_000, [0, 0, 1]),
            (BlockNumber, 6, 5_500..5_510, [0, 0, 1]),
            (BlockNumber, 6, 7_000..7_010, [0, 0, 1]),
            (BlockNumber, 6, 8_000..8_010, [1, 1, 0]),
            (BlockNumber, 6, 13_000..13_010, [0, 0, 1]),
        ] {
            let mut history = history.clone();
            let read = history.start_read(value, at(time_ms.start));
            // A response that arrives meanwhile requires nothing of this read.
            history.record_shown(value, 9);
            history.complete_read(read, result, at(time_ms.end));
            let ReadOrderReport { checked, stale, exempt_stale, .. } = history.report();
            assert_eq!([checked, stale, exempt_stale], expected, "{result} at {time_ms:?}");
        }
    }
}
