//! Tracks which responses of a filter have reached their client through the cluster address.
//!
//! A forwarder repeats a request whose response it has lost, under the same [`ForwardedRequestId`]
//! with a higher attempt. Every other response has therefore been delivered, and a member that
//! takes a filter over repeats only the events of the retried request.
//!
//! An abandoned attempt may still arrive, long after its retry. [`NewestFilterPolls`] recognises it
//! by its id, and it then consumes no events. An owner that has missed the retry serves the
//! attempt, and repeats its events when a later poll names it as abandoned.
//!
//! A member that loses the owner's response sends the same attempt to the next owner. The polls of
//! a filter in one batch are numbered and run one at a time, so only the last can be lost that way.

use super::failover_checkpoint::FilterCheckpoint;
use crate::context::proxy_retry::idempotency_key::{AbandonedAttempt, ForwardedRequestId};
use alloy_rpc_types_eth::Log;
use blockraft_api::HeadHistoryCursor;
use blockraft_primitives::event_log_memory_bytes;
use serde::{Deserialize, Serialize};

/// The maximum number of non-empty poll responses whose delivery is tracked for one filter. A
/// client rarely has more than one poll of a filter in flight.
const DELIVERY_COUNT_MAX: usize = 8;
/// The maximum size of a response's removed logs that are kept once another response follows it.
const EARLIER_REMOVED_LOG_BYTES_MAX: usize = 1024 * 1024;
/// The maximum number of forwarders whose newest poll is remembered for one filter.
const FORWARDER_COUNT_MAX: usize = 4;
/// How often polls may return to a known forwarder before the client is assumed to use several in
/// turn. Until then, the poll in between may have come from a forwarder that has since stopped.
const FORWARDER_RETURN_COUNT_MAX: usize = 4;

/// The newest poll of a filter from each forwarder, whether or not it had events.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub(super) struct NewestFilterPolls {
    /// In order of arrival.
    polls: Vec<ForwardedRequestId>,
    /// How often polls have returned to a known forwarder since the last new one appeared.
    #[serde(skip)]
    return_count: usize,
}

/// The position of a poll among those that a filter has received through forwarders.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FilterPollOrder {
    /// The poll follows the earlier ones.
    Next,
    /// The forwarder has given up on a poll or has changed since the last one, whose response may
    /// therefore be lost.
    AfterLostResponse,
    /// A later request or attempt has arrived first, so the forwarder may have abandoned this one.
    Overtaken,
}

impl NewestFilterPolls {
    pub(super) fn is_empty(&self) -> bool {
        self.polls.is_empty()
    }

    /// Records a poll, and returns its position.
    pub(super) fn record(&mut self, request: ForwardedRequestId) -> FilterPollOrder {
        let is_change = self.polls.last().is_some_and(|it| it.forwarder != request.forwarder);
        let mut has_given_up = false;
        if let Some(index) = self.polls.iter().position(|it| it.forwarder == request.forwarder) {
            let newest = self.polls[index];
            if (request.sequence, request.attempt) < (newest.sequence, newest.attempt) {
                return FilterPollOrder::Overtaken;
            }
            has_given_up = request.lost_poll_count > newest.lost_poll_count;
            self.return_count += usize::from(is_change);
            self.polls.remove(index);
        } else {
            self.return_count = 0;
        }

        if self.polls.len() == FORWARDER_COUNT_MAX {
            self.polls.remove(0);
        }
        self.polls.push(request);

        if has_given_up || (is_change && self.return_count <= FORWARDER_RETURN_COUNT_MAX) {
            FilterPollOrder::AfterLostResponse
        } else {
            FilterPollOrder::Next
        }
    }
}

/// A filter's last polls that came through the forwarding proxy and returned events, oldest first.
/// Empty if the last such response was not forwarded.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct PollDeliveryTracker(Vec<TrackedPollResponse>);

#[derive(Clone, Debug, Serialize, Deserialize)]
struct TrackedPollResponse {
    request: ForwardedRequestId,
    /// The number of the first block that the poll's response covers.
    first_block: u64,
    /// The logs that the poll's response reported as removed. Only the member that owns the filter
    /// keeps them.
    #[serde(skip)]
    removed: Vec<Log>,
    /// The request's last poll with events. Members before release 0.5.0 drop it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    last_poll: Option<BatchPoll>,
}

