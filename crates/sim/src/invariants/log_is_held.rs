//! No process compacts its log past a position that a member is pulling, so that one transfer is
//! enough.

use super::{Fact, Invariant};
use blockraft_primitives::NodeId;
use std::collections::BTreeMap;

#[derive(Debug, Default)]
pub(super) struct LogIsHeld {
    /// Index and expiry, by process and pulling member.
    holds: BTreeMap<(NodeId, u64), BTreeMap<NodeId, (u64, u64)>>,
}

impl Invariant for LogIsHeld {
    fn name(&self) -> &'static str {
        "log_is_held"
    }

    fn check(&mut self, fact: &Fact<'_>) -> Result<(), String> {
        match *fact {
            Fact::Held { process, member, index, until } => {
                self.holds.entry(process).or_default().insert(member, (index, until));
            }
            Fact::Cut { process, index, now } => {
                for (member, &(held, until)) in self.holds.get(&process).into_iter().flatten() {
                    if held < index && until > now {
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
