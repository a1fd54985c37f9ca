//! The plan that a command shows: its steps if each succeeds, and no machine fails.

use crate::{
    ChainOrigin, MachineData, MachineRole, ObservedCluster, ObservedMember, ObservedMembership,
    ObservedState, RolloutDecision, RolloutObstacle, RolloutStep,
};
use std::collections::BTreeMap;

impl ObservedCluster {
    /// Returns the expected steps, and the obstacle that remains after them.
    pub fn preview(&self) -> (Vec<RolloutStep>, Option<RolloutObstacle>) {
        let mut cluster = self.clone();
        let mut steps = Vec::new();
        loop {
            match cluster.decide() {
                RolloutDecision::Take(step) => {
                    cluster.assume(step);
                    steps.push(step);
                }
                RolloutDecision::Wait(obstacle) | RolloutDecision::Stop(obstacle) => {
                    return (steps, Some(obstacle));
                }
                RolloutDecision::Done => return (steps, None),
            }
        }
    }

    /// Changes the observation as a successful step would. That removes the reason for the step,
    /// so a preview ends.
    fn assume(&mut self, step: RolloutStep) {
        match step {
            RolloutStep::InstallPackage(index) => self.state(index).lacks_package = false,
            RolloutStep::StopServices(index) => {
                let state = self.state(index);
                state.is_running = false;
                state.is_enabled = false;
                state.log_end = Some((0, 0, 0));
            }
            RolloutStep::Seed(index) => {
                let state = self.state(index);
                state.data = MachineData::Own;
                state.needs_install = true;
                self.origin = ChainOrigin::Members;
                self.assume_founding(&[index]);
            }
            RolloutStep::TakeOverPrefix(_) => self.restore.needs_take_over = false,
            RolloutStep::EndRestore => self.restore.last_member = None,
            RolloutStep::RecordFounding => self.origin = ChainOrigin::Members,
            RolloutStep::UpdateFirewall(index) => self.state(index).needs_firewall = false,
            RolloutStep::RecordDeparture(index) => {
                // The machine keeps its index, as one that needs nothing.
                self.machines[index].role = MachineRole::Balancer;
                self.machines[index].state =
                    Some(ObservedState { is_serving: true, ..ObservedState::default() });
            }
            RolloutStep::SetAside(index) => {
                *self.state(index) =
                    ObservedState { needs_install: true, ..ObservedState::default() };
            }
            RolloutStep::SaveBackup(_) => self.is_backup_settled = true,
            RolloutStep::Install(index) => self.assume_installation(index),
            RolloutStep::AddMember(index) => {
                self.set_member(index, Some(ObservedMember { is_voter: false, is_ready: true }));
                self.state(index).is_serving = true;
            }
            RolloutStep::Promote(index) => {
                self.set_member(index, Some(ObservedMember { is_voter: true, is_ready: true }));
            }
            RolloutStep::RemoveMember(index) => self.set_member(index, None),
        }
    }

    fn assume_installation(&mut self, index: usize) {
        *self.state(index) = ObservedState {
            data: MachineData::Own,
            is_running: self.machines[index].role != MachineRole::Balancer,
            is_serving: true,
            ..ObservedState::default()
        };

        if let (Some(membership), Some(id)) =
            (&mut self.membership, self.machines[index].role.node_id())
        {
            membership.members.entry(id).and_modify(|member| member.is_ready = true);
        } else if self.origin == ChainOrigin::Genesis {
            let is_voter =
                |index: &usize| matches!(self.machines[*index].role, MachineRole::Voter(_));
            let founders: Vec<_> = (0..self.machines.len()).filter(is_voter).collect();
            let mut states = founders.iter().map(|index| self.machines[*index].state.as_ref());
            if states.all(|state| state.is_some_and(|state| state.is_running)) {
                self.assume_founding(&founders);
                for index in founders {
                    self.state(index).is_serving = true;
                }
            }
        }
    }

    fn assume_founding(&mut self, founders: &[usize]) {
        let ids = founders.iter().filter_map(|index| self.machines[*index].role.node_id());
        let members: BTreeMap<_, _> =
            ids.map(|id| (id, ObservedMember { is_voter: true, is_ready: true })).collect();
        let leader = members.keys().next().copied().unwrap_or_default();
        self.membership = Some(ObservedMembership { term: 1, leader, members });
    }

    fn set_member(&mut self, index: usize, member: Option<ObservedMember>) {
        let id = self.machines[index].role.node_id().expect("the step is a member's");
        let members = &mut self.membership.as_mut().expect("the step needs a leader").members;
        match member {
            Some(member) => members.insert(id, member),
            None => members.remove(&id),
        };
    }

    fn state(&mut self, index: usize) -> &mut ObservedState {
        self.machines[index].state.as_mut().expect("steps name only reachable machines")
    }
}
