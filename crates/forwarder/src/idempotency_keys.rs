//! Gives requests their ids and deadlines. [`blockraft_rpc_transport::protocol`] is the
//! members' side.

use alloy_primitives::B64;
use blockraft_primitives::limits::RPC_FORWARDER_DEADLINE_MS;
use blockraft_rpc_transport::protocol::{
    ClockReport, DeadlineExtension, ForwardedFilters, ForwardedRequestId, ProcessClockTime,
    RemoteClockReading, RequestStamp,
};
use parking_lot::Mutex;
use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

/// The maximum number of request deadlines that one health probe extends, oldest first. More would
/// exceed the size of a request's head.
const DEADLINES_PER_PROBE_MAX: usize = 16 * 1024;

/// Issues the ids and deadlines that the forwarder attaches to requests.
pub(super) struct RequestIdDeadlineIssuer {
    forwarder_id: u64,
    next_sequence: AtomicU64,
    members: Vec<Arc<Mutex<MemberRequestDeadlines>>>,
    /// The time on this process's clock until which an abandoned attempt may enter the log.
    abandoned_write_deadline_ms: AtomicU64,
}

#[derive(Default)]
struct MemberRequestDeadlines {
    /// The last sample of the member's clock; `None` until a probe has read it.
    clock: Option<RemoteClockReading>,
    are_enforced: bool,
    /// The sequence numbers of the requests whose deadlines health probes keep extending; see
    /// [`RequestDeadlineLease`].
    leased_sequences: BTreeSet<u64>,
}

/// A guard that makes the forwarder's health probes extend a request's deadline until it is
/// dropped. The deadline is then at most [`RPC_FORWARDER_DEADLINE_MS`] away.
pub(super) struct RequestDeadlineLease {
    member: Arc<Mutex<MemberRequestDeadlines>>,
    sequence: u64,
    /// Whether every possible leader checks the request's deadline.
    pub(super) is_enforced: bool,
}

impl RequestIdDeadlineIssuer {
    pub(super) fn new(member_count: usize) -> Self {
        Self {
            forwarder_id: B64::random().into(),
            next_sequence: AtomicU64::new(0),
            members: (0..member_count).map(|_| Arc::default()).collect(),
            abandoned_write_deadline_ms: AtomicU64::new(0),
        }
    }

    /// Returns the id of a new request's first attempt.
    pub(super) fn next_id(&self) -> ForwardedRequestId {
        ForwardedRequestId {
            forwarder: self.forwarder_id,
            sequence: self.next_sequence.fetch_add(1, Relaxed),
            attempt: 0,
        }
    }

    /// Returns the id and deadline for one attempt to send a request to a member, and the lease
    /// that keeps the deadline extended. A read has neither.
    pub(super) fn stamp(
        &self,
        member: usize,
        id: ForwardedRequestId,
        is_write: bool,
    ) -> (RequestStamp, Option<RequestDeadlineLease>) {
        if !is_write {
            return (
                RequestStamp { id, deadline: None, polls: None, filters: ForwardedFilters::new() },
                None,
            );
        }
        let member = &self.members[member];
        let mut deadlines = member.lock();
        deadlines.leased_sequences.insert(id.sequence);
        let lease = RequestDeadlineLease {
            member: member.clone(),
            sequence: id.sequence,
            is_enforced: deadlines.are_enforced,
        };
        (
            RequestStamp {
                id,
                deadline: deadlines.next_deadline(),
                polls: None,
                filters: ForwardedFilters::new(),
            },
            Some(lease),
        )
    }

    /// Records that a write whose lease has ended may still enter the log, until its deadline.
    pub(super) fn record_abandoned_write(&self) {
        let deadline_ms = ProcessClockTime::now().0 + RPC_FORWARDER_DEADLINE_MS;
        self.abandoned_write_deadline_ms.fetch_max(deadline_ms, Relaxed);
    }

    /// Returns whether an abandoned attempt of any request may still enter the log.
    pub(super) fn has_abandoned_write(&self) -> bool {
        ProcessClockTime::now().0 <= self.abandoned_write_deadline_ms.load(Relaxed)
    }

    /// Records the clock that a member has just reported.
    pub(super) fn record_clock(&self, member: usize, report: Option<ClockReport>) {
        let mut deadlines = self.members[member].lock();
        deadlines.clock =
            report.map(|it| RemoteClockReading { remote: it.now, local: ProcessClockTime::now() });
        deadlines.are_enforced = report.is_some();
    }

    /// Returns the deadline extension to send with the next health probe of a member, if any
    /// request needs one.
    pub(super) fn deadline_extension(&self, member: usize) -> Option<DeadlineExtension> {
        // The time is read under the lock, so it precedes the end of each lease that is listed.
        let deadlines = self.members[member].lock();
        let until = deadlines.next_deadline().filter(|_| !deadlines.leased_sequences.is_empty())?;
        let sequences =
            deadlines.leased_sequences.iter().copied().take(DEADLINES_PER_PROBE_MAX).collect();
        Some(DeadlineExtension { forwarder: self.forwarder_id, sequences, until })
    }
}

impl MemberRequestDeadlines {
    fn next_deadline(&self) -> Option<ProcessClockTime> {
        Some(self.clock?.to_remote_time(ProcessClockTime(
            ProcessClockTime::now().0 + RPC_FORWARDER_DEADLINE_MS,
        )))
    }
}

impl Drop for RequestDeadlineLease {
    fn drop(&mut self) {
        self.member.lock().leased_sequences.remove(&self.sequence);
    }
}
