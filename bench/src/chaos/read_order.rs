//! The check that the cluster address never goes back: a read that succeeds sees everything that an
//! earlier response or notification has shown to any client, with or without a majority.

use super::{
    address_report::{AddressReport, Exemption},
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

/// Checks every read among `observations`, which are in the order of their arrival.
/// `retained_blocks` is the smallest `--blocks` of any member.
pub(crate) fn check_read_order(
    observations: &[ValueObservation],
    timeline: &RunTimeline,
    retained_blocks: Option<u64>,
    report: &mut AddressReport,
) {
    let mut by_result = BTreeMap::<_, Vec<&ValueObservation>>::new();
    for (index, read) in observations.iter().enumerate() {
        let ValueObservation { value, result, .. } = *read;
        by_result.entry((value, result)).or_default().push(read);
        if read.source != ObservationSource::Read {
            continue;
        }

        report.read_order.checked += 1;
        let mut contradicted = by_result
            .range((value, result + 1)..=(value, u64::MAX))
            .flat_map(|(_, shown)| shown)
            .filter(|shown| shown.span.end < read.span.start)
            .peekable();
        let Some(&first) = contradicted.peek() else { continue };

        if matches!((value, result), (MonotonicValue::ReceiptBlock(_), 0))
            && (!timeline.covers(RunCondition::HasAllBlocks, &read.span)
                || timeline.overlaps(RunCondition::Overloaded, &read.span)
                || timeline.overlaps(RunCondition::MixedReleases, &read.span))
            && let Some(count) = retained_blocks
            && head_after(observations, index) >= first.result + count
        {
            report.excuse(Exemption::PrunedReceipt, 1);
        } else if let Some(shown) =
            contradicted.find(|shown| exemption(shown, read, timeline).is_none())
        {
            report.read_order.stale += 1;
            report.read_order.examples.add(format!(
                "{}: {value:?} went from {} ({:?}) to {result}",
                timeline.format_time(read.span.end),
                shown.result,
                shown.source
            ));
        } else {
            report.excuse(exemption(first, read, timeline).expect("all are exempt"), 1);
        }
    }
}

/// Estimates the head that the read at `index` has met: the next block number that was read, or at
/// the end of the run the last one.
fn head_after(observations: &[ValueObservation], index: usize) -> u64 {
    let received_at = observations[index].span.end;
    let later = observations[index..].iter().filter(|next| next.span.start > received_at);
    let head = later.chain(observations.iter().rev()).find(|other| {
        other.value == MonotonicValue::BlockNumber && other.source == ObservationSource::Read
    });
    head.map_or(0, |head| head.result)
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
    } else if shown.source == ObservationSource::Refusal
        && timeline.overlaps(RunCondition::MixedReleases, &shown.span)
    {
        Some(Exemption::StaleAfterOlderRefusal)
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::{Exemption::*, MonotonicValue::*, ObservationSource::*, RunCondition::*, *};
    use crate::chaos::timeline::tests::{span, timeline};
    use std::ops::Range;

    fn read(value: MonotonicValue, result: u64, seconds: Range<u64>) -> ValueObservation {
        ValueObservation { value, result, source: Read, span: span(seconds) }
    }

    /// Returns the number of violations, and the exemption that was used.
    fn check(
        observations: &[ValueObservation],
        periods: &[(RunCondition, Range<u64>)],
    ) -> (usize, Option<Exemption>) {
        let mut report = AddressReport::default();
        check_read_order(observations, &timeline(periods), Some(100), &mut report);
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
            assert_eq!(check(&observations, &[]), (stale, None), "{observations:?}");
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
            (vec![(NoPositions, 0..40)], Read, 4, None),
            (vec![(MixedReleases, 0..40)], Read, 5, None),
            (vec![(MixedReleases, 0..40)], Refusal, 5, Some(StaleAfterOlderRefusal)),
            (vec![], Refusal, 5, None),
        ] {
            let nonce = LatestNonce(Address::ZERO);
            let second = ValueObservation { source, ..read(nonce, 7, 20..21) };
            let found =
                check(&[read(nonce, 5, 10..11), second, read(nonce, result, 30..31)], &periods);
            assert_eq!(found, (usize::from(expected.is_none()), expected), "{periods:?}, {result}");
        }
    }

    #[test]
    fn receipt_may_vanish_only_when_it_is_old_and_no_healthy_voter_has_all_blocks() {
        let receipt = ReceiptBlock(B256::ZERO);
        for (head, condition, expected) in [
            (104, Healthy, (1, None)),
            (105, Healthy, (0, Some(PrunedReceipt))),
            (105, HasAllBlocks, (1, None)),
        ] {
            let reads =
                [read(receipt, 5, 1..2), read(receipt, 0, 3..4), read(BlockNumber, head, 5..6)];
            assert_eq!(check(&reads, &[(condition, 0..9)]), expected, "{head}, {condition:?}");
        }
    }
}
