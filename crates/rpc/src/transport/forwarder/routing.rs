//! Chooses the member that the forwarder sends requests to, from the results of probes. It reads no
//! clock: callers pass the time.

use super::cluster_identity::{ClusterIdentity, MembershipReport};
use std::time::Duration;
use tokio::time::Instant;

/// How long the member that receives forwarded requests may fail `/readyz` before another takes its
/// place. Every member is unready during an election.
const UNREADY_GRACE_PERIOD: Duration = Duration::from_millis(700);
/// How long a running majority of the cluster may have no ready member before forwarded reads stop
/// waiting for a leader.
const LEADERLESS_TIMEOUT: Duration = Duration::from_secs(5);

/// A member's health according to its last probe, ordered from worst to best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ProbedMemberHealth {
    /// The member is dead or hangs, or another process has its address.
    Down,
    Stopping,
    Unready {
        block: u64,
    },
    Ready,
}

/// The forwarding proxy's record of the members' health, and of the member that receives requests.
/// Members are identified by their index.
#[derive(Debug)]
pub(super) struct ForwarderRouting {
    pub(super) current_member: usize,
    /// A counter that increases whenever the current member may lack a write that a client has seen
    /// acknowledged, so that a read barrier is needed.
    pub(super) epoch: u64,
    /// Whether the cluster has no leader and is not about to elect one, so that a read barrier
    /// cannot succeed.
    pub(super) is_leaderless: bool,
    pub(super) health: Vec<ProbedMemberHealth>,
    pub(super) identity: ClusterIdentity,
    /// The health that the process at each address reports, whether or not it is a member.
    reported_health: Vec<Option<ProbedMemberHealth>>,
    /// When each member was last ready; `None` if it has been down since.
    last_ready_at: Vec<Option<Instant>>,
    /// The time since which a majority has been running without a ready member.
    electing_since: Option<Instant>,
}

impl ForwarderRouting {
    /// Creates the routing for `count` members, with requests going to the first.
    pub(super) fn new(count: usize, now: Instant) -> Self {
        Self {
            current_member: 0,
            epoch: 0,
            is_leaderless: false,
            health: vec![ProbedMemberHealth::Unready { block: 0 }; count],
            identity: ClusterIdentity::new(count),
            reported_health: vec![None; count],
            last_ready_at: vec![Some(now); count],
            electing_since: None,
        }
    }

    /// Records the result of a member's health probe, and returns whether waiting requests must
    /// check the routing again.
    pub(super) fn record_probe(
        &mut self,
        member: usize,
        health: ProbedMemberHealth,
        membership: Option<MembershipReport>,
        now: Instant,
    ) -> bool {
        let generation = self.identity.generation;
        self.reported_health[member] = Some(health);
        self.identity.record(member, membership, health == ProbedMemberHealth::Ready);
        let mut changed = self.identity.generation != generation;
        // The choice of a cluster also decides on the processes that were probed earlier.
        for index in 0..self.health.len() {
            if let (Some(reported), Some(is_member)) =
                (self.reported_health[index], self.identity.is_member(index))
            {
                let health = if is_member { reported } else { ProbedMemberHealth::Down };
                if index == member || health != self.health[index] {
                    changed |= self.record_health(index, health, now);
                }
            }
        }
        changed
    }

    /// Returns whether an attempt at `member` is abandoned, because another member has taken its
    /// place. A former member that still runs may finish a request that cannot be repeated.
    pub(super) fn must_abandon(&self, member: usize, may_repeat: bool) -> bool {
        self.current_member != member && (may_repeat || self.is_down(member))
    }

    pub(super) fn is_down(&self, member: usize) -> bool {
        self.health[member] == ProbedMemberHealth::Down
    }

    /// Returns whether no member takes requests.
    pub(super) fn are_all_down(&self) -> bool {
        self.health.iter().all(|health| *health <= ProbedMemberHealth::Stopping)
    }

    /// Returns whether a process that is not a member claims to be ready at a member's address.
    pub(super) fn is_foreign_process(&self, member: usize) -> bool {
        self.reported_health[member] == Some(ProbedMemberHealth::Ready)
            && self.health[member] == ProbedMemberHealth::Down
    }

    fn record_health(&mut self, member: usize, health: ProbedMemberHealth, now: Instant) -> bool {
        let before = (self.epoch, self.is_leaderless, self.health[member]);
        self.health[member] = health;
        match health {
            ProbedMemberHealth::Ready => self.last_ready_at[member] = Some(now),
            ProbedMemberHealth::Down | ProbedMemberHealth::Stopping => {
                self.last_ready_at[member] = None
            }
            ProbedMemberHealth::Unready { .. } => {}
        }
        let chosen = self.choose_member(now);
        self.epoch += u64::from(chosen != self.current_member);
        self.current_member = chosen;

        let running =
            self.health.iter().filter(|health| **health > ProbedMemberHealth::Stopping).count();
        let has_ready = self.health.contains(&ProbedMemberHealth::Ready);
        let is_electing = !has_ready && running > self.health.len() / 2;
        self.electing_since = is_electing.then(|| self.electing_since.unwrap_or(now));
        self.is_leaderless =
            !has_ready && self.electing_since.is_none_or(|since| now - since >= LEADERLESS_TIMEOUT);
        before != (self.epoch, self.is_leaderless, health)
    }

    fn choose_member(&self, now: Instant) -> usize {
        let was_ready = |member: usize| {
            self.health[member] == ProbedMemberHealth::Ready
                || self.last_ready_at[member].is_some_and(|at| now - at < UNREADY_GRACE_PERIOD)
        };
        let members = (0..self.health.len()).rev();
        let best = members.max_by_key(|member| (was_ready(*member), self.health[*member]));
        let best = best.unwrap_or(self.current_member);
        match (self.health[self.current_member], self.health[best]) {
            (_, ProbedMemberHealth::Ready) if !was_ready(self.current_member) => best,
            (
                ProbedMemberHealth::Down | ProbedMemberHealth::Stopping,
                ProbedMemberHealth::Unready { .. },
            ) => best,
            _ => self.current_member,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{ProbedMemberHealth::*, *};

    #[test]
    fn forwarder_switches_to_another_member_only_on_failure() {
        let start = Instant::now();
        let mut routing = ForwarderRouting::new(3, start);
        let [behind, ahead] = [5, 6].map(|block| Unready { block });
        for (claim, ms, health, current, is_leaderless) in [
            ("the start", 0, [Ready, Ready, Ready], 0, false),
            ("an election", 300, [behind, Ready, Down], 0, false),
            ("lasting unreadiness", 900, [behind, Ready, Ready], 1, false),
            ("a recovered member", 1_000, [Ready, Ready, Ready], 1, false),
            ("the leader's death", 1_100, [behind, Down, ahead], 2, false),
            ("a majority that elects no leader", 7_000, [behind, Down, ahead], 2, true),
            ("a minority", 7_100, [behind, Down, Down], 0, true),
            ("a majority that returns", 20_000, [behind, ahead, Down], 0, false),
            ("a stop", 20_100, [Stopping, Ready, Ready], 1, false),
        ] {
            for (member, health) in health.into_iter().enumerate() {
                routing.record_health(member, health, start + Duration::from_millis(ms));
            }
            assert_eq!(
                (routing.current_member, routing.is_leaderless),
                (current, is_leaderless),
                "{claim}"
            );
        }
        assert_eq!(routing.epoch, 4);
    }
}
