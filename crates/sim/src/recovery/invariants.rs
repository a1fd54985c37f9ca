//! The invariants of a recovery run. They read every machine's whole history, which no member can.
//! `docs/internals/simulators.md` lists them.

use super::{Mistake, machine::Machine, rounds::Decision, world::World};
use alloy_primitives::B256;
use blockraft_membership::StateRelation;
use blockraft_primitives::AdmissionId;
use blockraft_replica::ChainView;
use std::collections::BTreeMap;

/// The name of an invariant, and how it was violated.
pub(super) type Violation = (&'static str, String);

impl World {
    pub(super) fn check_decision(
        &self,
        machine: &Machine,
        decision: &Decision,
    ) -> Result<(), Violation> {
        let ledger = &machine.chain.ledger;
        let (invariant, holds) = match decision {
            Decision::Found(ids) => {
                let is_first = self.machines.iter().all(|it| it.raft.last_index() == 0);
                ("one_cluster", is_first && ids.len() == self.machines.len())
            }
            Decision::Yield => {
                let restored = machine.restored_at.unwrap_or_default();
                let admitted = restored.exact.unwrap_or_default().1;
                let is_unused = ledger.heights.values().all(|height| *height <= restored.number)
                    && ledger.applied.next_admission.0 == admitted;
                ("used_chain_is_kept", is_unused)
            }
            Decision::Abandon => {
                let agrees = |other: &Machine| match self.env.summary.mistake {
                    Some(Mistake::Rollback) => other.chain.ledger.continues(ledger),
                    _ => self.is_intact(machine) && self.is_intact(other),
                };
                ("majority_keeps_its_chain", !self.is_majority(agrees))
            }
        };
        holds.then_some(()).ok_or_else(|| (invariant, format!("{decision:?} by {}", machine.raft)))
    }

    pub(super) fn check_alarms(&self, machine: &Machine) -> Result<(), Violation> {
        let relations = machine.process.comparison.state_relations();
        let is_alarmed = machine.process.quarantine.is_active()
            || relations.values().any(|it| *it == StateRelation::Differs);
        let has_cause =
            matches!(self.env.summary.mistake, Some(Mistake::Rollback | Mistake::WrongRoot));
        if is_alarmed && !has_cause {
            Err(("no_false_alarm", format!("{} finds {relations:?}", machine.raft)))
        } else {
            Ok(())
        }
    }

    /// Returns whether a machine belongs to the original cluster, and has never applied the block
    /// with the wrong root.
    pub(super) fn is_intact(&self, machine: &Machine) -> bool {
        let will_apply =
            self.env.wrong_block.is_some() && machine.chain.own_block == self.env.wrong_block;
        machine.restored_at.is_none()
            && !will_apply
            && !self.env.is_tainted(&machine.chain.ledger.points)
    }

    /// Returns whether the histories of a majority of the machines are prefixes of one of them.
    pub(super) fn has_agreeing_majority(&self) -> bool {
        self.machines.iter().any(|longest| {
            self.is_majority(|other| longest.chain.ledger.continues(&other.chain.ledger))
        })
    }

    /// Returns whether all machines vote and have a leader's log position, head, pool and settings,
    /// except one that retains a restored chain.
    pub(super) fn has_converged(&self) -> bool {
        let retains_restored_chain =
            |it: &Machine| it.process.is_yielding && it.process.unused_at.is_none();
        let members = || self.machines.iter().filter(|machine| !retains_restored_chain(machine));
        members().find(|machine| machine.leads(self.env.now)).is_some_and(|leader| {
            members().all(|machine| {
                machine.is_running()
                    && !machine.process.quarantine.needs_review()
                    && leader.raft.members().voters.iter().all(|ids| ids.contains(&machine.id()))
                    && machine.chain.ledger.point() == leader.chain.ledger.point()
                    && machine.chain.ledger.settings == leader.chain.ledger.settings
                    && pool_of(machine) == pool_of(leader)
                    && self.have_same_effects(machine, leader)
            })
        })
    }

    /// Returns whether two machines have had the same admissions and changes of the settings.
    ///
    /// A machine that has applied the block with a wrong root may have admitted other transactions.
    /// Logged unwinds can remove both the block and those transactions, which leaves no state that
    /// differs.
    fn have_same_effects(&self, machine: &Machine, other: &Machine) -> bool {
        let local = &machine.chain.ledger;
        let other = &other.chain.ledger;
        local.effects == other.effects
            || self.env.is_tainted(&local.points) != self.env.is_tainted(&other.points)
    }

    pub(super) fn is_majority(&self, predicate: impl Fn(&Machine) -> bool) -> bool {
        2 * self.machines.iter().filter(|machine| predicate(machine)).count() > self.machines.len()
    }
}

fn pool_of(machine: &Machine) -> BTreeMap<AdmissionId, B256> {
    let pool = machine.chain.pool();
    pool.records().map(|record| (record.id, *record.transaction.tx_hash())).collect()
}
