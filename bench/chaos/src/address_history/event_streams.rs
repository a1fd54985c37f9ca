//! The check that a filter or a subscription gets each event once and in order, and ends only for a
//! cause that the manual names.

use super::{AddressHistory, stream_failures::StreamFailure};
use crate::{
    address_report::{AddressReport, Exemption},
    timeline::{RunCondition, TimeSpan},
};
use alloy_primitives::B256;
use std::{collections::BTreeMap, ops::Range, time::Instant};

/// A block or a log, identified by its block's hash and by the log's index.
pub(crate) type ChainEvent = (B256, Option<u64>);

/// The events of one filter or subscription, from its creation to its end.
#[derive(Clone, Debug)]
pub(crate) struct EventStream {
    /// The kind of the listener, for the report.
    pub(crate) name: String,
    pub(crate) is_filter: bool,
    pub(crate) has_logs: bool,
    /// The time of the request that created the stream.
    pub(crate) creation: TimeSpan,
    /// The events, each with the time of its poll or notification.
    pub(crate) events: Vec<(ChainEvent, TimeSpan)>,
    pub(crate) end: Option<StreamEnd>,
}

/// The way in which a filter or a subscription has ended.
#[derive(Clone, Debug)]
pub(crate) enum StreamEnd {
    /// The listener has replaced the stream while it worked.
    Replaced,
    Failed(StreamFailure),
}

impl EventStream {
    /// Adds an event, or withdraws it if it is a removed log.
    pub(crate) fn record(&mut self, event: ChainEvent, is_removed: bool, span: TimeSpan) {
        if is_removed {
            self.events.retain(|(earlier, _)| *earlier != event);
        } else {
            self.events.push((event, span));
        }
    }

    /// Compares the stream with the `positions` of the events in the final chain. The stream must
    /// deliver the events in `due`, unless it ends first.
    pub(crate) fn check(
        &self,
        positions: &BTreeMap<ChainEvent, usize>,
        due: Range<usize>,
        history: &AddressHistory,
        report: &mut AddressReport,
    ) {
        report.streams += 1;
        report.events += self.events.len();
        let last_in_chain =
            self.events.iter().rposition(|(event, _)| positions.contains_key(event));
        let mut requested_at = BTreeMap::new();
        let mut previous_at = self.creation.start;
        let mut next = None;

        for (index, (event, span)) in self.events.iter().enumerate() {
            let Some(&position) = positions.get(event) else {
                // An undone log must be removed before the stream continues.
                let is_last = self.end.is_some() && Some(index) > last_in_chain;
                let is_undone = (is_last || !self.has_logs)
                    && history
                        .timeline
                        .overlaps(RunCondition::Undoable, &(self.creation.start..span.end));
                if is_undone {
                    report.excuse(Exemption::UndoneEvent, 1);
                } else {
                    report.wrong_events += 1;
                    self.add_example(
                        history,
                        span.end,
                        &format!("{event:?} is not in the chain"),
                        report,
                    );
                }
                continue;
            };

            let expected = next.unwrap_or_else(|| position.min(due.start));
            let earlier_at =
                requested_at.insert(position, span.start).unwrap_or(self.creation.start);
            if position > expected {
                report.missed_events += position - expected;
                let text = format!("missed {:?}", expected..position);
                self.add_example(history, span.end, &text, report);
            } else if position < expected {
                self.check_repeat(&(earlier_at..span.end), history, report);
            }
            next = Some(expected.max(position + 1));
            previous_at = span.start;
        }

        let unreported = due.end.saturating_sub(next.unwrap_or(due.start));
        match &self.end {
            Some(StreamEnd::Failed(failure)) => self.check_failure(failure, history, report),
            None if unreported > 0 => {
                report.missed_events += unreported;
                let text = format!("the last {unreported} events did not arrive");
                self.add_example(history, previous_at, &text, report);
            }
            Some(StreamEnd::Replaced) | None => {}
        }
    }

    /// Checks an event that has arrived at both ends of `span`.
    fn check_repeat(&self, span: &TimeSpan, history: &AddressHistory, report: &mut AddressReport) {
        if self.is_filter && history.timeline.overlaps(RunCondition::ForwarderExiting, span) {
            report.excuse(Exemption::RepeatedAfterRestart, 1);
        } else if !self.has_logs && history.timeline.overlaps(RunCondition::Undoing, span) {
            // A block that is mined again may have the same hash.
            report.excuse(Exemption::UndoneEvent, 1);
        } else {
            report.wrong_events += 1;
            let first = history.timeline.format_time(span.start);
            self.add_example(
                history,
                span.end,
                &format!("repeated an event of a request {first}"),
                report,
            );
            return;
        }
        report.allowed_repeats += 1;
    }

