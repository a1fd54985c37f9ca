//! Between two reverts, every node has the same block at a height. The hash covers the state root,
//! and applying a block checks the root against the node's own trie, so the same hash is the same
//! state.
//!
//! A stronger property is checked too, because applying hides its violations: of the blocks that a
//! leader proposes in its own term, the log never has two on one parent (such a leader ignored the
//! barrier, or its first block), and none before its parent. Descendants of a block that the log
//! has refused are rightly left out.

use super::{Fact, Invariant};
use alloy_primitives::B256;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Default)]
pub(super) struct OneBlockAtAHeight {
    /// Block hashes by log index of the last test method, and height.
    blocks: BTreeMap<(u64, u64), B256>,
    /// Parents of blocks that were left out because the parent was not applied yet, with the index
    /// of the last test method.
    missing: BTreeSet<(u64, B256)>,
    /// Outdated or refused blocks, and their proposed descendants.
    outdated: BTreeSet<B256>,
}

impl OneBlockAtAHeight {
    fn compare(&mut self, epoch: u64, number: u64, hash: B256) -> Result<(), String> {
        let first = *self.blocks.entry((epoch, number)).or_insert(hash);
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
            Fact::BlockApplied { block, epoch, .. }
                if self.missing.contains(&(epoch, block.hash())) =>
            {
                let number = block.number();
                let hash = block.hash();
                Err(format!("a block was proposed before block {number} ({hash}), its parent"))
            }
            Fact::BlockApplied { block, epoch, .. } => {
                self.compare(epoch, block.number(), block.hash())
            }
            Fact::At { epoch, head: (number, hash), .. } => self.compare(epoch, number, hash),
            Fact::BlockOutdated { hash } | Fact::BlockRefused { hash, .. } => {
                self.outdated.insert(hash);
                Ok(())
            }
            Fact::BlockLeftOut { hash, parent, .. } if self.outdated.contains(&parent) => {
                self.outdated.insert(hash);
                Ok(())
            }
            // A block that was built before an election and proposed after it is left out by
            // design.
            Fact::BlockLeftOut { epoch, number, hash, parent, is_of_its_term: true } => {
                if number.checked_sub(1).and_then(|n| self.blocks.get(&(epoch, n))) != Some(&parent)
                {
                    self.missing.insert((epoch, parent));
                    return Ok(());
                }
                Err(format!("a second block {number} ({hash}) was proposed in one term"))
            }
            _ => Ok(()),
        }
    }
}
