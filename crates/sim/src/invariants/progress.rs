//! Once faults stop, the chain grows, all nodes come to the same head, every client gets a
//! response, and every nonce that was submitted is used. A leader that misses a revert keeps
//! building on an unwound block; the next election would hide that, so it is checked at once.

use super::{Fact, Invariant};
use blockraft_replica::ChainView;
use std::collections::BTreeMap;

/// Number of builds that may fail at one head: those that were started before the head changed.
const FAILED_BUILDS_MAX: u32 = 2;

#[derive(Debug, Default)]
pub(super) struct Progress {
    /// Failure counts by term, log index of the last development command, and height.
    failed_builds: BTreeMap<(u64, u64, u64), u32>,
}

impl Invariant for Progress {
    fn name(&self) -> &'static str {
        "progress"
    }

    fn check(&mut self, observation: &Fact<'_>) -> Result<(), String> {
        if let Fact::BuildFailed { term, epoch: command_index @ 1.., height } = *observation {
            let count = self.failed_builds.entry((term, command_index, height)).or_default();
            *count += 1;
            if *count > FAILED_BUILDS_MAX {
                return Err(format!(
                    "no block is built on {height} after the revert at {command_index}"
                ));
            }
        }
        let Fact::End(final_state) = observation else { return Ok(()) };
        if final_state.unanswered > 0 {
            return Err(format!("{} transactions are not settled", final_state.unanswered));
        }
        for (node, chain) in final_state.nodes.iter().enumerate() {
            let head = chain.head();
            let first = final_state.nodes[0].head();
            if head != first {
                return Err(format!(
                    "node {node} is at {}, node 0 at {}",
                    head.number, first.number
                ));
            }
            if chain.ledger.appended_count <= final_state.blocks_after_faults {
                return Err(format!(
                    "no block after the first {}",
                    final_state.blocks_after_faults
                ));
            }
            for (sender, planned_nonces) in &final_state.planned_nonces {
                let nonce =
                    chain.ledger.state.accounts.get(sender).map_or(0, |account| account.nonce);
                if nonce != *planned_nonces {
                    return Err(format!(
                        "{sender} has used nonces to {nonce}, not {planned_nonces}"
                    ));
                }
            }
            if chain.pool().status() != (0, 0) {
                return Err(format!("node {node}: the pool still has {:?}", chain.pool().status()));
            }
        }
        Ok(())
    }
}
