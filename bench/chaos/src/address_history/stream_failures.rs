//! The causes for which the manual lets a filter or a subscription at the cluster address end.

use super::AddressHistory;
use crate::{
    address_report::Exemption,
    cluster_samples::{ClusterSamples, SAMPLE_GAP_MAX, STEADY_DURATION_MIN},
    timeline::{RunCondition, TimeSpan},
};
use blockraft_primitives::limits::RPC_SUBSCRIPTION_MISSED_BLOCKS_MAX;
use std::time::Duration;

/// The shortest time without events after which a subscription may have run out of members. The
/// forwarder waits for 10 s, but the last event may have arrived late.
const SILENCE_MIN: Duration = Duration::from_secs(7);

/// The end of a filter or a subscription that its listener has not asked for.
#[derive(Clone, Debug)]
pub(crate) struct StreamFailure {
    pub(crate) error: String,
    /// The time from the last successful poll or notification to the failure.
    pub(crate) silence: TimeSpan,
    /// The block that the stream had reached by then.
    pub(crate) reached_block: u64,
}

impl StreamFailure {
    /// Returns the cause that allows this end of a filter, if there is one. A revert is none,
    /// because the leader retains its unwind.
    pub(crate) fn filter_exemption(
        &self,
        creation: &TimeSpan,
        history: &AddressHistory,
    ) -> Option<Exemption> {
        let AddressHistory { timeline, samples, .. } = history;
        if timeline.overlaps(RunCondition::RollingBack, &self.silence) {
            return Some(Exemption::EndedByRollback);
        }

        if self.error.contains("pruned history")
            && samples.smallest_retention().is_some_and(|count| self.lag(history) >= count / 2)
        {
            return Some(Exemption::EndedByRetention);
        }

        let has_restarted =
            timeline.overlaps(RunCondition::ForwarderExiting, &(creation.start..self.silence.end));
        let lacks_record = !self.members_without_record(creation, samples).is_empty();
        (has_restarted && lacks_record).then_some(Exemption::LostAfterRestart)
    }

    /// Returns the cause that allows this end of a subscription, if there is one.
    pub(crate) fn subscription_exemption(
        &self,
        creation: &TimeSpan,
        history: &AddressHistory,
    ) -> Option<Exemption> {
        let AddressHistory { timeline, samples, .. } = history;
        let silence = &self.silence;
        let lag_max = samples
            .smallest_retention()
            .map_or(RPC_SUBSCRIPTION_MISSED_BLOCKS_MAX, |count| count / 2);
        let lacks_unwind = samples
            .possible_primaries(silence)
            .into_iter()
            .any(|id| timeline.overlaps(RunCondition::LacksUnwind(id), silence));

        if timeline.overlaps(RunCondition::ForwarderExiting, &(creation.start..silence.end)) {
            Some(Exemption::EndedByRestart)
        } else if timeline.overlaps(RunCondition::RollingBack, silence)
            && (self.may_have_reason("code: 1012") || self.may_have_reason("missed events"))
        {
            Some(Exemption::EndedByRollback)
        } else if self.may_have_reason("no member")
            && silence.end - silence.start >= SILENCE_MIN
            && samples.steady_members(&(silence.end - SILENCE_MIN..silence.end)).is_empty()
        {
            Some(Exemption::EndedWithoutMember)
        } else if self.may_have_reason("missed events") && self.lag(history) >= lag_max {
            Some(Exemption::EndedByRetention)
        } else if self.may_have_reason("missed events") && lacks_unwind {
            Some(Exemption::EndedWithoutUnwind)
        } else {
            None
        }
    }

    /// Returns whether the socket's close frame has this text, or is unknown. A write on the shared
    /// socket may fail before the frame is read.
    fn may_have_reason(&self, text: &str) -> bool {
        self.error.contains(text) || !self.error.contains("CloseReason")
    }

    /// Returns the number of blocks by which the stream was behind the chain.
    fn lag(&self, history: &AddressHistory) -> u64 {
        history.highest_head(&self.silence).saturating_sub(self.reached_block)
    }

