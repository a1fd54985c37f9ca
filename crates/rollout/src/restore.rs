//! The decisions about a restore: which members it stops, and what other commands may do if it is
//! interrupted.
//!
//! A restore first stops the members, and only their machines record that. It then begins a new
//! generation in the folder, from which point the planner takes the steps.

use crate::{ChainOrigin, MachineData, MachineRole, ObservedCluster, ObservedState};
use blockraft_primitives::NodeId;

/// How far a restore had come when its command ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InterruptedRestore {
    /// The members still have the earlier chain, and can be started again.
    Reversible,
    /// A machine may have the restored chain, or none has the earlier one.
    Irreversible,
}

/// The way on for a command that repeats the restore which the folder records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RepeatedRestore {
    /// Keep the restored chain, which may have acknowledged transactions, and bring it to the
    /// other members.
    Finish,
    /// Show the loss, ask, and restore from the beginning.
    Restart,
    /// This machine does not respond, and may be the only one with the restored chain.
    Unreachable(usize),
}

impl ObservedCluster {
    /// Returns the machines whose members must stop before a restore replaces the chain.
    pub fn members_to_stop(&self) -> Vec<usize> {
        let started = self.reachable().filter(|(_, _, state)| is_started(state));
        started.map(|(index, ..)| index).collect()
    }

    /// Returns the machines whose members an abandoned restore starts again.
    pub fn members_to_resume(&self) -> Vec<usize> {
        let is_pending = matches!(self.origin, ChainOrigin::Backup(_) | ChainOrigin::Survivors);
        let stopped = self.reachable().filter(|(_, role, state)| {
            let has_earlier_chain = role.node_id().is_some() && has_earlier_data(state);
            if is_pending { has_earlier_chain } else { is_held_by_restore(state) }
        });
        stopped.map(|(index, ..)| index).collect()
    }

    /// Returns the restore that must be finished or abandoned before any other change.
    pub fn interrupted_restore(&self) -> Option<InterruptedRestore> {
        let is_reversible = match self.origin {
            ChainOrigin::Backup(_) | ChainOrigin::Survivors => self.has_seeded_nothing(),
            _ if self.find(|_, state| is_held_by_restore(state)).is_some() => true,
            _ if self.restore.last_member.is_some() && !self.have_members_joined() => false,
            _ => return None,
        };
        Some(if is_reversible {
            InterruptedRestore::Reversible
        } else {
            InterruptedRestore::Irreversible
        })
    }

    /// Returns whether a restore can take the place of a pending one, in the same generation.
    pub fn has_unused_generation(&self) -> bool {
        matches!(self.origin, ChainOrigin::Backup(_) | ChainOrigin::Survivors)
            && self.has_seeded_nothing()
    }

    /// Decides how the restore that the folder records continues. `has_source` is false for a
    /// recovery from the survivors' logs.
    pub fn repeated_restore(&self, has_source: bool) -> RepeatedRestore {
        let has_own_data = self.find(|_, state| state.data == MachineData::Own).is_some();
        let is_begun = match self.origin {
            _ if self.restore.last_member.is_none() => false,
            // A later restore has stopped the restored chain.
            _ if self.find(|_, state| is_held_by_restore(state)).is_some() => false,
            ChainOrigin::Survivors => false,
            ChainOrigin::Backup(id) => {
                self.state_of(id).is_some_and(|state| state.data == MachineData::Own)
            }
            _ if !has_own_data => {
                let silent = self.unreachable(|role| role.described_id().is_some());
                return silent.map_or(RepeatedRestore::Restart, RepeatedRestore::Unreachable);
            }
            _ if has_source => !self.have_members_joined(),
            // Another recovery keeps the most advanced log.
            _ => self.membership.is_some(),
        };
        if is_begun { RepeatedRestore::Finish } else { RepeatedRestore::Restart }
    }

    /// Returns whether the machines show that a pending restore has not touched any chain.
    fn has_seeded_nothing(&self) -> bool {
        if self.find(|_, state| state.data == MachineData::Own).is_some() {
            return false;
        }
        // The first member gets the chain only after all members have stopped.
        let has_started_member =
            self.find(|_, state| has_earlier_data(state) && is_started(state)).is_some();
        let ChainOrigin::Backup(id) = self.origin else { return has_started_member };
        has_started_member || self.state_of(id).is_some_and(has_earlier_data)
    }

    /// Returns whether each responding member of the restore has joined the restored chain. A
    /// balancer, a later member and a later crash make no difference.
    pub(crate) fn have_members_joined(&self) -> bool {
        let voters = self.membership.as_ref().map(|membership| membership.voters());
        let has_joined = |role: MachineRole, state: &ObservedState| {
            let awaits_vote = match (role, &voters) {
                (MachineRole::Voter(id), Some(voters)) => !voters.contains(&id),
                _ => false,
            };
            state.data == MachineData::Own
                && is_started(state)
                && !state.lacks_chain
                && !awaits_vote
        };
        let is_awaited = |role: MachineRole| {
            role.described_id().is_some_and(|id| Some(id) <= self.restore.last_member)
        };
        let has_chain = self.membership.is_some() || self.find(has_joined).is_some();
        has_chain && self.find(|role, state| is_awaited(role) && !has_joined(role, state)).is_none()
    }

    fn state_of(&self, id: NodeId) -> Option<&ObservedState> {
        self.machines[self.index_of(id)?].state.as_ref()
    }
}

const fn is_started(state: &ObservedState) -> bool {
    state.is_running || state.is_enabled
}

fn has_earlier_data(state: &ObservedState) -> bool {
    state.data == MachineData::EarlierGeneration
}

/// Returns whether a restore has stopped this member, and has not begun a generation since.
fn is_held_by_restore(state: &ObservedState) -> bool {
    state.is_stopped_for_restore && !has_earlier_data(state)
}
