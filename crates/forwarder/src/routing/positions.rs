//! Tracks the log position that clients have seen, so that no later request sees an earlier one.
//!
//! The position only rises. The exceptions are a new cluster, and a log that has provably lost the
//! position. Both begin a new generation, which closes sockets and ends filters.

use super::{ForwarderRouting, RoutedMember, RoutingEvent};
use blockraft_rpc_transport::{
    idempotent_requests::ReadScope,
    protocol::{MinPosition, POSITION_WAIT_MS_MAX, PositionMiss, VisibleLogPosition},
};
use std::time::Duration;
use tokio::time::Instant;

/// The position that a read demands. Each has its own timer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadKind {
    Chain,
    Pool,
}

/// The last entries that responses and notifications may have shown.
#[derive(Debug, Default)]
pub(super) struct ShownPosition {
    pub(super) chain: ShownEntry,
    pool: ShownEntry,
    pub(super) coverage: Coverage,
}

/// A log entry that clients may have seen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ShownEntry {
    pub(super) index: u64,
    leadership: Option<u64>,
}

/// The extent to which a [`ShownPosition`] covers what clients have seen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Coverage {
    /// An earlier forwarder may have shown more, so one read barrier is tried.
    #[default]
    Starting,
    Complete,
    /// A response without a usable position was shown at this time, as from a member that is
    /// another forwarder. Only a later read barrier covers it.
    NeedsBarrier(Instant),
}

/// The state that a member must have before it serves an attempt. The default is always met.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ReadRequirement {
    entry: ShownEntry,
    /// The time after which the member must pass a read barrier, if one is needed.
    barrier_after: Option<Instant>,
    wait_ms: u64,
    /// The limit that an outage puts on the wait.
    wait_ms_max: Option<u64>,
    /// The position that `entry` is; `None` if meeting the requirement says nothing of an outage.
    kind: Option<ReadKind>,
}

impl ReadRequirement {
    pub(crate) fn min_position(self) -> MinPosition {
        let ShownEntry { index, leadership } = self.entry;
        let mut position = if self.barrier_after.is_some() {
            MinPosition::READ_BARRIER
        } else {
            MinPosition { index, leadership, wait_ms: self.wait_ms }
        };
        position.wait_ms = position.wait_ms.min(self.wait_ms_max.unwrap_or(u64::MAX));
        position
    }

    /// Returns the requirement with a limit on its wait. A miss counts as it would without one.
    pub(crate) fn with_wait_max(self, wait_max: Option<Duration>) -> Self {
        Self { wait_ms_max: wait_max.map(|wait| wait.as_micros().div_ceil(1000) as u64), ..self }
    }

    pub(crate) fn has_longest_wait(self) -> bool {
        self.barrier_after.is_some() || self.wait_ms == POSITION_WAIT_MS_MAX
    }
}

impl ShownPosition {
    pub(super) fn entry(&self, kind: ReadKind) -> ShownEntry {
        match kind {
            ReadKind::Chain => self.chain,
            ReadKind::Pool => self.pool,
        }
    }

    fn raise_to(&mut self, position: VisibleLogPosition) {
        let leadership = position.leadership;
        for (entry, index) in [(&mut self.chain, position.chain), (&mut self.pool, position.pool)] {
            if index > entry.index || (index == entry.index && entry.leadership.is_none()) {
                *entry = ShownEntry { index, leadership };
            }
        }
    }
}

impl ForwarderRouting {
    /// Returns the requirement of an attempt that is about to be sent. A request that only
    /// describes a member has none in an outage.
    pub(crate) fn requirement(
        &self,
        scope: ReadScope,
        wait_ms: u64,
        now: Instant,
    ) -> Option<ReadRequirement> {
        if scope == ReadScope::Member && !self.members[self.primary].is_ready() {
            return None;
        }
        let kind = self.read_kind(scope);
        Some(ReadRequirement {
            entry: self.shown.entry(kind),
            barrier_after: (self.shown.coverage != Coverage::Complete).then_some(now),
            wait_ms,
            wait_ms_max: None,
            kind: Some(kind),
        })
    }

    pub(super) fn read_kind(&self, scope: ReadScope) -> ReadKind {
        let profile = self.members[self.primary].profile();
        match scope {
            ReadScope::GasEstimate if profile.is_none_or(|profile| profile.defaults_to_pending) => {
                ReadKind::Pool
            }
            ReadScope::Member | ReadScope::Chain | ReadScope::GasEstimate => ReadKind::Chain,
            ReadScope::Pool => ReadKind::Pool,
        }
    }

