//! The order of the steps.

use crate::{
    ChainOrigin, InterruptedRestore, MachineData, MachineRole, ObservedCluster, ObservedMembership,
    ObservedState,
};
use blockraft_primitives::NodeId;
use std::cmp::Reverse;

/// What a command does next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RolloutDecision {
    /// Take this step, and observe again.
    Take(RolloutStep),
    /// Observe again, because the obstacle may pass.
    Wait(RolloutObstacle),
    /// Nothing more can be done safely.
    Stop(RolloutObstacle),
    /// The cluster matches its description.
    Done,
}

/// One change. Each names a machine by its index, unless it changes only the folder.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RolloutStep {
    /// Install the packages on a machine that runs no member.
    InstallPackage(usize),
    /// Stop the services for a restore.
    StopServices(usize),
    /// Make this machine the only member of the new generation.
    Seed(usize),
    /// Make the restored cluster the writer of its backups' prefix, through this member.
    TakeOverPrefix(usize),
    /// Note in the folder that the members have the restored chain.
    EndRestore,
    /// Note in the folder that the chain exists, so that it is never founded again.
    RecordFounding,
    /// Install only the firewall, and record the folder's revision, which locks older copies out.
    UpdateFirewall(usize),
    /// Note in the folder that a leaving member has left, so that the firewalls close.
    RecordDeparture(usize),
    /// Stop the services, and move the data of a former member or generation aside.
    SetAside(usize),
    /// Save a backup from this member.
    SaveBackup(usize),
    /// Install the folder, start or restart the services, and wait for those that were ready.
    Install(usize),
    /// Add the member as a replica.
    AddMember(usize),
    /// Let the member vote.
    Promote(usize),
    /// Remove a leaving member from the membership.
    RemoveMember(usize),
}

/// The reason why a cluster does not match its description yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RolloutObstacle {
    /// This machine refuses its folder.
    Refused(usize),
    /// This machine cannot be reached.
    Unreachable(usize),
    /// A restore must be finished or abandoned first.
    InterruptedRestore(InterruptedRestore),
    /// The chain has been founded, and no machine that responds has it.
    NoChain,
    /// The cluster has a member that the folder does not know.
    UnknownMember(NodeId),
    /// The description calls this machine a replica, but it votes.
    ReplicaVotes(usize),
    /// No member is running from which an upgrade could save its backup.
    NoBackup,
    /// The members know no leader.
    NoLeader,
    /// No majority of the voters' machines is locked, so another command could be at work.
    NoLockedMajority,
    /// Stopping or removing this machine's member would leave no ready majority.
    NeededVoter {
        /// The machine.
        machine: usize,
        /// The other voters that are not ready.
        missing: Vec<NodeId>,
    },
    /// This machine's member is catching up.
    CatchingUp(usize),
    /// A service of this machine is not ready.
    NotReady(usize),
}

use RolloutDecision::{Done, Stop, Take, Wait};

impl ObservedCluster {
    /// Returns the next step, or the reason why there is none.
    pub fn decide(&self) -> RolloutDecision {
        if let Some(decision) = self.prepare() {
            return decision;
        }

        // An obstacle in one kind of work does not hold up the others.
        let mut obstacle = None;
        for work in [Self::join, Self::restart, Self::balance, Self::leave, Self::settle] {
            match (work(self), &obstacle) {
                (Some(Take(step)), _) => return Take(step),
                (Some(found), None) | (Some(found @ Wait(_)), Some(Stop(_))) => {
                    obstacle = Some(found);
                }
                _ => {}
            }
        }
        obstacle.unwrap_or(Done)
    }

