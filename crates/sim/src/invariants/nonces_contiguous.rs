//! In the chain, each sender's nonces count up from zero without a gap or a repetition.

use super::{SimulationInvariant, SimulationObservation};
use alloy_consensus::Transaction as _;
use alloy_primitives::{Address, B256};
use std::collections::BTreeMap;

#[derive(Debug, Default)]
pub(super) struct ContiguousNoncesInvariant {
    /// The height of each block and every sender's next nonce after it, by block hash.
    nonces_after_block: BTreeMap<B256, (u64, BTreeMap<Address, u64>)>,
}

impl SimulationInvariant for ContiguousNoncesInvariant {
    fn name(&self) -> &'static str {
        "nonces_contiguous"
    }

    fn check(&mut self, observation: &SimulationObservation<'_>) -> Result<(), String> {
        let SimulationObservation::BlockApplied { block, .. } = observation else { return Ok(()) };
        if self.nonces_after_block.contains_key(&block.hash()) {
            return Ok(());
        }
        let parent = self.nonces_after_block.get(&block.header.parent_hash);
        let (height, mut nonces) = parent.cloned().unwrap_or_default();
        if block.number() != height + 1 {
            return Err(format!("block {} after {height}", block.number()));
        }
        for tx in &block.transactions {
            let next = nonces.entry(tx.signer()).or_default();
            if tx.nonce() != *next {
                let number = block.number();
                let sender = tx.signer();
                let nonce = tx.nonce();
                return Err(format!("block {number}: {sender} has nonce {nonce}, expected {next}"));
            }
            *next += 1;
        }
        self.nonces_after_block.insert(block.hash(), (block.number(), nonces));
        Ok(())
    }
}
