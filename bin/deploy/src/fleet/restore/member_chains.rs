//! The chains that the members have before a restore, and the protection that it keeps: the keys,
//! the public's groups and the allowlists.

use crate::{
    cluster_folder::{KeptProtection, PendingRestore},
    fleet::machines::{Fleet, FleetMachine, in_parallel},
    protocol::{MachineRequest, PresentChain, RestoreRequest},
};
use blockraft_rollout::{MachineData, MachineRole};
use blockraft_terminal::terminal_output;
use serde_json::Value;

pub(super) struct MemberChains {
    /// The chain of each machine that has one, with the machine's index.
    chains: Vec<(usize, PresentChain)>,
    /// The newest protection that a machine has, or that an unfinished restore has recorded.
    protection: Option<KeptProtection>,
}

impl MemberChains {
    /// Asks all members' machines at once.
    pub(super) fn read(fleet: &mut Fleet) -> Self {
        let state = &fleet.folder.inventory.state;
        let record = state.unfinished_restore.as_ref();
        let recorded = record.and_then(|record| record.protection.clone());
        // A pending restore of release 0.9.0 has put the backup's keys on its first member.
        let skips_restored = matches!(state.restore, Some(PendingRestore::Backup { .. }))
            && record.is_some_and(|record| record.last_member.is_none());
        let read = in_parallel(&mut fleet.machines, |machine| read_chain(machine, skips_restored));
        let chains = read.into_iter().enumerate().filter_map(|(index, it)| Some((index, it?)));

        let mut chains = Self { chains: chains.collect(), protection: None };
        chains.protection = newest(chains.newest_on_machines(fleet), recorded);
        chains
    }

    /// Reads the chains again, and keeps the protection unless there is a newer one.
    pub(super) fn read_again(self, fleet: &mut Fleet) -> Self {
        let mut again = Self::read(fleet);
        again.protection = newest(again.protection, self.protection);
        again
    }

    /// Returns the machines that have a chain.
    pub(super) fn holders(&self) -> impl Iterator<Item = usize> {
        self.chains.iter().filter(|(_, chain)| chain.head.is_some()).map(|(index, _)| *index)
    }

    /// Returns the most advanced chain of the machines that `is_eligible` accepts.
    pub(super) fn most_advanced(
        &self,
        is_eligible: impl Fn(usize) -> bool,
    ) -> Option<(usize, &PresentChain)> {
        let chains =
            self.chains.iter().filter(|(index, it)| it.head.is_some() && is_eligible(*index));
        // Among equals, the last one is taken.
        let best = chains.rev().max_by_key(|(_, chain)| (chain.generation, chain.head));
        best.map(|(index, chain)| (*index, chain))
    }

    /// Returns the output of `settings show`, which only members with a leader give.
    pub(super) fn settings(&self) -> Option<&Value> {
        self.chains.iter().find_map(|(_, chain)| chain.settings.as_ref())
    }

    /// Returns the protection that replaces that of a backup, given its `snapshot verify`. A
    /// minority of the members may have been down since before the backup.
    pub(super) fn protection_over(&self, verified: &Value) -> Option<&KeptProtection> {
        let head = self.most_advanced(|_| true).and_then(|(_, chain)| chain.head);
        self.protection.as_ref().filter(|kept| {
            let is_backup_newer = log_position(&verified["protection"])
                > log_position(&kept.value())
                && verified["block"].as_u64() >= head;
            // A chain that has never been restored, and does not continue the backup, is a new one.
            let founding_id = kept.value()["foundingId"].take();
            let has_other_log =
                !founding_id.is_null() && founding_id != verified["protection"]["foundingId"];
            let is_new_chain =
                kept.generation == 0 && (has_other_log || verified["block"].as_u64() > head);
            let is_blank = is_new_chain && is_unprotected(&kept.value());
            !is_blank && (kept.is_complete || !is_backup_newer)
        })
    }

