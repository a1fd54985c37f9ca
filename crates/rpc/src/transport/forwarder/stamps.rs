//! Gives requests their ids and deadlines. [`crate::context::retry::stamp`] is the members' side.

use crate::{
    context::retry::stamp::{
        ClockReport, DeadlineExtension, RequestId, RequestStamp, unknown_outcome_advice,
    },
    dispatch::repeatable::fail_calls,
};
use alloy_primitives::B64;
use blockraft_api::{ClockSample, ProcessTime};
use blockraft_primitives::limits::FORWARDER_DEADLINE_MS;
use parking_lot::Mutex;
use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

/// The maximum number of deadlines that one probe extends, oldest first. More would exceed the size
/// of a request's head.
const EXTENDED_COUNT_MAX: usize = 16 * 1024;
/// The method that consumes the events of a filter.
const POLL: &[u8] = b"eth_getFilterChanges";

/// Issues the ids and deadlines that a forwarder attaches to requests.
pub(super) struct Stamps {
    forwarder: u64,
    next_sequence: AtomicU64,
    lost_poll_count: AtomicU64,
    members: Vec<Arc<Mutex<MemberDeadlines>>>,
}

#[derive(Default)]
struct MemberDeadlines {
    /// The last sample of the member's clock; `None` for a member of an earlier release.
    clock: Option<ClockSample>,
    are_enforced: bool,
    /// The sequence numbers of the requests with a [`Lease`].
    leased: BTreeSet<u64>,
}

/// Makes probes extend a request's deadline until the lease is dropped. The deadline is then at
/// most [`FORWARDER_DEADLINE_MS`] away.
pub(super) struct Lease {
    member: Arc<Mutex<MemberDeadlines>>,
    sequence: u64,
    /// Whether every possible leader checks the deadline.
    pub(super) is_enforced: bool,
}

impl Stamps {
    pub(super) fn new(member_count: usize) -> Self {
        Self {
            forwarder: B64::random().into(),
            next_sequence: AtomicU64::new(0),
            lost_poll_count: AtomicU64::new(0),
            members: (0..member_count).map(|_| Arc::default()).collect(),
        }
    }

    /// Returns the id of a new request's first attempt.
    pub(super) fn next_id(&self) -> RequestId {
        RequestId {
            forwarder: self.forwarder,
            sequence: self.next_sequence.fetch_add(1, Relaxed),
            attempt: 0,
            lost_poll_count: self.lost_poll_count.load(Relaxed),
        }
    }

    /// Returns the stamp of an attempt at a member, and the lease of its deadline if it has one.
    pub(super) fn stamp(
        &self,
        member: usize,
        id: RequestId,
        may_repeat: bool,
    ) -> (RequestStamp, Option<Lease>) {
        if may_repeat {
            return (RequestStamp { id, deadline: None }, None);
        }
        let member = &self.members[member];
        let mut deadlines = member.lock();
        deadlines.leased.insert(id.sequence);
        let lease = Lease {
            member: member.clone(),
            sequence: id.sequence,
            is_enforced: deadlines.are_enforced,
        };
        (RequestStamp { id, deadline: deadlines.next_deadline() }, Some(lease))
    }

    /// Records the clock that a member has just reported.
    pub(super) fn record_clock(&self, member: usize, report: Option<ClockReport>) {
        let mut deadlines = self.members[member].lock();
        deadlines.clock =
            report.map(|it| ClockSample { remote: it.now, local: ProcessTime::now() });
        deadlines.are_enforced = report.is_some_and(|it| it.are_deadlines_enforced);
    }

    /// Returns the extension for the next probe of a member, if any request needs one.
    pub(super) fn extension(&self, member: usize) -> Option<DeadlineExtension> {
        // The time is read under the lock, so it precedes the end of each lease that is listed.
        let deadlines = self.members[member].lock();
        let until = deadlines.next_deadline().filter(|_| !deadlines.leased.is_empty())?;
        let sequences = deadlines.leased.iter().copied().take(EXTENDED_COUNT_MAX).collect();
        Some(DeadlineExtension { forwarder: self.forwarder, sequences, until })
    }

    /// Records that a request may have run, and that its client will not get the response. Filters
    /// then stop assuming that their last events were delivered.
    pub(super) fn record_loss(&self, body: &[u8]) {
        if body.windows(POLL.len()).any(|window| window == POLL) {
            self.lost_poll_count.fetch_add(1, Relaxed);
        }
    }
}

impl MemberDeadlines {
    fn next_deadline(&self) -> Option<ProcessTime> {
        Some(self.clock?.to_remote(ProcessTime(ProcessTime::now().0 + FORWARDER_DEADLINE_MS)))
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.member.lock().leased.remove(&self.sequence);
    }
}

/// Returns the response to a request that must not run twice, and whose member has failed.
pub(super) fn outcome_unknown(body: &[u8], has_enforced_deadline: bool) -> String {
    let advice = unknown_outcome_advice(has_enforced_deadline);
    let message =
        format!("the member failed before it responded, and the outcome is unknown: {advice}");
    fail_calls(body, &message)
}
