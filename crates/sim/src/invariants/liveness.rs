//! Once faults stop, the chain grows, all nodes come to the same head, every client gets a
//! response, and every nonce that was submitted is used. A leader that misses a revert keeps
//! building on an unwound block; the next election would hide that, so it is checked at once.

use super::{SimulationInvariant, SimulationObservation};
use blockraft_replica::ChainView;
use std::collections::BTreeMap;

/// Number of block builds that may fail at one head: those that were started before the head
/// changed.
const FAILED_BUILD_COUNT_MAX: u32 = 2;

#[derive(Debug, Default)]
pub(super) struct LivenessInvariant {
    /// The number of failed block builds by term, log index of the last test method command, and
    /// height.
    failed_builds: BTreeMap<(u64, u64, u64), u32>,
}

impl SimulationInvariant for LivenessInvariant {
    fn name(&self) -> &'static str {
        "progress"
    }

    fn check(&mut self, observation: &SimulationObservation<'_>) -> Result<(), String> {
        if let SimulationObservation::BuildFailed {
            term,
            command_index: command_index @ 1..,
            height,
        } = *observation
        {
            let count = self.failed_builds.entry((term, command_index, height)).or_default();
            *count += 1;
            if *count > FAILED_BUILD_COUNT_MAX {
                return Err(format!(
                    "no block is built on {height} after the revert at {command_index}"
                ));
            }
        }
        let SimulationObservation::RunEnded(final_state) = observation else { return Ok(()) };
        if final_state.pending_tx_count > 0 {
            return Err(format!("{} transactions are not settled", final_state.pending_tx_count));
        }
        for (node, chain) in final_state.chains.iter().enumerate() {
            let head = chain.head();
            let first = final_state.chains[0].head();
            if head != first {
                return Err(format!(
                    "node {node} is at {}, node 0 at {}",
                    head.number, first.number
                ));
            }
            if chain.ledger.appended_block_count <= final_state.block_count_at_faults_end {
                return Err(format!(
                    "no block after the first {}",
                    final_state.block_count_at_faults_end
                ));
            }
            for (sender, planned_nonces) in &final_state.expected_nonces {
                let nonce =
                    chain.ledger.state.accounts.get(sender).map_or(0, |account| account.nonce);
                if nonce != *planned_nonces {
                    return Err(format!(
                        "{sender} has used nonces to {nonce}, not {planned_nonces}"
                    ));
                }
            }
            if chain.pool().executable_and_queued_counts() != (0, 0) {
                return Err(format!(
                    "node {node}: the pool still has {:?}",
                    chain.pool().executable_and_queued_counts()
                ));
            }
        }
        Ok(())
    }
}
