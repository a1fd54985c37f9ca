//! The responses that the clients of the cluster address received, and their comparison with the
//! final chain.

pub(super) mod event_streams;
pub(super) mod read_order;
pub(super) mod stream_failures;

use super::{
    address_report::{AddressReport, Exemption},
    cluster_samples::ClusterSamples,
    timeline::{RunCondition, RunTimeline, TimeSpan},
};
use alloy_primitives::{B256, Bytes};
use event_streams::{ChainEvent, EventStream};
use read_order::{MonotonicValue, ObservationSource, ValueObservation, check_read_order};
use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

/// The longest wait for a read at the cluster address, according to the manual.
const READ_WAIT_MAX: Duration = Duration::from_secs(20);
/// The longest wait for a write at the cluster address, according to the manual.
const WRITE_WAIT_MAX: Duration = Duration::from_secs(45);

/// Parts of the errors that `docs/use/clients.md` lists as without effect.
const ERRORS_WITHOUT_EFFECT: [&str; 10] = [
    "no leader",
    "writes are stopped",
    "no member of the cluster is available",
    "was not executed",
    "too many transactions wait",
    "could not read the state",
    "the node is shutting down",
    "have taken the sender's next nonce",
    "nonce too low",
    "replacement transaction underpriced",
];

/// The outcome of a call, as far as its payer knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PaymentOutcome {
    Acknowledged(B256),
    /// The call got an error that promises that nothing happened.
    Refused,
    Unknown,
}

impl PaymentOutcome {
    /// Returns the outcome of a call that has failed with this text.
    pub(crate) fn of_error(text: &str) -> Self {
        if !text.contains("unknown") && ERRORS_WITHOUT_EFFECT.iter().any(|part| text.contains(part))
        {
            Self::Refused
        } else {
            Self::Unknown
        }
    }
}

/// The calls that make one payment: a raw transaction, or equal calls of `eth_sendTransaction`.
#[derive(Clone, Debug)]
struct PaymentCalls {
    outcomes: Vec<PaymentOutcome>,
    /// The time from the first request to the last response.
    span: TimeSpan,
}

/// The responses that the clients of the cluster address have received.
#[derive(Clone, Debug, Default)]
pub(crate) struct AddressHistory {
    pub(crate) timeline: RunTimeline,
    pub(crate) samples: ClusterSamples,
    /// The time and the description of each read that has failed while no fault was injected.
    pub(crate) failed_reads: Vec<(TimeSpan, String)>,
    pub(crate) streams: Vec<EventStream>,
    pub(crate) observations: Vec<ValueObservation>,
    /// The hashes of the acknowledged calls, oldest first.
    pub(crate) tx_hashes: Vec<B256>,
    /// The findings that do not depend on the final chain.
    pub(crate) report: AddressReport,
    /// The payments, by the call data that marks them.
    payments: BTreeMap<Bytes, PaymentCalls>,
}

/// The part of the final chain that the clients' history refers to.
#[derive(Debug, Default)]
pub(crate) struct ObservedChain {
    /// The position of each block, from block 1 on.
    pub(crate) blocks: BTreeMap<ChainEvent, usize>,
    /// The position of each log.
    pub(crate) logs: BTreeMap<ChainEvent, usize>,
    /// The transactions with each call data.
    pub(crate) payments: BTreeMap<Bytes, Vec<MinedPayment>>,
}

/// A payer's transaction in the final chain.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct MinedPayment {
    pub(crate) hash: B256,
    /// The events that precede the transaction's block.
    pub(crate) earlier_events: EventCounts,
}

/// The numbers of blocks and logs in a prefix of the chain.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct EventCounts {
    blocks: usize,
    logs: usize,
}

impl ObservedChain {
    pub(crate) fn event_counts(&self) -> EventCounts {
        EventCounts { blocks: self.blocks.len(), logs: self.logs.len() }
    }
}

impl AddressHistory {
    pub(crate) fn record_payment(
        &mut self,
        marker: Bytes,
        outcome: PaymentOutcome,
        span: TimeSpan,
    ) {
        let first = PaymentCalls { outcomes: Vec::new(), span: span.clone() };
        let calls = self.payments.entry(marker).or_insert(first);
        calls.outcomes.push(outcome);
        calls.span = calls.span.start.min(span.start)..span.end;
        if let PaymentOutcome::Acknowledged(hash) = outcome {
            self.tx_hashes.push(hash);
        }
    }

    /// Checks how long a request has waited, and records a failed read.
    pub(crate) fn record_request(&mut self, method: &str, span: &TimeSpan, error: Option<String>) {
        let Self { report, timeline, .. } = self;
        let is_write = method.starts_with("eth_send");
        let (longest_ms, limit) = if is_write {
            (&mut report.longest_write_ms, WRITE_WAIT_MAX)
        } else {
            (&mut report.longest_read_ms, READ_WAIT_MAX)
        };
        let wait = span.end - span.start - timeline.duration(RunCondition::ForwarderPaused, span);
        *longest_ms = (*longest_ms).max(wait.as_millis() as u64);
        if wait > limit {
            report.overdue_requests += 1;
            let time = timeline.format_time(span.end);
            report.examples.add(
                method,
                span.end,
                format!("{time}: {method} waited for {wait:.1?}"),
            );
        }
        if is_write {
            return;
        }

        let is_healthy = timeline.covers(RunCondition::Healthy, span);
        report.healthy_reads += usize::from(is_healthy);
        let Some(error) = error else { return };
        if is_healthy {
            self.failed_reads
                .push((span.clone(), format!("{method} failed after {wait:.1?}: {error}")));
        } else {
            report.excuse(Exemption::FailedDuringFault, 1);
        }
    }

