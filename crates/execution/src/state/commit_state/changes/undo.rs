//! The undo log, which rolls back a transaction's writes if one of its later reads proves stale.

use super::{Changes, Note};
use crate::rwset::packed::TouchedAccount;
use alloy_primitives::U256;
use blockraft_primitives::{AccountChange, SlotChange};

/// The values that the current transaction has overwritten.
#[derive(Debug, Default)]
pub(super) struct Undo {
    /// Lengths of [`Changes::accounts`] and [`Changes::rewritten_slots`] before the transaction.
    account_count: usize,
    rewritten_count: usize,
    log: Vec<OldValue>,
}

/// An overwritten value. The first field is the position of its account.
#[derive(Debug)]
enum OldValue {
    Account(usize, AccountChange),
    SlotCount(usize, usize),
    /// A storage slot's position in its account's list, and its old value.
    Slot(usize, usize, U256),
    /// An account's written slots before its storage was cleared, and whether it had been cleared
    /// already.
    Storage(usize, Vec<SlotChange>, bool),
}

impl Undo {
    #[inline]
    pub(super) fn slot(&mut self, position: usize, slot_position: usize, value: U256) {
        self.log.push(OldValue::Slot(position, slot_position, value));
    }

    pub(super) fn storage(&mut self, position: usize, storage: Vec<SlotChange>, is_wiped: bool) {
        self.log.push(OldValue::Storage(position, storage, is_wiped));
    }
}

impl Changes {
    /// Starts the undo log of a new transaction.
    #[inline]
    pub(in crate::state::commit_state) fn begin(&mut self) {
        self.undo.account_count = self.accounts.len();
        self.undo.rewritten_count = self.rewritten_slots.len();
        self.undo.log.clear();
    }

    /// Saves an account in the undo log if it was in the list before the transaction. It must be
    /// called before the account is written.
    #[inline]
    pub(in crate::state::commit_state) fn log(
        &mut self,
        position: usize,
        touched: &TouchedAccount<'_>,
    ) {
        let account = &self.accounts[position];
        if touched.is_account_changed() {
            self.undo.log.push(OldValue::Account(position, account.change));
        }
        self.undo.log.push(OldValue::SlotCount(position, account.storage.len()));
    }

    /// Rolls back all writes since [`Self::begin`].
    #[cold]
    pub(in crate::state::commit_state) fn undo(&mut self) {
        let Undo { account_count, rewritten_count, log } = std::mem::take(&mut self.undo);
        for overwritten in log.into_iter().rev() {
            match overwritten {
                OldValue::Account(position, change) => self.accounts[position].change = change,
                OldValue::SlotCount(position, len) => {
                    self.accounts[position].storage.truncate(len);
                    let indexed = &mut self.notes[position].indexed;
                    *indexed = (*indexed).min(len as u32);
                }
                OldValue::Slot(position, slot_position, value) => {
                    self.accounts[position].storage[slot_position].value = value;
                }
                OldValue::Storage(position, storage, is_wiped) => {
                    let account = &mut self.accounts[position];
                    (account.storage, account.storage_wiped) = (storage, is_wiped);
                    self.notes[position].indexed = 0;
                }
            }
        }
        self.rewritten_slots.truncate(rewritten_count);
        // New accounts stay in the list, reset to `Unchanged`.
        for (account, metadata) in self.accounts.iter_mut().zip(&mut self.notes).skip(account_count)
        {
            account.change = AccountChange::Unchanged;
            account.storage_wiped = false;
            account.storage.clear();
            *metadata = Note::default();
        }
    }
}
