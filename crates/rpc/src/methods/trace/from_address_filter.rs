//! Finds the transactions in which given accounts can be the caller, so that `trace_filter` need
//! not trace the others.
//!
//! An account without code calls only in its own transactions. It gets code by a delegation
//! (EIP-7702), which raises its nonce; by a creation, which is impossible once it has a nonce or if
//! it has a key; or by a test method. Nonces therefore prove which blocks can be skipped. The index
//! of senders only proposes them, and whatever cannot be proved is traced.

use crate::context::{RpcApi, workers::CancelToken};
use alloy_primitives::Address;
use blockraft_primitives::{Account, SealedBlock, StateReader, impersonated_sender};
use std::{cell::OnceCell, collections::BTreeMap, ops::Range};

/// A scan of a block range that skips the blocks and transactions in which given accounts cannot be
/// callers.
pub(super) struct TraceFilterSenderScan<'a> {
    api: &'a RpcApi,
    cancel: &'a CancelToken,
    /// The searched accounts, each with whether it is known to have a private key.
    senders: BTreeMap<Address, OnceCell<bool>>,
    /// The end of the last block range that could not be skipped as a whole.
    unskippable_range_end: u64,
    /// Number of blocks and transactions to read before the next index search. A search reads every
    /// account, so with many accounts it would otherwise cost more than the traces that it saves.
    search_delay: usize,
}

impl<'a> TraceFilterSenderScan<'a> {
    pub(super) fn new(api: &'a RpcApi, senders: &[Address], cancel: &'a CancelToken) -> Self {
        let senders = senders.iter().map(|sender| (*sender, OnceCell::new())).collect();
        Self { api, cancel, senders, unskippable_range_end: 0, search_delay: 0 }
    }

    /// Returns the first of `blocks` that may hold a call from one of the searched accounts, or the
    /// end of the range.
    pub(super) fn next_candidate_block(&mut self, blocks: Range<u64>) -> u64 {
        if self.search_delay > 0
            || blocks.start < self.unskippable_range_end
            || self.api.is_genesis(blocks.start)
        {
            return blocks.start;
        }
        self.search_delay = self.senders.len();
        let senders = self.senders.keys().take_while(|_| !self.cancel.should_stop());
        let next = senders.fold(blocks.end, |end, sender| {
            self.first_block_with_sender(*sender, blocks.start..end).unwrap_or(end)
        });
        if next == blocks.start
            || self
                .senders
                .keys()
                .all(|it| self.is_caller_only_as_sender(*it, blocks.start..next, 0))
        {
            return next;
        }
        self.unskippable_range_end = next;
        blocks.start
    }

    /// Returns the indices of the searched accounts' transactions in a block; `None` if they may be
    /// callers in others too, or if tracing the whole block is cheaper than the proof.
    pub(super) fn candidate_transactions(&mut self, block: &SealedBlock) -> Option<Vec<usize>> {
        self.search_delay = self.search_delay.saturating_sub(1 + block.transactions.len());
        if block.transactions.len() < self.senders.len() {
            return None;
        }
        let mut indices = Vec::new();
        let mut counts = BTreeMap::<Address, u64>::new();
        for (index, tx) in block.transactions.iter().enumerate() {
            if self.senders.contains_key(tx.signer_ref()) {
                indices.push(index);
                *counts.entry(tx.signer()).or_default() += 1;
            }
        }
        let only_sends = |sender: &Address| {
            self.is_caller_only_as_sender(
                *sender,
                block.number()..block.number() + 1,
                counts.get(sender).map_or(0, |it| *it),
            )
        };
        self.senders.keys().all(only_sends).then_some(indices)
    }

    /// Returns whether an account has provably sent no more than `count` transactions in `blocks`,
    /// and has run no code there.
    fn is_caller_only_as_sender(&self, sender: Address, blocks: Range<u64>, count: u64) -> bool {
        let store = &self.api.store;
        let nonce_without_code = |account: Option<Account>| {
            Some(account.unwrap_or_default()).filter(|it| !it.has_code()).map(|it| it.nonce)
        };
        let nonce_after = |number| {
            self.api.ensure_block_has_changes(number).ok()?;
            nonce_without_code(
                store.state_view_with_edits(number, None).ok()?.account(sender).ok()?,
            )
        };
        let Some(parent) = blocks.start.checked_sub(1).filter(|_| !self.cancel.should_stop())
        else {
            return false;
        };
        let (Some(before), Some(after)) = (nonce_after(parent), nonce_after(blocks.end - 1)) else {
            return false;
        };
        let development = store.development_state();
        let is_edited = |number| {
            let Ok(edits) = development.account_edits_at_block(number) else { return true };
            let edited = edits.and_then(|edits| edits.diff_index.account(&sender));
            edited.is_some_and(|it| {
                nonce_without_code(it) != Some(before) || nonce_after(number) != Some(before)
            })
        };
        after.checked_sub(before) == Some(count)
            && !(store.settings().default_options().development
                && (parent..blocks.end - 1).any(is_edited))
            && (before > 0
                || *self.senders[&sender]
                    .get_or_init(|| self.has_real_signature(sender, blocks.start)))
    }

    /// Returns whether the account's first transaction from block `from` on has a real signature,
    /// rather than the placeholder of an impersonated account.
    fn has_real_signature(&self, sender: Address, from: u64) -> bool {
        let block = self
            .first_block_with_sender(sender, from..u64::MAX)
            .and_then(|number| self.api.store.block(number).ok()?);
        block.is_some_and(|block| {
            let first = block.transactions.iter().find(|tx| tx.signer() == sender);
            first.is_some_and(|tx| impersonated_sender(tx.signature()).is_none())
        })
    }

    fn first_block_with_sender(&self, sender: Address, blocks: Range<u64>) -> Option<u64> {
        self.api.store.blocks_with_sender(sender, blocks).ok()?.next()?.ok()
    }
}