    /// Returns whether a read gets a last attempt without its requirement. The primary must have
    /// failed the longest wait, for an earlier request or as this one's `overdue_member`.
    pub(crate) fn permits_stale_read(
        &self,
        requirement: ReadRequirement,
        overdue_member: Option<usize>,
    ) -> bool {
        let primary = &self.members[self.primary];
        let is_overdue = overdue_member == Some(self.primary)
            || primary.reported_index < primary.overdue_index.min(requirement.entry.index);
        self.allows_stale_reads && is_overdue && !self.members.iter().any(RoutedMember::is_ready)
    }

    /// Records the position of a response or a notification, before a client gets it. `generation`
    /// is that of its connection, and `met` the requirement that its member has checked.
    pub(crate) fn record_position(
        &mut self,
        member: usize,
        generation: Option<u64>,
        position: Option<VisibleLogPosition>,
        met: Option<ReadRequirement>,
        now: Instant,
    ) {
        if let Some(kind) = met.and_then(|met| met.kind) {
            self.end_outage(kind);
        }

        let Some(position) = position.filter(|_| generation == Some(self.identity.generation))
        else {
            if met.is_some() {
                self.shown.coverage = Coverage::NeedsBarrier(now);
            }
            return;
        };
        self.members[member].reported_index = position.pool;

        let Some(met) = met else {
            // A higher index of another leadership would hide that the log has lost the position.
            if position.leadership == self.shown.chain.leadership {
                self.shown.raise_to(position);
            }
            return;
        };
        // A member that compares only indexes serves a lost position after a read barrier.
        if position.pool < met.entry.index {
            return self.discard_lost_position(now);
        }

        self.shown.raise_to(position);
        let is_covered = match self.shown.coverage {
            Coverage::NeedsBarrier(shown_at) => met.barrier_after > Some(shown_at),
            Coverage::Starting | Coverage::Complete => met.barrier_after.is_some(),
        };
        if is_covered {
            self.shown.coverage = Coverage::Complete;
        }
    }

    /// Records that a member has not met a requirement. It gets no divided request until it has the
    /// position. After the longest wait, a member that has it replaces the primary.
    pub(crate) fn record_miss(
        &mut self,
        member: usize,
        generation: Option<u64>,
        missed: ReadRequirement,
        miss: PositionMiss,
        now: Instant,
    ) {
        if generation != Some(self.identity.generation) {
            return;
        }
        if miss == PositionMiss::Lost {
            return self.discard_lost_position(now);
        }

        let mut index = missed.entry.index;
        if missed.barrier_after.is_some() {
            let highest = self.highest_probed_position();
            index = index.max(highest.pool);
            if self.shown.coverage == Coverage::Starting {
                self.shown.raise_to(highest);
                self.shown.coverage = Coverage::Complete;
            }
        }

        self.members[member].missed_index = index;
        if missed.has_longest_wait() {
            self.members[member].overdue_at = Some(now);
        }
        if member == self.primary && missed.has_longest_wait() {
            if let Some(kind) = missed.kind {
                let waited = Duration::from_millis(missed.min_position().wait_ms);
                self.begin_outage(kind, now.checked_sub(waited).unwrap_or(now));
            }
            for candidate in &mut self.members {
                candidate.overdue_index = index;
                candidate.overdue_since = Some(now);
            }
            self.choose_primary(now);
            self.update_load_sharing(now);
        }
    }

    /// Forgets all indexes of the former generation.
    pub(super) fn reset_position(&mut self, coverage: Coverage) {
        self.shown = ShownPosition { coverage, ..ShownPosition::default() };
        self.outages = Default::default();
        for member in &mut self.members {
            member.missed_index = 0;
            member.overdue_index = 0;
            member.overdue_since = None;
        }
    }

    /// Begins a new generation. Its first barrier covers what was shown of the surviving log.
    fn discard_lost_position(&mut self, now: Instant) {
        self.events.push(RoutingEvent::PositionLost { index: self.shown.pool.index });
        self.identity.generation += 1;
        self.reset_position(Coverage::NeedsBarrier(now));
    }

    fn highest_probed_position(&self) -> VisibleLogPosition {
        self.members
            .iter()
            .filter(|member| member.is_running() && !member.is_quarantined())
            .filter_map(|member| member.probe.as_ref()?.position)
            .max_by_key(|position| position.pool)
            .unwrap_or_default()
    }
}
