//! Writes the state changes of a range of blocks to a shard's tables.

use super::{
    GENESIS_BLOCK_NUMBER, HashedAccountChange, flat_tables::FlatTables, parse_hashed_key,
    read_ahead::WriteReadAhead, snapshot::ShardSnapshot,
};
use crate::{
    StorageError,
    mdbx::{
        codec::{
            decode_account, decode_slot, encode_account, encode_previous_account, encode_slot,
            encode_trimmed_u256, slot_key,
        },
        env::MdbxWriteTx,
    },
    state::{
        history_index::HistoryIndex,
        reverse_diff::{HashedStateKey, ReverseDiffBuilder, chunk_key},
    },
    tables::{REMOVED_KEYS, STORAGE},
};
use alloy_primitives::{B256, U256};
use blockraft_primitives::{AccountChange, AccountDiff};
use std::collections::BTreeMap;

/// The value that one block writes to a slot.
struct SlotVersion {
    hashed_slot: B256,
    block_number: u64,
    slot: U256,
    value: U256,
}

/// Writes state changes to a shard's tables. Keys must be written in order.
pub(super) struct StateShardWriter<'a, 'tx> {
    tables: &'a mut FlatTables<'tx>,
    reverse_diffs: ReverseDiffBuilder,
    /// The removed keys, each with the block that removed it.
    removals: Vec<(u64, HashedStateKey)>,
    /// The oldest block whose state must remain readable.
    oldest_block: u64,
    buffers: EncodingBuffers,
    read_ahead: WriteReadAhead<'a>,
}

/// Encoding buffers that are reused for each key.
#[derive(Default)]
struct EncodingBuffers {
    history_index: HistoryIndex,
    record: Vec<u8>,
    value: Vec<u8>,
}

impl<'a, 'tx> StateShardWriter<'a, 'tx> {
    /// Creates a writer for the blocks from `first` to `last`.
    pub(super) fn new(
        tables: &'a mut FlatTables<'tx>,
        first: u64,
        last: u64,
        oldest_block: u64,
        read_ahead: WriteReadAhead<'a>,
    ) -> Self {
        Self {
            tables,
            reverse_diffs: ReverseDiffBuilder::new(first, last),
            removals: Vec::new(),
            oldest_block,
            buffers: EncodingBuffers::default(),
            read_ahead,
        }
    }