    fn newest_on_machines(&self, fleet: &Fleet) -> Option<KeptProtection> {
        let readable = self.chains.iter().filter_map(|(index, chain)| {
            let protection = chain.protection.as_ref().filter(|it| log_position(it).is_some())?;
            Some((&fleet.machines[*index], chain.generation, protection))
        });
        let (machine, generation, protection) = readable
            .clone()
            .rev()
            .max_by_key(|(_, generation, protection)| (*generation, log_position(protection)))?;

        // Some member of any majority has each committed change.
        let is_voter = |machine: &FleetMachine| matches!(machine.role, MachineRole::Voter(_));
        let witnesses = readable.filter(|(it, other, _)| is_voter(it) && *other == generation);
        let voter_count = fleet.machines.iter().filter(|machine| is_voter(machine)).count();
        Some(KeptProtection {
            host: machine.known.host.clone(),
            generation,
            is_complete: fleet.membership().is_some() || 2 * witnesses.count() > voter_count,
            json: protection.to_string(),
        })
    }
}

/// Returns the described members whose machines do not respond.
pub(super) fn silent_members(fleet: &Fleet) -> impl Iterator<Item = &FleetMachine> {
    fleet.machines.iter().filter(|it| it.role.described_id().is_some() && it.report.is_none())
}

fn read_chain(machine: &mut FleetMachine, skips_restored: bool) -> Option<PresentChain> {
    let report = machine.report.as_ref().filter(|report| report.knows_restore_requests)?;
    let is_skipped = skips_restored && report.state.data == MachineData::Own;
    if machine.known.id.is_none() || report.state.data == MachineData::Empty || is_skipped {
        return None;
    }
    match machine.request(&MachineRequest::Restore(RestoreRequest::ReadChain)) {
        Ok(chain) => serde_json::from_value(chain).ok(),
        Err(error) => {
            terminal_output::print_warning(&format!("a chain cannot be read: {error:#}"));
            None
        }
    }
}

fn newest(first: Option<KeptProtection>, second: Option<KeptProtection>) -> Option<KeptProtection> {
    let is_complete = first.iter().chain(&second).any(|kept| kept.is_complete);
    let candidates = second.into_iter().chain(first);
    let newest = candidates.max_by_key(|kept| (kept.generation, log_position(&kept.value())))?;
    Some(KeptProtection { is_complete, ..newest })
}

/// Returns whether a chain has never had a key, and restricts no client.
fn is_unprotected(protection: &Value) -> bool {
    let table = &protection["keyTable"];
    let lists = &protection["allowlists"];
    table["hasHadKeys"] != true
        && [&table["public"], &lists["senders"], &lists["deployers"]].iter().all(|it| it.is_null())
}

/// Returns the term and the index of the log entry after which a protection was read.
fn log_position(protection: &Value) -> Option<(u64, u64)> {
    let position = &protection["logPosition"];
    position["term"].as_u64().zip(position["index"].as_u64())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn new_chain_without_protection_does_not_replace_that_of_a_backup() {
        let protection = json!({ "logPosition": { "term": 1, "index": 9 }, "foundingId": 70 });
        let backup = json!({ "block": 900, "protection": protection });
        for (case, head, founding_id, has_had_keys, allowlists, is_kept) in [
            ("a new, empty chain", 4, 71, false, json!({}), false),
            ("a new chain that has outgrown the backup", 950, 71, false, json!({}), false),
            ("its allowlist was lifted", 950, 70, false, json!({}), true),
            ("its last key was revoked", 4, 71, true, json!({}), true),
            ("it has an allowlist", 4, 71, false, json!({ "senders": [] }), true),
        ] {
            let present = json!({
                "logPosition": { "term": 2, "index": 5 },
                "foundingId": founding_id,
                "keyTable": { "keys": [], "hasHadKeys": has_had_keys },
                "allowlists": allowlists,
            });
            let chains = MemberChains {
                chains: vec![(0, PresentChain { head: Some(head), ..PresentChain::default() })],
                protection: Some(KeptProtection {
                    host: "node1".parse().unwrap(),
                    generation: 0,
                    is_complete: true,
                    json: present.to_string(),
                }),
            };
            assert_eq!(chains.protection_over(&backup).is_some(), is_kept, "{case}");
        }
    }
}