    /// Compares the history with the chain. The listeners must have reached the `due` events.
    pub(crate) fn compare(&self, chain: &ObservedChain, due: EventCounts) -> AddressReport {
        let mut report = self.report.clone();
        check_read_order(self, &mut report);
        self.check_failed_reads(&mut report);
        for (marker, calls) in &self.payments {
            let mined = chain.payments.get(marker).map(Vec::as_slice).unwrap_or_default();
            self.check_payment(calls, mined, &mut report);
        }

        for stream in &self.streams {
            let first = self.first_block_after(stream.creation.end, chain);
            let first = first.unwrap_or_else(|| chain.event_counts());
            if stream.has_logs {
                stream.check(&chain.logs, first.logs..due.logs, self, &mut report);
            } else {
                stream.check(&chain.blocks, first.blocks..due.blocks, self, &mut report);
            }
        }
        report
    }

    /// Returns the last block number that a client was shown before `time`, or 0.
    pub(crate) fn block_shown_before(&self, time: Instant) -> u64 {
        let count = self.observations.partition_point(|shown| shown.span.end < time);
        let mut earlier = self.observations[..count].iter();
        earlier
            .rfind(|shown| shown.value == MonotonicValue::BlockNumber)
            .map_or(0, |shown| shown.result)
    }

    /// Returns an upper estimate of the chain's head during `span`, from the members' samples and
    /// from the next block number that a client has read.
    pub(crate) fn highest_head(&self, span: &TimeSpan) -> u64 {
        let count = self.observations.partition_point(|shown| shown.span.end <= span.end);
        let next = self.observations[count..].iter().find(|shown| {
            shown.value == MonotonicValue::BlockNumber
                && shown.source == ObservationSource::Read
                && shown.span.start > span.end
        });
        self.samples.highest_head(span).max(next.map_or(0, |shown| shown.result))
    }

    /// Describes a violation, with the conditions and the states of the cluster at its time.
    pub(crate) fn describe(&self, at: Instant, violation: &str) -> String {
        let time = self.timeline.format_time(at);
        let conditions = self.timeline.conditions_at(at);
        format!("{time}: {violation}; conditions {conditions:?}; {}", self.samples.describe(at))
    }

    /// Checks the reads that have failed without a fault. One steady member must serve them all.
    fn check_failed_reads(&self, report: &mut AddressReport) {
        for (span, text) in &self.failed_reads {
            if self.samples.steady_members(span).is_empty() {
                report.excuse(Exemption::FailedUnderOverload, 1);
            } else {
                report.failed_healthy_reads += 1;
                report.examples.add("failed read", span.end, self.describe(span.end, text));
            }
        }
    }

    /// Returns the position of the first block that is certainly younger than `time`, because it
    /// has a payment that was sent later.
    fn first_block_after(&self, time: Instant, chain: &ObservedChain) -> Option<EventCounts> {
        let later = self.payments.iter().filter(|(_, calls)| calls.span.start > time);
        let mined = later.filter_map(|(marker, _)| chain.payments.get(marker)).flatten();
        mined.map(|payment| payment.earlier_events).min()
    }