    /// Returns the members that may have served the failed poll without a record of the filter. A
    /// member has one if it was in sync while the filter worked, and has been running since.
    fn members_without_record(&self, creation: &TimeSpan, samples: &ClusterSamples) -> Vec<u64> {
        let failure = self.silence.end..self.silence.end;
        let served_at = self.silence.start;
        let working = served_at - STEADY_DURATION_MIN..served_at - SAMPLE_GAP_MAX;
        let mut candidates = Vec::from_iter(samples.possible_primaries(&failure));
        if creation.end > working.start {
            return candidates;
        }

        // A former primary that was down has served nothing.
        let is_running = |id: &u64| !samples.members[id].states.states_around(&failure).is_empty();
        if candidates.iter().any(is_running) {
            candidates.retain(is_running);
        }
        candidates.retain(|id| {
            let series = &samples.members[id].states;
            series.uninterrupted_states(&(working.start..failure.end)).is_none()
                || series.states_around(&working).iter().any(|state| !state.is_in_sync)
        });
        candidates
    }
}

#[cfg(test)]
mod tests {
    use super::{Exemption::*, RunCondition::*, *};
    use crate::{
        address_history::tests::history, cluster_samples::tests::SampledFault::*,
        timeline::tests::span,
    };

    const NOT_FOUND: &str = "filter not found";
    const MISSED: &str = "CloseReason { code: 1013, missed events are no longer available }";
    const NO_MEMBER: &str = "CloseReason { code: 1013, no member of the cluster is available }";
    const OTHER_CHAIN: &str = "CloseReason { code: 1012 }";

    /// Returns the failure of a stream that has worked until second 20.
    fn failure(error: &str, second: u64) -> StreamFailure {
        StreamFailure { error: error.to_owned(), silence: span(20..second), reached_block: 200 }
    }

    #[test]
    fn filter_is_lost_only_if_neither_the_forwarder_nor_its_member_can_restore_it() {
        for (periods, cause) in [
            (vec![], None),
            (vec![(Undoing, 0..60), (LacksUnwind(1), 0..60)], None),
            (vec![(ForwarderExiting, 1..2)], None),
            (vec![(ForwarderExiting, 10..11)], Some(LostAfterRestart)),
        ] {
            for (faults, lacks_record) in [
                (vec![], false),
                (vec![(Down(2), 21..60), (Behind(1), 21..60)], false),
                (vec![(Down(1), 21..60), (ArchiveIsPrimary, 25..60)], false),
                (vec![(Down(1), 12..14)], false),
                (vec![(Down(1), 21..23)], true),
                (vec![(Behind(1), 0..60)], true),
            ] {
                let history = history(&periods, &faults);
                let found = failure(NOT_FOUND, 25).filter_exemption(&span(5..6), &history);
                let expected = if lacks_record { cause } else { None };
                assert_eq!(found, expected, "{periods:?}, {faults:?}");
            }
        }
    }

    #[test]
    fn filter_ends_with_its_chain_or_beyond_the_retention() {
        for (error, second, condition, expected) in [
            (NOT_FOUND, 21, RollingBack, Some(EndedByRollback)),
            ("pruned history", 23, Unreachable, None),
            ("pruned history", 24, Unreachable, Some(EndedByRetention)),
            (NOT_FOUND, 54, Unreachable, None),
        ] {
            let history = history(&[(condition, 20..60)], &[]);
            let found = failure(error, second).filter_exemption(&span(5..6), &history);
            assert_eq!(found, expected, "{error} at {second} s");
        }
    }

    #[test]
    fn subscription_ends_only_with_the_reason_of_its_cause() {
        let outage = || vec![(Unused(1), 20..60), (Unused(2), 20..60)];
        for (error, second, condition, faults, expected) in [
            ("reset", 21, ForwarderExiting, vec![], Some(EndedByRestart)),
            ("reset", 21, Undoing, vec![], None),
            (OTHER_CHAIN, 21, RollingBack, vec![], Some(EndedByRollback)),
            (OTHER_CHAIN, 31, LacksUnwind(1), outage(), None),
            (MISSED, 21, LacksUnwind(1), vec![], Some(EndedWithoutUnwind)),
            (MISSED, 21, LacksUnwind(2), vec![], None),
            (MISSED, 24, Unreachable, vec![], Some(EndedByRetention)),
            (NO_MEMBER, 31, Unreachable, outage(), Some(EndedWithoutMember)),
            (NO_MEMBER, 23, Unreachable, outage(), None),
            (NO_MEMBER, 31, Unreachable, vec![(Down(1), 20..60)], None),
        ] {
            let history = history(&[(condition, 20..60)], &faults);
            let found = failure(error, second).subscription_exemption(&span(5..6), &history);
            assert_eq!(found, expected, "{error} at {second} s, {condition:?}, {faults:?}");
        }
    }
}
