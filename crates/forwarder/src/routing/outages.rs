//! Times the outages in which no member can serve reads. Reads wait only in the first
//! [`FAILOVER_TIMEOUT`] of one, because clients give up after about that time.
//!
//! An outage begins when the probes show that no member has the shown position, or when the primary
//! misses it after the longest wait. It never withholds a read from a running primary: it only
//! shortens the wait for the position.

use super::{ForwarderRouting, ReadKind, RoutedMember, positions::Coverage};
use crate::FAILOVER_TIMEOUT;
use blockraft_rpc_transport::idempotent_requests::ReadScope;
use std::time::Duration;
use tokio::time::Instant;

/// The wait for a position that remains in a long outage if the primary has a leader. It allows for
/// a read barrier.
const BARRIER_WAIT: Duration = Duration::from_millis(250);

/// The state of the outage of one [`ReadKind`].
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct OutageTimer {
    since: Option<Instant>,
    availability: Availability,
}

/// The best member's ability to serve a position, according to the probes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Availability {
    #[default]
    None,
    /// It has the index, but may have it from another leadership.
    HasIndex,
    /// Its leader brings the entry or refutes it.
    HasLeader,
    InSync,
}

impl ForwarderRouting {
    /// Returns the time at which reads of this kind became unavailable, if they are.
    pub(crate) fn outage_since(&self, kind: ReadKind) -> Option<Instant> {
        let serves_stale_reads = self.allows_stale_reads
            && !self.are_all_down()
            && !self.members.iter().any(RoutedMember::is_ready);
        self.outages[kind as usize].since.filter(|_| !serves_stale_reads)
    }

    /// Returns whether reads of this scope no longer wait.
    pub(crate) fn is_outage_overdue(&self, scope: ReadScope, now: Instant) -> bool {
        self.outage_wait_left(scope, now) == Some(Duration::ZERO)
    }

    /// Returns whether a read is refused now. `overdue_member` has missed its position.
    pub(crate) fn refuses_read(
        &self,
        scope: ReadScope,
        overdue_member: Option<usize>,
        now: Instant,
    ) -> bool {
        self.is_outage_overdue(scope, now)
            && (overdue_member == Some(self.primary) || !self.members[self.primary].is_running())
    }

    /// Returns how long a read may still wait for its position, if there is an outage.
    pub(crate) fn read_wait_max(&self, scope: ReadScope, now: Instant) -> Option<Duration> {
        let left = self.outage_wait_left(scope, now)?;
        Some(if self.members[self.primary].has_leader() { left.max(BARRIER_WAIT) } else { left })
    }

    pub(super) fn update_outages(&mut self, now: Instant) {
        for kind in [ReadKind::Chain, ReadKind::Pool] {
            let availability = (0..self.members.len())
                .map(|member| self.availability(member, kind))
                .max()
                .unwrap_or_default();

            let timer = &mut self.outages[kind as usize];
            if availability == Availability::None {
                timer.since.get_or_insert(now);
            } else if availability == Availability::InSync || availability > timer.availability {
                timer.since = None;
            }
            timer.availability = availability;
        }
    }

    /// Records that the primary has missed a position. The pool's is never below the chain's.
    pub(super) fn begin_outage(&mut self, kind: ReadKind, since: Instant) {
        for timer in &mut self.outages[kind as usize..] {
            timer.since.get_or_insert(since);
        }
    }

    /// Records that a member has met a position.
    pub(super) fn end_outage(&mut self, kind: ReadKind) {
        for timer in &mut self.outages[..=kind as usize] {
            timer.since = None;
        }
    }

    fn outage_wait_left(&self, scope: ReadScope, now: Instant) -> Option<Duration> {
        if scope == ReadScope::Member {
            return None;
        }
        let since = self.outage_since(self.read_kind(scope))?;
        Some((since + FAILOVER_TIMEOUT).saturating_duration_since(now))
    }

    fn availability(&self, index: usize, kind: ReadKind) -> Availability {
        let member = &self.members[index];
        if !member.is_running() || member.is_quarantined() || !self.may_be_primary(index) {
            return Availability::None;
        }

        let has_index = member.reported_index >= self.shown.entry(kind).index
            && !matches!(self.shown.coverage, Coverage::NeedsBarrier(_));
        match (member.has_leader(), has_index) {
            (true, true) => Availability::InSync,
            (true, false) => Availability::HasLeader,
            (false, true) => Availability::HasIndex,
            (false, false) => Availability::None,
        }
    }
}

impl RoutedMember {
    fn has_leader(&self) -> bool {
        self.is_ready() || self.probe.as_ref().is_some_and(|probe| probe.has_leader)
    }
}
