//! After every entry, neither the pool nor the entry's block has a transaction that the agreed
//! allowlists deny.

use super::{SimulationInvariant, SimulationObservation};
use alloy_consensus::Transaction as _;
use blockraft_primitives::{Allowlist, Allowlists, Transaction};

#[derive(Debug)]
pub(super) struct AllowlistEnforcementInvariant;

impl SimulationInvariant for AllowlistEnforcementInvariant {
    fn name(&self) -> &'static str {
        "allowlists_hold"
    }

    fn check(&mut self, observation: &SimulationObservation<'_>) -> Result<(), String> {
        let SimulationObservation::EntryApplied { index, settings, block, pool } = observation
        else {
            return Ok(());
        };
        let lists = &settings.stored_form().allowlists;
        if lists.allows_all_accounts() {
            return Ok(());
        }
        let included = block.iter().flat_map(|block| &block.transactions).map(|tx| ("a block", tx));
        let mut all = included.chain(pool.transactions().map(|tx| ("the pool", tx)));
        match all.find(|(_, tx)| is_denied(tx, lists)) {
            Some((place, tx)) => {
                Err(format!("at index {index}, {place} has {} of {}", tx.tx_hash(), tx.signer()))
            }
            None => Ok(()),
        }
    }
}

fn is_denied(tx: &Transaction, lists: &Allowlists) -> bool {
    let lacks_sender = |list: &Allowlist| !list.contains(&tx.signer());
    lists.senders.as_ref().is_some_and(lacks_sender)
        || (tx.is_create() && lists.deployers.as_ref().is_some_and(lacks_sender))
}
