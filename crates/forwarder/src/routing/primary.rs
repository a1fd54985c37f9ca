//! Chooses the primary. It changes only if another member ranks strictly higher.

use super::{
    ForwarderRouting, ProbedMemberHealth, RoutedMember, RoutingEvent, UNREADY_GRACE_PERIOD,
    positions::Coverage,
};
use tokio::time::Instant;

/// A member's fitness as the primary. Earlier fields decide first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct PrimaryRank {
    is_running: bool,
    freshness: Freshness,
    is_ready: bool,
    has_voters_limits: bool,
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
            .max_by_key(|(index, rank)| {
                let member = &self.members[*index];
                (
                    *rank,
                    member.health,
                    member.is_voter(),
                    self.count_with_same_limits(*index),
                    self.history(*index),
                )
            });
        let Some((next, rank)) = best.filter(|(_, rank)| *rank > current) else {
            self.outranked_since = None;
            return;
        };

        // Members are probed one by one. After an election, a replica may be ready first.
        let primary = &self.members[self.primary];
        let (reason, may_be_transient) = match primary.health {
            ProbedMemberHealth::Down => ("down", false),
            ProbedMemberHealth::Stopping => ("stopping", false),
            _ if rank.freshness > current.freshness => ("behind", false),
            _ if rank.is_ready != current.is_ready => {
                ("unready", current.has_voters_limits && !rank.has_voters_limits)
            }
            _ => ("other limits than the voters", false),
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
    /// one late. One that stays behind would otherwise return for its limits again and again.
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
            has_voters_limits: self.has_voters_limits(index),
        }
    }

    fn count_with_same_limits(&self, index: usize) -> usize {
        let Some(own) = self.members[index].profile() else { return 0 };
        let running = self.members.iter().filter(|member| member.is_running());
        running.filter_map(RoutedMember::profile).filter(|other| own.has_same_limits(other)).count()
    }

    /// Returns whether a member is a voter, or has the limits of one. A replica with other limits
    /// would impose them on all clients, and no voter could share its load.
    fn has_voters_limits(&self, index: usize) -> bool {
        let member = &self.members[index];
        let Some(own) = member.profile() else {
            return member.probe.is_none() || member.is_voter();
        };
        let voters = self.members.iter().filter(|member| member.is_running() && member.is_voter());
        voters.filter_map(RoutedMember::profile).any(|voter| own.has_same_limits(voter))
    }
}

impl RoutedMember {
    fn is_voter(&self) -> bool {
        let Some(probe) = &self.probe else { return false };
        probe.number.is_some_and(|number| probe.voters.contains(&number))
    }
}
