//! No transaction is refused by a leader that had already been replaced, and whose pool and state
//! may therefore be stale.

use super::{SimulationInvariant, SimulationObservation};
use std::collections::BTreeMap;

#[derive(Debug, Default)]
pub(super) struct NoStaleRefusalInvariant {
    /// The time of each term's election.
    elected_at: BTreeMap<u64, u64>,
}

impl SimulationInvariant for NoStaleRefusalInvariant {
    fn name(&self) -> &'static str {
        "refusals_are_current"
    }

    fn check(&mut self, observation: &SimulationObservation<'_>) -> Result<(), String> {
        match observation {
            SimulationObservation::LeaderElected { term, at, .. } => {
                self.elected_at.entry(*term).or_insert(*at);
            }
            SimulationObservation::RefusalSent { term, decided_at } => {
                let mut later = self.elected_at.range(term + 1..);
                if let Some((later, _)) = later.find(|(_, at)| *at < decided_at) {
                    return Err(format!(
                        "the leader of term {term} refused a transaction in term {later}"
                    ));
                }
            }
            _ => {}
        }
        Ok(())
    }
}
