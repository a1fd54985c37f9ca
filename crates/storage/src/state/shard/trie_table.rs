//! A shard's part of the state trie's table: records under paths, and a marker for each partition.
//!
//! **Invariant:** a partition's records are those of the state at its marker's block, except above
//! its *stale rows*. The reverse diffs say which keys differ between that block and any other.
//! Before a prune or an unwind deletes a reverse diff that the records depend on, its keys become
//! stale rows, in the same transaction. The next flush deletes them.

use super::{StateShard, parse_hashed_key, shard_index_of};
use crate::{
    StorageError,
    mdbx::env::{MdbxWriteTx, TableCursor},
    state::reverse_diff::{HashedStateKey, ReverseDiffChunkReader, block_number_of_key},
    tables::{REVERSE_DIFFS, TRIE_NODES},
};
use alloy_primitives::B256;
use blockraft_primitives::StateReadError;
use signet_libmdbx::{Rw, TransactionKind};
use std::collections::BTreeSet;

/// The first key byte of a row that marks the stored trie nodes above a state key as outdated. The
/// keys of trie records consist of nibbles, so they are lower.
const STALE_ROW_PREFIX: u8 = 0xfe;
/// The first key byte of the row that records the block and checksum of a partition's stored trie
/// nodes.
const MARKER_PREFIX: u8 = 0xff;
/// A byte above every nibble, which bounds the paths that start with a prefix.
const PATH_END: u8 = 0x10;

/// Maximum number of changes that a search for state keys with outdated trie nodes reads per key
/// that it may keep. Hot keys recur in every block.
const CHANGES_PER_KEY_MAX: usize = 16;

/// A write that replaces the stored trie records below a path prefix.
#[derive(Clone, Debug)]
pub struct TrieTableWrite {
    /// The path prefix below which all records are replaced. Each byte holds one nibble, and the
    /// first two give the partition.
    pub prefix: Vec<u8>,
    /// The new records, sorted by path. `None` keeps the existing records that start with that
    /// path.
    pub records: Vec<(Vec<u8>, Option<Vec<u8>>)>,
    /// The effect on the partition's marker, which records the block and checksum of its stored
    /// trie nodes.
    pub kind: TrieWriteKind,
}

/// The effect of a [`TrieTableWrite`] on its partition's marker, which records the block of the
/// stored trie nodes. Blocks are given by number and hash, and must be on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TrieWriteKind {
    /// More writes of trie nodes follow; the partition's nodes count as incomplete until the last.
    Partial,
    /// The last write of a partition whose records were updated to the given block.
    Updated(u64, B256),
    /// The last write of a partition of which every record was replaced. Its checksum is
    /// recomputed.
    Rebuilt(u64, B256),
    /// Incremental changes to a partition's trie nodes, on top of the block in its marker or of an
    /// earlier one. The write is refused if the partition has no marker, or one above the given
    /// block.
    Flushed(u64, B256),
}

/// For each partition, the state keys that differ between the stored trie records and a block;
/// `None` for a partition whose records are unusable.
pub type StaleTrieKeys = Vec<Option<BTreeSet<HashedStateKey>>>;

/// The path and the value of a stored trie record.
pub(crate) type TrieRecord = (Vec<u8>, Vec<u8>);

/// The block and the checksum of one partition's stored trie records.
#[derive(Clone, Copy, Debug, Default)]
struct TriePartitionCheckpoint {
    /// The block whose state the records describe; `None` while they are incomplete. A block below
    /// the history counts as the oldest one in it.
    block: Option<u64>,
    /// The sum of the records' checksums.
    checksum: u32,
}

impl TrieTableWrite {
    /// Returns the write's partition: the first byte of the hashed addresses below the prefix.
    pub fn partition(&self) -> u8 {
        self.prefix[0] << 4 | self.prefix[1]
    }
}

impl TriePartitionCheckpoint {
    fn encode(&self) -> Vec<u8> {
        let block = self.block.unwrap_or(u64::MAX).to_be_bytes();
        let mut bytes = [&block[..], &self.checksum.to_be_bytes()].concat();
        bytes.extend_from_slice(&crc32c::crc32c(&bytes).to_be_bytes());
        bytes
    }

