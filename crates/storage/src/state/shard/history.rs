//! State history: reading the values of earlier blocks, unwinding, and pruning.

use super::flat_tables::{FlatTableWriter, FlatTables};
use crate::{
    StorageError,
    mdbx::{
        codec::{
            decode_account, decode_previous_account, decode_previous_slot, decode_slot,
            encode_account, encode_slot, slot_key,
        },
        env::{MdbxReadTx, MdbxWriteTx},
    },
    state::{
        history_index::{HistoryIndex, descend_history_index, first_change_after},
        reverse_diff::{
            HashedStateKey, ReverseDiffChunkReader, ReverseDiffCursor, ReverseDiffRecord,
            block_number_of_key,
        },
    },
    tables::{REMOVED_KEYS, REVERSE_DIFFS},
};
use alloy_primitives::{B256, U256};
use blockraft_primitives::Account;

/// Reads accounts and slots as of earlier blocks, within one MDBX read transaction.
pub(super) struct StateHistoryReader<'tx> {
    diffs: ReverseDiffCursor<'tx>,
    block_number: u64,
}

impl<'tx> StateHistoryReader<'tx> {
    /// Creates a reader of the state after block `number`.
    pub(super) fn new(tx: &'tx MdbxReadTx<'_>, block_number: u64) -> Result<Self, StorageError> {
        Ok(Self { diffs: ReverseDiffCursor::new(tx)?, block_number })
    }

    /// Returns an account as it was after the reader's block. `current` and `history_index` come
    /// from the account's flat record.
    pub(super) fn account(
        &mut self,
        hashed: &B256,
        current: Option<Account>,
        history_index: &[u8],
    ) -> Result<Option<Account>, StorageError> {
        let change = self.next_change(&(*hashed, None), history_index)?;
        change.map_or(Ok(current), |(_, value)| decode_previous_account(value))
    }

    /// Returns the earlier value of a slot, like [`Self::account`] for an account.
    pub(super) fn slot(
        &mut self,
        account: &B256,
        slot: &B256,
        current: U256,
        history_index: &[u8],
    ) -> Result<U256, StorageError> {
        Ok(self.slot_until_change(account, slot, current, history_index)?.0)
    }

    /// Like [`Self::slot`], and also returns the block of the slot's next change.
    pub(super) fn slot_until_change(
        &mut self,
        account: &B256,
        slot: &B256,
        current: U256,
        history_index: &[u8],
    ) -> Result<(U256, Option<u64>), StorageError> {
        match self.next_change(&(*account, Some(*slot)), history_index)? {
            Some((block, value)) => Ok((decode_previous_slot(value)?, Some(block))),
            None => Ok((current, None)),
        }
    }

    /// Returns the block of a key's first change after the reader's block, and the key's value
    /// before that change.
    pub(super) fn next_change(
        &mut self,
        key: &HashedStateKey,
        history_index: &[u8],
    ) -> Result<Option<(u64, &'tx [u8])>, StorageError> {
        let Some(mut pointer) = first_change_after(history_index, self.block_number)? else {
            return Ok(None);
        };
        loop {
            let previous = self.diffs.find(pointer.block, key)?;
            if pointer.levels_below == 0 {
                return Ok(Some((pointer.block, previous.value)));
            }
            pointer = descend_history_index(pointer, previous.spilled_lists, self.block_number)?;
        }
    }

    /// Moves the reader to the state after block `number`.
    pub(super) fn set_block(&mut self, number: u64) {
        self.block_number = number;
    }
}

/// Unwinds the blocks above `to`, which must not be below `oldest`.
pub(super) fn unwind_state(
    tx: &MdbxWriteTx<'_>,
    tables: &mut FlatTables<'_>,
    head: u64,
    to: u64,
    oldest: u64,
) -> Result<(), StorageError> {
    let mut diffs = tx.cursor(REVERSE_DIFFS)?;
    for number in (to + 1..=head).rev() {
        while let Some((key, chunk)) = diffs.seek(&number.to_be_bytes())? {
            if block_number_of_key(&key)? != number {
                break;
            }
            let mut records = ReverseDiffChunkReader::new_verified(number, &chunk)?;
            while let Some(previous) = records.next()? {
                match previous.key {
                    (_, None) => unwind_account(&mut tables.accounts, number, &previous, oldest)?,
                    (_, Some(_)) => unwind_slot(&mut tables.storage, number, &previous, oldest)?,
                }
            }
            diffs.delete(&key)?;
        }
    }
    let mut removals = tx.cursor(REMOVED_KEYS)?;
    while removals.seek(&(to + 1).to_be_bytes())?.is_some() {
        removals.delete_current()?;
    }
    Ok(())
}

