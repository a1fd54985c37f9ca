//! Divides reads and signed transactions among the members that would serve them as the primary
//! does.

use super::{Exclusion, ForwarderRouting, ProbedMemberHealth, RoutingEvent};
use blockraft_rpc_transport::protocol::{MemberProfile, POSITION_WAIT_MS_MAX};
use tokio::time::Instant;

/// The number of requests in flight at the primary from which further ones are divided.
const PRIMARY_IN_FLIGHT_COUNT_MAX: usize = 4;
/// The number of requests in flight by which the leader may exceed another member, before that one
/// gets single transactions too.
const LEADER_EXTRA_IN_FLIGHT_COUNT: usize = 128;
/// How long a member may take to reach a position if another could serve the request.
const SHORT_POSITION_WAIT_MS: u64 = 250;

/// The rule that selects the member for the next attempt of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Placement {
    Primary,
    /// The primary while it has little to do, and otherwise the member with the fewest requests.
    LeastBusy,
    /// Like [`Self::LeastBusy`], but prefers the leader. For a single signed transaction, which
    /// another member would only pass on, in smaller batches.
    Leader,
    /// The member with the highest position, other than one that has just been behind.
    Freshest {
        except: usize,
    },
}

impl Placement {
    /// Returns how long the selected member may take to reach a position.
    pub(crate) fn position_wait_ms(self) -> u64 {
        match self {
            Self::LeastBusy | Self::Leader => SHORT_POSITION_WAIT_MS,
            Self::Primary | Self::Freshest { .. } => POSITION_WAIT_MS_MAX,
        }
    }
}

/// The member for one attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Route {
    pub(crate) member: usize,
    /// Whether the member is not the primary.
    pub(crate) is_divided: bool,
}

impl ForwarderRouting {
    /// Chooses the route of an attempt. `in_flight` returns a member's number of running requests.
    pub(crate) fn route(&self, placement: Placement, in_flight: impl Fn(usize) -> usize) -> Route {
        let is_candidate = |index: &usize| {
            let member = &self.members[*index];
            member.shares_load && member.is_ready() && member.reported_index >= member.missed_index
        };
        let candidates = (0..self.members.len()).filter(is_candidate);

        let chosen = match placement {
            Placement::Primary => None,
            Placement::LeastBusy | Placement::Leader => {
                let primary = &self.members[self.primary];
                let has_room = in_flight(self.primary) < PRIMARY_IN_FLIGHT_COUNT_MAX
                    && primary.reported_index >= primary.missed_index;
                let load = |index: &usize| {
                    let is_leader =
                        self.members[*index].probe.as_ref().is_some_and(|it| it.is_leader);
                    let is_detour = placement == Placement::Leader && !is_leader;
                    in_flight(*index) + if is_detour { LEADER_EXTRA_IN_FLIGHT_COUNT } else { 0 }
                };
                if has_room { None } else { candidates.min_by_key(load) }
            }
            Placement::Freshest { except } => candidates
                .filter(|it| *it != except)
                .max_by_key(|it| self.members[*it].reported_index),
        };
        let member = chosen.unwrap_or(self.primary);
        Route { member, is_divided: member != self.primary }
    }

    /// Returns whether a route may still be taken, after a wait for a connection.
    pub(crate) fn permits(&self, route: Route) -> bool {
        if route.is_divided {
            self.members[route.member].shares_load
        } else {
            route.member == self.primary
        }
    }

    pub(super) fn update_load_sharing(&mut self, now: Instant) {
        let primary = &self.members[self.primary];
        let divides = self.balances
            && primary.probe.is_some()
            && self.is_verified(self.primary)
            && !primary.profile().is_some_and(|profile| profile.is_fork);

        for index in 0..self.members.len() {
            let mut exclusion = self.check_usable(index).err();
            if divides && exclusion.is_none() && index != self.primary {
                exclusion = self.compare_with_primary(index).err();
            }

            let member = &mut self.members[index];
            member.shares_load = divides && exclusion.is_none() && member.was_ready(now);
            // The reason is reported once, and not again after each election.
            if member.reports_ready() && exclusion != member.exclusion {
                let address = &member.address;
                self.events.extend(
                    exclusion.clone().map(|it| RoutingEvent::Excluded(address.clone(), it)),
                );
                member.exclusion = exclusion;
            } else if member
                .probe
                .as_ref()
                .is_none_or(|probe| probe.health == ProbedMemberHealth::Down)
            {
                member.exclusion = None;
            }
        }
    }

    /// Checks that a member serves the divided requests as the primary would. Their history may
    /// differ, because another member then completes the responses.
    fn compare_with_primary(&self, index: usize) -> Result<(), Exclusion> {
        let profiles = self.members[index].profile().zip(self.members[self.primary].profile());
        let (own, primary) = profiles.ok_or(Exclusion::NestedForwarder)?;
        let ignored = [MemberProfile::STATES_SETTING, MemberProfile::BLOCKS_SETTING];

        let access = own.access.differences(&primary.access);
        if let Some(names) =
            access.or_else(|| own.limits.differences_except(&primary.limits, &ignored))
        {
            return Err(Exclusion::OtherSettings(names));
        }
        Ok(())
    }
}