    /// Decides on the refusals and the steps that come before any change of a running member.
    fn prepare(&self) -> Option<RolloutDecision> {
        if let Some(index) = self.find(|_, state| state.refuses) {
            return Some(Stop(RolloutObstacle::Refused(index)));
        }
        if let Some(restore) = self.interrupted_restore().filter(|_| !self.restore.is_confirmed) {
            return Some(Stop(RolloutObstacle::InterruptedRestore(restore)));
        }
        if let Some(index) = self.find(|role, state| role.is_described() && state.lacks_package) {
            return Some(Take(RolloutStep::InstallPackage(index)));
        }

        match (self.origin, &self.membership) {
            (ChainOrigin::Backup(_) | ChainOrigin::Survivors, _) => return Some(self.seed()),
            (ChainOrigin::Genesis, Some(_)) => return Some(Take(RolloutStep::RecordFounding)),
            (ChainOrigin::Members, None) => {
                let has_chain = |state: &ObservedState| {
                    matches!(state.data, MachineData::Own | MachineData::FormerMember(_))
                };
                if self.find(|_, state| has_chain(state)).is_none() {
                    return Some(Stop(RolloutObstacle::NoChain));
                }
            }
            (ChainOrigin::Members, Some(membership)) => {
                let mut ids = membership.members.keys();
                if let Some(id) = ids.find(|id| self.index_of(**id).is_none()) {
                    return Some(Stop(RolloutObstacle::UnknownMember(*id)));
                }
            }
            (ChainOrigin::Genesis, None) => {}
        }
        if let Some(step) = self.concluding_restore_step() {
            return Some(Take(step));
        }

        if let Some(index) = self.find(|_, state| state.needs_firewall) {
            return Some(Take(RolloutStep::UpdateFirewall(index)));
        }
        let is_upgrade =
            |state: &ObservedState| state.needs_upgrade && state.data == MachineData::Own;
        if !self.is_backup_settled && self.find(|_, state| is_upgrade(state)).is_some() {
            // The previous release need not read a backup of the new one.
            let sources = self.reachable().filter(|(.., state)| {
                state.data == MachineData::Own && (state.is_serving || state.is_running)
            });
            let source = sources.min_by_key(|(.., state)| {
                (!state.is_serving, !(state.needs_upgrade || state.is_held_back))
            });
            return Some(source.map_or(Stop(RolloutObstacle::NoBackup), |(index, ..)| {
                Take(RolloutStep::SaveBackup(index))
            }));
        }

        // Members that are down come first, because they can only add to the majority.
        let is_down = |role: MachineRole, state: &ObservedState| {
            role.described_id().is_some() && can_install(state) && !state.is_running
        };
        self.find(is_down).map(|index| Take(RolloutStep::Install(index)))
    }

    /// Stops the earlier generation, and then starts the new one on a single machine.
    fn seed(&self) -> RolloutDecision {
        // An older copy of the folder must not start the stopped members again.
        if let Some(index) = self.find(|_, state| state.needs_firewall) {
            return Take(RolloutStep::UpdateFirewall(index));
        }
        if let Some(index) = self.members_to_stop().first() {
            return Take(RolloutStep::StopServices(*index));
        }

        if let ChainOrigin::Backup(id) = self.origin {
            return match self.index_of(id).filter(|index| self.machines[*index].role.is_described())
            {
                Some(index) if self.machines[index].state.is_some() => {
                    Take(RolloutStep::Seed(index))
                }
                Some(index) => Stop(RolloutObstacle::Unreachable(index)),
                None => Stop(RolloutObstacle::NoChain),
            };
        }

        // A machine that has fallen silent since the operator agreed may have the longest log.
        if let Some(index) = self.unreachable(|role| role.described_id().is_some()) {
            return Stop(RolloutObstacle::Unreachable(index));
        }
        let survivors = self.reachable().filter(|(_, role, _)| role.described_id().is_some());
        let ends = survivors.filter_map(|(index, _, state)| Some((state.log_end?, Reverse(index))));
        ends.max().map_or(Stop(RolloutObstacle::NoChain), |(_, Reverse(index))| {
            Take(RolloutStep::Seed(index))
        })
    }

    /// Returns the step that is due once the restored chain has a leader.
    fn concluding_restore_step(&self) -> Option<RolloutStep> {
        self.restore.last_member?;
        self.membership.as_ref()?;
        if self.restore.needs_take_over {
            let serving = self.find(|role, state| {
                role.described_id().is_some() && state.data == MachineData::Own && state.is_serving
            });
            return serving.map(RolloutStep::TakeOverPrefix);
        }
        self.have_members_joined().then_some(RolloutStep::EndRestore)
    }

    /// Makes room for the described members, adds them, and promotes them.
    fn join(&self) -> Option<RolloutDecision> {
        let membership = self.membership.as_ref()?;
        for (index, role, state) in self.reachable().filter(|(_, role, _)| role.is_described()) {
            let is_outdated = match state.data {
                MachineData::FormerMember(id) => !membership.members.contains_key(&id),
                MachineData::EarlierGeneration => true,
                MachineData::Empty | MachineData::Own => false,
            };
            if is_outdated {
                return Some(Take(RolloutStep::SetAside(index)));
            }

            let Some(id) = role.node_id() else { continue };
            if state.data != MachineData::Own || !state.is_running {
                continue;
            }
            match membership.members.get(&id) {
                // A member that is down may have left its address to the new one.
                None if self.removable_dead_member(membership).is_none() => {
                    return Some(self.with_lock(RolloutStep::AddMember(index)));
                }
                Some(member)
                    if role == MachineRole::Voter(id) && !member.is_voter && member.is_ready =>
                {
                    return Some(self.with_lock(RolloutStep::Promote(index)));
                }
                _ => {}
            }
        }
        None
    }