    fn check_failure(
        &self,
        failure: &StreamFailure,
        history: &AddressHistory,
        report: &mut AddressReport,
    ) {
        let exemption = if self.is_filter {
            failure.filter_exemption(&self.creation, history)
        } else {
            failure.subscription_exemption(&self.creation, history)
        };
        if let Some(exemption) = exemption {
            report.excuse(exemption, 1);
            return;
        }

        let StreamFailure { error, silence, reached_block } = failure;
        let served = history.timeline.format_time(silence.start);
        let text = format!("reached block {reached_block} {served}, and ended with: {error}");
        report.lost_streams += 1;
        self.add_example(history, silence.end, &text, report);
    }

    fn add_example(
        &self,
        history: &AddressHistory,
        at: Instant,
        violation: &str,
        report: &mut AddressReport,
    ) {
        let created = history.timeline.format_time(self.creation.end);
        let text = format!("{}, created {created}: {violation}", self.name);
        report.examples.add(&self.name, at, history.describe(at, &text));
    }
}

#[cfg(test)]
mod tests {
    use super::{Exemption::*, RunCondition::*, *};
    use crate::{address_history::tests::history, timeline::tests::span};

    fn event(number: u8) -> ChainEvent {
        (B256::with_last_byte(number), None)
    }

    /// Returns a stream with one event a second. A negative number removes a log.
    fn stream(name: &str, numbers: &[i8]) -> EventStream {
        let mut stream = EventStream {
            name: name.to_owned(),
            is_filter: name.ends_with("filter"),
            has_logs: name.starts_with("log"),
            creation: span(0..0),
            events: Vec::new(),
            end: None,
        };
        for (number, second) in numbers.iter().zip(1..) {
            stream.record(event(number.unsigned_abs()), *number < 0, span(second..second));
        }
        stream
    }

    /// Checks a stream against a chain with the events 0 to 5, of which 2 to 4 are due.
    fn check(stream: &EventStream, period: (RunCondition, Range<u64>)) -> AddressReport {
        let mut report = AddressReport::default();
        let positions = (0..=5).map(event).zip(0..).collect();
        stream.check(&positions, 2..5, &history(&[period], &[]), &mut report);
        report
    }

    #[test]
    fn stream_must_have_each_due_event_once_and_in_order() {
        // The numbers are those of missed and of wrong events.
        for (name, numbers, condition, expected, exemption) in [
            ("log filter", vec![1, 2, 3, 4, 5], Healthy, [0, 0], None),
            ("log filter", vec![], Unreachable, [3, 0], None),
            ("log filter", vec![3], Healthy, [2, 0], None),
            ("log filter", vec![2, 4, 3], Unreachable, [1, 1], None),
            ("log filter", vec![2, 4], ForwarderExiting, [1, 0], None),
            ("log subscription", vec![2, 2, 4], Unreachable, [1, 1], None),
            ("log filter", vec![2, 2, 3, 4], ForwarderExiting, [0, 0], Some(RepeatedAfterRestart)),
            ("log filter", vec![2, 3, 4, 4], ForwarderExiting, [0, 1], None),
            ("log filter", vec![2, 9, -9, -2, 2, 3, 4], Undoable, [0, 0], None),
            ("log filter", vec![2, 9, 3, 4], Undoable, [0, 1], None),
            ("log filter", vec![2, 2, 3, 4], Undoing, [0, 1], None),
            ("block filter", vec![2, 9, 3, 4], Undoable, [0, 0], Some(UndoneEvent)),
            ("block filter", vec![2, 2, 3, 4], Undoing, [0, 0], Some(UndoneEvent)),
            ("block filter", vec![2, 9, 3, 4], Healthy, [0, 1], None),
        ] {
            let report = check(&stream(name, &numbers), (condition, 1..2));
            let row = format!("{name}: {numbers:?}, {condition:?}");
            assert_eq!([report.missed_events, report.wrong_events], expected, "{row}");
            assert_eq!(report.exemptions.into_keys().next(), exemption, "{row}");
        }
    }

    #[test]
    fn end_of_a_stream_needs_a_cause() {
        for (condition, lost_streams) in [(Undoing, 1), (RollingBack, 0)] {
            for name in ["filter", "subscription"] {
                let failure = StreamFailure {
                    error: "closed".to_owned(),
                    silence: span(5..6),
                    reached_block: 50,
                };
                let ended =
                    EventStream { end: Some(StreamEnd::Failed(failure)), ..stream(name, &[2, 3]) };
                let report = check(&ended, (condition, 0..9));
                assert_eq!(report.missed_events, 0, "{name}, {condition:?}");
                assert_eq!(report.lost_streams, lost_streams, "{name}, {condition:?}");
            }
        }
    }

    #[test]
    fn json_report_counts_allowed_repeats() {
        let report = check(&stream("log filter", &[2, 2, 3, 4, 4]), (ForwarderExiting, 1..2));
        let json = serde_json::json!(report);
        assert_eq!(json["allowedRepeats"], 1);
        assert_eq!(json["wrongEvents"], 1);
        assert!(json["examples"][0].is_string());
    }
}
