//! Chooses the member that the forwarder sends requests to, from the results of probes. It reads no
//! clock: callers pass the time.

use super::identity::{ClusterIdentity, Membership};
use std::time::Duration;
use tokio::time::Instant;

/// How long the current member may be unready before another takes its place. Every member is
/// unready during an election.
const UNREADY_GRACE: Duration = Duration::from_millis(700);
/// How long a running majority may have no ready member before reads stop waiting for a leader.
const ELECTION_WAIT: Duration = Duration::from_secs(5);

/// A member's health according to its last probe, ordered from worst to best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Health {
    /// The member is dead or hangs, or another process has its address.
    Down,
    Stopping,
    Unready {
        block: u64,
    },
    Ready,
}

/// The members' health, and the member that receives requests. Members are identified by their
/// index.
#[derive(Debug)]
pub(super) struct Routing {
    pub(super) current: usize,
    /// Increases whenever the current member may lack a write that a client has seen acknowledged.
    pub(super) epoch: u64,
    /// Whether the cluster has no leader and is not about to elect one, so that a read barrier
    /// cannot succeed.
    pub(super) is_leaderless: bool,
    pub(super) health: Vec<Health>,
    pub(super) identity: ClusterIdentity,
    /// The health that the process at each address reports, whether or not it is a member.
    reported: Vec<Option<Health>>,
    /// When each member was last ready; `None` if it has been down since.
    ready_at: Vec<Option<Instant>>,
    /// The time since which a majority has been running without a ready member.
    electing_since: Option<Instant>,
}

impl Routing {
    /// Starts with the first of `count` members.
    pub(super) fn new(count: usize, now: Instant) -> Self {
        Self {
            current: 0,
            epoch: 0,
            is_leaderless: false,
            health: vec![Health::Unready { block: 0 }; count],
            identity: ClusterIdentity::new(count),
            reported: vec![None; count],
            ready_at: vec![Some(now); count],
            electing_since: None,
        }
    }

    /// Records a probe, and returns whether waiting requests must check the routing again.
    pub(super) fn record_probe(
        &mut self,
        member: usize,
        health: Health,
        membership: Option<Membership>,
        now: Instant,
    ) -> bool {
        let generation = self.identity.generation;
        self.reported[member] = Some(health);
        self.identity.record(member, membership, health == Health::Ready);
        let mut changed = self.identity.generation != generation;
        // The choice of a cluster also decides on the processes that were probed earlier.
        for index in 0..self.health.len() {
            if let (Some(reported), Some(is_member)) =
                (self.reported[index], self.identity.recognizes(index))
            {
                let health = if is_member { reported } else { Health::Down };
                if index == member || health != self.health[index] {
                    changed |= self.record(index, health, now);
                }
            }
        }
        changed
    }

    /// Returns whether a process that is not a member claims to be ready at a member's address.
    pub(super) fn is_foreign(&self, member: usize) -> bool {
        self.reported[member] == Some(Health::Ready) && self.health[member] == Health::Down
    }

    fn record(&mut self, member: usize, health: Health, now: Instant) -> bool {
        let before = (self.epoch, self.is_leaderless, self.health[member]);
        self.health[member] = health;
        match health {
            Health::Ready => self.ready_at[member] = Some(now),
            Health::Down | Health::Stopping => self.ready_at[member] = None,
            Health::Unready { .. } => {}
        }
        let chosen = self.choose(now);
        self.epoch += u64::from(chosen != self.current);
        self.current = chosen;

        let running = self.health.iter().filter(|health| **health > Health::Stopping).count();
        let has_ready = self.health.contains(&Health::Ready);
        let is_electing = !has_ready && running > self.health.len() / 2;
        self.electing_since = is_electing.then(|| self.electing_since.unwrap_or(now));
        self.is_leaderless =
            !has_ready && self.electing_since.is_none_or(|since| now - since >= ELECTION_WAIT);
        before != (self.epoch, self.is_leaderless, health)
    }

    fn choose(&self, now: Instant) -> usize {
        let was_ready = |member: usize| {
            self.health[member] == Health::Ready
                || self.ready_at[member].is_some_and(|at| now - at < UNREADY_GRACE)
        };
        let members = (0..self.health.len()).rev();
        let best = members.max_by_key(|member| (was_ready(*member), self.health[*member]));
        let best = best.unwrap_or(self.current);
        match (self.health[self.current], self.health[best]) {
            (_, Health::Ready) if !was_ready(self.current) => best,
            (Health::Down | Health::Stopping, Health::Unready { .. }) => best,
            _ => self.current,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Health::*, *};

    #[test]
    fn rpc_proxy_switches_to_another_member_only_on_failure() {
        let start = Instant::now();
        let mut routing = Routing::new(3, start);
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
                routing.record(member, health, start + Duration::from_millis(ms));
            }
            assert_eq!(
                (routing.current, routing.is_leaderless),
                (current, is_leaderless),
                "{claim}"
            );
        }
        assert_eq!(routing.epoch, 4);
    }
}
