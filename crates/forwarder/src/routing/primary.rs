//! Chooses the primary. It changes only if another member ranks strictly higher.

use super::{
    ForwarderRouting, ProbedMemberHealth, RoutedMember, RoutingEvent, UNREADY_GRACE_PERIOD,
    positions::Coverage,
};
use blockraft_rpc_transport::protocol::HistoryRetention;
use tokio::time::Instant;

/// A member's fitness as the primary. Earlier fields decide first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct PrimaryRank {
    is_running: bool,
    freshness: Freshness,
    is_ready: bool,
    history: Option<HistoryRetention>,
}

/// A member's ability to serve the position that clients have seen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Freshness {
    is_trusted: bool,
    /// The shown index of the chain, or less if the member lacks it and has no leader.
    reachable_index: u64,
    has_overdue_index: bool,
}

impl ForwarderRouting {
    pub(super) fn choose_primary(&mut self, now: Instant) {
        let current = self.rank(self.primary, now);
        let best = (0..self.members.len())
            .rev()
            .filter(|index| self.members[*index].is_running() && self.may_be_primary(*index))
            .map(|index| (index, self.rank(index, now)))
            .max_by_key(|(index, rank)| (*rank, self.members[*index].health));
        let Some((next, rank)) = best.filter(|(_, rank)| *rank > current) else {
            self.outranked_since = None;
            return;
        };

        // Members are probed one by one. After an election, one with less history may be the first
        // that is ready. After a reset, members with equal flags seem to differ in history.
        let primary = &self.members[self.primary];
        let (reason, may_be_transient) = match primary.health {
            ProbedMemberHealth::Down => ("down", false),
            ProbedMemberHealth::Stopping => ("stopping", false),
            _ if rank.freshness > current.freshness => ("behind", false),
            _ if rank.is_ready != current.is_ready => ("unready", rank.history < current.history),
            _ => ("less history", primary.retention() == self.members[next].retention()),
        };
        if may_be_transient
            && self.shown.coverage != Coverage::Starting
            && now - *self.outranked_since.get_or_insert(now) < UNREADY_GRACE_PERIOD
        {
            return;
        }

        let [from, to] = [self.primary, next].map(|index| self.members[index].address.clone());
        self.events.push(RoutingEvent::PrimaryChanged { from, to, reason });
        self.primary = next;
        self.outranked_since = None;
    }

    /// Gives a former primary the current position as its next target, if it has reached the last
    /// one late. One that stays behind would otherwise return for its history again and again.
    pub(super) fn renew_overdue_index(&mut self, index: usize, now: Instant) {
        let member = &mut self.members[index];
        if member.reported_index >= member.overdue_index
            && let Some(since) = member.overdue_since.take()
            && now - since >= UNREADY_GRACE_PERIOD
            && index != self.primary
        {
            member.overdue_index = self.shown.chain.index;
            member.overdue_since = Some(now);
        }
    }

    fn rank(&self, index: usize, now: Instant) -> PrimaryRank {
        let member = &self.members[index];
        // The grace period does not help a member to replace a running primary.
        let has_grace = index == self.primary || !self.members[self.primary].is_running();
        let is_ready = if has_grace { member.was_ready(now) } else { member.is_ready() };

        let shown = self.shown.chain.index;
        let freshness = Freshness {
            is_trusted: !member.is_quarantined(),
            reachable_index: if is_ready { shown } else { shown.min(member.reported_index) },
            has_overdue_index: member.reported_index >= member.overdue_index
                || (is_ready && member.profile().is_none()),
        };
        PrimaryRank {
            is_running: member.is_running(),
            freshness,
            is_ready,
            history: self.history(index),
        }
    }

    /// Returns the amount of history that a member has. An earlier release reports none, which is
    /// no reason to change the primary.
    fn history(&self, index: usize) -> Option<HistoryRetention> {
        let running = self.members.iter().filter(|member| member.is_running());
        let head = running.clone().filter_map(|member| Some(member.probe.as_ref()?.block)).max()?;
        let known = running.filter_map(|member| member.history(head));
        self.members[index]
            .history(head)
            .or_else(|| if index == self.primary { known.max() } else { known.min() })
    }
}

impl RoutedMember {
    fn retention(&self) -> Option<HistoryRetention> {
        self.profile()?.retention
    }

    /// Returns the configured retention, less the history that the member lacks below `head`.
    fn history(&self, head: u64) -> Option<HistoryRetention> {
        let profile = self.profile()?;
        let retention = profile.retention?;
        let count = |retained: u64, lacks_below: u64| {
            if lacks_below == 0 { retained } else { retained.min(head.saturating_sub(lacks_below)) }
        };
        Some(HistoryRetention {
            block_count: count(retention.block_count, profile.lacks_blocks_below),
            state_count: count(retention.state_count, profile.lacks_states_below),
        })
    }
}
