//! Chooses the members that the forwarder sends requests to, from the results of probes and
//! requests. It reads no clock: callers pass the time. This file records the probes.

mod balancing;
mod discovery;
mod history;
mod outages;
mod positions;
mod primary;
#[cfg(test)]
mod tests;

pub(super) use balancing::{Placement, Route};
pub(super) use history::HistorySource;
pub(super) use positions::{ReadKind, ReadRequirement};

use super::{RpcForwarderConfig, cluster_identity::ClusterIdentity};
use blockraft_primitives::{NodeId, node_number_from_raft_id};
use blockraft_rpc_transport::protocol::{MemberProfile, MembershipReport, VisibleLogPosition};
use outages::OutageTimer;
use positions::{Coverage, ShownPosition};
use std::{sync::Arc, time::Duration};
use tokio::time::Instant;

/// How long a member may fail `/readyz` before its requests go to another.
/// Every member is unready during an election.
const UNREADY_GRACE_PERIOD: Duration = Duration::from_millis(700);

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

/// The report of the process at an address, whether or not it is a member.
#[derive(Clone, Debug)]
pub(super) struct ProbeResult {
    pub(super) health: ProbedMemberHealth,
    pub(super) number: Option<u64>,
    pub(super) is_leader: bool,
    pub(super) has_leader: bool,
    pub(super) block: u64,
    /// The node numbers of the voters.
    pub(super) voters: Vec<u64>,
    pub(super) membership: Option<MembershipReport>,
    /// `None` for another forwarder, as is `position`.
    pub(super) profile: Option<MemberProfile>,
    pub(super) position: Option<VisibleLogPosition>,
}

impl ProbeResult {
    /// The result of a probe without a response.
    pub(super) const DOWN: Self = Self {
        health: ProbedMemberHealth::Down,
        number: None,
        is_leader: false,
        has_leader: false,
        block: 0,
        voters: Vec::new(),
        membership: None,
        profile: None,
        position: None,
    };
}

/// A change of the routing that is logged.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum RoutingEvent {
    ClusterChanged,
    PositionLost { index: u64 },
    AccessRulesAdopted { differences: String },
    PrimaryChanged { from: Arc<str>, to: Arc<str>, reason: &'static str },
    Discovered(usize, Arc<str>),
    Forgotten(Arc<str>),
    AddressesWithheld(Arc<str>),
    Excluded(Arc<str>, Exclusion),
}

/// The reason why a ready process gets no requests, or none while another member is the primary.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Exclusion {
    #[error("its process is not a member of the cluster")]
    Foreign,
    #[error("it differs from the given members in {0}: start it with their keys and flags")]
    OtherAccess(String),
    #[error(
        "it lacks a key or adds a namespace, and no given member is left: restart the forwarder with the current members"
    )]
    WiderAccess,
    #[error(
        "it cannot be compared with the given members until they have the same keys and access rules"
    )]
    Incomparable,
    #[error("it or the primary is another forwarder: list the members instead")]
    NestedForwarder,
    #[error("it differs from the primary in {0}: start both with the same keys and flags")]
    OtherSettings(String),
}

/// The forwarder's record of the members, and of the log position that clients have seen.
#[derive(Debug)]
pub(super) struct ForwarderRouting {
    /// The given members, followed by the discovered ones. A member is identified by its index.
    pub(super) members: Vec<RoutedMember>,
    /// The member that gets WebSockets, and all requests that are not divided.
    pub(super) primary: usize,
    pub(super) identity: ClusterIdentity,
    /// The changes that the caller has not logged yet.
    pub(super) events: Vec<RoutingEvent>,
    pub(super) balances: bool,
    pub(super) allows_stale_reads: bool,
    discovers: bool,
    /// Whether the log has said that a member withholds the addresses of the others.
    has_reported_withholding: bool,
    given_count: usize,
    /// The profile that discovered members must match; `None` unless the given members agree.
    given_profile: Option<MemberProfile>,
    shown: ShownPosition,
    /// The timer of each [`ReadKind`].
    outages: [OutageTimer; 2],
    /// The time since which another member has ranked higher than the primary.
    outranked_since: Option<Instant>,
}

