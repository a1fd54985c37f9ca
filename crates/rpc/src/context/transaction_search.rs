//! Finds transactions and changes of state in the chain.

use super::RpcApi;
use crate::error::RpcResult;
use alloy_consensus::{Header, Sealed, Transaction as _};
use alloy_primitives::{Address, B256};
use blockraft_primitives::{StateReadError, StateReader};
use blockraft_storage::{IncludedTransaction, StateView, StorageError, TransactionSelector};
use std::{cmp::Ordering, ops::Range};

/// A transaction of the chain, with the header of its block.
pub(crate) type LocatedTransaction = (Sealed<Header>, IncludedTransaction);

impl RpcApi {
    /// Reads a transaction of the chain without the rest of its block.
    pub(crate) fn find_transaction(&self, hash: &B256) -> RpcResult<Option<LocatedTransaction>> {
        let Some(location) = self.store.transaction_location(hash)? else { return Ok(None) };
        // The block may have been replaced between the two reads.
        Ok(self
            .find_transaction_at(location.block, location.index)?
            .filter(|(_, included)| included.transaction.tx_hash() == hash))
    }

    /// Reads the transaction at an index of a block.
    pub(crate) fn find_transaction_at(
        &self,
        number: u64,
        index: usize,
    ) -> RpcResult<Option<LocatedTransaction>> {
        self.read_last_selected_transaction(
            number,
            TransactionSelector::Indices(&(index..index.saturating_add(1))),
        )
    }

    /// Returns the first block whose state satisfies `predicate`, or `None` if the head's state
    /// does not. The predicate must be monotonic: once true, it is true for all later blocks.
    pub(crate) fn find_first_block_where(
        &self,
        predicate: impl Fn(&StateView) -> RpcResult<bool>,
    ) -> RpcResult<Option<u64>> {
        let development = self.store.development_state();
        let holds_at = |number: u64| {
            let loaded = development.loaded_blocks.containing(number);
            predicate(&self.store.state_view(loaded.map_or(number, |range| range.last))?)
        };
        let mut low = self.store.oldest_state_block();
        let mut high = self.store.head_number();
        if !holds_at(high)? {
            return Ok(None);
        }
        if holds_at(low)? {
            return match low.checked_sub(1).filter(|_| !self.is_genesis(low)) {
                None => Ok(Some(low)),
                Some(requested) => Err(StateReadError::Pruned { requested, oldest: low }.into()),
            };
        }
        while high - low > 1 {
            let middle = low + (high - low) / 2;
            if holds_at(middle)? {
                high = middle;
            } else {
                low = middle;
            }
        }
        self.ensure_block_has_changes(high)?;
        Ok(Some(high))
    }

    /// Finds the sender's transaction with this nonce, by bisection.
    pub(crate) fn find_transaction_by_nonce(
        &self,
        sender: Address,
        nonce: u64,
    ) -> RpcResult<Option<LocatedTransaction>> {
        let head = self.store.head_number();
        if self
            .store
            .state_view(head)?
            .account(sender)?
            .is_none_or(|account| account.nonce <= nonce)
        {
            return Ok(None);
        }
        let first = self.store.first_available_block()?;
        let mut blocks = first..head + 1;
        while !blocks.is_empty() {
            let middle = blocks.start + (blocks.end - blocks.start) / 2;
            let Some((header, sent)) =
                self.find_first_sent_transaction(sender, nonce, middle..blocks.end)?
            else {
                blocks.end = middle;
                continue;
            };
            match sent.transaction.nonce().cmp(&nonce) {
                Ordering::Equal => return Ok(Some((header, sent))),
                Ordering::Greater => blocks.end = middle,
                Ordering::Less => blocks.start = header.number + 1,
            }
        }
        if blocks.start == first && first > self.store.genesis().header.number {
            return Err(StorageError::BlockPruned { number: first - 1, first }.into());
        }
        // An authorization (EIP-7702) uses a nonce without a transaction of the account.
        Ok(None)
    }

    /// Returns the sender's transaction with this nonce from the first of `blocks` in which the
    /// sender has any. If that block does not have the nonce, returns the sender's first
    /// transaction there.
    fn find_first_sent_transaction(
        &self,
        sender: Address,
        nonce: u64,
        blocks: Range<u64>,
    ) -> RpcResult<Option<LocatedTransaction>> {
        for number in self.store.blocks_with_sender(sender, blocks)? {
            if let Some(located) = self.read_last_selected_transaction(
                number?,
                TransactionSelector::Nonce(sender, nonce),
            )? {
                return Ok(Some(located));
            }
        }
        Ok(None)
    }

    fn read_last_selected_transaction(
        &self,
        number: u64,
        selector: TransactionSelector<'_>,
    ) -> RpcResult<Option<LocatedTransaction>> {
        let excerpt = self.store.partial_block(number, selector)?;
        Ok(excerpt.and_then(|mut excerpt| Some((excerpt.header, excerpt.transactions.pop()?))))
    }
}
