//! Reads of the edits that test methods have made on top of a block. State views include them, but
//! the stored state and its trie do not.

use super::{RpcApi, block_id::StateAtBlock};
use crate::error::RpcResult;
use alloy_primitives::{Address, B256, Bytes};
use blockraft_primitives::{AccountDiff, StateDiff};
use std::sync::Arc;

impl RpcApi {
    /// Returns the changes that test methods have made to an account on top of a block.
    pub(crate) fn account_edit_at(
        &self,
        block: u64,
        address: Address,
    ) -> RpcResult<Option<AccountDiff>> {
        let Some(edits) = self.store.development_state().account_edits_at_block(block)? else {
            return Ok(None);
        };
        Ok(edits.merged_diff().accounts.iter().find(|account| account.address == address).cloned())
    }

    /// Returns the changes in a state that its newest stored block does not commit to: the edits of
    /// test methods, and the pending block.
    pub(crate) fn unsealed_changes(
        &self,
        state: &StateAtBlock,
    ) -> RpcResult<Option<Arc<StateDiff>>> {
        let development = self.store.development_state();
        let edits = development.account_edits_at_block(state.stored_block_number())?;
        Ok(match (edits.map(|edits| edits.merged_diff()), &state.pending_diff) {
            (Some(edits), Some(pending)) => Some(Arc::new(edits.merged_with_later(pending))),
            (edits, pending) => edits.or_else(|| pending.clone()),
        })
    }

    /// Returns the code with this hash, also if only a test method has set it so far.
    pub(crate) fn code_by_hash(&self, hash: &B256) -> RpcResult<Option<Bytes>> {
        let development = self.store.development_state();
        let edits = development.account_edits_at_block(self.store.head_number())?;
        match edits.as_ref().and_then(|edits| edits.diff_index.code(hash)) {
            Some(code) => Ok(Some(code.clone())),
            None => Ok(self.store.code_by_hash(hash)?),
        }
    }
}
