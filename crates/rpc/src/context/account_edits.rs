//! Reads of the edits that test methods have made on top of a block. State views include them, but
//! the stored state and its trie do not.

use super::RpcApi;
use crate::error::RpcResult;
use alloy_primitives::{Address, B256, Bytes};
use blockraft_primitives::AccountDiff;

impl RpcApi {
    /// Returns the changes that test methods have made to an account on top of a block.
    pub(crate) fn account_edit_at(&self, block: u64, address: Address) -> Option<AccountDiff> {
        let edits = self.store.development_state().account_edits_at_block(block)?.merged_diff();
        edits.accounts.iter().find(|account| account.address == address).cloned()
    }

    /// Returns the code with this hash, also if only a test method has set it so far.
    pub(crate) fn code_by_hash(&self, hash: &B256) -> RpcResult<Option<Bytes>> {
        let development = self.store.development_state();
        let edits = development.account_edits_at_block(self.store.head_number());
        match edits.and_then(|edits| edits.diff_index.code(hash)) {
            Some(code) => Ok(Some(code.clone())),
            None => Ok(self.store.code_by_hash(hash)?),
        }
    }
}