/// One of the polls of a filter that share a request and its response.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct BatchPoll {
    number: u32,
    first_block: u64,
}

/// The part of a filter's replicated record that lets another member take the filter over without
/// repeating events.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct PollDeliveryRecord {
    /// The filter's position in the chain after its last poll response.
    pub(super) end: FilterCheckpoint,
    /// The position in the head history up to which the last poll response has accounted for
    /// unwound blocks.
    pub(super) cursor: Option<HeadHistoryCursor>,
    pub(super) deliveries: PollDeliveryTracker,
}

/// Whether a filter's earlier poll responses reached the client, which decides whether a poll
/// repeats events.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum FilterPollDeliveryStatus {
    /// It is not known whether the filter's last poll response was delivered.
    Untracked,
    /// All earlier poll responses of the filter were delivered.
    Continue,
    /// An earlier response, to this poll or another, was lost. It began with these removed logs,
    /// and at this block.
    Repeat { first_block: u64, removed: Vec<Log> },
    /// A later attempt of this poll has already been served, so this response will be discarded.
    Superseded,
}

impl PollDeliveryTracker {
    /// Returns whether the forwarder of `request` has delivered each tracked poll response, or is
    /// retrying its request.
    pub(super) fn is_tracked_by(&self, request: ForwardedRequestId) -> bool {
        self.0.last().is_some_and(|last| {
            last.request.forwarder == request.forwarder
                && last.request.lost_poll_count >= request.lost_poll_count
        })
    }

    /// Returns whether a poll continues or repeats the filter's earlier responses, and forgets
    /// those that it repeats.
    pub(super) fn classify_poll(
        &mut self,
        request: ForwardedRequestId,
        poll_number: Option<u32>,
        abandoned: &[AbandonedAttempt],
    ) -> FilterPollDeliveryStatus {
        if self.0.last().is_none_or(|last| last.request.forwarder != request.forwarder) {
            return FilterPollDeliveryStatus::Untracked;
        }

        // An equal attempt is another poll of the same batch.
        let is_retry_of = |retry: ForwardedRequestId, earlier: ForwardedRequestId| {
            retry.sequence == earlier.sequence && retry.attempt > earlier.attempt
        };
        if self.0.iter().any(|it| is_retry_of(it.request, request)) {
            return FilterPollDeliveryStatus::Superseded;
        }

        let is_lost = |response: &TrackedPollResponse| {
            let served = response.request;
            if served == request {
                // A former owner of an earlier release does not say which poll it has served.
                poll_number
                    .is_some_and(|number| response.last_poll.is_none_or(|it| it.number == number))
            } else {
                is_retry_of(request, served)
                    || abandoned.iter().any(|&(sequence, attempt)| {
                        sequence == served.sequence && attempt >= served.attempt
                    })
            }
        };
        let Some(index) = self.0.iter().position(is_lost) else {
            return if self.is_tracked_by(request) {
                FilterPollDeliveryStatus::Continue
            } else {
                FilterPollDeliveryStatus::Untracked
            };
        };

        let lost = &self.0[index];
        let (first_block, kept_count) = match lost.last_poll {
            // The batch's earlier polls stay tracked, because its response may still be lost.
            Some(poll) if lost.request == request => (poll.first_block, index + 1),
            _ => (lost.first_block, index),
        };
        let removed = self.0.drain(kept_count..).flat_map(|it| it.removed).collect();
        FilterPollDeliveryStatus::Repeat { first_block, removed }
    }

