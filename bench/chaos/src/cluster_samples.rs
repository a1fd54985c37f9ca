//! The states that the forwarder and the members have reported during a chaos run. Exemptions that
//! depend on readiness or retention are derived from them, so they also hold on a slow machine.

use super::timeline::TimeSpan;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

/// The longest time that two consecutive samples may take together. A longer one could hide a pause
/// that fails one of the forwarder's probes.
pub(crate) const SAMPLE_GAP_MAX: Duration = Duration::from_millis(1200);
/// How long a member must have been in sync before the forwarder has to rely on it.
pub(crate) const STEADY_DURATION_MIN: Duration = Duration::from_secs(3);

/// The forwarder's view of the members, by their node ids.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ForwarderState {
    pub(crate) primary: u64,
    pub(crate) primary_changes: u64,
    /// The members that it uses and finds ready. Without `--discover`, these are only voters.
    pub(crate) ready: BTreeSet<u64>,
}

/// A member's state, as reported at its own port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MemberState {
    /// Whether the member is ready, and has every block that another has reported before.
    pub(crate) is_in_sync: bool,
    pub(crate) first_block: u64,
    pub(crate) head: u64,
}

/// The states of one process, oldest first, each with the time of its request. `None` stands for a
/// failed request, or for the end of the process.
#[derive(Clone, Debug)]
pub(crate) struct SampleSeries<T>(Vec<(TimeSpan, Option<T>)>);

/// A member's configured retention and its reported states.
#[derive(Clone, Debug, Default)]
pub(crate) struct SampledMember {
    /// The member's `--blocks`; `None` for `full`.
    pub(crate) retained_blocks: Option<u64>,
    pub(crate) states: SampleSeries<MemberState>,
}

/// The reported states of the forwarder and of all members.
#[derive(Clone, Debug, Default)]
pub(crate) struct ClusterSamples {
    pub(crate) forwarder: SampleSeries<ForwarderState>,
    pub(crate) members: BTreeMap<u64, SampledMember>,
}

impl<T> Default for SampleSeries<T> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<T> SampleSeries<T> {
    /// Adds a state whose request has ended after all earlier ones.
    pub(crate) fn push(&mut self, span: TimeSpan, state: Option<T>) {
        self.0.push((span, state));
    }

    /// Returns the states from the last request before `span` to the first one after it.
    pub(crate) fn states_around(&self, span: &TimeSpan) -> Vec<&T> {
        self.samples_around(span).iter().filter_map(|(_, state)| state.as_ref()).collect()
    }

    /// Returns the states around `span`, if the process has responded promptly all the time.
    pub(crate) fn uninterrupted_states(&self, span: &TimeSpan) -> Option<Vec<&T>> {
        let samples = self.samples_around(span);
        let times: Vec<_> = samples.iter().map(|(time, _)| time).collect();
        let is_enclosed = times.first()?.end < span.start && times.last()?.start > span.end;
        let has_gap = times.windows(2).any(|pair| pair[1].end - pair[0].start > SAMPLE_GAP_MAX);
        if !is_enclosed || has_gap {
            return None;
        }
        samples.iter().map(|(_, state)| state.as_ref()).collect()
    }

    fn samples_around(&self, span: &TimeSpan) -> &[(TimeSpan, Option<T>)] {
        let earlier_count = self.0.partition_point(|(time, _)| time.end < span.start);
        let rest = &self.0[earlier_count.saturating_sub(1)..];
        match rest.iter().position(|(time, _)| time.start > span.end) {
            Some(last) => &rest[..=last],
            None => rest,
        }
    }
}

impl ClusterSamples {
    /// Returns the smallest `--blocks` of any member.
    pub(crate) fn smallest_retention(&self) -> Option<u64> {
        self.members.values().filter_map(|member| member.retained_blocks).min()
    }

    /// Returns the highest head that a member has reported around `span`, or 0.
    pub(crate) fn highest_head(&self, span: &TimeSpan) -> u64 {
        let states = self.members.values().flat_map(|member| member.states.states_around(span));
        states.map(|state| state.head).max().unwrap_or(0)
    }

    /// Returns the members that may have been the primary during `span`. These are all members if
    /// the samples have missed a primary.
    pub(crate) fn possible_primaries(&self, span: &TimeSpan) -> BTreeSet<u64> {
        if let Some(states) = self.forwarder.uninterrupted_states(span)
            && states.windows(2).all(|pair| pair[1].primary_changes <= pair[0].primary_changes + 1)
        {
            return states.iter().map(|state| state.primary).collect();
        }
        self.members.keys().copied().collect()
    }

