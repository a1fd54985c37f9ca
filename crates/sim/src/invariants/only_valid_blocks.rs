//! A corrupted block never joins the chain, and a block that a correct leader proposes in its own
//! term is never rejected as invalid.

use super::{Fact, Invariant};
use alloy_primitives::B256;
use std::collections::BTreeSet;

#[derive(Debug, Default)]
pub(super) struct OnlyValidBlocks {
    corrupted: BTreeSet<B256>,
}

impl Invariant for OnlyValidBlocks {
    fn name(&self) -> &'static str {
        "only_valid_blocks"
    }

    fn check(&mut self, observation: &Fact<'_>) -> Result<(), String> {
        match observation {
            Fact::BlockCorrupted { hash } => {
                self.corrupted.insert(*hash);
                Ok(())
            }
            Fact::BlockApplied { block, .. } if self.corrupted.contains(&block.hash()) => {
                Err(format!("block {} is corrupted and was applied", block.number()))
            }
            Fact::BlockRefused { hash, rejection, is_of_its_term: true }
                if !self.corrupted.contains(hash) =>
            {
                Err(format!("{hash} was built correctly: {rejection}"))
            }
            _ => Ok(()),
        }
    }
}
