//! One state shard: a contiguous range of partitions, with its history, in one MDBX environment.
//!
//! **Invariant:** the marker always matches the data. Both are written in one MDBX transaction, and
//! every read checks the marker of the snapshot that it reads from.
//!
//! Some rows of a large flat table are only in its journal and in memory (`sweep.rs`). The flat
//! tables are therefore read through `snapshot.rs`, and changed through `flat_tables.rs`.

pub(crate) mod block_diffs;
mod buffers;
mod flat_tables;
mod history;
mod history_scan;
mod integrity_scan;
mod journal;
mod range_reads;
mod read_ahead;
mod snapshot;
mod sweep;
#[cfg(test)]
mod sweep_tests;
#[cfg(test)]
mod tests;
mod trie_table;
mod write;

use self::{
    buffers::BufferVersions,
    history::{StateHistoryReader, prune_history, unwind_state, visit_keys_changed_after},
    read_ahead::WriteReadAhead,
    write::StateShardWriter,
};
use crate::{
    StorageError, StoreOptions,
    mdbx::{
        codec::{decode_account, decode_slot, slot_key},
        env::{MdbxEnv, MdbxReadTx, MdbxWriteTx},
    },
    tables::{
        ACCOUNTS, ALL_SHARD_TABLES, CODES, FORMAT_VERSION, JOURNALLED_FORMAT_VERSION, SHARD_META,
        STORAGE,
    },
};
use alloy_primitives::{
    Address, B256, Bytes, U256, keccak256,
    map::{B256Set, U256Set},
};
use blockraft_primitives::{Account, AccountDiff, StateReadError};
pub use integrity_scan::StateRecordCounts;
use parking_lot::{Mutex, RwLock};
use range_reads::StorageSlotCursor;
use signet_libmdbx::SyncMode;
use std::{cell::Cell, path::Path};
pub use sweep::BufferUsage;
pub(crate) use sweep::SweepPlan;
pub(crate) use trie_table::TrieRecord;
pub use trie_table::{StaleTrieKeys, TrieTableWrite, TrieWriteKind};

const MARKER_KEY: &[u8] = b"marker";
/// The genesis block number. This block is never unwound, and the state before it is never read.
const GENESIS_BLOCK_NUMBER: u64 = 0;
const MARKER_BYTES: usize = 4 + 1 + 1 + 8 + 32 + 8;
/// Maximum number of damage reports that a history scan or a comparison of shards lists.
const DAMAGE_REPORT_COUNT_MAX: usize = 64;

/// An open state shard: the accounts, storage, code and history of a range of partitions.
#[derive(Debug)]
pub(crate) struct StateShard {
    env: MdbxEnv,
    /// The lock that is held during a write transaction, because the trie's table and the state are
    /// written by different threads.
    write_lock: Mutex<()>,
    buffers: RwLock<BufferVersions>,
    /// The limit on the memory of the buffered rows of all shards.
    row_buffer_bytes: usize,
    index: usize,
    shard_count: usize,
}

/// The block whose state a shard holds, and the start of the shard's history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StateShardCheckpoint {
    /// The number of the latest block whose changes the shard's account and storage tables contain.
    pub(crate) number: u64,
    /// The hash of the shard's latest block.
    pub(crate) hash: B256,
    /// The oldest block whose state can still be read from the history.
    pub(crate) oldest_block: u64,
}

/// The value of a storage slot, and blocks after each of which it has that value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SlotValueSpan {
    pub(crate) value: U256,
    pub(crate) first: u64,
    pub(crate) last: u64,
}

/// The change of one account by one block.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HashedAccountChange<'a> {
    /// keccak256 of the address.
    pub(crate) hashed_address: B256,
    /// The number of the block that made the change.
    pub(crate) block_number: u64,
    /// The changes to the account and its storage.
    pub(crate) diff: &'a AccountDiff,
    /// keccak256 of each slot in `diff`, in the same order.
    pub(crate) hashed_slots: &'a [B256],
}

/// Returns the index of the shard that holds a hashed key, if there are `count` shards.
pub(crate) fn shard_index_of(hashed: &B256, count: usize) -> usize {
    usize::from(hashed[0]) * count / 256
}

fn put_codes(tx: &MdbxWriteTx<'_>, codes: &[(B256, &Bytes)]) -> Result<(), StorageError> {
    for (hash, code) in codes {
        if tx.get(CODES, hash.as_slice())?.is_none() {
            tx.put(CODES, hash.as_slice(), code)?;
        }
    }
    Ok(())
}

impl StateShard {
    pub(crate) fn open(
        path: &Path,
        index: usize,
        shard_count: usize,
        options: StoreOptions,
    ) -> Result<Self, StorageError> {
        Self::open_beside(path, index, shard_count, options, BufferUsage::default())
    }

