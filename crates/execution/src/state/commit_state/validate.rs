//! Read-set validation of optimistic executions. Reads are validated and writes applied in a single
//! pass over the records, because nearly every outcome is valid.

use super::{CommitState, FEE_RECIPIENT, changes::Changes, index::Probe};
use crate::{
    evm::database::DatabaseError,
    rwset::{
        Read,
        packed::{ReadWriteSet, Records, TouchedAccount, TouchedSlot},
    },
};
use alloy_primitives::{Address, U256};
use blockraft_primitives::{Account, SlotChange};

impl CommitState<'_> {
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
    pub(crate) fn commit(&self, rwset: &ReadWriteSet) -> Result<bool, DatabaseError> {
        let changes = &mut *self.changes.borrow_mut();
        changes.begin();
        let committed = self.commit_records(changes, rwset.records());
        if let Ok(true) = committed {
            changes.tips += U256::from(rwset.tip());
        } else {
            changes.undo();
        }
        committed
    }

    #[inline]
    fn commit_records(
        &self,
        changes: &mut Changes,
        mut records: Records<'_>,
    ) -> Result<bool, DatabaseError> {
        while let Some(account) = records.account() {
            let probe = changes.find(account.address());
            let is_valid = match probe.position() {
                Some(position) => self.commit_known(changes, position, &account, &mut records)?,
                None => self.commit_new(changes, probe, &account, &mut records)?,
            };
            if !is_valid {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Commits the records of an account that is not in the list of changes.
    #[inline]
    fn commit_new(
        &self,
        changes: &mut Changes,
        probe: Probe,
        account: &TouchedAccount<'_>,
        records: &mut Records<'_>,
    ) -> Result<bool, DatabaseError> {
        if !self.is_account_valid(changes, account, true)? {
            return Ok(false);
        }
        let mut position = None;
        if account.is_changed() {
            let added = changes.add(account.address(), probe);
            self.apply_account(changes, added, account, true)?;
            position = Some(added);
        }
        let written = account.is_wiped().then_some(U256::ZERO);
        while let Some(slot) = records.slot() {
            if !self.is_slot_valid(account.address(), &slot, written)? {
                return Ok(false);
            }
            if let Some(position) = position
                && let Some(value) = slot.now()
            {
                changes.accounts[position].storage.push(SlotChange { slot: slot.slot(), value });
            }
        }
        Ok(true)
    }

    /// Commits the records of an account that is in the list of changes.
    #[inline]
    fn commit_known(
        &self,
        changes: &mut Changes,
        position: usize,
        account: &TouchedAccount<'_>,
        records: &mut Records<'_>,
    ) -> Result<bool, DatabaseError> {
        if position == FEE_RECIPIENT {
            self.settle_tips(changes)?;
        }
        let is_from_parent = !changes.is_written(position);
        if !self.is_account_valid(changes, account, is_from_parent)? {
            return Ok(false);
        }
        if account.is_changed() {
            changes.log(position, account);
            self.apply_account(changes, position, account, is_from_parent)?;
        }
        while let Some(slot) = records.slot() {
            let probe = changes.find_slot(position, &slot.slot());
            let written = changes.slot(position, probe);
            if !self.is_slot_valid(account.address(), &slot, written)? {
                return Ok(false);
            }
            if let Some(value) = slot.now() {
                let change = SlotChange { slot: slot.slot(), value };
                changes.write_slot(position, probe, change);
            }
        }
        Ok(true)
    }

    /// Writes an account. A balance delta needs the present account, which is read from the parent
    /// state if neither the changes nor the record have it. A sender's balance changes by the same
    /// amount as on its worker.
    #[inline]
    fn apply_account(
        &self,
        changes: &mut Changes,
        position: usize,
        account: &TouchedAccount<'_>,
        is_from_parent: bool,
    ) -> Result<(), DatabaseError> {
        if is_from_parent && account.has_delta() && !account.has_parent_account() {
            changes.load(position, self.parent_account(*account.address())?);
        }
        if account.is_sender() && !(is_from_parent && account.is_parent_read()) {
            return self.apply_sender(changes, position, account);
        }
        changes.apply(position, account);
        Ok(())
    }

    /// Writes a sender whose actual balance may differ from the one that its worker saw.
    fn apply_sender(
        &self,
        changes: &mut Changes,
        position: usize,
        sender: &TouchedAccount<'_>,
    ) -> Result<(), DatabaseError> {
        let (actual, _) = self.account_now(changes, *sender.address())?;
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
        changes: &mut Changes,
        account: &TouchedAccount<'_>,
        is_from_parent: bool,
    ) -> Result<bool, DatabaseError> {
        if is_from_parent && account.is_parent_read() {
            if account.needs_serial() {
                self.needs_serial.set(true);
            }
            return Ok(true);
        }
        Ok(!account.is_read() || self.is_same_account(changes, account)?)
    }

    #[cold]
    fn is_same_account(
        &self,
        changes: &mut Changes,
        touched: &TouchedAccount<'_>,
    ) -> Result<bool, DatabaseError> {
        let Some(read) = touched.read() else { return Ok(true) };
        let mut account = || self.account_now(changes, read.address()).map(|(account, _)| account);
        Ok(match read {
            Read::Account(_, read_value) => account()? == read_value,
            Read::Sender(_, seen, upfront_cost) => account()?.is_some_and(|account: Account| {
                account.nonce == seen.nonce
                    && account.code_hash == seen.code_hash
                    && account.balance >= upfront_cost
            }),
            Read::Shape(_, code_hash, balance_min) => account()?.is_some_and(|account: Account| {
                account.code_hash == code_hash
                    && account.balance >= balance_min
                    && !account.is_empty()
            }),
            Read::Codeless(_, read_value) => {
                let existed = read_value.is_some_and(|read_value| !read_value.is_empty());
                let present = account()?.filter(|account| !account.is_empty());
                present.map_or(!existed, |present| !present.has_code())
            }
            Read::HasStorage(address, read_value) => {
                self.has_storage_now(changes, address)? == read_value
            }
            Read::Slot(..) => unreachable!("slots have records of their own"),
        })
    }

    /// Returns whether the transaction's read of the slot is still valid. `written` is its value if
    /// the block has written it.
    #[inline]
    fn is_slot_valid(
        &self,
        address: &Address,
        slot: &TouchedSlot<'_>,
        written: Option<U256>,
    ) -> Result<bool, DatabaseError> {
        if written.is_none() && !slot.is_block_read() {
            return Ok(true);
        }
        self.is_same_slot(address, slot, written)
    }

    #[cold]
    fn is_same_slot(
        &self,
        address: &Address,
        touched: &TouchedSlot<'_>,
        written: Option<U256>,
    ) -> Result<bool, DatabaseError> {
        let value = match written {
            Some(value) => value,
            None => self.parent_slot(*address, touched.slot())?,
        };
        Ok(value == touched.old_value())
    }
}
