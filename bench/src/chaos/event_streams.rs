//! The check that a filter or a subscription gets each event once and in order, and ends only for a
//! cause that the manual names.

use super::{
    address_report::{AddressReport, Exemption},
    timeline::{RunCondition, RunTimeline, TimeSpan},
};
use alloy_primitives::B256;
use std::{
    collections::BTreeMap,
    ops::Range,
    time::{Duration, Instant},
};

/// The shortest time without events after which a stream may have run out of members or of retained
/// events. The forwarder waits for 10 s, but the last event may have arrived late.
const SILENCE_MIN: Duration = Duration::from_secs(7);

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
    Failed {
        at: Instant,
        error: String,
    },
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

    /// Compares the stream with the `positions` of the events in the final chain. It owes those in
    /// `due`, up to its own end.
    pub(crate) fn check(
        &self,
        positions: &BTreeMap<ChainEvent, usize>,
        due: Range<usize>,
        timeline: &RunTimeline,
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
                    && timeline.overlaps(RunCondition::Undoable, &(self.creation.start..span.end));
                if is_undone {
                    report.excuse(Exemption::UndoneEvent, 1);
                } else {
                    report.wrong_events += 1;
                    report.examples.add(self.describe(timeline, span.end, "an event of no block"));
                }
                continue;
            };

            let expected = next.unwrap_or_else(|| position.min(due.start));
            let earlier_at =
                requested_at.insert(position, span.start).unwrap_or(self.creation.start);
            if position > expected {
                self.check_gap(expected..position, &(previous_at..span.end), timeline, report);
            } else if position < expected {
                self.check_repeat(&(earlier_at..span.end), timeline, report);
            }
            next = Some(expected.max(position + 1));
            previous_at = span.start;
        }

        let unreported = due.end.saturating_sub(next.unwrap_or(due.start));
        match &self.end {
            Some(StreamEnd::Failed { at, error }) => self.check_end(*at, error, timeline, report),
            None if unreported > 0 => {
                report.missed_events += unreported;
                let text = format!("the last {unreported} events did not arrive");
                report.examples.add(self.describe(timeline, previous_at, &text));
            }
            Some(StreamEnd::Replaced) | None => {}
        }
    }

    fn check_gap(
        &self,
        missed: Range<usize>,
        span: &TimeSpan,
        timeline: &RunTimeline,
        report: &mut AddressReport,
    ) {
        if self.is_filter && timeline.overlaps(RunCondition::NoPositions, span) {
            report.excuse(Exemption::MissedWithoutPositions, missed.len());
        } else {
            report.missed_events += missed.len();
            report.examples.add(self.describe(timeline, span.end, &format!("missed {missed:?}")));
        }
    }

    /// Checks an event that has arrived at both ends of `span`.
    fn check_repeat(&self, span: &TimeSpan, timeline: &RunTimeline, report: &mut AddressReport) {
        if self.is_filter && timeline.overlaps(RunCondition::ForwarderExiting, span) {
            report.excuse(Exemption::RepeatedAfterRestart, 1);
        } else if self.is_filter && timeline.overlaps(RunCondition::NoPositions, span) {
            report.excuse(Exemption::RepeatedWithoutPositions, 1);
        } else if !self.has_logs && timeline.overlaps(RunCondition::Undoing, span) {
            // A block that is mined again may have the same hash.
            report.excuse(Exemption::UndoneEvent, 1);
        } else {
            report.wrong_events += 1;
            report.examples.add(self.describe(timeline, span.end, "a repeated event"));
        }
    }

    fn check_end(
        &self,
        at: Instant,
        error: &str,
        timeline: &RunTimeline,
        report: &mut AddressReport,
    ) {
        let life = self.creation.start..at;
        let silence = self.events.last().map_or(life.start, |(_, span)| span.start)..at;
        let is_healthy = timeline.is_healthy(&silence);
        let is_starved = !is_healthy && at - silence.start >= SILENCE_MIN;
        // A write on the shared socket may fail before the close frame is read.
        let may_be_code_1013 = error.contains("code: 1013") || !error.contains("CloseReason");

        // A filter of an earlier forwarder depends on the members' records, which a fault may lose.
        if !is_healthy && timeline.overlaps(RunCondition::ForwarderExiting, &life) {
            report.excuse(Exemption::EndedByRestart, 1);
        } else if timeline.overlaps(RunCondition::Undoing, &silence) {
            report.excuse(Exemption::EndedByUndo, 1);
        } else if is_starved
            && (error.contains("pruned history") || error.contains("missed events"))
        {
            report.excuse(Exemption::EndedByRetention, 1);
        } else if is_starved && !self.is_filter && may_be_code_1013 {
            report.excuse(Exemption::EndedWithoutMember, 1);
        } else if self.is_filter
            && !is_healthy
            && timeline.overlaps(RunCondition::MixedReleases, &life)
        {
            report.excuse(Exemption::EndedByOlderRelease, 1);
        } else {
            report.lost_streams += 1;
            report.examples.add(self.describe(timeline, at, error));
        }
    }

    fn describe(&self, timeline: &RunTimeline, at: Instant, violation: &str) -> String {
        format!("{}: {}: {violation}", timeline.format_time(at), self.name)
    }
}