    fn check_payment(
        &self,
        calls: &PaymentCalls,
        mined: &[MinedPayment],
        report: &mut AddressReport,
    ) {
        let (mut acknowledged, mut unknown, mut lost) = (0_usize, 0, 0);
        for outcome in &calls.outcomes {
            match outcome {
                PaymentOutcome::Acknowledged(hash) => {
                    acknowledged += 1;
                    lost += usize::from(!mined.iter().any(|payment| payment.hash == *hash));
                }
                PaymentOutcome::Unknown => unknown += 1,
                PaymentOutcome::Refused => report.refused += 1,
            }
        }

        let paid = mined.len();
        let paid_twice = paid.saturating_sub(calls.outcomes.len());
        let paid_after_refusal = (paid - paid_twice).saturating_sub(acknowledged + unknown);
        let mut merged = (acknowledged - lost).saturating_sub(paid);
        if self.timeline.overlaps(RunCondition::Undoable, &calls.span) {
            report.excuse(Exemption::UndonePayment, lost + merged);
            lost = 0;
            merged = 0;
        }
        if lost + merged + paid_twice + paid_after_refusal > 0 {
            let wait = calls.span.end - calls.span.start;
            let text =
                format!("{:?} after {wait:.1?}, and the chain has {mined:?}", calls.outcomes);
            report.examples.add("payment", calls.span.end, self.describe(calls.span.end, &text));
        }

        report.acknowledged += acknowledged;
        report.unknown += unknown;
        report.lost += lost;
        report.merged += merged;
        report.paid_twice += paid_twice;
        report.paid_after_refusal += paid_after_refusal;
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::{PaymentOutcome::*, RunCondition::*, *};
    use crate::{
        cluster_samples::tests::{SampledFault, samples},
        timeline::tests::{span, timeline},
    };
    use std::ops::Range;

    /// Returns the history of a cluster with these periods and faults, and without clients.
    pub(crate) fn history(
        periods: &[(RunCondition, Range<u64>)],
        faults: &[(SampledFault, Range<u64>)],
    ) -> AddressHistory {
        AddressHistory {
            timeline: timeline(periods),
            samples: samples(faults),
            ..AddressHistory::default()
        }
    }

    fn history_with(condition: RunCondition) -> AddressHistory {
        history(&[(condition, 0..10)], &[])
    }

    #[test]
    fn overload_excuses_a_failed_read_only_if_it_affects_every_member() {
        for ids in [vec![], vec![1], vec![2], vec![1, 2]] {
            let faults: Vec<_> = ids.iter().map(|id| (SampledFault::Down(*id), 25..26)).collect();
            let mut history = history(&[(Healthy, 0..60)], &faults);
            history.record_request("eth_blockNumber", &span(20..30), Some("error".to_owned()));
            let report = history.compare(&ObservedChain::default(), EventCounts::default());
            let found = [report.failed_healthy_reads, report.exemptions.values().sum()];
            assert_eq!(found, if ids.len() == 2 { [0, 1] } else { [1, 0] }, "{ids:?}");
        }
    }

    #[test]
    fn payments_lie_between_the_acknowledged_calls_and_those_that_may_have_paid() {
        let [paid, missing] = [B256::ZERO, B256::repeat_byte(1)].map(Acknowledged);
        // The columns are lost, merged, paid twice, paid after a refusal, and excused.
        for (outcomes, count, condition, expected) in [
            (vec![paid, Unknown, Refused], 1, Healthy, [0, 0, 0, 0, 0]),
            (vec![paid, Unknown, Refused], 2, Healthy, [0, 0, 0, 0, 0]),
            (vec![paid, Unknown, Refused], 3, Unreachable, [0, 0, 0, 1, 0]),
            (vec![missing], 0, Unreachable, [1, 0, 0, 0, 0]),
            (vec![paid, paid], 1, Unreachable, [0, 1, 0, 0, 0]),
            (vec![paid, paid, missing], 1, Undoable, [0, 0, 0, 0, 2]),
            (vec![Unknown], 2, Undoable, [0, 0, 1, 0, 0]),
            (vec![Refused], 1, Undoable, [0, 0, 0, 1, 0]),
        ] {
            let calls = PaymentCalls { outcomes, span: span(1..2) };
            let mined = vec![MinedPayment::default(); count];
            let mut report = AddressReport::default();
            history_with(condition).check_payment(&calls, &mined, &mut report);
            let AddressReport { lost, merged, paid_twice, paid_after_refusal, .. } = report;
            let excused = report.exemptions.values().sum();
            let found = [lost, merged, paid_twice, paid_after_refusal, excused];
            assert_eq!(found, expected, "{calls:?}, paid {count} times");
        }
    }

    #[test]
    fn read_fails_only_during_faults_and_within_its_time() {
        // The columns are failed reads of a healthy cluster, excused ones, and overdue requests.
        for (method, seconds, condition, expected) in [
            ("eth_blockNumber", 5..6, Healthy, [1, 0, 0]),
            ("eth_blockNumber", 9..11, Healthy, [0, 1, 0]),
            ("eth_blockNumber", 0..25, Unreachable, [0, 1, 1]),
            ("eth_blockNumber", 0..25, ForwarderPaused, [0, 1, 0]),
            ("eth_sendTransaction", 0..25, Healthy, [0, 0, 0]),
            ("eth_sendTransaction", 0..46, Healthy, [0, 0, 1]),
        ] {
            let mut history = history_with(condition);
            history.record_request(method, &span(seconds.clone()), Some("error".to_owned()));
            let report = history.compare(&ObservedChain::default(), EventCounts::default());
            let excused = report.exemptions.values().sum();
            let found = [report.failed_healthy_reads, excused, report.overdue_requests];
            assert_eq!(found, expected, "{method} at {seconds:?}, {condition:?}");
        }
    }

    #[test]
    fn stream_owes_the_blocks_of_payments_whose_calls_all_followed_its_creation() {
        let mut history = AddressHistory::default();
        let mut chain = ObservedChain::default();
        for (blocks, seconds) in [(1, 6..7), (1, 4..8), (3, 6..8), (2, 7..9)] {
            let marker = Bytes::from(vec![0; blocks]);
            let earlier_events = EventCounts { blocks, logs: 0 };
            history.record_payment(marker.clone(), Unknown, span(seconds));
            chain.payments.insert(marker, vec![MinedPayment { hash: B256::ZERO, earlier_events }]);
        }
        let first = history.first_block_after(span(0..5).end, &chain);
        assert_eq!(first, Some(EventCounts { blocks: 2, logs: 0 }));
    }
}
