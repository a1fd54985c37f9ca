//! The responses that the clients of the cluster address received, and their comparison with the
//! final chain.

use super::read_order::{ReadOrderHistory, ReadOrderReport};
use alloy_primitives::{B256, Bytes};
use serde::Serialize;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// The longest wait for a read at the cluster address, according to the manual.
const READ_WAIT_MAX: Duration = Duration::from_secs(20);
/// The longest wait for a write at the cluster address, according to the manual.
const WRITE_WAIT_MAX: Duration = Duration::from_secs(45);
/// The number of violations that the report describes.
const EXAMPLE_COUNT_MAX: usize = 10;

/// Parts of the errors that `errors.md` lists as without effect.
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
        if !text.contains("unknown") && ERRORS_WITHOUT_EFFECT.iter().any(|it| text.contains(it)) {
            Self::Refused
        } else {
            Self::Unknown
        }
    }
}

/// The calls that make one payment: a raw transaction, or equal calls of `eth_sendTransaction`.
#[derive(Clone, Debug, Default)]
pub(crate) struct PaymentCalls {
    pub(crate) outcomes: Vec<PaymentOutcome>,
    /// Whether a member ran an earlier release, which promises only that no hash is lost and that
    /// no call pays twice.
    pub(crate) is_mixed: bool,
}

/// A block or a log, identified by its block's hash and by the log's index.
pub(crate) type ChainEvent = (B256, Option<u64>);

/// The events of one filter or subscription, from its creation to its end.
#[derive(Clone, Debug, Default)]
pub(crate) struct EventStream {
    /// The kind of the listener, for the report.
    pub(crate) name: String,
    pub(crate) has_logs: bool,
    pub(crate) events: Vec<ChainEvent>,
    /// Whether the listener was told that the stream has ended.
    pub(crate) has_ended: bool,
    /// Whether a member ran an earlier release, which may lose or repeat events.
    pub(crate) is_mixed: bool,
}

/// The responses that the clients of the cluster address have received.
#[derive(Clone, Debug, Default)]
pub(crate) struct AddressHistory {
    /// Whether a member runs an earlier release now.
    pub(crate) is_mixed: bool,
    /// The payments, by the call data that marks them.
    pub(crate) payments: BTreeMap<Bytes, PaymentCalls>,
    pub(crate) streams: Vec<EventStream>,
    pub(crate) order: ReadOrderHistory,
    waits: AddressReport,
}

/// The part of the final chain that the clients' history refers to.
#[derive(Debug, Default)]
pub(crate) struct ObservedChain {
    /// The position of each block, from block 1 on.
    pub(crate) blocks: BTreeMap<ChainEvent, usize>,
    /// The position of each log.
    pub(crate) logs: BTreeMap<ChainEvent, usize>,
    pub(crate) tx_hashes: BTreeSet<B256>,
    /// The number of transactions with each call data.
    pub(crate) payment_counts: BTreeMap<Bytes, usize>,
}

/// The results of the clients of the cluster address.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct AddressReport {
    pub(crate) acknowledged: usize,
    pub(crate) refused: usize,
    pub(crate) unknown: usize,
    /// Number of acknowledged calls whose hash is not in the chain.
    pub(crate) lost: usize,
    /// Number of acknowledged calls that share their transaction with another.
    pub(crate) merged: usize,
    /// Number of transactions beyond one for each call.
    pub(crate) paid_twice: usize,
    /// Number of transactions of calls that got an error without effect.
    pub(crate) paid_after_refusal: usize,
    pub(crate) events: usize,
    pub(crate) missed_events: usize,
    /// Number of events that were repeated while a member ran an earlier release.
    pub(crate) allowed_repeats: usize,
    /// Number of other events that were repeated, or that are not in the chain.
    pub(crate) wrong_events: usize,
    pub(crate) longest_read_ms: u64,
    pub(crate) longest_write_ms: u64,
    /// Number of requests that waited for longer than their limit.
    pub(crate) overdue_requests: usize,
    pub(crate) read_order: ReadOrderReport,
    /// Descriptions of the first violations.
    pub(crate) examples: Vec<String>,
}

impl AddressReport {
    fn describe(&mut self, violation: String) {
        if self.examples.len() < EXAMPLE_COUNT_MAX {
            self.examples.push(violation);
        }
    }

    fn check_payment(&mut self, marker: &Bytes, calls: &PaymentCalls, chain: &ObservedChain) {
        let (mut acknowledged, mut unknown, mut lost) = (0_usize, 0, 0);
        for outcome in &calls.outcomes {
            match outcome {
                PaymentOutcome::Acknowledged(hash) => {
                    acknowledged += 1;
                    lost += usize::from(!chain.tx_hashes.contains(hash));
                }
                PaymentOutcome::Unknown => unknown += 1,
                PaymentOutcome::Refused => self.refused += 1,
            }
        }

        let paid = chain.payment_counts.get(marker).copied().unwrap_or(0);
        let paid_twice = paid.saturating_sub(calls.outcomes.len());
        let (mut merged, mut paid_after_refusal) = (0, 0);
        if !calls.is_mixed {
            merged = (acknowledged - lost).saturating_sub(paid);
            paid_after_refusal = (paid - paid_twice).saturating_sub(acknowledged + unknown);
        }
        if lost + merged + paid_twice + paid_after_refusal > 0 {
            self.describe(format!("payment {marker} was made {paid} times: {:?}", calls.outcomes));
        }

        self.acknowledged += acknowledged;
        self.unknown += unknown;
        self.lost += lost;
        self.merged += merged;
        self.paid_twice += paid_twice;
        self.paid_after_refusal += paid_after_refusal;
    }