    /// Opens a shard whose buffers share their memory with those of `others`.
    pub(crate) fn open_beside(
        path: &Path,
        index: usize,
        shard_count: usize,
        options: StoreOptions,
        others: BufferUsage,
    ) -> Result<Self, StorageError> {
        let sync = if options.is_durable { SyncMode::SafeNoSync } else { SyncMode::UtterlyNoSync };
        let env = MdbxEnv::open(path, ALL_SHARD_TABLES, sync, options.map_bytes_max)?;
        let mut shard = Self {
            env,
            write_lock: Mutex::default(),
            buffers: RwLock::default(),
            row_buffer_bytes: options.row_buffer_bytes,
            index,
            shard_count,
        };
        // The buffers of a running node exceed their limit by the error in the estimate of a batch.
        let bytes_max = options.row_buffer_bytes + options.row_buffer_bytes / 4;
        shard.load_journal(bytes_max.saturating_sub(others.row_bytes))?;
        Ok(shard)
    }

    pub(crate) fn env(&self) -> &MdbxEnv {
        &self.env
    }

    /// Reads the shard's marker (its latest block and the start of its history), or returns `None`
    /// if the shard was never written.
    pub(crate) fn marker(&self) -> Result<Option<StateShardCheckpoint>, StorageError> {
        self.read_marker(&self.env.begin_read()?)
    }

