//! The diffs of stored blocks, from a sorted join of their reverse diffs with the flat state.
//!
//! A reverse diff has only hashed keys and previous values. The flat state has the addresses and
//! slots, and leads to the values after the block. The keys of many blocks are sorted before they
//! are looked up, so that each page of the flat state is read once.

use super::{
    StateShard, history::StateHistoryReader, history::missing_history_error,
    snapshot::ShardSnapshot,
};
use crate::{
    PagePrefetcher, StorageError,
    mdbx::{
        codec::{
            decode_account, decode_previous_account, decode_previous_slot, decode_slot, slot_key,
        },
        env::TableRecord,
        prefetch::{self, PrefetchingCursor},
    },
    state::reverse_diff::{
        HashedStateKey, ReverseDiffChunkReader, ReverseDiffRecord, block_number_of_key,
    },
    tables::{ACCOUNTS, REVERSE_DIFFS, STORAGE},
};
use alloy_primitives::{Address, B256, U256};
use blockraft_primitives::{AccountChange, AccountDiff, SlotChange, StateDiff, StateReadError};
use std::{borrow::Cow, ops::RangeInclusive};

/// The maximum number of keys whose pages are prefetched in one batch.
const PREFETCHED_KEYS_MAX: usize = 16_384;
/// The minimum number of keys in a batch for which pages are prefetched.
const PREFETCHED_KEYS_MIN: usize = 256;

/// Selects whether a [`BlockStateDiff`] holds the values after or before its block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StateDiffDirection {
    /// The values after the block.
    Forward,
    /// The values before the block.
    Reverse,
}

/// The state changes of one block, without contract code.
#[derive(Debug, Default)]
pub(crate) struct BlockStateDiff {
    pub(crate) diff: StateDiff,
    /// The accounts whose code the block changed, each with its new code hash. Empty in a reverse
    /// diff.
    pub(crate) new_codes: Vec<(Address, B256)>,
}

/// An account or storage slot that a block changed.
#[derive(Clone, Copy, Debug)]
pub(super) struct ChangedStateKey {
    pub(super) block: u64,
    /// The hashed address and the hashed slot, which is zero for an account.
    bytes: [u8; 64],
    is_slot: bool,
    /// The indices of the account and the slot in the block's diff.
    diff_indices: (u32, u32),
}

impl ChangedStateKey {
    pub(super) fn new(block: u64, key: HashedStateKey) -> Self {
        let (account, slot) = key;
        let bytes = slot_key(&account, &slot.unwrap_or_default());
        Self { block, bytes, is_slot: slot.is_some(), diff_indices: (0, 0) }
    }

    pub(super) fn key(&self) -> HashedStateKey {
        let (account, slot) = self.bytes.split_at(32);
        (B256::from_slice(account), self.is_slot.then(|| B256::from_slice(slot)))
    }

    /// Returns the key of this account or slot in the flat state tables.
    pub(super) fn flat_key(&self) -> &[u8] {
        if self.is_slot { &self.bytes } else { &self.bytes[..32] }
    }
}

/// The result of looking up an account or slot in the flat state tables.
pub(super) type FlatStateLookupResult<'a> = Result<Option<Cow<'a, [u8]>>, StorageError>;

/// Looks up each changed account or slot in the flat state tables, and passes it to `visit`. The
/// order is that of the keys' prefixes, and then of `keys`.
pub(super) fn join_with_flat_state(
    snapshot: &ShardSnapshot<'_>,
    keys: &[ChangedStateKey],
    visit: &mut dyn FnMut(&ChangedStateKey, FlatStateLookupResult<'_>) -> Result<(), StorageError>,
) -> Result<(), StorageError> {
    // Prefixes and index in one integer sort several times faster than the keys. Only locality
    // depends on the order.
    let sort_key = |(key, index): (&ChangedStateKey, u32)| {
        let mut bytes = [0; 16];
        bytes[..6].copy_from_slice(&key.bytes[..6]);
        bytes[6..12].copy_from_slice(&key.bytes[32..38]);
        u128::from_be_bytes(bytes) | u128::from(index)
    };
    let mut order: Vec<u128> = keys.iter().zip(0..).map(sort_key).collect();
    order.sort_unstable();
    let mut accounts = snapshot.cursor(ACCOUNTS, None)?;
    let mut storage = snapshot.cursor(STORAGE, None)?;
    for order in order.chunks(PREFETCHED_KEYS_MAX) {
        let keys: Vec<ChangedStateKey> =
            order.iter().map(|entry| keys[*entry as u32 as usize]).collect();
        if keys.len() >= PREFETCHED_KEYS_MIN {
            for (table, is_slot) in [(ACCOUNTS, false), (STORAGE, true)] {
                let keys = keys.iter().filter(|key| key.is_slot == is_slot);
                let keys: Vec<&[u8]> = keys.map(ChangedStateKey::flat_key).collect();
                prefetch::prefetch_keys(&snapshot.tx, table, &keys, 0);
            }
        }
        for key in &keys {
            let table = if key.is_slot { &mut storage } else { &mut accounts };
            visit(key, table.get(key.flat_key()))?;
        }
    }
    Ok(())
}

/// Returns the state diffs of a prefix of `blocks`. The range must be persisted and not empty.
/// Reading stops after the block that brings the total to `key_count` keys.
pub(crate) fn read_block_diffs(
    shards: &[StateShard],
    blocks: RangeInclusive<u64>,
    key_count: usize,
    direction: StateDiffDirection,
    prefetcher: Option<&PagePrefetcher>,
) -> Result<Vec<BlockStateDiff>, StateReadError> {
    let first = *blocks.start();
    let snapshots = shards.iter().map(StateShard::snapshot).collect::<Result<Vec<_>, _>>()?;
    let mut readers = Vec::new();
    for snapshot in &snapshots {
        snapshot.needs_history(first - 1)?;
        let mut chunks = PrefetchingCursor::new(&snapshot.tx, REVERSE_DIFFS, prefetcher)?;
        let next = chunks.seek(&first.to_be_bytes())?;
        readers.push(ShardDiffReader { chunks, next, keys: Vec::new() });
    }
    let mut diffs = Vec::new();
    for block in blocks {
        let mut diff = StateDiff::default();
        readers.iter_mut().try_for_each(|reader| reader.read_block(block, &mut diff))?;
        diffs.push(BlockStateDiff { diff, new_codes: Vec::new() });
        if diffs.len() + readers.iter().map(|reader| reader.keys.len()).sum::<usize>() >= key_count
        {
            break;
        }
    }
    for (snapshot, ShardDiffReader { keys, .. }) in snapshots.iter().zip(readers) {
        let mut history = StateHistoryReader::new(&snapshot.tx, first)?;
        join_with_flat_state(snapshot, &keys, &mut |key, flat| {
            let flat = flat?.ok_or_else(|| missing_history_error(key.block, &key.key().0))?;
            history.set_block(key.block);
            let after = (direction == StateDiffDirection::Forward).then_some(&mut history);
            diffs[(key.block - first) as usize].fill_from_flat_record(key, &flat, after)
        })?;
    }
    for BlockStateDiff { diff, new_codes } in &mut diffs {
        new_codes.sort_unstable();
        diff.accounts.sort_unstable_by_key(|account| account.address);
        for account in &mut diff.accounts {
            account.storage.sort_unstable_by_key(|change| change.slot);
        }
    }
    Ok(diffs)
}

/// Reads the reverse diffs of one shard in the order of their blocks.
struct ShardDiffReader<'tx> {
    chunks: PrefetchingCursor<'tx>,
    next: Option<TableRecord<'tx>>,
    /// The keys that were read. An account is listed even if only its slots changed.
    keys: Vec<ChangedStateKey>,
}

