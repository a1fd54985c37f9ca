//! Follows the replicated membership, and decides whether a discovered member may be used.

use super::{Exclusion, ForwarderRouting, RoutedMember, RoutingEvent};
use blockraft_primitives::{limits::RPC_FORWARDER_DISCOVERED_COUNT_MAX, node_number_from_raft_id};
use blockraft_rpc_transport::protocol::MemberProfile;

impl ForwarderRouting {
    /// Checks whether the process at an address may get any request. A discovered member without
    /// the test key, for example, would let every client reset the chain.
    pub(super) fn check_usable(&self, index: usize) -> Result<(), Exclusion> {
        let member = &self.members[index];
        if member.is_member == Some(false) {
            return Err(Exclusion::Foreign);
        }
        if index < self.given_count {
            return Ok(());
        }

        let own = member.profile().ok_or(Exclusion::NestedForwarder)?;
        let given = self.given_profile.as_ref().ok_or(Exclusion::Incomparable)?;
        if own.may_expose_more_than(given) && self.have_given_members_left() {
            return Err(Exclusion::WiderAccess);
        }
        own.access.differences(&given.access).map(Exclusion::OtherAccess).map_or(Ok(()), Err)
    }

    /// Returns whether a member was given, or signs for the same accounts as those that were.
    pub(super) fn may_be_primary(&self, index: usize) -> bool {
        let profiles = self.members[index].profile().zip(self.given_profile.as_ref());
        index < self.given_count
            || profiles.is_some_and(|(own, given)| own.accounts == given.accounts)
    }

    /// Takes the access rules from the given members that are ready. Without one, the last stay,
    /// unless all given members have left the membership.
    pub(super) fn update_given_profile(&mut self) {
        let mut profiles = self.members[..self.given_count]
            .iter()
            .filter(|member| member.is_member == Some(true) && member.reports_ready())
            .map(RoutedMember::profile);
        if let Some(first) = profiles.next() {
            let access = first.map(|profile| &profile.access);
            let all_agree = profiles.all(|other| other.map(|profile| &profile.access) == access);
            self.given_profile = first.filter(|_| all_agree).cloned();
        } else if self.discovers && self.have_given_members_left() {
            self.adopt_voters_profile();
        }
    }

    /// Returns whether the membership has none of the given members. An address that has never
    /// responded may be that of any member that was not discovered.
    fn have_given_members_left(&self) -> bool {
        let Some(membership) = &self.identity.membership else { return false };
        self.members[..self.given_count].iter().all(|given| {
            membership.raft_ids().all(|id| match given.raft_id {
                Some(given_id) => id != given_id,
                None => self.discovered_profile(node_number_from_raft_id(id)).is_some(),
            })
        })
    }

    /// Takes the rules that all voters share, unless they drop a key or add a namespace.
    fn adopt_voters_profile(&mut self) {
        let (Some(shared), Some(known)) = (self.voters_profile(), &self.given_profile) else {
            return;
        };
        if shared.may_expose_more_than(known) {
            return;
        }

        let access = shared.access.differences(&known.access);
        let differences = access.or_else(|| shared.accounts.differences(&known.accounts));
        self.given_profile = Some(shared.clone());
        if let Some(differences) = differences {
            self.events.push(RoutingEvent::AccessRulesAdopted { differences });
        }
    }

    /// Returns the profile of a voter, if all voters respond with the same access rules. A voter
    /// with the known signing accounts is preferred, so those change only once none has them.
    fn voters_profile(&self) -> Option<&MemberProfile> {
        let reporters = self
            .members
            .iter()
            .filter(|member| member.is_member == Some(true) && member.reports_ready());
        let voters =
            reporters.filter_map(|member| member.probe.as_ref()).flat_map(|probe| &probe.voters);
        let profiles: Vec<_> =
            voters.map(|number| self.discovered_profile(*number)).collect::<Option<_>>()?;

        let known = self.given_profile.as_ref()?;
        let chosen = *profiles.iter().max_by_key(|profile| profile.accounts == known.accounts)?;
        profiles.iter().all(|profile| profile.access == chosen.access).then_some(chosen)
    }

    fn discovered_profile(&self, number: u64) -> Option<&MemberProfile> {
        self.members[self.given_count..]
            .iter()
            .find(|member| member.number == Some(number) && member.is_member == Some(true))?
            .profile()
    }

    /// Adds the members that a ready member lists, and forgets those that have left.
    pub(super) fn discover_from(&mut self, reporter: usize) {
        let reporter = &self.members[reporter];
        let given = &self.members[..self.given_count];
        // A given address that has not been probed may be another name of a listed one.
        if !self.discovers
            || reporter.is_member != Some(true)
            || !reporter.reports_ready()
            || given.iter().any(|member| member.probe.is_none())
        {
            return;
        }
        let Some(profile) = reporter.profile() else { return };
        if profile.withholds_addresses {
            if !std::mem::replace(&mut self.has_reported_withholding, true) {
                self.events.push(RoutingEvent::AddressesWithheld(reporter.address.clone()));
            }
            return;
        }

        let listed = profile.replicating_members.clone();
        let is_complete = reporter.probe.as_ref().is_some_and(|probe| probe.is_leader);
        let given_numbers: Vec<_> =
            given.iter().filter(|it| it.is_running()).map(|it| it.number).collect();

        // A new leader lists a member only after its first response, so a ready one stays.
        self.forget_discovered(|member| {
            let is_listed = listed.iter().any(|(number, address)| {
                member.number == Some(*number) && *member.address == **address
            });
            given_numbers.contains(&member.number)
                || (is_complete && !is_listed && !member.is_ready())
        });

        for (number, address) in listed {
            let is_known = self.members.iter().any(|it| !it.is_vacant && *it.address == *address);
            if !is_known && !given_numbers.contains(&Some(number)) {
                self.add_discovered(RoutedMember::new(&address, Some(number)));
            }
        }
    }

    pub(super) fn forget_discovered(&mut self, has_left: impl Fn(&RoutedMember) -> bool) {
        for member in &mut self.members[self.given_count..] {
            if !member.is_vacant && has_left(member) {
                self.events.push(RoutingEvent::Forgotten(member.address.clone()));
                *member =
                    RoutedMember { is_vacant: true, ..RoutedMember::new(&member.address, None) };
            }
        }
    }

    fn add_discovered(&mut self, member: RoutedMember) {
        let vacant =
            (0..self.members.len()).find(|it| self.members[*it].is_vacant && *it != self.primary);
        let event =
            RoutingEvent::Discovered(vacant.unwrap_or(self.members.len()), member.address.clone());
        if let Some(index) = vacant {
            self.members[index] = member;
        } else if self.members.len() < self.given_count + RPC_FORWARDER_DISCOVERED_COUNT_MAX {
            self.members.push(member);
        } else {
            return;
        }
        self.events.push(event);
    }
}