    /// Writes the changes of a range of blocks to one account and its slots.
    pub(super) fn write(&mut self, group: &[HashedAccountChange<'_>]) -> Result<(), StorageError> {
        self.write_account(group)?;
        if group.iter().any(|change| wipes_storage(change.diff) || !change.diff.storage.is_empty())
        {
            self.write_storage(group)?;
        }
        Ok(())
    }

    /// Appends the accumulated reverse diffs and removals to their tables.
    pub(super) fn finish(mut self, tx: &MdbxWriteTx<'_>) -> Result<(), StorageError> {
        self.reverse_diffs.append_to_table(tx)?;
        self.removals.sort_unstable();
        let mut table = tx.cursor(REMOVED_KEYS)?;
        self.removals
            .iter()
            .try_for_each(|(number, key)| table.append(&chunk_key(*number, key), &[]))
    }

    fn write_account(&mut self, group: &[HashedAccountChange<'_>]) -> Result<(), StorageError> {
        let changes_account =
            |change: &&HashedAccountChange<'_>| change.diff.change != AccountChange::Unchanged;
        let mut group = group.iter().filter(changes_account).peekable();
        let Some(&&HashedAccountChange {
            hashed_address, diff: AccountDiff { address, .. }, ..
        }) = group.peek()
        else {
            return Ok(());
        };
        let EncodingBuffers { history_index, record, value } = &mut self.buffers;
        self.read_ahead.advance_to((hashed_address, None));
        let stored = self.tables.accounts.get(hashed_address.as_slice())?;
        let stored = stored.as_ref().map(|bytes| decode_account(bytes)).transpose()?;
        history_index.decode_from(stored.map_or(&[], |stored| stored.history_index))?;
        let mut current = stored.and_then(|stored| stored.value);
        let mut changed = false;
        for change in group {
            let next = match change.diff.change {
                AccountChange::Set(account) => Some(account),
                _ => None,
            };
            if next == current {
                continue;
            }
            if change.block_number > GENESIS_BLOCK_NUMBER {
                record.clear();
                history_index.push(change.block_number, record);
                encode_previous_account(current.as_ref(), record);
                self.reverse_diffs.push(change.block_number, (hashed_address, None), record);
                if next.is_none() {
                    self.removals.push((change.block_number, (hashed_address, None)));
                }
            }
            current = next;
            changed = true;
        }
        if !changed {
            return Ok(());
        }
        history_index.trim(self.oldest_block);
        value.clear();
        encode_account(address, current.as_ref(), value);
        history_index.encode_into(value);
        self.tables.accounts.replace(hashed_address.as_slice(), Some(value))
    }

    fn write_storage(&mut self, group: &[HashedAccountChange<'_>]) -> Result<(), StorageError> {
        let account = group[0].hashed_address;
        let mut versions = if group.iter().any(|change| wipes_storage(change.diff)) {
            slot_versions_with_wipes(self.tables.before, &account, group)?
        } else {
            group.iter().flat_map(slot_versions).collect()
        };
        versions.sort_unstable_by_key(|version| (version.hashed_slot, version.block_number));
        let EncodingBuffers { history_index, record, value } = &mut self.buffers;
        for versions in versions.chunk_by(|a, b| a.hashed_slot == b.hashed_slot) {
            let SlotVersion { hashed_slot, slot, .. } = versions[0];
            let key = slot_key(&account, &hashed_slot);
            self.read_ahead.advance_to((account, Some(hashed_slot)));
            let stored = self.tables.storage.get(&key)?;
            let stored = stored.as_ref().map(|bytes| decode_slot(bytes)).transpose()?;
            history_index.decode_from(stored.map_or(&[], |stored| stored.history_index))?;
            let mut current = stored.map_or(U256::ZERO, |stored| stored.value);
            let mut changed = false;
            for version in versions {
                if version.value == current {
                    continue;
                }
                if version.block_number > GENESIS_BLOCK_NUMBER {
                    record.clear();
                    history_index.push(version.block_number, record);
                    encode_trimmed_u256(current, record);
                    let key = (account, Some(hashed_slot));
                    self.reverse_diffs.push(version.block_number, key, record);
                    if version.value.is_zero() {
                        self.removals.push((version.block_number, key));
                    }
                }
                current = version.value;
                changed = true;
            }
            if changed {
                history_index.trim(self.oldest_block);
                value.clear();
                encode_slot(slot, current, value);
                history_index.encode_into(value);
                self.tables.storage.replace(&key, Some(value))?;
            }
        }
        Ok(())
    }
}

fn wipes_storage(diff: &AccountDiff) -> bool {
    diff.storage_wiped || diff.change == AccountChange::Deleted
}

fn slot_versions<'a>(
    change: &'a HashedAccountChange<'_>,
) -> impl Iterator<Item = SlotVersion> + 'a {
    let block_number = change.block_number;
    change.diff.storage.iter().zip(change.hashed_slots).map(move |(change, &hashed_slot)| {
        SlotVersion { hashed_slot, block_number, slot: change.slot, value: change.value }
    })
}

/// Returns the slot writes of an account's changes. A storage wipe becomes a write of zero to every
/// slot that may be non-zero at that block. A transaction writes each account once, so its slots
/// are still those of `before`.
fn slot_versions_with_wipes(
    before: &ShardSnapshot<'_>,
    account: &B256,
    group: &[HashedAccountChange<'_>],
) -> Result<Vec<SlotVersion>, StorageError> {
    let mut known_slots = BTreeMap::new();
    let mut flat = before.cursor(STORAGE, None)?;
    let mut next = flat.seek(account.as_slice())?;
    while let Some((key, value)) = next.filter(|(key, _)| key.starts_with(account.as_slice())) {
        let slot = decode_slot(&value)?;
        if !slot.value.is_zero() {
            known_slots.insert(parse_hashed_key(&key[32..], "storage")?, slot.preimage);
        }
        next = flat.next()?;
    }
    let mut versions = Vec::new();
    for change in group {
        let block_versions: Vec<SlotVersion> = slot_versions(change).collect();
        if wipes_storage(change.diff) {
            let written: BTreeMap<B256, ()> =
                block_versions.iter().map(|v| (v.hashed_slot, ())).collect();
            let zeros =
                known_slots.iter().filter(|(hashed_slot, _)| !written.contains_key(*hashed_slot));
            versions.extend(zeros.map(|(&hashed_slot, &slot)| SlotVersion {
                hashed_slot,
                block_number: change.block_number,
                slot,
                value: U256::ZERO,
            }));
        }
        known_slots
            .extend(block_versions.iter().map(|version| (version.hashed_slot, version.slot)));
        versions.extend(block_versions);
    }
    Ok(versions)
}