    /// Records a filter's poll response that has events. `request` is `None` if it was not
    /// forwarded.
    pub(super) fn record_response(
        &mut self,
        request: Option<ForwardedRequestId>,
        poll_number: Option<u32>,
        first_block: u64,
        removed: &[Log],
    ) {
        let Some(request) = request else { return self.0.clear() };
        let last_poll = poll_number.map(|number| BatchPoll { number, first_block });
        self.0.retain(|it| it.request.forwarder == request.forwarder);
        if let Some(last) = self.0.last_mut() {
            if last.request == request {
                last.last_poll = last_poll;
                return last.removed.extend_from_slice(removed);
            }
            let log_bytes = |log: &Log| size_of::<Log>() + event_log_memory_bytes(&log.inner);
            if last.removed.iter().map(log_bytes).sum::<usize>() > EARLIER_REMOVED_LOG_BYTES_MAX {
                last.removed = Vec::new();
            }
        }
        if self.0.len() == DELIVERY_COUNT_MAX {
            self.0.remove(0);
        }
        self.0.push(TrackedPollResponse {
            request,
            first_block,
            removed: removed.to_vec(),
            last_poll,
        });
    }

    /// Returns the first block and the removed logs of the filter's last poll response, if that
    /// belongs to `request`.
    pub(super) fn response_to(&self, request: ForwardedRequestId) -> Option<(u64, &[Log])> {
        let last = self.0.last().filter(|last| last.request == request)?;
        Some((last.first_block, &last.removed))
    }

    /// Records that the blocks from `number` on were unwound.
    pub(super) fn unwind(&mut self, number: u64) {
        for delivery in &mut self.0 {
            delivery.first_block = delivery.first_block.min(number);
            if let Some(poll) = &mut delivery.last_poll {
                poll.first_block = poll.first_block.min(number);
            }
        }
    }

    /// Returns the delivery state that another member needs to take the filter over; `None` if no
    /// response is tracked.
    pub(super) fn to_record(
        &self,
        cursor: Option<HeadHistoryCursor>,
        end: impl FnOnce() -> FilterCheckpoint,
    ) -> Option<PollDeliveryRecord> {
        let copy = |it: &TrackedPollResponse| TrackedPollResponse { removed: Vec::new(), ..*it };
        let deliveries = Self(self.0.iter().map(copy).collect());
        (!self.0.is_empty()).then(|| PollDeliveryRecord { end: end(), cursor, deliveries })
    }
}

#[cfg(test)]
mod tests {
    use super::{FilterPollDeliveryStatus::*, *};

    #[test]
    fn poll_that_a_later_request_or_attempt_has_overtaken_is_recognised() {
        use FilterPollOrder::*;
        let mut polls = NewestFilterPolls::default();
        for (claim, (forwarder, sequence, attempt, lost_poll_count), expected) in [
            ("a retry", (7, 5, 1, 0), Next),
            ("its abandoned attempt", (7, 5, 0, 0), Overtaken),
            ("another poll of its batch", (7, 5, 1, 0), Next),
            ("the next request", (7, 6, 0, 0), Next),
            ("a late retry", (7, 5, 2, 0), Overtaken),
            ("a request after the forwarder gave up", (7, 9, 0, 1), AfterLostResponse),
            ("the request that it gave up on", (7, 8, 3, 0), Overtaken),
            ("the request after that", (7, 10, 0, 1), Next),
            ("a restarted forwarder", (8, 0, 0, 0), AfterLostResponse),
            ("a late poll from before the restart", (7, 11, 0, 1), AfterLostResponse),
            ("the poll after it", (8, 1, 0, 0), AfterLostResponse),
            ("a late retry from before the restart", (7, 11, 1, 1), AfterLostResponse),
            ("the poll after it", (8, 2, 0, 0), AfterLostResponse),
            ("two forwarders in turn", (7, 12, 0, 1), Next),
            ("two forwarders in turn", (8, 3, 0, 0), Next),
        ] {
            let request = ForwardedRequestId { forwarder, sequence, attempt, lost_poll_count };
            assert_eq!(polls.record(request), expected, "{claim}");
        }
    }

    #[test]
    fn abandoned_response_is_repeated_with_its_removed_logs_although_another_has_followed() {
        let id = |sequence, lost_poll_count| ForwardedRequestId {
            forwarder: 7,
            sequence,
            attempt: 0,
            lost_poll_count,
        };
        for (removed_count, kept_count) in [(0, 0), (2, 2), (10_000, 0)] {
            for lost_poll_count in [0, 1] {
                let mut deliveries = PollDeliveryTracker::default();
                deliveries.record_response(
                    Some(id(1, 0)),
                    None,
                    10,
                    &vec![Log::default(); removed_count],
                );
                deliveries.record_response(Some(id(2, 0)), None, 20, &[]);

                let status = deliveries.classify_poll(id(3, lost_poll_count), None, &[(1, 0)]);
                let removed = vec![Log::default(); kept_count];
                assert_eq!(status, Repeat { first_block: 10, removed });
            }
        }
    }

