//! Read-set validation of optimistic executions. Reads are validated and writes applied in a single
//! pass over the records, because nearly every outcome is valid.
//!
//! Only reads are checked, and of those only the ones that the block may have changed. Values from
//! the parent state, the writes and the result are taken as the worker reports them.

use super::{
    CommittedBlockState, FEE_RECIPIENT_POSITION, block_changes::BlockStateChanges,
    list_hash_index::HashIndexProbe,
};
use crate::{
    evm::database::DatabaseError,
    rwset::{
        StateRead,
        packed::{PackedAccountRecord, PackedReadWriteSet, PackedSlotRecord, ReadWriteSetCursor},
    },
};
use alloy_primitives::{Address, U256};
use blockraft_primitives::{Account, SlotChange};

impl CommittedBlockState<'_> {
    /// Validates an optimistically executed transaction and commits it if each of its reads would
    /// return the same value now. Returns whether it was committed. A stale transaction leaves the
    /// state unchanged.
    ///
    /// A value that was read from the parent state is valid as long as the block has not written
    /// the location: the members agree on the parent by its hash, and a worker of this node reads
    /// the same state. All others are compared.
    ///
    /// Few of the locations that a transaction reads were written by the block, so the comparisons
    /// are in separate functions, off the hot path.
    #[inline]
    pub(crate) fn validate_and_commit(
        &self,
        rwset: &PackedReadWriteSet,
    ) -> Result<bool, DatabaseError> {
        let changes = &mut *self.changes.borrow_mut();
        changes.start_transaction();
        let committed = self.commit_records(changes, rwset.records());
        if let Ok(true) = committed {
            changes.pending_tips += U256::from(rwset.tip());
        } else {
            changes.roll_back_transaction();
        }
        committed
    }

    #[inline]
    fn commit_records(
        &self,
        changes: &mut BlockStateChanges,
        mut records: ReadWriteSetCursor<'_>,
    ) -> Result<bool, DatabaseError> {
        while let Some(account) = records.next_account() {
            let probe = changes.find_account(account.address());
            let is_valid = match probe.position() {
                Some(position) => {
                    self.commit_known_account(changes, position, &account, &mut records)?
                }
                None => self.commit_new_account(changes, probe, &account, &mut records)?,
            };
            if !is_valid {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Validates and commits a transaction's accesses to an account that the block has not changed
    /// yet.
    #[inline]
    fn commit_new_account(
        &self,
        changes: &mut BlockStateChanges,
        probe: HashIndexProbe,
        account: &PackedAccountRecord<'_>,
        records: &mut ReadWriteSetCursor<'_>,
    ) -> Result<bool, DatabaseError> {
        if !self.is_account_valid(changes, account, true)? {
            return Ok(false);
        }
        let mut position = None;
        if account.is_account_or_storage_changed() {
            let added = changes.add_account(account.address(), probe);
            self.apply_account(changes, added, account, true)?;
            position = Some(added);
        }

        let written = account.is_storage_wiped().then_some(U256::ZERO);
        while let Some(slot) = records.next_slot() {
            if !self.is_slot_valid(account.address(), &slot, written)? {
                return Ok(false);
            }
            if let Some(position) = position
                && let Some(value) = slot.new_value()
            {
                changes.accounts[position].storage.push(SlotChange { slot: slot.slot(), value });
            }
        }
        Ok(true)
    }

    /// Validates and commits a transaction's accesses to an account that is already among the
    /// block's changes.
    #[inline]
    fn commit_known_account(
        &self,
        changes: &mut BlockStateChanges,
        position: usize,
        account: &PackedAccountRecord<'_>,
        records: &mut ReadWriteSetCursor<'_>,
    ) -> Result<bool, DatabaseError> {
        if position == FEE_RECIPIENT_POSITION {
            self.settle_tips(changes)?;
        }
        let is_from_parent = !changes.is_written(position);
        if !self.is_account_valid(changes, account, is_from_parent)? {
            return Ok(false);
        }
        if account.is_account_or_storage_changed() {
            changes.save_account_for_undo(position, account);
            self.apply_account(changes, position, account, is_from_parent)?;
        }
        while let Some(slot) = records.next_slot() {
            let probe = changes.find_slot(position, &slot.slot());
            let written = changes.slot(position, probe);
            if !self.is_slot_valid(account.address(), &slot, written)? {
                return Ok(false);
            }
            if let Some(value) = slot.new_value() {
                let change = SlotChange { slot: slot.slot(), value };
                changes.write_slot(position, probe, change);
            }
        }
        Ok(true)
    }

    /// Applies a transaction's write to an account of the committed state. A balance delta needs
    /// the present account, which is read from the parent state if neither the changes nor the
    /// record have it. A sender's balance changes by the same amount as on its worker.
    #[inline]
    fn apply_account(
        &self,
        changes: &mut BlockStateChanges,
        position: usize,
        account: &PackedAccountRecord<'_>,
        is_from_parent: bool,
    ) -> Result<(), DatabaseError> {
        if is_from_parent && account.has_only_balance_delta() && !account.has_parent_account() {
            changes.load_parent_account(position, self.parent_account(*account.address())?);
        }
        if account.is_sender() && !(is_from_parent && account.is_parent_read()) {
            return self.apply_sender(changes, position, account);
        }
        changes.apply(position, account);
        Ok(())
    }

    /// Applies a transaction's write to its sender, whose actual balance may differ from the one
    /// that speculative execution saw.
    fn apply_sender(
        &self,
        changes: &mut BlockStateChanges,
        position: usize,
        sender: &PackedAccountRecord<'_>,
    ) -> Result<(), DatabaseError> {
        let (actual, _) = self.current_account(changes, *sender.address())?;
        let [actual, assumed] =
            [actual, sender.assumed_sender()].map(|account| account.unwrap_or_default().balance);
        changes.apply(position, sender);
        changes.credit(position, None, actual.wrapping_sub(assumed));
        Ok(())
    }

    /// Returns whether the transaction's read of the account is still valid. `is_from_parent` means
    /// that the block has not written the account.
    #[inline]
    fn is_account_valid(
        &self,
        changes: &mut BlockStateChanges,
        account: &PackedAccountRecord<'_>,
        is_from_parent: bool,
    ) -> Result<bool, DatabaseError> {
        if is_from_parent && account.is_parent_read() {
            if account.requires_serial_execution() {
                self.requires_serial_execution.set(true);
            }
            return Ok(true);
        }
        Ok(!account.is_read() || self.account_matches_read(changes, account)?)
    }

    #[cold]
    fn account_matches_read(
        &self,
        changes: &mut BlockStateChanges,
        touched: &PackedAccountRecord<'_>,
    ) -> Result<bool, DatabaseError> {
        let Some(read) = touched.read() else { return Ok(true) };
        let mut account =
            || self.current_account(changes, read.address()).map(|(account, _)| account);
        Ok(match read {
            StateRead::Account(_, read_value) => account()? == read_value,
            StateRead::Sender(_, seen, upfront_cost) => {
                account()?.is_some_and(|account: Account| {
                    account.nonce == seen.nonce
                        && account.code_hash == seen.code_hash
                        && account.balance >= upfront_cost
                })
            }
            StateRead::CodeAndMinBalance(_, code_hash, balance_min) => {
                account()?.is_some_and(|account: Account| {
                    account.code_hash == code_hash
                        && account.balance >= balance_min
                        && !account.is_empty()
                })
            }
            StateRead::Codeless(_, read_value) => {
                let existed = read_value.is_some_and(|read_value| !read_value.is_empty());
                let present = account()?.filter(|account| !account.is_empty());
                present.map_or(!existed, |present| !present.has_code())
            }
            StateRead::HasStorage(address, read_value) => {
                self.currently_has_storage(changes, address)? == read_value
            }
            StateRead::Slot(..) => unreachable!("slots have records of their own"),
        })
    }

    /// Returns whether the transaction's read of the slot is still valid. `written` is its value if
    /// the block has written it.
    #[inline]
    fn is_slot_valid(
        &self,
        address: &Address,
        slot: &PackedSlotRecord<'_>,
        written: Option<U256>,
    ) -> Result<bool, DatabaseError> {
        if written.is_none() && !slot.is_intra_block_read() {
            return Ok(true);
        }
        self.slot_matches_read(address, slot, written)
    }

    #[cold]
    fn slot_matches_read(
        &self,
        address: &Address,
        touched: &PackedSlotRecord<'_>,
        written: Option<U256>,
    ) -> Result<bool, DatabaseError> {
        let value = match written {
            Some(value) => value,
            None => self.parent_slot(*address, touched.slot())?,
        };
        Ok(value == touched.old_value())
    }
}
