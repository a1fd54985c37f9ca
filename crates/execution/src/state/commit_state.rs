//! The committer's state, which accumulates the block's net change.
//!
//! Transactions are committed in block order, so only the current value of each location matters.
//! It is stored in the list that becomes the state diff. Locations that are not in the list have
//! their parent state value.

mod block_changes;
mod diff;
mod list_hash_index;
mod read_validation;

use crate::{
    evm::{
        code_cache::{CodeCache, load_bytecode},
        database::{DatabaseError, ParentBlock},
        in_block_state::PendingBlockState,
    },
    rwset::{BalanceDelta, TxWriteSet, requires_serial_execution, tx_outcome::DeployedBytecodes},
};
use alloy_primitives::{Address, B256, U256};
use block_changes::BlockStateChanges;
use blockraft_primitives::{Account, AccountDiff, StateReader};
use revm::state::Bytecode;
use std::cell::{Cell, RefCell};

/// The parent state with the writes of all committed transactions.
pub(crate) struct CommittedBlockState<'a> {
    reader: &'a dyn StateReader,
    parent: ParentBlock,
    changes: RefCell<BlockStateChanges>,
    code_cache: Option<CodeCache>,
    requires_serial_execution: Cell<bool>,
}

/// Position of the fee recipient among the changes. Every transaction tips it and few read its
/// balance, so tips are summed up and added when the balance is read.
const FEE_RECIPIENT_POSITION: usize = 0;

impl<'a> CommittedBlockState<'a> {
    /// Creates a block's committed state, with no writes yet. `account_count` is an estimate of how
    /// many accounts the block will write.
    pub(crate) fn new(
        reader: &'a dyn StateReader,
        parent: ParentBlock,
        code_cache: Option<CodeCache>,
        fee_recipient: Address,
        account_count: usize,
    ) -> Self {
        let mut changes = BlockStateChanges::with_capacity(account_count);
        assert_eq!(
            changes.find_or_add_account(&fee_recipient),
            FEE_RECIPIENT_POSITION,
            "it is the first"
        );
        let changes = RefCell::new(changes);
        let requires_serial_execution = Cell::new(false);
        Self { reader, parent, changes, code_cache, requires_serial_execution }
    }

