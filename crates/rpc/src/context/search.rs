//! Finds where in the chain something happened, by bisection.

use crate::{context::api::Api, error::RpcResult};
use alloy_consensus::Transaction as _;
use alloy_primitives::Address;
use blockraft_primitives::{SealedBlock, StateError, StateReader};
use blockraft_storage::{StateView, StorageError};
use std::{ops::Range, sync::Arc};

impl Api {
    /// Returns the first block whose state satisfies `holds`, or `None` if the head's state does not. The predicate must be
    /// monotonic: once true, it is true for all later blocks.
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
            return match low.checked_sub(1).filter(|_| !self.is_genesis(low)) {
                None => Ok(Some(low)),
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
        let head = self.store.head_number();
        if self.store.view(head)?.account(sender)?.is_none_or(|account| account.nonce <= nonce) {
            return Ok(None);
        }
        let first = self.store.first_block()?;
        let mut blocks = first..head + 1;
        while !blocks.is_empty() {
            let middle = blocks.start + (blocks.end - blocks.start) / 2;
            let Some((block, sent)) = self.first_sent(sender, middle..blocks.end)? else {
                blocks.end = middle;
                continue;
            };
            let nonce_of = |index: usize| block.transactions[index].nonce();
            match sent.iter().find(|index| nonce_of(**index) == nonce) {
                Some(index) => return Ok(Some((block, *index))),
                None if nonce_of(sent[0]) > nonce => blocks.end = middle,
                None => blocks.start = block.number() + 1,
            }
        }
        if blocks.start == first && first > self.store.genesis().header.number {
            return Err(StorageError::BlockPruned { number: first - 1, first }.into());
        }
        // An authorization (EIP-7702) uses a nonce without a transaction of the account.
        Ok(None)
    }

    /// The first block of a range with transactions of the sender, and their places there.
    fn first_sent(
        &self,
        sender: Address,
        blocks: Range<u64>,
    ) -> RpcResult<Option<(Arc<SealedBlock>, Vec<usize>)>> {
        for number in self.store.blocks_with_sender(sender, blocks)? {
            let Some(block) = self.store.block(number?)? else { continue };
            let is_sent = |index: &usize| block.transactions[*index].signer() == sender;
            let sent: Vec<usize> = (0..block.transactions.len()).filter(is_sent).collect();
            if !sent.is_empty() {
                return Ok(Some((block, sent)));
            }
        }
        Ok(None)
    }
}
