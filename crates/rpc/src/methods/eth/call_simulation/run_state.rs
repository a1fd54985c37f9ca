//! The state as one EVM of a [`super::CallSimulation`] reads it.

use super::CachedCallState;
use alloy_primitives::{Address, B256, U256};
use blockraft_execution::DatabaseError;
use revm::{
    Database, DatabaseRef,
    state::{AccountInfo, Bytecode},
};

/// How many transactions an EVM runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RunCount {
    /// One transaction, whose journal already holds the slots that it has read.
    Single,
    /// Several, which share the slots through the simulation's cache.
    Repeated,
}

/// The simulation's state, which caches slots only for repeated runs.
#[derive(Debug)]
pub(super) struct RunState<'a> {
    pub(super) state: &'a mut CachedCallState,
    pub(super) run_count: RunCount,
}

impl Database for RunState<'_> {
    type Error = DatabaseError;

    fn basic(&mut self, address: Address) -> Result<Option<AccountInfo>, DatabaseError> {
        self.state.basic(address)
    }

    fn code_by_hash(&mut self, hash: B256) -> Result<Bytecode, DatabaseError> {
        self.state.code_by_hash(hash)
    }

    fn storage(&mut self, address: Address, slot: U256) -> Result<U256, DatabaseError> {
        match self.run_count {
            RunCount::Single => self.state.storage_ref(address, slot),
            RunCount::Repeated => self.state.storage(address, slot),
        }
    }

    fn block_hash(&mut self, number: u64) -> Result<B256, DatabaseError> {
        self.state.block_hash(number)
    }
}
