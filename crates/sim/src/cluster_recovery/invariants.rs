//! The invariants of a recovery run. They read every machine's whole history, which no member can.
//! `docs/internals/simulators.md` lists them.

use super::{
    FaultOutsideRaftModel, InvariantViolation,
    simulated_machine::{RecoverySimulationMachine, peer_polling::ClusterRecoveryDecision},
    simulation_loop::ClusterRecoverySimulation,
};
use alloy_primitives::B256;
use blockraft_membership::PeerStateComparison;
use blockraft_primitives::PoolAdmissionId;
use blockraft_replica::ChainView;
use std::collections::BTreeMap;

impl ClusterRecoverySimulation {
    pub(super) fn check_decision(
        &self,
        machine: &RecoverySimulationMachine,
        decision: &ClusterRecoveryDecision,
    ) -> Result<(), InvariantViolation> {
        let ledger = &machine.chain.ledger;
        let (invariant, holds) = match decision {
            ClusterRecoveryDecision::Found(ids) => {
                let is_first = self.machines.iter().all(|it| it.raft.last_index() == 0);
                ("one_cluster", is_first && ids.len() == self.machines.len())
            }
            ClusterRecoveryDecision::Yield => {
                let restored = machine.restored_backup_head.unwrap_or_default();
                let admitted = restored.exact.unwrap_or_default().1;
                let is_unused = ledger.tx_heights.values().all(|height| *height <= restored.number)
                    && ledger.applied.next_admission.0 == admitted;
                ("used_chain_is_kept", is_unused)
            }
            ClusterRecoveryDecision::Abandon => {
                let agrees =
                    |other: &RecoverySimulationMachine| match self.env.summary.injected_fault {
                        Some(FaultOutsideRaftModel::Rollback) => {
                            other.chain.ledger.continues_history_of(ledger)
                        }
                        _ => self.has_intact_chain(machine) && self.has_intact_chain(other),
                    };
                ("majority_keeps_its_chain", !self.is_majority(agrees))
            }
        };
        holds.then_some(()).ok_or_else(|| (invariant, format!("{decision:?} by {}", machine.raft)))
    }

    pub(super) fn check_no_false_alarm(
        &self,
        machine: &RecoverySimulationMachine,
    ) -> Result<(), InvariantViolation> {
        let relations = machine.process.divergence_detector.peer_state_comparisons();
        let is_alarmed = machine.process.quarantine.is_active()
            || relations.values().any(|it| *it == PeerStateComparison::Diverged);
        let has_cause = matches!(
            self.env.summary.injected_fault,
            Some(FaultOutsideRaftModel::Rollback | FaultOutsideRaftModel::WrongRoot)
        );
        if is_alarmed && !has_cause {
            Err(("no_false_alarm", format!("{} finds {relations:?}", machine.raft)))
        } else {
            Ok(())
        }
    }

    /// Returns whether a machine belongs to the original cluster, and has never applied the block
    /// with the wrong root.
    pub(super) fn has_intact_chain(&self, machine: &RecoverySimulationMachine) -> bool {
        let will_apply = self.env.corrupted_block.is_some()
            && machine.chain.locally_built_block == self.env.corrupted_block;
        machine.restored_backup_head.is_none()
            && !will_apply
            && !self.env.includes_corrupted_block(&machine.chain.ledger.head_history)
    }

    /// Returns whether the chain histories of a majority of the machines are prefixes of one of
    /// them.
    pub(super) fn has_agreeing_majority(&self) -> bool {
        self.machines.iter().any(|longest| {
            self.is_majority(|other| longest.chain.ledger.continues_history_of(&other.chain.ledger))
        })
    }

    /// Returns whether all machines vote and have a leader's log position, head, pool and settings,
    /// except one that retains a restored chain.
    pub(super) fn has_converged(&self) -> bool {
        let retains_restored_chain = |it: &RecoverySimulationMachine| {
            it.process.must_join_other_cluster && it.process.activity_while_unused.is_none()
        };
        let members = || self.machines.iter().filter(|machine| !retains_restored_chain(machine));
        members().find(|machine| machine.is_established_leader(self.env.now)).is_some_and(
            |leader| {
                members().all(|machine| {
                    machine.is_running()
                        && !machine.process.quarantine.needs_review()
                        && leader
                            .raft
                            .members()
                            .voters
                            .iter()
                            .all(|ids| ids.contains(&machine.id()))
                        && machine.chain.ledger.head_at_log_index()
                            == leader.chain.ledger.head_at_log_index()
                        && machine.chain.ledger.settings == leader.chain.ledger.settings
                        && pool_hashes_by_id(machine) == pool_hashes_by_id(leader)
                        && self.have_same_non_block_changes(machine, leader)
                })
            },
        )
    }

    /// Returns whether two machines have had the same pool admissions and changes of the settings.
    ///
    /// A machine that has applied the block with a wrong root may have admitted other transactions.
    /// Logged unwinds can remove both the block and those transactions, which leaves no state that
    /// differs.
    fn have_same_non_block_changes(
        &self,
        machine: &RecoverySimulationMachine,
        other: &RecoverySimulationMachine,
    ) -> bool {
        let local = &machine.chain.ledger;
        let other = &other.chain.ledger;
        local.non_block_changes == other.non_block_changes
            || self.env.includes_corrupted_block(&local.head_history)
                != self.env.includes_corrupted_block(&other.head_history)
    }

    pub(super) fn is_majority(
        &self,
        predicate: impl Fn(&RecoverySimulationMachine) -> bool,
    ) -> bool {
        2 * self.machines.iter().filter(|machine| predicate(machine)).count() > self.machines.len()
    }
}

fn pool_hashes_by_id(machine: &RecoverySimulationMachine) -> BTreeMap<PoolAdmissionId, B256> {
    let pool = machine.chain.pool();
    pool.records().map(|record| (record.admission_id, *record.transaction.tx_hash())).collect()
}
