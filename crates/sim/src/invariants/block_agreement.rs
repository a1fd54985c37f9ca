//! Between two reverts, every node has the same block at a height. The hash covers the state root,
//! and applying a block checks the root against the node's own trie, so the same hash is the same
//! state.
//!
//! A stronger property is checked too, because applying hides its violations: of the blocks that a
//! leader proposes in its own term, the log never has two on one parent (such a leader ignored the
//! barrier, or its first block), and none before its parent. Descendants of a block that the
//! members have rejected are correctly skipped.

use super::{SimulationInvariant, SimulationObservation};
use alloy_primitives::B256;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Default)]
pub(super) struct OneBlockPerHeightInvariant {
    /// Block hashes by the log index of the last test method command (which may revert the chain),
    /// and by height.
    blocks: BTreeMap<(u64, u64), B256>,
    /// Parents of blocks that were skipped because the parent was not applied yet, with the log
    /// index of the last test method command.
    missing_parents: BTreeSet<(u64, B256)>,
    /// Outdated or rejected blocks, and their proposed descendants.
    discarded_blocks: BTreeSet<B256>,
}

impl OneBlockPerHeightInvariant {
    fn check_same_hash(
        &mut self,
        command_index: u64,
        number: u64,
        hash: B256,
    ) -> Result<(), String> {
        let first = *self.blocks.entry((command_index, number)).or_insert(hash);
        if first == hash {
            return Ok(());
        }
        Err(format!("block {number} is {first} and {hash}"))
    }
}

impl SimulationInvariant for OneBlockPerHeightInvariant {
    fn name(&self) -> &'static str {
        "one_block_at_a_height"
    }

    fn check(&mut self, observation: &SimulationObservation<'_>) -> Result<(), String> {
        match *observation {
            SimulationObservation::BlockApplied { block, command_index, .. }
                if self.missing_parents.contains(&(command_index, block.hash())) =>
            {
                let number = block.number();
                let hash = block.hash();
                Err(format!("a block was proposed before block {number} ({hash}), its parent"))
            }
            SimulationObservation::BlockApplied { block, command_index, .. } => {
                self.check_same_hash(command_index, block.number(), block.hash())
            }
            SimulationObservation::LogIndexReached {
                command_index, head: (number, hash), ..
            } => self.check_same_hash(command_index, number, hash),
            SimulationObservation::BlockOutdated { hash }
            | SimulationObservation::BlockRejected { hash, .. } => {
                self.discarded_blocks.insert(hash);
                Ok(())
            }
            SimulationObservation::BlockNotOnHead { hash, parent, .. }
                if self.discarded_blocks.contains(&parent) =>
            {
                self.discarded_blocks.insert(hash);
                Ok(())
            }
            // A block that was built before an election and proposed after it is skipped by
            // design.
            SimulationObservation::BlockNotOnHead {
                command_index,
                number,
                hash,
                parent,
                is_logged_in_build_term: true,
            } => {
                if number.checked_sub(1).and_then(|n| self.blocks.get(&(command_index, n)))
                    != Some(&parent)
                {
                    self.missing_parents.insert((command_index, parent));
                    return Ok(());
                }
                Err(format!("a second block {number} ({hash}) was proposed in one term"))
            }
            _ => Ok(()),
        }
    }
}