/// The forwarder's record of one address.
#[derive(Debug)]
pub(super) struct RoutedMember {
    pub(super) address: Arc<str>,
    /// The node number that the membership has for a discovered address, or the last one that a
    /// given address has reported.
    pub(super) number: Option<u64>,
    /// Whether a discovered member has left, so that another may take its index.
    pub(super) is_vacant: bool,
    /// The probed health, or `Down` if the process must not be used.
    pub(super) health: ProbedMemberHealth,
    pub(super) exclusion: Option<Exclusion>,
    /// Whether the member may get divided requests beside the primary.
    pub(super) shares_load: bool,
    probe: Option<ProbeResult>,
    /// Whether the process belongs to the cluster; `None` while that is undecided.
    is_member: Option<bool>,
    /// When the member was last ready; `None` if it has been down since.
    last_ready_at: Option<Instant>,
    /// The log index in the member's last response.
    reported_index: u64,
    /// The last log index that the member has failed to reach in time.
    missed_index: u64,
    /// The last log index that a primary has failed to reach in the longest wait. It is cleared
    /// when the member becomes ready, because a leader then brings the entry or refutes it.
    overdue_index: u64,
    /// The time at which `overdue_index` was set, until a probe shows that the member has it.
    overdue_since: Option<Instant>,
    /// When the member last failed the longest wait for a position.
    overdue_at: Option<Instant>,
    /// The last Raft id that a given address has reported.
    raft_id: Option<NodeId>,
}

impl ForwarderRouting {
    /// Creates the routing, with the first member as the primary.
    pub(super) fn new(config: &RpcForwarderConfig, now: Instant) -> Self {
        let given = |address: &String| RoutedMember {
            health: ProbedMemberHealth::Unready { block: 0 },
            last_ready_at: Some(now),
            ..RoutedMember::new(address, None)
        };
        Self {
            members: config.members.iter().map(given).collect(),
            primary: 0,
            identity: ClusterIdentity::new(config.members.len()),
            events: Vec::new(),
            balances: config.balances,
            allows_stale_reads: config.allows_stale_reads,
            discovers: config.discovers,
            has_reported_withholding: false,
            given_count: config.members.len(),
            given_profile: None,
            shown: ShownPosition::default(),
            outages: Default::default(),
            outranked_since: None,
        }
    }

    /// Returns the address of a member; `None` if no member has this index.
    pub(super) fn address(&self, member: usize) -> Option<&Arc<str>> {
        self.members.get(member).filter(|it| !it.is_vacant).map(|it| &it.address)
    }

    /// Records the result of a member's health probe, and returns whether waiting requests must
    /// check the routing again.
    pub(super) fn record_probe(&mut self, member: usize, probe: ProbeResult, now: Instant) -> bool {
        let awaited = |this: &Self| -> Vec<_> {
            this.members.iter().map(|member| (member.health, member.shares_load)).collect()
        };
        let before = awaited(self);

        self.record_identity(member, &probe);
        self.members[member].reported_index = probe.position.map_or(0, |position| position.pool);
        self.members[member].probe = Some(probe);
        self.renew_overdue_index(member, now);

        // One probe can also decide on the processes that were probed earlier.
        self.update_given_profile();
        for index in 0..self.members.len() {
            self.update_health(index, index == member, now);
        }
        self.discover_from(member);
        self.choose_primary(now);
        self.update_load_sharing(now);
        self.update_outages(now);
        before != awaited(self)
    }

    /// Returns whether the last probe has found a process that the forwarder may use.
    pub(super) fn is_verified(&self, member: usize) -> bool {
        self.members[member].is_member == Some(true) && !self.is_down(member)
    }

    /// Returns whether an attempt at `member` is abandoned, because another member has taken its
    /// place. A former primary that still runs may finish a request that cannot be repeated.
    pub(super) fn must_abandon(&self, member: usize, may_repeat: bool) -> bool {
        self.primary != member
            && !self.members[member].shares_load
            && (may_repeat || self.is_down(member))
    }