    /// Checks a stream from its first event on. Unless it has ended, it must have reached the first
    /// `due_count` events of the chain.
    fn check_stream(
        &mut self,
        stream: &EventStream,
        positions: &BTreeMap<ChainEvent, usize>,
        due_count: usize,
    ) {
        let name = &stream.name;
        let mut next = None;
        for event in &stream.events {
            self.events += 1;
            let Some(&index) = positions.get(event) else {
                self.wrong_events += 1;
                self.describe(format!("{name}: {event:?} is not in the chain"));
                continue;
            };
            let expected_index = next.unwrap_or(index);
            if index > expected_index && !stream.is_mixed {
                self.missed_events += index - expected_index;
                self.describe(format!(
                    "{name}: events {expected_index} to {} were missed",
                    index - 1
                ));
            } else if index < expected_index && stream.is_mixed {
                self.allowed_repeats += 1;
            } else if index < expected_index {
                self.wrong_events += 1;
                self.describe(format!("{name}: event {index} was repeated"));
            }
            next = Some(expected_index.max(index + 1));
        }

        let unreported = due_count.saturating_sub(next.unwrap_or(due_count));
        if unreported > 0 && !stream.has_ended && !stream.is_mixed {
            self.missed_events += unreported;
            self.describe(format!("{name}: the last {unreported} events did not arrive"));
        }
    }
}

impl AddressHistory {
    /// Records how long a request has waited. Members of an earlier release promise no limit.
    pub(crate) fn record_wait(&mut self, method: &str, wait: Duration, was_mixed: bool) {
        let waits = &mut self.waits;
        let (longest_ms, limit) = if method.starts_with("eth_send") {
            (&mut waits.longest_write_ms, WRITE_WAIT_MAX)
        } else {
            (&mut waits.longest_read_ms, READ_WAIT_MAX)
        };
        *longest_ms = (*longest_ms).max(wait.as_millis() as u64);
        if wait > limit && !was_mixed {
            waits.overdue_requests += 1;
            waits.describe(format!("{method} waited for {wait:.1?}"));
        }
    }

    /// Compares the history with the chain. `due_counts` are the numbers of its blocks and logs
    /// that the listeners must have reached.
    pub(crate) fn compare(
        &self,
        chain: &ObservedChain,
        due_counts: (usize, usize),
    ) -> AddressReport {
        let mut report = AddressReport { read_order: self.order.report(), ..self.waits.clone() };
        for (marker, calls) in &self.payments {
            report.check_payment(marker, calls, chain);
        }
        for stream in &self.streams {
            if stream.has_logs {
                report.check_stream(stream, &chain.logs, due_counts.1);
            } else {
                report.check_stream(stream, &chain.blocks, due_counts.0);
            }
        }
        report
    }
}

#[cfg(test)]
mod tests {
    use super::{PaymentOutcome::*, *};

    #[test]
    fn payments_lie_between_the_acknowledged_calls_and_those_that_may_have_paid() {
        let [paid, missing] = [B256::ZERO, B256::repeat_byte(1)].map(Acknowledged);
        // The columns are lost, merged, paid twice, and paid after a refusal.
        for (outcomes, count, is_mixed, expected) in [
            (vec![paid, Unknown, Refused], 1, false, [0, 0, 0, 0]),
            (vec![paid, Unknown, Refused], 2, false, [0, 0, 0, 0]),
            (vec![paid, Unknown, Refused], 3, false, [0, 0, 0, 1]),
            (vec![missing], 0, true, [1, 0, 0, 0]),
            (vec![paid, paid], 1, false, [0, 1, 0, 0]),
            (vec![paid, paid], 1, true, [0, 0, 0, 0]),
            (vec![Unknown], 2, true, [0, 0, 1, 0]),
            (vec![Refused], 1, true, [0, 0, 0, 0]),
        ] {
            let chain = ObservedChain {
                tx_hashes: [B256::ZERO].into(),
                payment_counts: [(Bytes::new(), count)].into(),
                ..ObservedChain::default()
            };
            let calls = PaymentCalls { outcomes, is_mixed };
            let mut report = AddressReport::default();
            report.check_payment(&Bytes::new(), &calls, &chain);
            let found = [report.lost, report.merged, report.paid_twice, report.paid_after_refusal];
            assert_eq!(found, expected, "{calls:?}, paid {count} times");
        }
    }

    #[test]
    fn stream_must_have_each_event_once_and_in_order() {
        let event = |number| (B256::with_last_byte(number), None);
        let positions = (1..=5).map(event).zip(0..).collect();
        // The columns are missed events, allowed repeats and wrong events.
        for (numbers, is_mixed, has_ended, expected) in [
            (vec![2, 3, 4, 5], false, false, [0, 0, 0]),
            (vec![1, 2], false, true, [0, 0, 0]),
            (vec![1, 2], false, false, [2, 0, 0]),
            (vec![1, 4], false, false, [2, 0, 0]),
            (vec![2, 3, 2, 3, 4], false, false, [0, 0, 2]),
            (vec![2, 3, 2, 3, 4], true, false, [0, 2, 0]),
            (vec![2, 4, 3], false, false, [1, 0, 1]),
            (vec![0], false, true, [0, 0, 1]),
        ] {
            let events = numbers.iter().copied().map(event).collect();
            let stream = EventStream { events, has_ended, is_mixed, ..EventStream::default() };
            let mut report = AddressReport::default();
            report.check_stream(&stream, &positions, 4);
            let found = [report.missed_events, report.allowed_repeats, report.wrong_events];
            assert_eq!(found, expected, "{numbers:?}");
        }
    }
}