    /// Returns the reader of the parent state.
    pub(crate) fn parent_state(&self) -> &'a dyn StateReader {
        self.reader
    }

    /// Makes the block start again with serial execution.
    pub(crate) fn require_serial_execution(&self) {
        self.requires_serial_execution.set(true);
    }

    /// Returns whether the block must run serially, for example because an account was read that
    /// [needs serial execution](requires_serial_execution).
    pub(crate) fn requires_serial_execution(&self) -> bool {
        self.requires_serial_execution.get()
    }

    /// Adds the bytecode that a committed transaction deployed.
    #[inline]
    pub(crate) fn add_codes(&self, codes: Option<Box<DeployedBytecodes>>) {
        if let Some(codes) = codes {
            self.changes.borrow_mut().codes.extend(codes.0);
        }
    }

    /// Returns all of the block's writes so far, to initialise a worker that starts late.
    pub(crate) fn writes_so_far(&self) -> Result<TxWriteSet, DatabaseError> {
        let changes = &mut *self.changes.borrow_mut();
        self.settle_tips(changes)?;
        let codes = changes.codes.iter().map(|(hash, code)| (*hash, code.clone())).collect();
        Ok(TxWriteSet { accounts: changes.accounts.clone(), balance_deltas: Vec::new(), codes })
    }

    /// Adds the accumulated tips to the fee recipient's balance.
    fn settle_tips(&self, changes: &mut BlockStateChanges) -> Result<(), DatabaseError> {
        if !changes.pending_tips.is_zero() {
            let address = changes.accounts[FEE_RECIPIENT_POSITION].address;
            let tips = changes.pending_tips;
            self.credit(changes, FEE_RECIPIENT_POSITION, address, tips)?;
            changes.pending_tips = U256::ZERO;
        }
        Ok(())
    }

    /// Adds `wei` to the balance of the account at `position` in the list of changes.
    fn credit(
        &self,
        changes: &mut BlockStateChanges,
        position: usize,
        address: Address,
        wei: U256,
    ) -> Result<(), DatabaseError> {
        if !changes.is_written(position) {
            changes.load_parent_account(position, self.parent_account(address)?);
        }
        changes.credit(position, None, wei);
        Ok(())
    }

    fn parent_account(&self, address: Address) -> Result<Option<Account>, DatabaseError> {
        let account = self.reader.account(address)?;
        if account.is_some_and(requires_serial_execution) {
            self.requires_serial_execution.set(true);
        }
        Ok(account)
    }

    /// Returns a slot's value in the parent state. Without an account there is no storage to read.
    fn parent_slot(&self, address: Address, slot: U256) -> Result<U256, DatabaseError> {
        read_parent_slot(self.reader, address, slot)
    }

    #[inline]
    fn current_account(
        &self,
        changes: &mut BlockStateChanges,
        address: Address,
    ) -> Result<(Option<Account>, bool), DatabaseError> {
        if let Some(position) = changes.find_account(&address).position() {
            if position == FEE_RECIPIENT_POSITION {
                self.settle_tips(changes)?;
            }
            if let Some(account) = changes.account(position) {
                return Ok((account, false));
            }
        }
        Ok((self.parent_account(address)?, true))
    }

    fn currently_has_storage(
        &self,
        changes: &BlockStateChanges,
        address: Address,
    ) -> Result<bool, DatabaseError> {
        Ok(!changes.is_storage_wiped(&address)
            && self.parent_account(address)?.is_some()
            && self.reader.has_storage(address)?)
    }

    /// Returns the account's current value if the block has written it. The fee recipient's balance
    /// lacks the latest tips.
    pub(crate) fn written_account(&self, address: &Address) -> Option<Option<Account>> {
        let changes = self.changes.borrow();
        changes.account(changes.find_account(address).position()?)
    }

    /// Returns the slot's current value if the block has written it.
    #[inline]
    pub(crate) fn written_slot(&self, address: &Address, slot: &U256) -> Option<U256> {
        let mut changes = self.changes.borrow_mut();
        let position = changes.find_account(address).position()?;
        let probe = changes.find_slot(position, slot);
        changes.slot(position, probe)
    }

    /// Applies the writes of a transaction that ran on this state.
    pub(crate) fn apply(&self, writes: &TxWriteSet) -> Result<(), DatabaseError> {
        self.write(writes);
        let mut changes = self.changes.borrow_mut();
        for BalanceDelta { address, wei } in &writes.balance_deltas {
            let position = changes.find_or_add_account(address);
            if position == FEE_RECIPIENT_POSITION {
                changes.pending_tips = changes.pending_tips.wrapping_add(*wei);
            } else {
                self.credit(&mut changes, position, *address, *wei)?;
            }
        }
        Ok(())
    }
}

fn read_parent_slot(
    reader: &dyn StateReader,
    address: Address,
    slot: U256,
) -> Result<U256, DatabaseError> {
    let exists = reader.account(address)?.is_some();
    Ok(if exists { reader.storage(address, slot)? } else { U256::ZERO })
}

impl PendingBlockState for CommittedBlockState<'_> {
    fn account(&self, address: Address) -> Result<(Option<Account>, bool), DatabaseError> {
        self.current_account(&mut self.changes.borrow_mut(), address)
    }

    fn slot(&self, address: Address, slot: U256) -> Result<(U256, bool), DatabaseError> {
        match self.written_slot(&address, &slot) {
            Some(value) => Ok((value, false)),
            None => Ok((self.parent_slot(address, slot)?, true)),
        }
    }

    fn has_storage(&self, address: Address) -> Result<bool, DatabaseError> {
        self.currently_has_storage(&self.changes.borrow(), address)
    }

    fn code(&self, code_hash: B256) -> Result<Bytecode, DatabaseError> {
        if let Some(code) = self.changes.borrow().codes.get(&code_hash) {
            return Ok(code.clone());
        }
        load_bytecode(self.code_cache.as_ref(), self.reader, code_hash)
    }

    fn block_hash(&self, number: u64) -> Result<B256, DatabaseError> {
        self.parent.block_hash(self.reader, number)
    }

    /// Writes accounts, slots and code, but no balance deltas. [`CommittedBlockState::apply`] also
    /// applies those.
    fn write(&self, writes: &TxWriteSet) {
        let mut changes = self.changes.borrow_mut();
        changes.start_transaction();
        changes.codes.extend(writes.codes.iter().cloned());
        for AccountDiff { address, change, storage_wiped, storage } in &writes.accounts {
            let position = changes.find_or_add_account(address);
            changes.write_account(position, *change, *storage_wiped);
            for change in storage {
                let probe = changes.find_slot(position, &change.slot);
                changes.write_slot(position, probe, *change);
            }
        }
    }
}

#[cfg(test)]
mod tests;