    /// Installs the folders of running members, one at a time, and the leader's last.
    fn restart(&self) -> Option<RolloutDecision> {
        let leader = self.membership.as_ref().map(|membership| membership.leader);
        let mut due: Vec<_> = self
            .reachable()
            .filter_map(|(index, role, state)| Some((index, role.described_id()?, state)))
            .filter(|(_, _, state)| can_install(state))
            .collect();
        let is_needed = |id| {
            let membership = self.membership.as_ref();
            membership.is_some_and(|it| it.missing_voters(id, self.allows_pause).is_some())
        };
        due.sort_by_key(|(_, id, state)| {
            (state.needs_restart, Some(*id) == leader, is_needed(*id), state.is_serving)
        });

        let (index, id, state) = *due.first()?;
        let step = RolloutStep::Install(index);
        // Without a leader there is no majority to lose, and the installation may be the repair.
        let Some(membership) = self.membership.as_ref().filter(|_| state.needs_restart) else {
            return Some(Take(step));
        };
        if let Some(missing) = membership.missing_voters(id, self.allows_pause) {
            return Some(self.needed_voter(index, missing));
        }

        let voters = membership.voters();
        let is_awaited = |role: MachineRole, state: &ObservedState| {
            state.is_catching_up
                && role.node_id().is_some_and(|other| other != id && voters.contains(&other))
        };
        Some(match self.find(is_awaited) {
            Some(other) if state.is_serving => Wait(RolloutObstacle::CatchingUp(other)),
            _ => self.with_lock(step),
        })
    }

    /// Installs the balancers, whose installation ends with a request to the cluster.
    fn balance(&self) -> Option<RolloutDecision> {
        self.membership.as_ref()?;
        self.find(|role, state| role.described_id().is_some() && state.is_serving)?;
        let index = self.find(|role, state| role == MachineRole::Balancer && can_install(state))?;
        Some(Take(RolloutStep::Install(index)))
    }

    /// Removes the leaving members. One that works stays until all described voters vote.
    fn leave(&self) -> Option<RolloutDecision> {
        let membership = self.membership.as_ref()?;
        if let Some((index, _)) =
            self.leaving().find(|(_, id)| !membership.members.contains_key(id))
        {
            return Some(self.with_lock(RolloutStep::RecordDeparture(index)));
        }
        if let Some(index) = self.removable_dead_member(membership) {
            return Some(self.with_lock(RolloutStep::RemoveMember(index)));
        }

        let voters = membership.voters();
        let are_successors_voting = self.machines.iter().all(|machine| match machine.role {
            MachineRole::Voter(id) => voters.contains(&id),
            _ => true,
        });
        let is_displaced =
            |id| self.find(|_, state| state.data == MachineData::FormerMember(id)).is_some();
        // A member must go before a successor on its own machine, so these take turns.
        let joining = self.find(|role, state| {
            state.data == MachineData::Own
                && matches!(role, MachineRole::Voter(id) if !voters.contains(&id))
        });
        let is_due = |id| are_successors_voting || (is_displaced(id) && joining.is_none());
        let due = self.leaving().filter(|(_, id)| is_due(*id));
        let (index, id) =
            due.min_by_key(|(_, id)| (!can_remove(membership, *id), *id == membership.leader))?;
        Some(if can_remove(membership, id) {
            self.with_lock(RolloutStep::RemoveMember(index))
        } else {
            self.needed_voter(index, membership.unready_voters_except(id))
        })
    }