    /// Reads the marker that records the block and checksum of a partition's trie nodes. A damaged
    /// one counts as none.
    fn read(
        table: &mut TableCursor<'_, impl TransactionKind>,
        partition: u8,
    ) -> Result<Self, StorageError> {
        let decode = |bytes: &[u8]| {
            let (block, rest) = bytes.split_first_chunk()?;
            let block = Some(u64::from_be_bytes(*block)).filter(|block| *block != u64::MAX);
            let marker = Self { block, checksum: u32::from_be_bytes(*rest.first_chunk()?) };
            (marker.encode() == bytes).then_some(marker)
        };
        Ok(table
            .get(&[MARKER_PREFIX, partition])?
            .and_then(|bytes| decode(&bytes))
            .unwrap_or_default())
    }
}

impl StateShard {
    /// Returns path and value of the first record whose path starts with `prefix`.
    pub(crate) fn first_trie_record(
        &self,
        prefix: &[u8],
    ) -> Result<Option<TrieRecord>, StorageError> {
        let tx = self.env.begin_read()?;
        let found =
            tx.cursor(TRIE_NODES)?.seek(prefix)?.filter(|(path, _)| path.starts_with(prefix));
        Ok(found.map(|(path, value)| (path.into_owned(), value.into_owned())))
    }

    /// Returns whether a partition has a marker whose checksum matches its trie records.
    pub(crate) fn is_trie_intact(&self, partition: u8) -> Result<bool, StorageError> {
        let tx = self.env.begin_read()?;
        let mut table = tx.cursor(TRIE_NODES)?;
        let marker = TriePartitionCheckpoint::read(&mut table, partition)?;
        Ok(marker.block.is_some() && sum_checksums(&mut table, partition)? == marker.checksum)
    }

    /// Applies writes of trie nodes in one MDBX transaction, unsynced, and returns for each whether
    /// its partition now has its marker. `hash_on_disk` gives the hashes of the chain's blocks.
    pub(crate) fn write_trie(
        &self,
        writes: &[&TrieTableWrite],
        hash_on_disk: impl Fn(u64) -> Result<Option<B256>, StorageError>,
    ) -> Result<Vec<bool>, StorageError> {
        let _writer = self.write_lock.lock();
        let Some(shard_marker) = self.marker()? else { return Ok(vec![false; writes.len()]) };
        // An unwind truncates the chain first and then waits for the lock above, so a block that is
        // still in the chain is also in this shard.
        let is_canonical = |number: u64, hash: B256| {
            let is_within = (shard_marker.oldest_block..=shard_marker.number).contains(&number);
            Ok::<_, StorageError>(
                is_within && (hash == shard_marker.hash || hash_on_disk(number)? == Some(hash)),
            )
        };
        let tx = self.env.begin_write()?;
        let mut table = tx.cursor(TRIE_NODES)?;
        let mut accepted = Vec::with_capacity(writes.len());
        for write in writes {
            let partition = write.partition();
            let old_marker = TriePartitionCheckpoint::read(&mut table, partition)?;
            let block = match write.kind {
                TrieWriteKind::Partial => None,
                TrieWriteKind::Updated(number, hash) | TrieWriteKind::Rebuilt(number, hash) => {
                    is_canonical(number, hash)?.then_some(number)
                }
                TrieWriteKind::Flushed(number, hash) => {
                    if old_marker.block.is_none_or(|block| block > number)
                        || !is_canonical(number, hash)?
                    {
                        accepted.push(false);
                        continue;
                    }
                    Some(number)
                }
            };
            let mut checksum =
                old_marker.checksum.wrapping_add(replace_records(&mut table, write)?);
            if matches!(write.kind, TrieWriteKind::Rebuilt(..)) {
                checksum = sum_checksums(&mut table, partition)?;
            }
            while table
                .seek(&[STALE_ROW_PREFIX, partition])?
                .is_some_and(|(key, _)| key.starts_with(&[STALE_ROW_PREFIX, partition]))
            {
                table.delete_current()?;
            }
            table.put(
                &[MARKER_PREFIX, partition],
                &TriePartitionCheckpoint { block, checksum }.encode(),
            )?;
            accepted.push(block.is_some());
        }
        drop(table);
        fail::fail_point!("trie-before-commit", |_| Err(StorageError::Injected {
            point: "trie-before-commit"
        }));
        tx.commit()?;
        Ok(accepted)
    }