    /// Writes the changes of the blocks after the shard's latest block, up to `target`, and skips
    /// those of earlier blocks. The changes are sorted by hashed address and block. Prunes the
    /// history up to the oldest block of `target`.
    pub(crate) fn write_changes(
        &self,
        changes: &[HashedAccountChange<'_>],
        codes: &[(B256, &Bytes)],
        target: StateShardCheckpoint,
    ) -> Result<(), StorageError> {
        self.write_changes_by_plan(changes, codes, target, SweepPlan::DRAIN)
    }

    /// Like [`Self::write_changes`], but may leave rows in the shard's buffers.
    pub(crate) fn write_changes_by_plan(
        &self,
        changes: &[HashedAccountChange<'_>],
        codes: &[(B256, &Bytes)],
        target: StateShardCheckpoint,
        plan: SweepPlan,
    ) -> Result<(), StorageError> {
        let _writer = self.write_lock.lock();
        let marker = self.marker()?;
        // A shard without a marker has no history: it starts at `target`.
        let first = marker.map_or(target.number, |marker| marker.number) + 1;
        self.update(plan, Some(target), |tx, tables| {
            let read_ahead = WriteReadAhead::new(self, changes);
            let mut writer = StateShardWriter::new(
                tables,
                first,
                target.number,
                target.oldest_block,
                read_ahead,
            );
            for group in changes.chunk_by(|a, b| a.hashed_address == b.hashed_address) {
                // Skip the changes that are already written. They come first, because a group is in
                // block order.
                let is_old = |change: &HashedAccountChange<'_>| {
                    marker.is_some_and(|marker| change.block_number <= marker.number)
                };
                let new = &group[group.partition_point(is_old)..];
                if !new.is_empty() {
                    writer.write(new)?;
                }
            }
            writer.finish(tx)?;
            put_codes(tx, codes)?;
            if marker.is_some_and(|marker| marker.oldest_block < target.oldest_block) {
                self.prune_trie(tx, target.oldest_block)?;
                prune_history(tx, tables, target.oldest_block)?;
            }
            Ok(())
        })
    }

    /// Writes a bounded range of the buffered rows to their tables.
    pub(crate) fn sweep_buffers(&self) -> Result<(), StorageError> {
        let _writer = self.write_lock.lock();
        self.update(SweepPlan::DRAIN, self.marker()?, |_, _| Ok(()))
    }

    /// Writes accounts of block 0, sorted by hashed address, to a shard that has not recorded any
    /// block yet.
    pub(crate) fn write_genesis_part(
        &self,
        accounts: &[HashedAccountChange<'_>],
        codes: &[(B256, &Bytes)],
    ) -> Result<(), StorageError> {
        self.update(SweepPlan::DRAIN, None, |tx, tables| {
            let mut writer = StateShardWriter::new(
                tables,
                GENESIS_BLOCK_NUMBER + 1,
                GENESIS_BLOCK_NUMBER,
                GENESIS_BLOCK_NUMBER,
                WriteReadAhead::new(self, accounts),
            );
            accounts.chunks(1).try_for_each(|account| writer.write(account))?;
            writer.finish(tx)?;
            put_codes(tx, codes)
        })
    }

    /// Unwinds the shard to block `number`, whose hash is `hash`.
    pub(crate) fn unwind(&self, number: u64, hash: B256) -> Result<(), StorageError> {
        let marker = self.snapshot()?.marker()?;
        if number < marker.oldest_block {
            let problem = format!(
                "it cannot be rolled back to block {number}, because its history begins at block {}",
                marker.oldest_block
            );
            return Err(StorageError::corrupt(format!("state shard {}", self.index), problem));
        }
        let _writer = self.write_lock.lock();
        let target = StateShardCheckpoint { number, hash, oldest_block: marker.oldest_block };
        self.update(SweepPlan::DRAIN, Some(target), |tx, tables| {
            self.unwind_trie(tx, number)?;
            unwind_state(tx, tables, marker.number, number, marker.oldest_block)
        })
    }

    /// Returns the account after block `number`, which must not be above the head.
    pub(crate) fn account_at(
        &self,
        hashed: &B256,
        number: u64,
    ) -> Result<Option<Account>, StateReadError> {
        let snapshot = self.snapshot()?;
        let is_historical = snapshot.needs_history(number)?;
        let Some(bytes) = snapshot.get(ACCOUNTS, hashed.as_slice())? else { return Ok(None) };
        let flat = decode_account(&bytes)?;
        if is_historical {
            return Ok(StateHistoryReader::new(&snapshot.tx, number)?.account(
                hashed,
                flat.value,
                flat.history_index,
            )?);
        }
        Ok(flat.value)
    }

    /// Returns the value of a storage slot after block `number`, which must not be above the head.
    pub(crate) fn slot_at(
        &self,
        address: &B256,
        slot: &B256,
        number: u64,
    ) -> Result<SlotValueSpan, StateReadError> {
        let snapshot = self.snapshot()?;
        let is_historical = snapshot.needs_history(number)?;
        let (value, next_change) = match snapshot.get(STORAGE, &slot_key(address, slot))? {
            Some(bytes) => {
                let flat = decode_slot(&bytes)?;
                if is_historical {
                    let mut history = StateHistoryReader::new(&snapshot.tx, number)?;
                    history.slot_until_change(address, slot, flat.value, flat.history_index)?
                } else {
                    (flat.value, None)
                }
            }
            None => (U256::ZERO, None),
        };
        let end = next_change.unwrap_or(snapshot.marker()?.number + 1);
        Ok(SlotValueSpan { value, first: number, last: number.max(end - 1) })
    }

    /// Returns whether the account has a non-zero slot outside `cleared` after block `number`,
    /// which must not be above the head.
    pub(crate) fn has_storage_at(
        &self,
        address: &B256,
        cleared: &U256Set,
        number: u64,
    ) -> Result<bool, StateReadError> {
        let snapshot = self.snapshot()?;
        let is_historical = snapshot.needs_history(number)?;
        let mut slots = StorageSlotCursor::new(
            &snapshot,
            address.as_slice(),
            is_historical.then_some(number),
            None,
        )?;
        let cleared: B256Set = cleared.iter().copied().map(hash_slot).collect();
        while let Some((hashed, _)) = slots.next_slot(address)? {
            if !cleared.contains(&hashed) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the contract code with this hash.
    pub(crate) fn code(&self, hash: &B256) -> Result<Option<Bytes>, StorageError> {
        let tx = self.env.begin_read()?;
        let code = tx.get(CODES, hash.as_slice())?;
        Ok(code.map(|code| Bytes::copy_from_slice(&code)))
    }

    /// Visits, in one snapshot, all slots that the flat table has for `enumerated_accounts`, and
    /// then the keys that the persisted blocks after `number` changed, newest block first. `visit`
    /// returns `false` to stop.
    pub(crate) fn visit_changes_after(
        &self,
        number: u64,
        enumerated_accounts: &[B256],
        visit: &mut dyn FnMut(StateChangeScanItem) -> bool,
    ) -> Result<(), StateReadError> {
        let snapshot = self.snapshot()?;
        snapshot.needs_history(number)?;
        let mut accounts = snapshot.cursor(ACCOUNTS, None)?;
        let mut storage = snapshot.cursor(STORAGE, None)?;
        for address in enumerated_accounts {
            let mut next = storage.seek(address.as_slice())?;
            while let Some((_, value)) = next.filter(|(key, _)| key.starts_with(address.as_slice()))
            {
                if !visit(StateChangeScanItem::ExistingSlot(
                    *address,
                    decode_slot(&value)?.preimage,
                )) {
                    return Ok(());
                }
                next = storage.next()?;
            }
        }
        let unknown = || {
            StorageError::corrupt(
                "reverse_diffs",
                "it refers to an unknown account or storage slot",
            )
        };
        let mut address_of = |hashed: &B256| {
            let bytes = accounts.get(hashed.as_slice())?.ok_or_else(unknown)?;
            decode_account(&bytes).map(|flat| flat.preimage)
        };
        let mut seen = B256Set::default();
        let mut account: Option<(B256, Address)> = None;
        visit_keys_changed_after(&snapshot.tx, number, &mut |block, (hashed, slot)| {
            let address = match account.filter(|(last, _)| *last == hashed) {
                Some((_, address)) => address,
                None => account.insert((hashed, address_of(&hashed)?)).1,
            };
            let Some(slot) = slot else {
                return Ok(!seen.insert(hashed)
                    || visit(StateChangeScanItem::Change(block, address, None)));
            };
            let key = slot_key(&hashed, &slot);
            let bytes = storage.get(&key)?.ok_or_else(unknown)?;
            Ok(visit(StateChangeScanItem::Change(
                block,
                address,
                Some(decode_slot(&bytes)?.preimage),
            )))
        })?;
        Ok(())
    }

    fn read_marker(
        &self,
        tx: &MdbxReadTx<'_>,
    ) -> Result<Option<StateShardCheckpoint>, StorageError> {
        let bytes = tx.get(SHARD_META, MARKER_KEY)?;
        bytes.map(|bytes| self.decode_marker(&bytes)).transpose()
    }

    /// Returns whether the shard has a valid marker, and that marker announces a journal.
    fn is_marked_as_journalled(&self) -> Result<bool, StorageError> {
        let tx = self.env.begin_read()?;
        let Some(bytes) = tx.get(SHARD_META, MARKER_KEY)? else { return Ok(false) };
        self.decode_marker(&bytes)?;
        Ok(bytes.starts_with(&JOURNALLED_FORMAT_VERSION.to_be_bytes()))
    }

    fn put_marker(
        &self,
        tx: &MdbxWriteTx<'_>,
        marker: StateShardCheckpoint,
        has_journal: bool,
    ) -> Result<(), StorageError> {
        let version = if has_journal { JOURNALLED_FORMAT_VERSION } else { FORMAT_VERSION };
        let mut bytes = Vec::with_capacity(MARKER_BYTES);
        bytes.extend_from_slice(&version.to_be_bytes());
        bytes.extend_from_slice(&[self.index as u8, self.shard_count as u8]);
        bytes.extend_from_slice(&marker.number.to_be_bytes());
        bytes.extend_from_slice(marker.hash.as_slice());
        bytes.extend_from_slice(&marker.oldest_block.to_be_bytes());
        tx.put(SHARD_META, MARKER_KEY, &bytes)
    }

    fn decode_marker(&self, bytes: &[u8]) -> Result<StateShardCheckpoint, StorageError> {
        let location = || format!("the block marker of state shard {}", self.index);
        if bytes.len() != MARKER_BYTES {
            return Err(StorageError::corrupt(location(), "it has the wrong length"));
        }
        let read_u64 = |offset: usize| {
            u64::from_be_bytes(
                bytes[offset..offset + 8].try_into().expect("the length was checked"),
            )
        };
        let version = u32::from_be_bytes(bytes[..4].try_into().expect("the length was checked"));
        if ![FORMAT_VERSION, JOURNALLED_FORMAT_VERSION].contains(&version) {
            return Err(StorageError::UnsupportedVersion {
                location: location(),
                got: version,
                expected: FORMAT_VERSION,
            });
        }
        if bytes[4..6] != [self.index as u8, self.shard_count as u8] {
            let problem = format!(
                "it belongs to shard {} of {}, expected {} of {}",
                bytes[4], bytes[5], self.index, self.shard_count
            );
            return Err(StorageError::corrupt(location(), problem));
        }
        Ok(StateShardCheckpoint {
            number: read_u64(6),
            hash: B256::from_slice(&bytes[14..46]),
            oldest_block: read_u64(46),
        })
    }
}

/// A storage slot or a changed key that [`StateShard::visit_changes_after`] passes to its visitor.
pub(crate) enum StateChangeScanItem {
    /// A stored slot of an account whose whole storage the scan lists.
    ExistingSlot(B256, U256),
    /// A block changed an account, or one of its slots.
    Change(u64, Address, Option<U256>),
}

/// Returns the keccak256 hash of a storage slot's number.
pub(crate) fn hash_slot(slot: U256) -> B256 {
    keccak256(slot.to_be_bytes::<32>())
}

/// Returns the keccak256 hash of an address.
pub(crate) fn hash_address(address: &Address) -> B256 {
    keccak256(address)
}

/// Returns the keccak256 hash of an address whose slots are read, usually several in a row.
pub(crate) fn hash_contract_address(address: &Address) -> B256 {
    thread_local! {
        static LAST: Cell<Option<(Address, B256)>> = const { Cell::new(None) };
    }
    let last = LAST.get().filter(|(last, _)| last == address);
    let hashed = last.map_or_else(|| hash_address(address), |(_, hashed)| hashed);
    LAST.set(Some((*address, hashed)));
    hashed
}

fn parse_hashed_key(key: &[u8], table: &str) -> Result<B256, StorageError> {
    B256::try_from(key).map_err(|_| StorageError::corrupt(table, "a key has the wrong length"))
}
