//! The replicated state of a load, from cluster version 8 on.

use super::{AccountEdit, DevelopmentChainState, LoadedAccountsLocation, StateDumpBlock};
use alloy_primitives::B256;
use serde::{Deserialize, Serialize};

/// A saved block, with the mark that is stored in the same step.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct LoadedBlock {
    /// The block.
    pub block: StateDumpBlock,
    /// Marks the block as one that cannot be executed again, and says where its accounts are.
    /// `None` if its edits are the changes of its transactions.
    pub mark: Option<LoadedAccountsLocation>,
    /// The ids of the staged account changes that follow the block's edits. Only the first block of
    /// an entry can have any.
    pub staged: Vec<B256>,
}

impl DevelopmentChainState {
    /// Returns the state in which a load of the Raft term `term` has paused interval mining.
    pub fn after_load_begins(&self, last_change_log_index: u64, term: u64) -> Self {
        let mut after = Self { last_change_log_index, ..self.clone() };
        after.controls.load_term = Some(term);
        after
    }

    /// Returns the state without the lease, the pause and the staged accounts of a load.
    pub fn after_load_ends(&self, last_change_log_index: u64) -> Self {
        let mut after = Self { last_change_log_index, load_lease: None, ..self.clone() };
        after.controls.load_term = None;
        after.controls.pauses_instant_blocks = false;
        after.staged_accounts.clear();
        after
    }

    /// Returns the state under the leader of `term`, or `None` if it is unchanged. An election ends
    /// a pause without a lease, because its load may have died with the previous leader.
    pub fn after_election(&self, log_index: u64, term: u64) -> Option<Self> {
        if self.load_lease.is_some() {
            return None;
        }
        (self.controls.load_term? != term).then(|| self.after_load_ends(log_index))
    }

    /// Returns the state with further account changes for the next loaded block.
    pub fn with_staged_accounts(
        &self,
        last_change_log_index: u64,
        id: B256,
        edits: Vec<AccountEdit>,
    ) -> Self {
        let mut after = Self { last_change_log_index, ..self.clone() };
        after.staged_accounts.insert(id, edits.into());
        after
    }

    /// Returns the account changes that are staged with this id.
    pub fn staged_accounts(&self, id: &B256) -> Option<&[AccountEdit]> {
        self.staged_accounts.get(id).map(|edits| &**edits)
    }

    /// Returns the state after a loaded block has become the head.
    pub fn after_loaded_block(
        &self,
        last_change_log_index: u64,
        number: u64,
        mark: Option<LoadedAccountsLocation>,
    ) -> Self {
        let mut after = Self { last_change_log_index, ..self.clone() };
        after.last_loaded_block = Some(number);
        after.staged_accounts.clear();
        if let Some(accounts) = mark {
            after.loaded_blocks.push_head(number, accounts);
        }
        after
    }

    /// Returns whether the child of block `parent` takes the configured gas limit at once, instead
    /// of approaching it. A loaded block has the limit of another chain.
    pub fn has_exact_gas_limit_after(&self, parent: u64) -> bool {
        self.controls.gas_limit.is_some() || self.last_loaded_block == Some(parent)
    }
}