    /// Collects in `stale` this shard's state keys whose stored trie nodes are outdated at block
    /// `number`. Above `count_max` keys, the partitions with the most keys are abandoned. All of
    /// the shard's partitions are abandoned if the search grows too long or `is_stopped` returns
    /// `true`.
    pub(crate) fn stale_trie_keys(
        &self,
        number: u64,
        count_max: usize,
        is_stopped: &dyn Fn() -> bool,
        stale: &mut StaleTrieKeys,
    ) -> Result<(), StateReadError> {
        let snapshot = self.snapshot()?;
        snapshot.needs_history(number)?;
        let mut table = snapshot.tx.cursor(TRIE_NODES)?;
        let markers = self.trie_markers(&mut table)?;
        for (keys, _) in stale.iter_mut().zip(&markers).filter(|(_, marker)| marker.is_some()) {
            *keys = Some(BTreeSet::new());
        }
        let mut count: usize = stale.iter().flatten().map(BTreeSet::len).sum();
        let mut add = |key: HashedStateKey| {
            if let Some(keys) = &mut stale[usize::from(key.0[0])] {
                count += usize::from(keys.insert(key));
            }
            if count > count_max {
                let len = |keys: &Option<BTreeSet<HashedStateKey>>| {
                    keys.as_ref().map_or(0, BTreeSet::len)
                };
                let largest = stale.iter_mut().max_by_key(|keys| len(keys));
                count -= len(&largest.and_then(Option::take));
            }
        };
        let mut next = table.seek(&[STALE_ROW_PREFIX])?;
        while let Some((key, _)) = next.filter(|(key, _)| key[0] == STALE_ROW_PREFIX) {
            // Skip a corrupt row. The root check detects the omission.
            if let Some((account, slot)) = key[1..].split_first_chunk() {
                add((B256::new(*account), parse_hashed_key(slot, TRIE_NODES.name).ok()));
            }
            next = table.next()?;
        }
        let blocks = markers.iter().flatten().copied().chain([number]);
        let lowest = blocks.clone().min().unwrap_or(number);
        let highest = blocks.max().unwrap_or(number);
        let mut changes_left = count_max.saturating_mul(CHANGES_PER_KEY_MAX) / self.shard_count;
        let mut visit = |block: u64, key: HashedStateKey| {
            changes_left = changes_left.saturating_sub(1);
            let is_between = |marker: u64| (marker < block) == (block <= number);
            if markers[usize::from(key.0[0])].is_some_and(is_between) {
                add(key);
            }
            Ok(changes_left > 0 && !is_stopped())
        };
        if !visit_changed_keys(
            &mut snapshot.tx.cursor(REVERSE_DIFFS)?,
            lowest,
            highest,
            &mut visit,
        )? {
            let local_partitions =
                stale.iter_mut().zip(&markers).filter(|(_, marker)| marker.is_some());
            local_partitions.for_each(|(keys, _)| *keys = None);
        }
        Ok(())
    }

    /// Keeps the trie's table valid before the reverse diffs up to block `oldest` are deleted.
    pub(super) fn prune_trie(&self, tx: &MdbxWriteTx<'_>, oldest: u64) -> Result<(), StorageError> {
        let mut table = tx.cursor(TRIE_NODES)?;
        let markers = self.trie_markers(&mut table)?;
        let Some(lowest) = markers.iter().flatten().min() else { return Ok(()) };
        visit_changed_keys(&mut tx.cursor(REVERSE_DIFFS)?, *lowest, oldest, &mut |block, key| {
            if markers[usize::from(key.0[0])].is_some_and(|marker| marker < block) {
                table.put(&stale_row_key(&key), &[])?;
            }
            Ok(true)
        })?;
        Ok(())
    }