    #[test]
    fn poll_repeats_only_the_responses_that_its_forwarder_has_lost() {
        let id = |sequence, attempt| ForwardedRequestId {
            forwarder: 7,
            sequence,
            attempt,
            lost_poll_count: 0,
        };
        let mut deliveries = PollDeliveryTracker::default();
        assert_eq!(deliveries.classify_poll(id(1, 0), None, &[]), Untracked);
        // The second request is a batch with two polls.
        for (request, first_block) in [(id(1, 0), 10), (id(2, 1), 20), (id(2, 1), 25)] {
            deliveries.record_response(Some(request), None, first_block, &[]);
        }
        let repeat = |first_block| Repeat { first_block, removed: Vec::new() };
        for (claim, request, expected) in [
            ("the next request", id(3, 0), Continue),
            ("a retry whose first attempt never ran", id(3, 1), Continue),
            ("the same batch", id(2, 1), Continue),
            ("a lost batch", id(2, 2), repeat(20)),
            ("a lost request that another one overtook", id(1, 1), repeat(10)),
            ("an abandoned attempt", id(2, 0), Superseded),
            ("another forwarder", ForwardedRequestId { forwarder: 8, ..id(3, 0) }, Untracked),
            (
                "a forwarder that gave up",
                ForwardedRequestId { lost_poll_count: 1, ..id(3, 0) },
                Untracked,
            ),
        ] {
            assert_eq!(deliveries.clone().classify_poll(request, None, &[]), expected, "{claim}");
        }
        for (abandoned, expected) in [
            (vec![(0, 0), (2, 0)], Continue),
            (vec![(2, 1)], repeat(20)),
            (vec![(2, 19)], repeat(20)),
            (vec![(2, 1), (1, 0)], repeat(10)),
        ] {
            let mut deliveries = deliveries.clone();
            assert_eq!(
                deliveries.classify_poll(id(3, 0), None, &abandoned),
                expected,
                "{abandoned:?}"
            );
            deliveries.record_response(Some(id(3, 0)), None, 30, &[]);
            assert_eq!(
                deliveries.classify_poll(id(4, 0), None, &abandoned),
                Continue,
                "{abandoned:?}"
            );
        }
        deliveries.unwind(15);
        assert_eq!(deliveries.classify_poll(id(2, 2), None, &[]), repeat(15));
        deliveries.record_response(None, None, 30, &[]);
        assert_eq!(deliveries.classify_poll(id(3, 0), None, &[]), Untracked);
    }

    #[test]
    fn next_owner_repeats_a_relayed_poll_that_the_former_owner_may_have_served() {
        let request =
            ForwardedRequestId { forwarder: 7, sequence: 1, attempt: 0, lost_poll_count: 0 };
        let repeat = |first_block| Repeat { first_block, removed: Vec::new() };
        for (claim, served, poll_number, unwound_from, expected) in [
            ("the last poll", [Some(1), Some(2)], Some(2), 30, repeat(20)),
            ("the last poll after an unwind", [Some(1), Some(2)], Some(2), 15, repeat(15)),
            ("the next poll", [Some(1), Some(2)], Some(3), 30, Continue),
            ("a former owner of release 0.4.0", [None, None], Some(2), 30, repeat(10)),
            ("a relaying member of release 0.4.0", [None, None], None, 30, Continue),
        ] {
            let mut deliveries = PollDeliveryTracker::default();
            deliveries.record_response(Some(request), served[0], 10, &[]);
            deliveries.record_response(Some(request), served[1], 20, &[]);
            let record = serde_json::to_string(&deliveries).unwrap();

            let mut deliveries: PollDeliveryTracker = serde_json::from_str(&record).unwrap();
            deliveries.unwind(unwound_from);
            assert_eq!(deliveries.classify_poll(request, poll_number, &[]), expected, "{claim}");
        }
    }
}
