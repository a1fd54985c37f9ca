//! Records the state reads and writes of a simulated block for its block access list (EIP-7928).

use crate::methods::eth::call_simulation::CachedCallState;
use alloy_primitives::{Address, B256, U256, map::AddressMap};
use blockraft_execution::{BlockAccessListBuilder, DatabaseError};
use revm::{
    Database, DatabaseCommit,
    state::{Account, AccountInfo, Bytecode},
};

/// A state wrapper that records reads and writes for the block access list (EIP-7928). It records
/// nothing before Amsterdam.
#[derive(Debug)]
pub(super) struct StateAccessRecorder<'a> {
    pub(super) state: &'a mut CachedCallState,
    pub(super) bal_builder: Option<&'a mut BlockAccessListBuilder>,
}

impl Database for StateAccessRecorder<'_> {
    type Error = DatabaseError;

    fn basic(&mut self, address: Address) -> Result<Option<AccountInfo>, Self::Error> {
        self.state.basic(address)
    }

    fn code_by_hash(&mut self, code_hash: B256) -> Result<Bytecode, Self::Error> {
        self.state.code_by_hash(code_hash)
    }

    fn storage(&mut self, address: Address, slot: U256) -> Result<U256, Self::Error> {
        self.state.storage(address, slot)
    }

    fn block_hash(&mut self, number: u64) -> Result<B256, Self::Error> {
        self.state.block_hash(number)
    }
}

impl DatabaseCommit for StateAccessRecorder<'_> {
    fn commit(&mut self, changes: AddressMap<Account>) {
        if let Some(accesses) = &mut self.bal_builder {
            changes
                .iter()
                .for_each(|(address, account)| accesses.add_evm_account(*address, account));
        }
        self.state.commit(changes);
    }
}
