//! No process compacts its log past a position that a member is pulling, so that one state transfer
//! is enough.

use super::{SimulationInvariant, SimulationObservation};
use blockraft_primitives::NodeId;
use std::collections::BTreeMap;

#[derive(Debug, Default)]
pub(super) struct LogRetentionInvariant {
    /// The log index and the expiry time of each promise to retain the log for a state transfer, by
    /// promising process and downloading member.
    holds: BTreeMap<(NodeId, u64), BTreeMap<NodeId, (u64, u64)>>,
}

impl SimulationInvariant for LogRetentionInvariant {
    fn name(&self) -> &'static str {
        "log_is_held"
    }

    fn check(&mut self, observation: &SimulationObservation<'_>) -> Result<(), String> {
        match *observation {
            SimulationObservation::LogHoldGranted { process, member, index, expires_at } => {
                self.holds.entry(process).or_default().insert(member, (index, expires_at));
            }
            SimulationObservation::LogCompacted { process, index, now } => {
                for (member, &(held, expires_at)) in self.holds.get(&process).into_iter().flatten()
                {
                    if held < index && expires_at > now {
                        let node = process.0;
                        return Err(format!("node {node} cuts to {index}, {member} pulls {held}"));
                    }
                }
            }
            _ => {}
        }
        Ok(())
    }
}
