//! An acknowledged transaction ends up in exactly one block, or stays in every pool. The only
//! exceptions are recorded ones: it was replaced by its sender, its nonce was used by another
//! transaction, a block dropped it, it was evicted, or a development command reverted it.
//!
//! Resubmission is idempotent on any node: a transaction that was acknowledged and included is
//! never refused later. A request that started before the acknowledgement may be ordered before the
//! admission, so its refusal does not count.

use super::{SimulationInvariant, SimulationObservation, is_in_every_pool};
use alloy_primitives::B256;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Default)]
pub(super) struct NoAckedTxLostInvariant {
    /// The time of each transaction's first acknowledgement.
    acknowledged_at: BTreeMap<B256, u64>,
    refused_after_ack: BTreeMap<B256, String>,
    removed_with_reason: BTreeSet<B256>,
}

impl SimulationInvariant for NoAckedTxLostInvariant {
    fn name(&self) -> &'static str {
        "no_acked_tx_lost"
    }

    fn check(&mut self, observation: &SimulationObservation<'_>) -> Result<(), String> {
        match observation {
            SimulationObservation::TransactionAcknowledged { hash, at } => {
                self.acknowledged_at.entry(*hash).or_insert(*at);
            }
            SimulationObservation::TransactionRemoved { hash } => {
                self.removed_with_reason.insert(*hash);
            }
            SimulationObservation::TransactionRefused { hash, requested_at, error }
                if self.acknowledged_at.get(hash).is_some_and(|at| at <= requested_at) =>
            {
                self.refused_after_ack.insert(*hash, error.clone());
            }
            SimulationObservation::RunEnded(final_state) => {
                let Some(chain) = final_state.chains.first() else { return Ok(()) };
                let mut included = BTreeMap::<B256, u64>::new();
                for tx in chain.ledger.blocks.iter().flat_map(|block| &block.transactions) {
                    *included.entry(*tx.tx_hash()).or_default() += 1;
                }
                for hash in self.acknowledged_at.keys() {
                    match included.get(hash) {
                        Some(1) => {
                            // A transaction that was replaced, and then included by a block cut
                            // earlier, was correctly refused in between.
                            if let Some(error) = self.refused_after_ack.get(hash)
                                && !self.removed_with_reason.contains(hash)
                            {
                                return Err(format!("{hash} was included and refused: {error}"));
                            }
                        }
                        Some(count) => return Err(format!("{hash} is in {count} blocks")),
                        None if self.removed_with_reason.contains(hash) => {}
                        None if is_in_every_pool(&final_state.chains, hash) => {}
                        None => return Err(format!("{hash} was acknowledged and is nowhere")),
                    }
                }
            }
            _ => {}
        }
        Ok(())
    }
}
