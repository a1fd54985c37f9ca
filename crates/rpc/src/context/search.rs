//! Where in the chain something happened, found by halving the states that are kept.

use crate::{context::api::Api, error::RpcResult};
use alloy_consensus::Transaction as _;
use alloy_primitives::Address;
use blockraft_primitives::{SealedBlock, StateError, StateReader, Transaction};
use blockraft_storage::StateView;
use std::sync::Arc;

impl Api {
    /// The first block whose state `holds`; `None` if the head's does not. What holds once must hold in all
    /// later blocks.
    pub(crate) fn first_block(
        &self,
        holds: impl Fn(&StateView) -> RpcResult<bool>,
    ) -> RpcResult<Option<u64>> {
        let holds_at = |number: u64| holds(&self.store.view(number)?);
        let (mut low, mut high) = (self.store.oldest_state(), self.store.head_number());
        if !holds_at(high)? {
            return Ok(None);
        }
        if holds_at(low)? {
            return match low.checked_sub(1) {
                None => Ok(Some(0)),
                Some(requested) => Err(StateError::Pruned { requested, oldest: low }.into()),
            };
        }
        while high - low > 1 {
            let middle = low + (high - low) / 2;
            match holds_at(middle)? {
                true => high = middle,
                false => low = middle,
            }
        }
        Ok(Some(high))
    }

    /// The block that includes the sender's transaction with this nonce, and its place there.
    pub(crate) fn locate_by_nonce(
        &self,
        sender: Address,
        nonce: u64,
    ) -> RpcResult<Option<(Arc<SealedBlock>, usize)>> {
        let is_used = |view: &StateView| {
            Ok(view.account(sender)?.is_some_and(|account| account.nonce > nonce))
        };
        let Some(number) = self.first_block(is_used)? else { return Ok(None) };
        let Some(block) = self.store.block(number)? else { return Ok(None) };
        let is_it = |tx: &Transaction| tx.signer() == sender && tx.nonce() == nonce;
        // An authorization (EIP-7702) uses a nonce without a transaction of the account.
        let index = block.transactions.iter().position(is_it);
        Ok(index.map(|index| (block, index)))
    }
}
