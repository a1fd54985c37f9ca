//! Once faults stop, the chain grows, all nodes come to the same head, every client is answered,
//! and every nonce that was submitted is used. A leader that misses a revert keeps building on an
//! unwound block; the next election would hide that, so it is checked at once.

use super::{Fact, Invariant};
use blockraft_replica::ChainView;
use std::collections::BTreeMap;

/// Number of builds that may fail at one head: those that were started before the head changed.
const FAILED_BUILDS_MAX: u32 = 2;

#[derive(Debug, Default)]
pub(super) struct Progress {
    /// Failure counts by term, log index of the last test method, and height.
    failed_builds: BTreeMap<(u64, u64, u64), u32>,
}

impl Invariant for Progress {
    fn name(&self) -> &'static str {
        "progress"
    }

    fn check(&mut self, fact: &Fact<'_>) -> Result<(), String> {
        if let Fact::BuildFailed { term, epoch: epoch @ 1.., height } = *fact {
            let count = self.failed_builds.entry((term, epoch, height)).or_default();
            *count += 1;
            if *count > FAILED_BUILDS_MAX {
                return Err(format!("no block is built on {height} after the revert at {epoch}"));
            }
        }
        let Fact::End(end) = fact else { return Ok(()) };
        if end.unanswered > 0 {
            return Err(format!("{} transactions are not settled", end.unanswered));
        }
        for (node, chain) in end.nodes.iter().enumerate() {
            let head = chain.head();
            let first = end.nodes[0].head();
            if head != first {
                return Err(format!(
                    "node {node} is at {}, node 0 at {}",
                    head.number, first.number
                ));
            }
            if chain.ledger.appended_count <= end.blocks_after_faults {
                return Err(format!("no block after the first {}", end.blocks_after_faults));
            }
            for (sender, planned_nonces) in &end.planned_nonces {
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