    /// Returns the members that the forwarder had to rely on during `span`. From
    /// [`STEADY_DURATION_MIN`] before it, they were ready in its view, in sync, and adding blocks.
    pub(crate) fn steady_members(&self, span: &TimeSpan) -> Vec<u64> {
        let span = span.start - STEADY_DURATION_MIN..span.end;
        let Some(views) = self.forwarder.uninterrupted_states(&span) else { return Vec::new() };

        let mut steady = Vec::new();
        for (id, member) in &self.members {
            if let Some(states) = member.states.uninterrupted_states(&span)
                && states.iter().all(|state| state.is_in_sync)
                && states[states.len() / 2].head < states[states.len() - 1].head
                && views.iter().all(|view| view.ready.contains(id))
            {
                steady.push(*id);
            }
        }
        steady
    }

    /// Returns whether a member has had a block during `span`, and was configured to retain it.
    pub(crate) fn retains(&self, id: u64, block: u64, span: &TimeSpan) -> bool {
        let member = &self.members[&id];
        let Some(states) = member.states.uninterrupted_states(span) else { return false };
        states.iter().all(|state| (state.first_block..=state.head).contains(&block))
            && member.retained_blocks.is_none_or(|count| block + count > self.highest_head(span))
    }

    /// Describes the forwarder's states before and after a time, and the members' after it.
    pub(crate) fn describe(&self, at: Instant) -> String {
        let span = at..at;
        let mut views = self.forwarder.states_around(&span);
        views.dedup();

        let mut text = format!("{views:?}");
        for (id, member) in &self.members {
            text += &match member.states.samples_around(&span).last() {
                Some((_, Some(MemberState { is_in_sync, first_block, head }))) => {
                    let sync = if *is_in_sync { "in sync" } else { "not in sync" };
                    format!("; node {id} is {sync}, with blocks {first_block} to {head}")
                }
                _ => format!("; node {id} does not respond"),
            };
        }
        text
    }
}

#[cfg(test)]
pub(super) mod tests {
    use self::SampledFault::*;
    use super::*;
    use crate::timeline::tests::span;
    use std::ops::Range;

    /// A deviation from a healthy cluster in [`samples`].
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub(crate) enum SampledFault {
        Down(u64),
        Behind(u64),
        /// The forwarder does not list the member as ready.
        Unused(u64),
        /// The member has only its last 100 blocks.
        Transferred(u64),
        ArchiveIsPrimary,
        /// The primary changes and changes back between two samples.
        Flapping,
        Unsampled,
    }

    /// Returns 60 s of samples of a cluster that mines ten blocks a second. Member 1 is the primary
    /// and retains 100 blocks, and member 2 is an archive.
    pub(crate) fn samples(faults: &[(SampledFault, Range<u64>)]) -> ClusterSamples {
        let mut samples = ClusterSamples::default();
        let mut view = ForwarderState::default();
        for second in 0..60 {
            let has =
                |wanted| faults.iter().any(|(fault, at)| *fault == wanted && at.contains(&second));
            if has(Unsampled) {
                continue;
            }

            let primary = if has(ArchiveIsPrimary) { 2 } else { 1 };
            view.primary_changes +=
                u64::from(primary != view.primary) + 2 * u64::from(has(Flapping));
            view.primary = primary;
            view.ready = (1..=2).filter(|id| !has(Down(*id)) && !has(Unused(*id))).collect();
            samples.forwarder.push(span(second..second), Some(view.clone()));

            for (id, retained_blocks) in [(1, Some(100)), (2, None)] {
                let head = 10 * second;
                let is_pruned = id == 1 || has(Transferred(id));
                let first_block = if is_pruned { head.saturating_sub(99) } else { 0 };
                let state = MemberState { is_in_sync: !has(Behind(id)), first_block, head };
                let member = samples.members.entry(id).or_default();
                member.retained_blocks = retained_blocks;
                member.states.push(span(second..second), (!has(Down(id))).then_some(state));
            }
        }
        samples
    }

    #[test]
    fn member_is_steady_only_if_all_samples_around_a_request_show_it() {
        for (fault, affected) in
            [(Down(2), vec![1]), (Behind(2), vec![1]), (Unused(2), vec![1]), (Unsampled, vec![])]
        {
            for second in 20..40 {
                let found = samples(&[(fault, second..second + 1)]).steady_members(&span(30..31));
                let expected = if (26..=32).contains(&second) { &affected[..] } else { &[1, 2] };
                assert_eq!(found, expected, "{fault:?} at {second} s");
            }
        }
        assert!(samples(&[]).steady_members(&span(58..59)).is_empty());
    }

    #[test]
    fn any_member_may_be_a_primary_that_the_samples_have_missed() {
        for (fault, expected) in [
            ((ArchiveIsPrimary, 0..60), vec![2]),
            ((ArchiveIsPrimary, 31..60), vec![1, 2]),
            ((Flapping, 0..29), vec![1]),
            ((Flapping, 31..32), vec![1, 2]),
            ((Unsampled, 31..32), vec![1, 2]),
        ] {
            let faults = [fault];
            let found = samples(&faults).possible_primaries(&span(30..30));
            assert_eq!(Vec::from_iter(found), expected, "{faults:?}");
        }
    }
}