fn unwind_account(
    table: &mut FlatTableWriter<'_>,
    number: u64,
    previous: &ReverseDiffRecord<'_>,
    oldest: u64,
) -> Result<(), StorageError> {
    let (hashed, _) = previous.key;
    let stored =
        table.get(hashed.as_slice())?.ok_or_else(|| missing_history_error(number, &hashed))?;
    let flat = decode_account(&stored)?;
    let history_index = history_index_before(flat.history_index, number, previous, oldest)?;
    let account = decode_previous_account(previous.value)?;
    if account.is_none() && history_index.last_change().is_none() {
        return table.replace(hashed.as_slice(), None);
    }
    let mut value = Vec::new();
    encode_account(&flat.preimage, account.as_ref(), &mut value);
    history_index.encode_into(&mut value);
    table.replace(hashed.as_slice(), Some(&value))
}

fn unwind_slot(
    table: &mut FlatTableWriter<'_>,
    number: u64,
    previous: &ReverseDiffRecord<'_>,
    oldest: u64,
) -> Result<(), StorageError> {
    let (account, slot) = previous.key;
    let key = slot_key(&account, &slot.unwrap_or_default());
    let stored = table.get(&key)?.ok_or_else(|| missing_history_error(number, &account))?;
    let flat = decode_slot(&stored)?;
    let history_index = history_index_before(flat.history_index, number, previous, oldest)?;
    let previous_value = decode_previous_slot(previous.value)?;
    if previous_value.is_zero() && history_index.last_change().is_none() {
        return table.replace(&key, None);
    }
    let mut value = Vec::new();
    encode_slot(flat.preimage, previous_value, &mut value);
    history_index.encode_into(&mut value);
    table.replace(&key, Some(&value))
}

fn history_index_before(
    bytes: &[u8],
    number: u64,
    previous: &ReverseDiffRecord<'_>,
    oldest: u64,
) -> Result<HistoryIndex, StorageError> {
    let mut history_index = HistoryIndex::default();
    history_index.decode_from(bytes)?;
    history_index.pop(number, previous.spilled_lists)?;
    history_index.trim(oldest);
    Ok(history_index)
}

pub(super) fn missing_history_error(number: u64, hashed: &B256) -> StorageError {
    let place = format!("the state history of block {number}");
    StorageError::corrupt(
        place,
        format!("it refers to key {hashed}, which is missing from the state"),
    )
}

/// Prunes the history of the blocks up to `to`, and the tombstones that only this history needed.
pub(super) fn prune_history(
    tx: &MdbxWriteTx<'_>,
    tables: &mut FlatTables<'_>,
    to: u64,
) -> Result<(), StorageError> {
    let mut diffs = tx.cursor(REVERSE_DIFFS)?;
    while let Some((key, _)) = diffs.first()? {
        if block_number_of_key(&key)? > to {
            break;
        }
        diffs.delete_current()?;
    }
    let mut removals = tx.cursor(REMOVED_KEYS)?;
    while let Some((key, _)) = removals.first()? {
        let number = block_number_of_key(&key)?;
        if number > to {
            break;
        }
        let key = &key[8..];
        if key.len() == 32 {
            drop_tombstone(&mut tables.accounts, key, number, |bytes| {
                decode_account(bytes).map(|flat| (flat.value.is_none(), flat.history_index))
            })?;
        } else {
            drop_tombstone(&mut tables.storage, key, number, |bytes| {
                decode_slot(bytes).map(|flat| (flat.value.is_zero(), flat.history_index))
            })?;
        }
        removals.delete_current()?;
    }
    Ok(())
}

/// Deletes an account or slot record if it is a tombstone and has not changed after block `number`.
fn drop_tombstone(
    table: &mut FlatTableWriter<'_>,
    key: &[u8],
    number: u64,
    decode: impl Fn(&[u8]) -> Result<(bool, &[u8]), StorageError>,
) -> Result<(), StorageError> {
    let Some(bytes) = table.get(key)? else { return Ok(()) };
    let (is_tombstone, history_index) = decode(&bytes)?;
    // A tombstone with a later change is still needed by the remaining history.
    if is_tombstone && first_change_after(history_index, number)?.is_none() {
        table.replace(key, None)?;
    }
    Ok(())
}

/// Visits the keys that the blocks after `number` changed, newest block first, until `visit`
/// returns `false`.
pub(super) fn visit_keys_changed_after(
    tx: &MdbxReadTx<'_>,
    number: u64,
    visit: &mut dyn FnMut(u64, HashedStateKey) -> Result<bool, StorageError>,
) -> Result<(), StorageError> {
    let mut diffs = tx.cursor(REVERSE_DIFFS)?;
    let mut next = diffs.last()?;
    while let Some((key, chunk)) = next {
        let block = block_number_of_key(&key)?;
        if block <= number {
            break;
        }
        let mut records = ReverseDiffChunkReader::new_verified(block, &chunk)?;
        while let Some(previous) = records.next()? {
            if !visit(block, previous.key)? {
                return Ok(());
            }
        }
        next = diffs.previous()?;
    }
    Ok(())
}