    pub(super) fn is_down(&self, member: usize) -> bool {
        self.members[member].health == ProbedMemberHealth::Down
    }

    /// Returns whether no member takes requests.
    pub(super) fn are_all_down(&self) -> bool {
        !self.members.iter().any(RoutedMember::is_running)
    }

    fn record_identity(&mut self, member: usize, probe: &ProbeResult) {
        let is_ready = probe.health == ProbedMemberHealth::Ready;
        if member >= self.given_count {
            let is_member = probe.number == self.members[member].number
                && self.identity.record_discovered(probe.membership.clone(), is_ready);
            self.members[member].is_member = Some(is_member);
            return;
        }

        let generation = self.identity.generation;
        self.identity.record(member, probe.membership.clone(), is_ready);
        for (index, given) in self.members[..self.given_count].iter_mut().enumerate() {
            given.is_member = self.identity.is_member(index);
        }
        if self.members[member].is_member != Some(false) && probe.number.is_some() {
            self.members[member].number = probe.number;
            let mut ids = probe.membership.iter().flat_map(MembershipReport::raft_ids);
            if let Some(id) = ids.find(|id| Some(node_number_from_raft_id(*id)) == probe.number) {
                self.members[member].raft_id = Some(id);
            }
        }

        if self.identity.generation != generation {
            self.events.push(RoutingEvent::ClusterChanged);
            self.reset_position(Coverage::Starting);
            self.forget_discovered(|_| true);
        }
    }

    fn update_health(&mut self, index: usize, is_probed_now: bool, now: Instant) {
        let is_usable = self.check_usable(index).is_ok();
        let member = &mut self.members[index];
        let (Some(probe), Some(_)) = (&member.probe, member.is_member) else { return };
        let health = if is_usable { probe.health } else { ProbedMemberHealth::Down };
        if health == ProbedMemberHealth::Ready && !member.is_ready() {
            member.overdue_index = 0;
            member.overdue_since = None;
        }
        if is_probed_now || health != member.health {
            member.health = health;
            match health {
                ProbedMemberHealth::Ready => member.last_ready_at = Some(now),
                ProbedMemberHealth::Down | ProbedMemberHealth::Stopping => {
                    member.last_ready_at = None
                }
                ProbedMemberHealth::Unready { .. } => {}
            }
        }
    }
}

impl RoutedMember {
    fn new(address: &str, number: Option<u64>) -> Self {
        Self {
            address: address.into(),
            number,
            is_vacant: false,
            health: ProbedMemberHealth::Down,
            exclusion: None,
            shares_load: false,
            probe: None,
            is_member: None,
            last_ready_at: None,
            reported_index: 0,
            missed_index: 0,
            overdue_index: 0,
            overdue_since: None,
            overdue_at: None,
            raft_id: None,
        }
    }

    pub(super) fn is_ready(&self) -> bool {
        self.health == ProbedMemberHealth::Ready
    }

    /// Returns whether the process reports that it is ready, whether or not it may be used.
    fn reports_ready(&self) -> bool {
        self.probe.as_ref().is_some_and(|probe| probe.health == ProbedMemberHealth::Ready)
    }

    fn was_ready(&self, now: Instant) -> bool {
        self.is_ready() || self.last_ready_at.is_some_and(|at| now - at < UNREADY_GRACE_PERIOD)
    }

    pub(super) fn is_running(&self) -> bool {
        self.health > ProbedMemberHealth::Stopping
    }

    /// Returns the head block in the last probe, if the member is running.
    pub(super) fn block(&self) -> Option<u64> {
        self.probe.as_ref().filter(|_| self.is_running()).map(|probe| probe.block)
    }

    fn is_quarantined(&self) -> bool {
        self.profile().is_some_and(|profile| profile.is_quarantined)
    }

    fn profile(&self) -> Option<&MemberProfile> {
        self.probe.as_ref()?.profile.as_ref()
    }
}