    /// Returns the first difference from the description that no step can remove.
    fn settle(&self) -> Option<RolloutDecision> {
        let Some(membership) = &self.membership else {
            return Some(match self.unreachable(|role| matches!(role, MachineRole::Voter(_))) {
                // A chain is founded only by all of its founders.
                Some(index) if self.origin == ChainOrigin::Genesis => {
                    Stop(RolloutObstacle::Unreachable(index))
                }
                _ => Wait(RolloutObstacle::NoLeader),
            });
        };

        if let Some(index) = self.find(|role, state| role.is_described() && state.is_catching_up) {
            return Some(Wait(RolloutObstacle::CatchingUp(index)));
        }
        let member_of = |role: MachineRole| membership.members.get(&role.node_id()?);
        let is_unready = |role: MachineRole, state: &ObservedState| {
            let has_joined = match role {
                MachineRole::Voter(_) => {
                    member_of(role).is_some_and(|it| it.is_ready && it.is_voter)
                }
                MachineRole::Replica(_) => member_of(role).is_some_and(|it| it.is_ready),
                MachineRole::Balancer => true,
                MachineRole::Leaving(_) => return false,
            };
            !(has_joined && state.is_serving)
        };
        let is_blocked = |state: &ObservedState| matches!(state.data, MachineData::FormerMember(_));
        if let Some(index) = self.find(|role, state| is_unready(role, state) && !is_blocked(state))
        {
            return Some(Wait(RolloutObstacle::NotReady(index)));
        }

        let is_voting_replica = |role: MachineRole| {
            matches!(role, MachineRole::Replica(_)) && member_of(role).is_some_and(|it| it.is_voter)
        };
        let voting_replica =
            self.machines.iter().position(|machine| is_voting_replica(machine.role));
        let unreachable =
            self.unreachable(MachineRole::is_described).map(RolloutObstacle::Unreachable);
        unreachable.or_else(|| voting_replica.map(RolloutObstacle::ReplicaVotes)).map(Stop)
    }

    /// Returns a leaving member that is not ready, and whose removal keeps a majority.
    fn removable_dead_member(&self, membership: &ObservedMembership) -> Option<usize> {
        let is_dead = |id| membership.members.get(&id).is_some_and(|member| !member.is_ready);
        let (index, _) =
            self.leaving().find(|(_, id)| is_dead(*id) && can_remove(membership, *id))?;
        Some(index)
    }

    /// Waits for missing voters if one of them runs on a machine that responds.
    fn needed_voter(&self, machine: usize, missing: Vec<NodeId>) -> RolloutDecision {
        let may_return = self.find(|role, state| {
            state.is_running && role.node_id().is_some_and(|id| missing.contains(&id))
        });
        let obstacle = RolloutObstacle::NeededVoter { machine, missing };
        if may_return.is_some() { Wait(obstacle) } else { Stop(obstacle) }
    }

    /// Takes a step only with the locks of a majority of the voters. Any other command then lacks
    /// one, and an older folder finds the record of this one.
    fn with_lock(&self, step: RolloutStep) -> RolloutDecision {
        let voters = self.membership.as_ref().map(ObservedMembership::voters).unwrap_or_default();
        let installed_ids = self.reachable().filter_map(|(_, role, state)| match state.data {
            MachineData::Own => role.node_id(),
            MachineData::FormerMember(id) => Some(id),
            MachineData::Empty | MachineData::EarlierGeneration => None,
        });
        if 2 * installed_ids.filter(|id| voters.contains(id)).count() > voters.len() {
            Take(step)
        } else {
            Stop(RolloutObstacle::NoLockedMajority)
        }
    }

    pub(crate) fn reachable(&self) -> impl Iterator<Item = (usize, MachineRole, &ObservedState)> {
        let machines = self.machines.iter().enumerate();
        machines.filter_map(|(index, machine)| Some((index, machine.role, machine.state.as_ref()?)))
    }

    fn leaving(&self) -> impl Iterator<Item = (usize, NodeId)> {
        self.machines.iter().enumerate().filter_map(|(index, machine)| match machine.role {
            MachineRole::Leaving(id) => Some((index, id)),
            _ => None,
        })
    }

    /// Returns the first reachable machine that meets a condition.
    pub(crate) fn find(
        &self,
        condition: impl Fn(MachineRole, &ObservedState) -> bool,
    ) -> Option<usize> {
        self.reachable().find(|(_, role, state)| condition(*role, state)).map(|(index, ..)| index)
    }

    pub(crate) fn unreachable(&self, condition: impl Fn(MachineRole) -> bool) -> Option<usize> {
        self.machines.iter().position(|machine| machine.state.is_none() && condition(machine.role))
    }

    pub(crate) fn index_of(&self, id: NodeId) -> Option<usize> {
        self.machines.iter().position(|machine| machine.role.node_id() == Some(id))
    }
}

fn can_install(state: &ObservedState) -> bool {
    state.needs_install
        && !state.is_held_back
        && matches!(state.data, MachineData::Empty | MachineData::Own)
}

/// Returns whether a majority of the remaining voters is ready.
fn can_remove(membership: &ObservedMembership, id: NodeId) -> bool {
    let voters = membership.voters();
    !voters.contains(&id) || 2 * membership.unready_voters_except(id).len() < voters.len() - 1
}
