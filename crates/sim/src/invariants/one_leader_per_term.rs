//! At most one node leads in a term (Raft's election safety). This checks the simulated Raft
//! itself.

use super::{SimulationInvariant, SimulationObservation};
use blockraft_primitives::NodeId;
use std::collections::BTreeMap;

#[derive(Debug, Default)]
pub(super) struct OneLeaderPerTermInvariant {
    leaders: BTreeMap<u64, NodeId>,
}

impl SimulationInvariant for OneLeaderPerTermInvariant {
    fn name(&self) -> &'static str {
        "one_leader_per_term"
    }

    fn check(&mut self, observation: &SimulationObservation<'_>) -> Result<(), String> {
        let SimulationObservation::LeaderElected { node, term, .. } = *observation else {
            return Ok(());
        };
        let first = *self.leaders.entry(term).or_insert(node);
        if first == node { Ok(()) } else { Err(format!("nodes {first} and {node} lead in {term}")) }
    }
}
