//! The periods of a chaos run on which the promises of the cluster address depend.

use std::{
    ops::Range,
    time::{Duration, Instant, UNIX_EPOCH},
};

/// The time in which the forwarder notices that all members are ready.
pub(crate) const PROBE_DELAY: Duration = Duration::from_secs(2);

/// The time from a request to its response, or between two observations of a client.
pub(crate) type TimeSpan = Range<Instant>;

/// A state of the cluster or of its forwarder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RunCondition {
    /// All members have recovered from the faults, and the forwarder has had time to notice that.
    Healthy,
    /// No member has been able to respond for a while, and none will for a while.
    Unreachable,
    ForwarderPaused,
    /// The forwarder has been signalled to exit, and its successor has not started yet.
    ForwarderExiting,
    /// A revert or a rollback may undo the current changes of the chain.
    Undoable,
    /// A revert or a rollback has begun, and has not reached all members yet.
    Undoing,
    /// The disks of a majority have been rolled back, and not all members have rejoined yet.
    RollingBack,
    /// The member with this id follows the current revert by a restart or a state transfer, so it
    /// need not retain the unwound blocks.
    LacksUnwind(u64),
}

#[derive(Clone, Copy, Debug)]
struct ConditionPeriod {
    condition: RunCondition,
    from: Instant,
    /// The end of the period; `None` while it lasts.
    until: Option<Instant>,
}

/// The periods in which each [`RunCondition`] held.
#[derive(Clone, Debug, Default)]
pub(crate) struct RunTimeline {
    /// The time from which the progress lines count.
    pub(crate) origin: Option<Instant>,
    periods: Vec<ConditionPeriod>,
}

impl RunTimeline {
    pub(crate) fn begin(&mut self, conditions: &[RunCondition], from: Instant) {
        for &condition in conditions {
            self.periods.push(ConditionPeriod { condition, from, until: None });
        }
    }

    /// Ends those of `conditions` that hold.
    pub(crate) fn end(&mut self, conditions: &[RunCondition], now: Instant) {
        for period in &mut self.periods {
            if conditions.contains(&period.condition) {
                period.until.get_or_insert(now);
            }
        }
    }

    /// Returns whether a condition held at any time of `span`.
    pub(crate) fn overlaps(&self, condition: RunCondition, span: &TimeSpan) -> bool {
        self.intersections(condition, span).next().is_some()
    }

    /// Returns whether a condition held during all of `span`.
    pub(crate) fn covers(&self, condition: RunCondition, span: &TimeSpan) -> bool {
        self.intersections(condition, span).any(|part| part == *span)
    }

    /// Returns the conditions that held at a time.
    pub(crate) fn conditions_at(&self, at: Instant) -> Vec<RunCondition> {
        self.periods
            .iter()
            .filter(|period| (period.from..=period.until.unwrap_or(at)).contains(&at))
            .map(|period| period.condition)
            .collect()
    }

    /// Returns how long a condition held during `span`.
    pub(crate) fn duration(&self, condition: RunCondition, span: &TimeSpan) -> Duration {
        self.intersections(condition, span).map(|part| part.end - part.start).sum()
    }

    /// Formats a past time so that it can be found among the progress lines and in the logs.
    pub(crate) fn format_time(&self, at: Instant) -> String {
        let run_s = (at - self.origin.unwrap_or(at)).as_secs_f64();
        let unix_s =
            UNIX_EPOCH.elapsed().unwrap_or_default().saturating_sub(at.elapsed()).as_secs();
        let [hour, minute, second] = [unix_s / 3600 % 24, unix_s / 60 % 60, unix_s % 60];
        format!("at {run_s:.1} s ({hour:02}:{minute:02}:{second:02} UTC)")
    }

    fn intersections(
        &self,
        condition: RunCondition,
        span: &TimeSpan,
    ) -> impl Iterator<Item = TimeSpan> {
        let Range { start, end } = *span;
        self.periods
            .iter()
            .filter(move |period| period.condition == condition)
            .map(move |period| period.from.max(start)..period.until.unwrap_or(end).min(end))
            .filter(|part| part.start <= part.end)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::{RunCondition::*, *};
    use std::sync::LazyLock;

    /// Returns a span from the seconds since a fixed origin.
    pub(crate) fn span(seconds: Range<u64>) -> TimeSpan {
        static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
        *ORIGIN + Duration::from_secs(seconds.start)..*ORIGIN + Duration::from_secs(seconds.end)
    }

    pub(crate) fn timeline(periods: &[(RunCondition, Range<u64>)]) -> RunTimeline {
        let mut timeline = RunTimeline::default();
        for (condition, seconds) in periods {
            let period = span(seconds.clone());
            timeline.begin(&[*condition], period.start);
            timeline.end(&[*condition], period.end);
        }
        timeline
    }

    #[test]
    fn spans_are_compared_with_past_and_lasting_periods() {
        let mut timeline = timeline(&[(Healthy, 2..5), (Undoing, 0..20)]);
        timeline.begin(&[Healthy], span(8..8).start);
        for (seconds, overlaps, covers, duration) in [
            (0..1, false, false, 0),
            (3..3, true, true, 0),
            (4..10, true, false, 3),
            (6..7, false, false, 0),
            (9..30, true, true, 21),
        ] {
            let span = span(seconds.clone());
            assert_eq!(timeline.overlaps(Healthy, &span), overlaps, "{seconds:?}");
            assert_eq!(timeline.covers(Healthy, &span), covers, "{seconds:?}");
            assert_eq!(timeline.duration(Healthy, &span).as_secs(), duration, "{seconds:?}");
        }
    }
}
