//! Execution witnesses: a block is re-executed while its reads are recorded, and the parent's trie
//! gives the nodes for them.

use super::ReplicatedChain;
use crate::error::ChainError;
use alloy_primitives::{Address, B256, Bytes, U256, map::U256Set};
use blockraft_api::ExecutionWitness;
use blockraft_execution::execute_block;
use blockraft_primitives::{Account, SealedBlock, StateReadError, StateReader};
use blockraft_storage::StateView;
use blockraft_trie::WitnessKeys;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};

impl ReplicatedChain {
    /// Returns the execution witness of a canonical block, which must not be the genesis.
    pub fn execution_witness(
        &self,
        block: &SealedBlock,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<ExecutionWitness, ChainError> {
        let SealedBlock { header, transactions, ommers, withdrawals, .. } = block;
        let withdrawals = withdrawals.as_ref().map_or(&[][..], |list| list.as_slice());
        let parent = header.number - 1;
        let settings = self.store.settings();
        let state =
            RecordingStateReader { view: self.store.state_view(parent)?, reads: Mutex::default() };
        let executed =
            execute_block(settings.spec(), &state, header, transactions, ommers, withdrawals)?;
        let RecordedStateReads { accounts, codes, block_numbers } = state.reads.into_inner();
        drop(state.view);

        let nodes = self.trie.witness_nodes(
            parent,
            &WitnessKeys::new(&accounts, &executed.diff),
            is_cancelled,
        );
        let state =
            nodes.inspect_err(|error| self.divergence.report_if_wrong_state(error, None))?;
        let mut keys = Vec::new();
        for (address, slots) in accounts {
            keys.push(Bytes::from(address.0));
            keys.extend(slots.into_iter().map(|slot| Bytes::from(B256::from(slot))));
        }
        let mut headers = Vec::new();
        for number in block_numbers.first().copied().unwrap_or(parent)..=parent {
            let header = self.store.header(number)?.ok_or(StateReadError::UnknownBlock(number))?;
            headers.push(alloy_rlp::encode(header.inner()).into());
        }
        Ok(ExecutionWitness { state, codes, keys, headers })
    }
}

/// A state view that records every read.
struct RecordingStateReader {
    view: StateView,
    reads: Mutex<RecordedStateReads>,
}

#[derive(Default)]
struct RecordedStateReads {
    /// The accounts that were read, each with the slots that were read.
    accounts: BTreeMap<Address, BTreeSet<U256>>,
    codes: BTreeSet<Bytes>,
    /// Numbers of the blocks whose hashes were read.
    block_numbers: BTreeSet<u64>,
}

impl StateReader for RecordingStateReader {
    fn account(&self, address: Address) -> Result<Option<Account>, StateReadError> {
        self.reads.lock().accounts.entry(address).or_default();
        self.view.account(address)
    }

    fn storage(&self, address: Address, slot: U256) -> Result<U256, StateReadError> {
        self.reads.lock().accounts.entry(address).or_default().insert(slot);
        self.view.storage(address, slot)
    }

    fn has_storage_except(
        &self,
        address: Address,
        cleared: &U256Set,
    ) -> Result<bool, StateReadError> {
        self.reads.lock().accounts.entry(address).or_default();
        self.view.has_storage_except(address, cleared)
    }

    fn code(&self, code_hash: B256) -> Result<Bytes, StateReadError> {
        let code = self.view.code(code_hash)?;
        self.reads.lock().codes.insert(code.clone());
        Ok(code)
    }

    fn block_hash(&self, number: u64) -> Result<B256, StateReadError> {
        self.reads.lock().block_numbers.insert(number);
        self.view.block_hash(number)
    }
}
