//! The check that the cluster address never goes back: a read that succeeds sees everything that an
//! earlier response or notification has shown to any client, with or without a majority.

use super::AddressHistory;
use crate::{
    address_report::{AddressReport, Exemption},
    cluster_samples::STEADY_DURATION_MIN,
    timeline::{RunCondition, RunTimeline, TimeSpan},
};
use alloy_primitives::{Address, B256};
use std::collections::BTreeMap;

/// A value that only grows while the chain is not reverted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum MonotonicValue {
    BlockNumber,
    LatestNonce(Address),
    PendingNonce(Address),
    /// The block number in a transaction's receipt, or 0 without a receipt.
    ReceiptBlock(B256),
}

/// The kind of message that has shown a value. All but a read show only a lower bound.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ObservationSource {
    Read,
    Acknowledgement,
    Refusal,
    Event,
}

/// A value that the cluster address has shown to a client.
#[derive(Clone, Debug)]
pub(crate) struct ValueObservation {
    pub(crate) value: MonotonicValue,
    pub(crate) result: u64,
    pub(crate) source: ObservationSource,
    pub(crate) span: TimeSpan,
}

/// Checks every read among the history's observations, which are in the order of their arrival.
pub(crate) fn check_read_order(history: &AddressHistory, report: &mut AddressReport) {
    let timeline = &history.timeline;
    let mut by_result = BTreeMap::<_, Vec<&ValueObservation>>::new();
    for read in &history.observations {
        let ValueObservation { value, result, .. } = *read;
        by_result.entry((value, result)).or_default().push(read);
        if read.source != ObservationSource::Read {
            continue;
        }

        let mut contradicted = by_result
            .range((value, result + 1)..=(value, u64::MAX))
            .flat_map(|(_, shown)| shown.iter().copied())
            .filter(|shown| shown.span.end < read.span.start)
            .peekable();
        let Some(&first) = contradicted.peek() else {
            report.read_order.checked += 1;
            continue;
        };

        // Retained history must be available, whichever run of the forwarder has shown it.
        let first_exemption = exemption(first, read, timeline);
        let verdict = if first_exemption != Some(Exemption::StaleAfterUndo)
            && may_be_pruned(first.result, read, history)
        {
            pruning_exemption(first.result, &read.span, history).ok_or(first)
        } else {
            match contradicted.find(|shown| exemption(shown, read, timeline).is_none()) {
                Some(shown) => Err(shown),
                None => first_exemption.ok_or(first),
            }
        };

        let order = &mut report.read_order;
        match verdict {
            Ok(exemption) => {
                order.exempt += 1;
                order.exempt_stale += 1;
                report.excuse(exemption, 1);
            }
            Err(shown) => {
                order.checked += 1;
                order.stale += 1;
                let text = describe_stale_read(shown, read, history);
                order.examples.add(&format!("{value:?}"), read.span.end, text);
            }
        }
    }
}

fn describe_stale_read(
    shown: &ValueObservation,
    read: &ValueObservation,
    history: &AddressHistory,
) -> String {
    let ValueObservation { value, result, source, span } = shown;
    let text = format!(
        "{value:?} went from {result} ({source:?} {}, primary among {:?}) to {} in a read of {:.1?}",
        history.timeline.format_time(span.end),
        history.samples.possible_primaries(span),
        read.result,
        read.span.end - read.span.start,
    );
    history.describe(read.span.end, &text)
}

/// Returns whether a read has missed a receipt whose `block` is older than a member's `--blocks`.
fn may_be_pruned(block: u64, read: &ValueObservation, history: &AddressHistory) -> bool {
    let Some(count) = history.samples.smallest_retention() else { return false };
    matches!((read.value, read.result), (MonotonicValue::ReceiptBlock(_), 0))
        && history.highest_head(&read.span) >= block + count
}

/// Returns the reason why the address may lack an old block during `span`, if there is one. It must
/// serve the block if its primary retains it, or a member that had to become the primary.
fn pruning_exemption(block: u64, span: &TimeSpan, history: &AddressHistory) -> Option<Exemption> {
    let AddressHistory { timeline, samples, .. } = history;
    if samples.possible_primaries(span).iter().all(|id| samples.retains(*id, block, span)) {
        return None;
    }

    let recent = span.start - STEADY_DURATION_MIN..span.end;
    let primaries = samples.possible_primaries(&recent);
    let mut holders = samples.steady_members(span);
    holders.retain(|id| samples.retains(*id, block, span));

    if holders.is_empty() {
        Some(Exemption::PrunedReceipt)
    } else if primaries.len() > 1 && !timeline.covers(RunCondition::Healthy, &recent) {
        // A stalled link can fail a single probe, which the samples show only as a new primary.
        Some(Exemption::PrunedDuringFailover)
    } else {
        None
    }
}

