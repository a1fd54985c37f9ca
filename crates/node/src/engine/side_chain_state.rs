//! The state at the tip of a branch of payloads.

use crate::{chain::ReplicatedChain, error::NodeError};
use alloy_consensus::{Header, Sealed};
use alloy_primitives::{Address, B256, Bytes, U256};
use blockraft_primitives::{Account, StateReadError, StateReader};
use blockraft_replica::{PayloadBranch, ReplicaError, ValidatedPayload};
use blockraft_storage::StateView;

/// The committed state at the branch's ancestor, read through the payloads' diffs.
#[derive(Debug)]
pub(super) struct PayloadBranchState<'a> {
    ancestor_state: StateView,
    payloads: &'a [ValidatedPayload],
}

impl<'a> PayloadBranchState<'a> {
    pub(super) fn new(
        chain: &ReplicatedChain,
        branch: &'a PayloadBranch,
    ) -> Result<Self, StateReadError> {
        Ok(Self {
            ancestor_state: chain.store.state_view(branch.committed_ancestor.0)?,
            payloads: &branch.payloads,
        })
    }

    fn find_in_payloads<T>(&self, read: impl Fn(&ValidatedPayload) -> Option<T>) -> Option<T> {
        self.payloads.iter().rev().find_map(read)
    }
}

impl StateReader for PayloadBranchState<'_> {
    fn account(&self, address: Address) -> Result<Option<Account>, StateReadError> {
        let known = self.find_in_payloads(|payload| payload.diff_index.account(&address));
        known.map_or_else(|| self.ancestor_state.account(address), Ok)
    }

    fn storage(&self, address: Address, slot: U256) -> Result<U256, StateReadError> {
        let known = self.find_in_payloads(|payload| payload.diff_index.storage(&address, &slot));
        known.map_or_else(|| self.ancestor_state.storage(address, slot), Ok)
    }

    fn has_storage(&self, address: Address) -> Result<bool, StateReadError> {
        let known = self.find_in_payloads(|payload| payload.diff_index.has_storage(&address));
        known.map_or_else(|| self.ancestor_state.has_storage(address), Ok)
    }

    fn code(&self, code_hash: B256) -> Result<Bytes, StateReadError> {
        let known = self.find_in_payloads(|payload| payload.diff_index.code(&code_hash).cloned());
        known.map_or_else(|| self.ancestor_state.code(code_hash), Ok)
    }

    fn block_hash(&self, number: u64) -> Result<B256, StateReadError> {
        let has_number = |payload: &ValidatedPayload| payload.header.number == number;
        match self.payloads.iter().find(|payload| has_number(payload)) {
            Some(payload) => Ok(payload.header.hash()),
            None => self.ancestor_state.block_hash(number),
        }
    }
}

/// Returns the header of the branch's last block.
pub(super) fn branch_tip_header(
    chain: &ReplicatedChain,
    branch: &PayloadBranch,
) -> Result<Sealed<Header>, NodeError> {
    if let Some(payload) = branch.payloads.last() {
        return Ok(payload.header.clone());
    }
    let (number, expected) = branch.committed_ancestor;
    let moved =
        || NodeError::Replica(ReplicaError::HeadMoved { got: chain.store.head().hash(), expected });
    chain.store.header(number)?.filter(|header| header.hash() == expected).ok_or_else(moved)
}