impl ShardDiffReader<'_> {
    /// Adds the previous values of the next block to `diff`. Addresses and slots are left zero.
    fn read_block(&mut self, block: u64, diff: &mut StateDiff) -> Result<(), StorageError> {
        let mut last = None;
        while let Some((key, chunk)) = &self.next
            && block_number_of_key(key)? <= block
        {
            let mut records = ReverseDiffChunkReader::new_verified(block, chunk)?;
            while let Some(ReverseDiffRecord { key: (hashed, slot), value, .. }) = records.next()? {
                if last.replace(hashed) != Some(hashed) {
                    let diff_indices = (diff.accounts.len() as u32, 0);
                    self.keys.push(ChangedStateKey {
                        diff_indices,
                        ..ChangedStateKey::new(block, (hashed, None))
                    });
                    diff.accounts.push(AccountDiff {
                        address: Address::ZERO,
                        change: AccountChange::Unchanged,
                        storage_wiped: false,
                        storage: Vec::new(),
                    });
                }
                let index = diff.accounts.len() - 1;
                let account = &mut diff.accounts[index];
                if slot.is_some() {
                    let diff_indices = (index as u32, account.storage.len() as u32);
                    self.keys.push(ChangedStateKey {
                        diff_indices,
                        ..ChangedStateKey::new(block, (hashed, slot))
                    });
                    let value = decode_previous_slot(value)?;
                    account.storage.push(SlotChange { slot: U256::ZERO, value });
                } else {
                    let before = decode_previous_account(value)?;
                    account.change = before.map_or(AccountChange::Deleted, AccountChange::Set);
                }
            }
            self.next = self.chunks.next()?;
        }
        Ok(())
    }
}

impl BlockStateDiff {
    /// Sets the address or slot of a key from its flat record. With `after`, replaces its value
    /// with the one after the block.
    fn fill_from_flat_record(
        &mut self,
        key: &ChangedStateKey,
        flat: &[u8],
        after: Option<&mut StateHistoryReader<'_>>,
    ) -> Result<(), StorageError> {
        let account = &mut self.diff.accounts[key.diff_indices.0 as usize];
        let (hashed, slot) = key.key();
        if let Some(slot) = slot {
            let flat = decode_slot(flat)?;
            let change = &mut account.storage[key.diff_indices.1 as usize];
            change.slot = flat.preimage;
            if let Some(after) = after {
                change.value = after.slot(&hashed, &slot, flat.value, flat.history_index)?;
            }
            return Ok(());
        }
        let flat = decode_account(flat)?;
        account.address = flat.preimage;
        let (after, code_before) = match (after, account.change) {
            (None, _) | (_, AccountChange::Unchanged) => return Ok(()),
            (Some(after), AccountChange::Deleted) => (after, None),
            (Some(after), AccountChange::Set(before)) => (after, Some(before.code_hash)),
        };
        let updated = after.account(&hashed, flat.value, flat.history_index)?;
        account.change = updated.map_or(AccountChange::Deleted, AccountChange::Set);
        let deployed =
            updated.filter(|updated| updated.has_code() && Some(updated.code_hash) != code_before);
        self.new_codes.extend(deployed.map(|updated| (flat.preimage, updated.code_hash)));
        Ok(())
    }
}
