//! Between two reverts, every node has the same block at a height. The hash covers the state root, and applying a block
//! checks the root against the node's own trie, so the same hash is the same state.
//!
//! A stronger property is checked too, because applying hides its violations: of the blocks that a leader proposes in its
//! own term, the log never has two on one parent (such a leader ignored the barrier, or its first block), and none before
//! its parent. Descendants of a block that the log has refused are rightly left out.

use super::{Fact, Invariant};
use alloy_primitives::B256;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Default)]
pub(super) struct OneBlockAtAHeight {
    /// Block hashes by log index of the last revert, and height.
    blocks: BTreeMap<(u64, u64), B256>,
    /// Parents of blocks that were left out because the parent was not applied yet, with the index of the last revert.
    missing: BTreeSet<(u64, B256)>,
    /// Outdated blocks and their proposed descendants.
    outdated: BTreeSet<B256>,
}

impl OneBlockAtAHeight {
    fn compare(&mut self, turn: u64, number: u64, hash: B256) -> Result<(), String> {
        let first = *self.blocks.entry((turn, number)).or_insert(hash);
        if first == hash {
            return Ok(());
        }
        Err(format!("block {number} is {first} and {hash}"))
    }
}

impl Invariant for OneBlockAtAHeight {
    fn name(&self) -> &'static str {
        "one_block_at_a_height"
    }

    fn check(&mut self, fact: &Fact<'_>) -> Result<(), String> {
        match *fact {
            Fact::BlockApplied { block, turn, .. }
                if self.missing.contains(&(turn, block.hash())) =>
            {
                let (number, hash) = (block.number(), block.hash());
                Err(format!("a block was proposed before block {number} ({hash}), its parent"))
            }
            Fact::BlockApplied { block, turn, .. } => {
                self.compare(turn, block.number(), block.hash())
            }
            Fact::At { turn, head: (number, hash), .. } => self.compare(turn, number, hash),
            Fact::BlockOutdated { hash } => {
                self.outdated.insert(hash);
                Ok(())
            }
            Fact::BlockLeftOut { hash, parent, .. } if self.outdated.contains(&parent) => {
                self.outdated.insert(hash);
                Ok(())
            }
            // A block that was built before an election and proposed after it is left out by design.
            Fact::BlockLeftOut { turn, number, hash, parent, built_in_term, logged_in_term }
                if built_in_term == logged_in_term =>
            {
                if number.checked_sub(1).and_then(|n| self.blocks.get(&(turn, n))) != Some(&parent)
                {
                    self.missing.insert((turn, parent));
                    return Ok(());
                }
                Err(format!(
                    "a second block {number} ({hash}) was proposed in term {logged_in_term}"
                ))
            }
            _ => Ok(()),
        }
    }
}
