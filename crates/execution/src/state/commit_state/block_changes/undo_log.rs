//! The undo log, which rolls back a transaction's writes if one of its later reads proves stale.

use super::{BlockStateChanges, ChangedAccountMetadata};
use crate::rwset::packed::PackedAccountRecord;
use alloy_primitives::U256;
use blockraft_primitives::{AccountChange, SlotChange};

/// The values that the current transaction has overwritten.
#[derive(Debug, Default)]
pub(super) struct TxUndoLog {
    /// Lengths of [`BlockStateChanges::accounts`] and [`BlockStateChanges::rewritten_slots`] before
    /// the transaction.
    account_count: usize,
    rewritten_count: usize,
    entries: Vec<UndoLogEntry>,
}

/// An account or storage value that the current transaction has overwritten. The first field is the
/// account's position in the block's list of changes.
#[derive(Debug)]
enum UndoLogEntry {
    Account(usize, AccountChange),
    SlotCount(usize, usize),
    /// A storage slot's position in its account's list, and its old value.
    Slot(usize, usize, U256),
    /// An account's written slots before its storage was cleared, and whether it had been cleared
    /// already.
    Storage(usize, Vec<SlotChange>, bool),
}

impl TxUndoLog {
    #[inline]
    pub(super) fn record_slot(&mut self, position: usize, slot_position: usize, value: U256) {
        self.entries.push(UndoLogEntry::Slot(position, slot_position, value));
    }

    pub(super) fn record_storage(
        &mut self,
        position: usize,
        storage: Vec<SlotChange>,
        is_wiped: bool,
    ) {
        self.entries.push(UndoLogEntry::Storage(position, storage, is_wiped));
    }
}

impl BlockStateChanges {
    /// Starts the undo log of a new transaction.
    #[inline]
    pub(in crate::state::commit_state) fn start_transaction(&mut self) {
        self.undo_log.account_count = self.accounts.len();
        self.undo_log.rewritten_count = self.rewritten_slots.len();
        self.undo_log.entries.clear();
    }

    /// Saves an account in the undo log if the block had changed it before the current transaction.
    /// It must be called before the account is written.
    #[inline]
    pub(in crate::state::commit_state) fn save_account_for_undo(
        &mut self,
        position: usize,
        touched: &PackedAccountRecord<'_>,
    ) {
        let account = &self.accounts[position];
        if touched.is_account_changed() {
            self.undo_log.entries.push(UndoLogEntry::Account(position, account.change));
        }
        self.undo_log.entries.push(UndoLogEntry::SlotCount(position, account.storage.len()));
    }

    /// Rolls back all writes since [`Self::start_transaction`].
    #[cold]
    pub(in crate::state::commit_state) fn roll_back_transaction(&mut self) {
        let TxUndoLog { account_count, rewritten_count, entries } =
            std::mem::take(&mut self.undo_log);
        for overwritten in entries.into_iter().rev() {
            match overwritten {
                UndoLogEntry::Account(position, change) => self.accounts[position].change = change,
                UndoLogEntry::SlotCount(position, len) => {
                    self.accounts[position].storage.truncate(len);
                    let indexed = &mut self.metadata[position].indexed_slot_count;
                    *indexed = (*indexed).min(len as u32);
                }
                UndoLogEntry::Slot(position, slot_position, value) => {
                    self.accounts[position].storage[slot_position].value = value;
                }
                UndoLogEntry::Storage(position, storage, is_wiped) => {
                    let account = &mut self.accounts[position];
                    (account.storage, account.storage_wiped) = (storage, is_wiped);
                    self.metadata[position].indexed_slot_count = 0;
                }
            }
        }
        self.rewritten_slots.truncate(rewritten_count);
        // New accounts stay in the list, reset to `Unchanged`.
        for (account, metadata) in
            self.accounts.iter_mut().zip(&mut self.metadata).skip(account_count)
        {
            account.change = AccountChange::Unchanged;
            account.storage_wiped = false;
            account.storage.clear();
            *metadata = ChangedAccountMetadata::default();
        }
    }
}