    /// Keeps the trie's table valid before the reverse diffs above `to` are deleted.
    pub(super) fn unwind_trie(&self, tx: &MdbxWriteTx<'_>, to: u64) -> Result<(), StorageError> {
        let mut table = tx.cursor(TRIE_NODES)?;
        let markers = self.trie_markers(&mut table)?;
        let Some(highest) = markers.iter().flatten().max() else { return Ok(()) };
        visit_changed_keys(&mut tx.cursor(REVERSE_DIFFS)?, to, *highest, &mut |block, key| {
            if markers[usize::from(key.0[0])].is_some_and(|marker| block <= marker) {
                table.put(&stale_row_key(&key), &[])?;
            }
            Ok(true)
        })?;
        for (partition, _) in
            (0..=u8::MAX).zip(&markers).filter(|(_, block_number)| **block_number > Some(to))
        {
            let marker = TriePartitionCheckpoint {
                block: Some(to),
                ..TriePartitionCheckpoint::read(&mut table, partition)?
            };
            table.put(&[MARKER_PREFIX, partition], &marker.encode())?;
        }
        Ok(())
    }

    /// Returns the block of the stored trie nodes for each of the 256 partitions; `None` for those
    /// of other shards.
    fn trie_markers(
        &self,
        table: &mut TableCursor<'_, impl TransactionKind>,
    ) -> Result<Vec<Option<u64>>, StorageError> {
        let is_local = |partition| {
            shard_index_of(&B256::repeat_byte(partition), self.shard_count) == self.index
        };
        let block = |partition| {
            if is_local(partition) {
                TriePartitionCheckpoint::read(table, partition).map(|marker| marker.block)
            } else {
                Ok(None)
            }
        };
        (0..=u8::MAX).map(block).collect()
    }
}

/// Replaces the stored trie nodes below a path prefix, and returns the change of the sum of their
/// checksums.
fn replace_records(
    table: &mut TableCursor<'_, Rw>,
    write: &TrieTableWrite,
) -> Result<u32, StorageError> {
    let followed_by = |path: &[u8], byte: u8| [path, &[byte]].concat();
    let end = (followed_by(&write.prefix, PATH_END), None);
    let mut from = write.prefix.clone();
    let mut change = 0u32;
    for (path, value) in write.records.iter().chain([&end]) {
        while let Some((key, old)) = table.seek(&from)? {
            let is_replaced = key[..] == path[..] && value.is_some();
            if key[..] >= path[..] && !is_replaced {
                break;
            }
            change = change.wrapping_sub(trie_record_checksum(&key, &old));
            if is_replaced {
                break;
            }
            table.delete_current()?;
        }
        if let Some(value) = value {
            table.put(path, value)?;
            change = change.wrapping_add(trie_record_checksum(path, value));
        }
        from = followed_by(path, if value.is_some() { 0 } else { PATH_END });
    }
    Ok(change)
}

fn sum_checksums(
    table: &mut TableCursor<'_, impl TransactionKind>,
    partition: u8,
) -> Result<u32, StorageError> {
    let prefix = [partition >> 4, partition & 0x0f];
    let mut sum = 0u32;
    let mut next = table.seek(&prefix)?;
    while let Some((path, value)) = next.filter(|(path, _)| path.starts_with(&prefix)) {
        sum = sum.wrapping_add(trie_record_checksum(&path, &value));
        next = table.next()?;
    }
    Ok(sum)
}

fn trie_record_checksum(path: &[u8], value: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(path), value)
}

fn stale_row_key(key: &HashedStateKey) -> Vec<u8> {
    let (account, slot) = key;
    [&[STALE_ROW_PREFIX][..], account.as_slice(), slot.as_ref().map_or(&[][..], B256::as_slice)]
        .concat()
}

/// Visits the keys that the blocks above `after` and up to `last` changed. Returns `false` as soon
/// as the visitor does.
fn visit_changed_keys(
    diffs: &mut TableCursor<'_, impl TransactionKind>,
    after: u64,
    last: u64,
    visit: &mut dyn FnMut(u64, HashedStateKey) -> Result<bool, StorageError>,
) -> Result<bool, StorageError> {
    let mut next = diffs.seek(&(after + 1).to_be_bytes())?;
    while let Some((key, chunk)) = next {
        let block = block_number_of_key(&key)?;
        if block > last {
            break;
        }
        let mut records = ReverseDiffChunkReader::new_verified(block, &chunk)?;
        while let Some(previous) = records.next()? {
            if !visit(block, previous.key)? {
                return Ok(false);
            }
        }
        next = diffs.next()?;
    }
    Ok(true)
}
