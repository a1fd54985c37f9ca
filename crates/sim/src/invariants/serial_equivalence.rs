//! The final chain, executed serially from genesis, gives every receipt and every state root that
//! its blocks carry, and the state that every node ended with.

use super::{FinalClusterState, SimulationInvariant, SimulationObservation};
use blockraft_execution::execute_block;
use blockraft_primitives::MemoryState;
use blockraft_trie::StateTrie;

#[derive(Debug)]
pub(super) struct SerialEquivalenceInvariant;

impl SimulationInvariant for SerialEquivalenceInvariant {
    fn name(&self) -> &'static str {
        "serial_equivalence"
    }

    fn check(&mut self, observation: &SimulationObservation<'_>) -> Result<(), String> {
        let SimulationObservation::RunEnded(final_state) = observation else { return Ok(()) };
        let state = re_execute_from_genesis(final_state)?;
        for (node, chain) in final_state.chains.iter().enumerate() {
            if *chain.ledger.state != state {
                return Err(format!("node {node}: the state is not that of serial execution"));
            }
        }
        Ok(())
    }
}

fn re_execute_from_genesis(final_state: &FinalClusterState<'_>) -> Result<MemoryState, String> {
    let mut state = MemoryState::default();
    let mut trie = StateTrie::new();
    let allocation = final_state.genesis.to_state_diff();
    state.apply(&allocation);
    state.block_hashes.insert(0, final_state.genesis.hash());
    trie.update(&allocation);
    for block in final_state.chains.first().into_iter().flat_map(|node| &node.ledger.blocks) {
        let number = block.number();
        let executed = execute_block(
            &final_state.genesis.spec,
            &state,
            &block.header,
            &block.transactions,
            &[],
            &[],
        )
        .map_err(|error| format!("block {number}: {error}"))?;
        if executed.receipts != block.receipts {
            return Err(format!("block {number}: receipts differ"));
        }
        state.apply(&executed.diff);
        state.block_hashes.insert(number, block.hash());
        trie.update(&executed.diff);
        trie.verify_root(block.header.state_root).map_err(|e| format!("block {number}: {e}"))?;
    }
    Ok(state)
}
