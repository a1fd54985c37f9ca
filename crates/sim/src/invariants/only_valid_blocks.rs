//! A corrupted block never joins the chain, and a block that a correct leader proposes in its own
//! term is never rejected as invalid.

use super::{SimulationInvariant, SimulationObservation};
use alloy_primitives::B256;
use std::collections::BTreeSet;

#[derive(Debug, Default)]
pub(super) struct BlockValidityInvariant {
    corrupted: BTreeSet<B256>,
}

impl SimulationInvariant for BlockValidityInvariant {
    fn name(&self) -> &'static str {
        "only_valid_blocks"
    }

    fn check(&mut self, observation: &SimulationObservation<'_>) -> Result<(), String> {
        match observation {
            SimulationObservation::BlockCorrupted { hash } => {
                self.corrupted.insert(*hash);
                Ok(())
            }
            SimulationObservation::BlockApplied { block, .. }
                if self.corrupted.contains(&block.hash()) =>
            {
                Err(format!("block {} is corrupted and was applied", block.number()))
            }
            SimulationObservation::BlockRejected {
                hash,
                rejection,
                is_logged_in_build_term: true,
            } if !self.corrupted.contains(hash) => {
                Err(format!("{hash} was built correctly: {rejection}"))
            }
            _ => Ok(()),
        }
    }
}