/// Returns the reason why `read` need not see `shown`, if there is one.
fn exemption(
    shown: &ValueObservation,
    read: &ValueObservation,
    timeline: &RunTimeline,
) -> Option<Exemption> {
    let between = shown.span.start..read.span.end;
    if timeline.overlaps(RunCondition::Undoable, &shown.span)
        && timeline.overlaps(RunCondition::Undoing, &between)
    {
        Some(Exemption::StaleAfterUndo)
    } else if timeline.overlaps(RunCondition::ForwarderExiting, &between)
        && !timeline.covers(RunCondition::ForwarderExiting, &read.span)
    {
        Some(Exemption::StaleAfterRestart)
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::{Exemption::*, MonotonicValue::*, ObservationSource::*, RunCondition::*, *};
    use crate::{
        address_history::tests::history, cluster_samples::tests::SampledFault::*,
        timeline::tests::span,
    };
    use std::ops::Range;

    fn read(value: MonotonicValue, result: u64, seconds: Range<u64>) -> ValueObservation {
        ValueObservation { value, result, source: Read, span: span(seconds) }
    }

    /// Returns the number of violations, and the exemption that was used.
    fn check(
        observations: &[ValueObservation],
        mut history: AddressHistory,
    ) -> (usize, Option<Exemption>) {
        let mut report = AddressReport::default();
        history.observations = observations.to_vec();
        check_read_order(&history, &mut report);

        let json = serde_json::json!(report.read_order);
        let excused: usize = report.exemptions.values().sum();
        assert_eq!(json["exempt"], excused);
        assert_eq!(json["exemptStale"], excused);
        (report.read_order.stale, report.exemptions.into_keys().next())
    }

    #[test]
    fn read_must_reach_the_value_that_was_shown_before_it_was_sent() {
        for (second, stale) in [
            (read(BlockNumber, 7, 4..5), 0),
            (read(BlockNumber, 6, 4..5), 1),
            (read(BlockNumber, 6, 2..5), 0),
            (read(LatestNonce(Address::ZERO), 6, 4..5), 0),
            (ValueObservation { source: Event, ..read(BlockNumber, 6, 4..5) }, 0),
        ] {
            let observations = [read(BlockNumber, 7, 1..3), second];
            assert_eq!(check(&observations, history(&[], &[])), (stale, None), "{observations:?}");
        }
    }

    #[test]
    fn stale_read_needs_an_exemption_for_every_response_that_it_contradicts() {
        for (periods, source, result, expected) in [
            (vec![(Unreachable, 0..40)], Read, 5, None),
            (vec![(ForwarderExiting, 25..26)], Read, 4, Some(StaleAfterRestart)),
            (vec![(ForwarderExiting, 15..16)], Read, 4, None),
            (vec![(ForwarderExiting, 25..35)], Read, 4, None),
            (vec![(Undoable, 15..26), (Undoing, 25..26)], Read, 5, Some(StaleAfterUndo)),
            (vec![(Undoable, 15..26), (Undoing, 25..26)], Read, 4, None),
            (vec![(Undoable, 15..36), (Undoing, 35..36)], Read, 5, None),
            (vec![], Refusal, 5, None),
        ] {
            let nonce = LatestNonce(Address::ZERO);
            let second = ValueObservation { source, ..read(nonce, 7, 20..21) };
            let found = check(
                &[read(nonce, 5, 10..11), second, read(nonce, result, 30..31)],
                history(&periods, &[]),
            );
            assert_eq!(found, (usize::from(expected.is_none()), expected), "{periods:?}, {result}");
        }
    }

    #[test]
    fn receipt_may_vanish_only_when_it_is_old_and_no_ready_member_retains_it() {
        let receipt = ReceiptBlock(B256::ZERO);
        for (block, periods, faults, expected) in [
            (5, vec![], vec![], None),
            (5, vec![(ForwarderExiting, 24..25)], vec![], None),
            (5, vec![], vec![(Behind(1), 0..60)], None),
            (5, vec![], vec![(Down(2), 0..25)], None),
            (5, vec![], vec![(Down(2), 0..29)], Some(PrunedReceipt)),
            (5, vec![], vec![(Unused(2), 0..60)], Some(PrunedReceipt)),
            (5, vec![], vec![(Transferred(2), 0..60)], Some(PrunedReceipt)),
            (5, vec![], vec![(Behind(2), 0..60)], Some(PrunedReceipt)),
            (5, vec![], vec![(Behind(2), 0..60), (ArchiveIsPrimary, 0..60)], None),
            (220, vec![], vec![(Down(2), 0..60)], Some(PrunedReceipt)),
            (221, vec![], vec![(Down(2), 0..60)], None),
            (5, vec![], vec![(Flapping, 30..31)], Some(PrunedDuringFailover)),
            (5, vec![(Healthy, 0..60)], vec![(Flapping, 30..31)], None),
        ] {
            let reads = [read(receipt, block, 23..23), read(receipt, 0, 30..31)];
            let found = check(&reads, history(&periods, &faults));
            let row = format!("block {block}, {periods:?}, {faults:?}");
            assert_eq!(found, (usize::from(expected.is_none()), expected), "{row}");
        }
    }
}