#[cfg(test)]
mod tests {
    use super::{Exemption::*, RunCondition::*, *};
    use crate::chaos::timeline::tests::{span, timeline};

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
        stream.check(&positions, 2..5, &timeline(&[period]), &mut report);
        report
    }

    #[test]
    fn stream_must_have_each_due_event_once_and_in_order() {
        // The numbers are those of missed and of wrong events.
        for (name, numbers, condition, expected, exemption) in [
            ("log filter", vec![1, 2, 3, 4, 5], Healthy, [0, 0], None),
            ("log filter", vec![], NoPositions, [3, 0], None),
            ("log filter", vec![3], Healthy, [2, 0], None),
            ("log filter", vec![2, 4, 3], MixedReleases, [1, 1], None),
            ("log filter", vec![2, 4], ForwarderExiting, [1, 0], None),
            ("log filter", vec![2, 4], NoPositions, [0, 0], Some(MissedWithoutPositions)),
            ("log filter", vec![2, 2, 3, 4], NoPositions, [0, 0], Some(RepeatedWithoutPositions)),
            ("log subscription", vec![2, 2, 4], NoPositions, [1, 1], None),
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
        for (name, second, error, period, exemption) in [
            ("filter", 20, "filter not found", (Unreachable, 3..19), None),
            ("filter", 4, "filter not found", (ForwarderExiting, 0..1), Some(EndedByRestart)),
            ("filter", 4, "filter not found", (MixedReleases, 0..9), Some(EndedByOlderRelease)),
            ("filter", 4, "filter not found", (Undoing, 3..9), Some(EndedByUndo)),
            ("filter", 4, "filter not found", (Undoing, 0..1), None),
            ("filter", 20, "pruned history", (Unreachable, 3..19), Some(EndedByRetention)),
            ("filter", 4, "pruned history", (Unreachable, 3..19), None),
            ("subscription", 12, "closed", (Unreachable, 3..19), Some(EndedWithoutMember)),
            ("subscription", 12, "CloseReason { code: 1008 }", (Unreachable, 3..19), None),
            ("subscription", 12, "closed", (Healthy, 0..19), None),
            ("subscription", 4, "closed", (MixedReleases, 0..9), None),
        ] {
            let end = StreamEnd::Failed { at: span(0..second).end, error: error.to_owned() };
            let row = format!("{name}: {error} after {second} s, {period:?}");
            let report = check(&EventStream { end: Some(end), ..stream(name, &[2, 3]) }, period);
            assert_eq!(report.missed_events, 0, "{row}");
            assert_eq!(report.lost_streams, usize::from(exemption.is_none()), "{row}");
            assert_eq!(report.exemptions.into_keys().next(), exemption, "{row}");
        }
    }
}
