//! Resolves a client's block id to a block of the chain.
//!
//! All methods follow one rule: a committed block is final, so `latest`, `safe` and `finalized` are
//! the last visible block. The exception is a chain with a consensus client or an upstream, which
//! sets the safe and finalized blocks. `pending` is the block that would be built next. It is not
//! stored, so the functions that read only the store resolve it to the head.

use super::RpcApi;
use crate::{
    context::forked_state_reads::attach_current_trial,
    error::{RpcError, RpcErrorKind, RpcResult},
};
use alloy_consensus::{Header, Sealed};
use alloy_eips::{BlockId, BlockNumberOrTag};
use alloy_primitives::B256;
use blockraft_primitives::{FinalityHashes, SealedBlock, StateReadError};
use blockraft_storage::StateView;
use std::sync::Arc;

/// The maximum gas used by a block that counts as small. Gas bounds the number of transactions, so
/// such a block is read and encoded in microseconds.
pub(crate) const SMALL_BLOCK_GAS_MAX: u64 = 256 * 21_000;

/// The state at a block, and the block's header.
pub(crate) struct StateAtBlock {
    pub(crate) header: Sealed<Header>,
    pub(crate) view: StateView,
}

/// Returns an error if `id` is `pending`. Methods that need a block's state trie call this.
pub(crate) fn refuse_pending_block(id: BlockId) -> RpcResult<()> {
    if id.is_pending() {
        return Err(RpcError::server("the pending block has no state root: use `latest`"));
    }
    Ok(())
}

impl RpcApi {
    /// Resolves a tag to a block number, given the number of the head. The head moves, so numbers
    /// that are compared must be resolved against the same `head`.
    pub(crate) fn resolve_block_tag(&self, tag: BlockNumberOrTag, head: u64) -> u64 {
        match tag {
            BlockNumberOrTag::Number(number) => number,
            BlockNumberOrTag::Earliest if self.fork_backend().is_some() => 0,
            BlockNumberOrTag::Earliest => self.store.first_available_block().unwrap_or_default(),
            BlockNumberOrTag::Latest | BlockNumberOrTag::Pending => head,
            BlockNumberOrTag::Safe => self.resolve_finality_tag(head, 1, |finality| finality.safe),
            BlockNumberOrTag::Finalized => {
                self.resolve_finality_tag(head, 2, |finality| finality.finalized)
            }
        }
    }

    /// Returns the number of the safe or finalized block, or `u64::MAX` if the consensus client has
    /// not set it yet. On a chain with a `safe_block_depth`, the block is `epochs` times that depth
    /// behind the head.
    fn resolve_finality_tag(
        &self,
        head: u64,
        epochs: u64,
        hash: impl FnOnce(&FinalityHashes) -> B256,
    ) -> u64 {
        if let Some(depth) = self.chain_spec().rules().safe_block_depth
            && !self.store.settings().logged_kind().is_following()
        {
            let number = head.saturating_sub(depth.saturating_mul(epochs));
            return number.max(self.store.genesis().header.number);
        }
        let Some(finality) = self.finality() else { return head };
        let hash = hash(&finality);
        self.store.block_number_by_hash(&hash).ok().flatten().unwrap_or(u64::MAX)
    }

    /// Returns whether a block is the genesis block, whose state no transaction produced. A
    /// development chain may start at any number.
    pub fn is_genesis(&self, number: u64) -> bool {
        let genesis = self.store.genesis();
        let continues_another_chain =
            genesis.options.fork.is_some() || genesis.options.first_header.is_some();
        number == if continues_another_chain { 0 } else { genesis.header.number }
    }

    /// Resolves a block id to a number; `None` if there is no such block.
    pub(crate) fn resolve_block_id(&self, id: BlockId) -> RpcResult<Option<u64>> {
        match id {
            // All stored blocks are canonical, so `requireCanonical` has no effect.
            BlockId::Hash(hash) => Ok(self.store.block_number_by_hash(&hash.block_hash)?),
            BlockId::Number(tag) => {
                let head = self.store.head_number();
                Ok(Some(self.resolve_block_tag(tag, head)).filter(|number| *number <= head))
            }
        }
    }

    /// Returns the block with this id; `None` if there is no such block. Blocking for `pending`.
    pub(crate) fn block(&self, id: BlockId) -> RpcResult<Option<Arc<SealedBlock>>> {
        if id.is_pending() {
            return self.pending_block().map(Some);
        }
        match self.resolve_block_id(id)? {
            Some(number) => Ok(self.store.block(number)?),
            None => Ok(None),
        }
    }

    /// Returns the header of the block with this id; `None` if there is no such block. Blocking for
    /// `pending`.
    pub(crate) fn header(&self, id: BlockId) -> RpcResult<Option<Sealed<Header>>> {
        if id.is_pending() {
            return Ok(Some(self.pending_block()?.header.clone()));
        }
        self.stored_header(id)
    }

    /// Returns a header from the store. Unlike [`Self::header`], it resolves `pending` to the head.
    pub(crate) fn stored_header(&self, id: BlockId) -> RpcResult<Option<Sealed<Header>>> {
        match self.resolve_block_id(id)? {
            Some(number) => Ok(self.store.header(number)?),
            None => Ok(None),
        }
    }

    /// Returns whether a block uses so little gas that it is cheap to read. Also true if it does
    /// not exist.
    pub(crate) fn is_small_block(&self, id: BlockId) -> bool {
        let gas_used =
            self.stored_header(id).map(|header| header.map_or(0, |header| header.gas_used));
        id != BlockId::pending() && gas_used.is_ok_and(|gas| gas <= SMALL_BLOCK_GAS_MAX)
    }

    /// Fails for a loaded block whose state root does not cover its accounts.
    pub(crate) fn ensure_complete_state_root(&self, number: u64) -> RpcResult<()> {
        if self.store.development_state().loaded_blocks.has_complete_root(number) {
            return Ok(());
        }
        Err(RpcError::server(format!(
            "historical state is not available: block {number} was loaded from a saved state, and \
             its state root does not cover its accounts"
        )))
    }

    /// Fails for a block that was loaded without its account changes. It cannot be executed again.
    pub(crate) fn ensure_block_has_changes(&self, number: u64) -> RpcResult<()> {
        match self.store.development_state().loaded_blocks.containing(number) {
            None => Ok(()),
            Some(loaded) => Err(RpcError::server(format!(
                "historical state is not available: blocks {} to {} were loaded from a saved \
                 state, which has only the accounts of the last one",
                loaded.first, loaded.last
            ))),
        }
    }

    /// Returns the state at block `id`, or geth's error if it is unavailable.
    pub(crate) fn state_at(&self, id: BlockId) -> RpcResult<StateAtBlock> {
        let Some(header) = self.stored_header(id)? else {
            return Err(match id {
                BlockId::Hash(_) => RpcError::server("header for hash not found")
                    .with_kind(RpcErrorKind::UnknownBlockHash),
                BlockId::Number(BlockNumberOrTag::Number(number))
                    if self.rules.reports_head_in_block_error =>
                {
                    RpcError::block_out_of_range(self.store.head_number(), number)
                }
                BlockId::Number(_) => RpcError::header_not_found(),
            });
        };
        let view = self.store.state_view(header.number).map_err(|error| match error {
            StateReadError::Pruned { .. } => RpcError::pruned_state(&header.state_root),
            error => error.into(),
        })?;
        Ok(StateAtBlock { header, view: attach_current_trial(view) })
    }
}
