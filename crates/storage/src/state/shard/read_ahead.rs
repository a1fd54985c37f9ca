//! Finds the rows of a shard that a batch of keys needs, and requests their pages.

use super::{HashedAccountChange, StateShard};
use crate::{
    StorageError,
    cold_state::{count_requested_pages, is_state_cold, record_used_state_keys},
    mdbx::{codec::slot_key, env::MdbxReadTx, prefetch::prefetch_keys},
    state::reverse_diff::HashedStateKey,
    tables::{ACCOUNTS, STORAGE, TRIE_NODES, TableDefinition},
};
use alloy_primitives::{B256, U256};
use blockraft_primitives::AccountChange;

/// The number of nibbles in a hashed address or slot.
const KEY_NIBBLES: usize = 64;
/// The number of keys whose pages a writer requests together.
const WRITE_WINDOW_KEY_COUNT: usize = 256;

impl StateShard {
    /// Requests the pages that hold the values of `keys`.
    pub(crate) fn prefetch_values(&self, keys: &[HashedStateKey]) -> Result<(), StorageError> {
        let mut accounts = Vec::new();
        let mut slots = Vec::new();
        for (account, slot) in keys {
            match slot {
                Some(slot) => slots.push(slot_key(account, slot)),
                None => accounts.push(account),
            }
        }

        let tx = self.env.begin_read()?;
        prefetch_rows(&tx, ACCOUNTS, accounts.iter().map(|key| &key[..]).collect());
        prefetch_rows(&tx, STORAGE, slots.iter().map(|key| &key[..]).collect());
        Ok(())
    }

    /// Requests the pages of the lowest trie records above `keys`, and of the leaves below the
    /// first node without a record.
    pub(crate) fn prefetch_paths(&self, keys: &[HashedStateKey]) -> Result<(), StorageError> {
        let depths = self.prefetch_trie_records(keys)?;
        let leaves = keys.iter().zip(depths).flat_map(|(key, depth)| neighbours(key, depth + 1));
        self.prefetch_values(&leaves.collect::<Vec<_>>())
    }

    /// Requests the two lowest records above each key, and returns the depth of the lowest. Higher
    /// records are shared by so many keys that they stay in the page cache.
    pub(super) fn prefetch_trie_records(
        &self,
        keys: &[HashedStateKey],
    ) -> Result<Vec<usize>, StorageError> {
        let tx = self.env.begin_read()?;
        let paths: Vec<_> = keys.iter().map(trie_path).collect();
        prefetch_rows(&tx, TRIE_NODES, paths.iter().map(Vec::as_slice).collect());

        let mut table = tx.cursor(TRIE_NODES)?;
        let mut depths = Vec::with_capacity(keys.len());
        let mut ancestors = Vec::with_capacity(2 * keys.len());
        for path in &paths {
            // Records are in preorder, so the one before a leaf is at or below its lowest ancestor.
            table.seek(path)?;
            let (before, _) = table.previous()?.unwrap_or_default();
            let depth = before.iter().zip(path).take_while(|(a, b)| a == b).count();
            depths.push(depth);
            ancestors.push(&path[..depth.saturating_sub(1)]);
            if depth < before.len() {
                ancestors.push(&path[..depth]);
            }
        }
        prefetch_rows(&tx, TRIE_NODES, ancestors);
        Ok(depths)
    }
}

/// Reads ahead of a shard's writer while the state is cold. Execution has read the same rows, but
/// many blocks earlier.
pub(super) struct WriteReadAhead<'a> {
    shard: &'a StateShard,
    changes: &'a [HashedAccountChange<'a>],
    /// The distinct keys of `changes` in order. They are listed at the first cold window.
    keys: Option<Vec<HashedStateKey>>,
    written_count: usize,
}

impl<'a> WriteReadAhead<'a> {
    pub(super) fn new(shard: &'a StateShard, changes: &'a [HashedAccountChange<'a>]) -> Self {
        Self { shard, changes, keys: None, written_count: 0 }
    }

    /// Announces the next key that is written.
    pub(super) fn advance_to(&mut self, key: HashedStateKey) {
        let shard = self.shard;
        let is_cold = || {
            record_used_state_keys(WRITE_WINDOW_KEY_COUNT);
            is_state_cold()
        };
        if let Some(window) = self.cold_window_from(key, is_cold) {
            // The write that needs a page reports any error.
            count_requested_pages(1, || drop(shard.prefetch_values(window)));
        }
    }

    /// Returns the window that begins at `key`, if one does and the state is cold.
    fn cold_window_from(
        &mut self,
        key: HashedStateKey,
        is_cold: impl FnOnce() -> bool,
    ) -> Option<&[HashedStateKey]> {
        self.written_count += 1;
        let begins_window = self.written_count.is_multiple_of(WRITE_WINDOW_KEY_COUNT);
        if !begins_window || !is_cold() {
            return None;
        }

        let keys = self.keys.get_or_insert_with(|| written_keys(self.changes));
        keys[keys.partition_point(|other| *other < key)..].chunks(WRITE_WINDOW_KEY_COUNT).next()
    }
}

/// Returns the distinct keys that `changes` write, in order.
fn written_keys(changes: &[HashedAccountChange<'_>]) -> Vec<HashedStateKey> {
    let mut keys = Vec::new();
    for change in changes {
        if change.diff.change != AccountChange::Unchanged {
            keys.push((change.hashed_address, None));
        }
        keys.extend(change.hashed_slots.iter().map(|slot| (change.hashed_address, Some(*slot))));
    }
    keys.sort_unstable();
    keys.dedup();
    keys
}

/// Returns the path of a key's leaf, with one nibble per byte.
fn trie_path((account, slot): &HashedStateKey) -> Vec<u8> {
    let mut path = Vec::with_capacity(2 * KEY_NIBBLES);
    for hash in [account].into_iter().chain(slot) {
        path.extend(hash.iter().flat_map(|byte| [byte >> 4, byte & 0x0f]));
    }
    path
}

/// Returns a key with the first, middle and last key below its ancestor at `depth`. A node without
/// a record has up to 64 leaves, which seldom fill more pages than these keys reach.
fn neighbours(&(account, slot): &HashedStateKey, depth: usize) -> [HashedStateKey; 4] {
    let around = |key: B256, depth: usize| {
        let suffix = U256::MAX >> (4 * depth);
        let first = key & !B256::from(suffix);
        [key, first, first | B256::from(suffix >> 1_usize), first | B256::from(suffix)]
    };
    match slot {
        Some(slot) => around(slot, depth.saturating_sub(KEY_NIBBLES)).map(|it| (account, Some(it))),
        // The account trie is loaded by partition, which takes two nibbles.
        None => around(account, depth.max(2)).map(|it| (it, None)),
    }
}

fn prefetch_rows(tx: &MdbxReadTx<'_>, table: TableDefinition, mut keys: Vec<&[u8]>) {
    keys.sort_unstable();
    prefetch_keys(tx, table, &keys, 0);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::StoreOptions;
    use alloy_primitives::Address;
    use blockraft_primitives::AccountDiff;

    fn key(prefix: &[u8], fill: u8) -> B256 {
        let mut key = B256::repeat_byte(fill);
        key.0[..prefix.len()].copy_from_slice(prefix);
        key
    }

    fn open_shard(dir: &tempfile::TempDir) -> StateShard {
        let options =
            StoreOptions { is_durable: false, map_bytes_max: 1 << 30, ..StoreOptions::default() };
        StateShard::open(dir.path(), 0, 1, options).unwrap()
    }

    #[test]
    fn writer_requests_each_key_once_and_only_while_the_state_is_cold() {
        let dir = tempfile::tempdir().unwrap();
        let shard = open_shard(&dir);
        let diff = AccountDiff {
            address: Address::ZERO,
            change: AccountChange::Unchanged,
            storage_wiped: false,
            storage: Vec::new(),
        };
        let slots: Vec<_> = (0..1000_u16).map(|slot| key(&slot.to_be_bytes(), 0)).collect();
        let changes =
            [(1, &slots[400..]), (2, &slots[..600])].map(|(block_number, hashed_slots)| {
                HashedAccountChange {
                    hashed_address: B256::ZERO,
                    block_number,
                    diff: &diff,
                    hashed_slots,
                }
            });
        let keys: Vec<_> = slots.iter().map(|slot| (B256::ZERO, Some(*slot))).collect();

        for (cold_count, expected) in [(0, 0..0), (255, 0..0), (300, 255..511), (1000, 255..1000)] {
            let mut read_ahead = WriteReadAhead::new(&shard, &changes);
            let mut requested = Vec::new();
            for (key, index) in keys.iter().zip(0_u64..) {
                let window = read_ahead.cold_window_from(*key, || index < cold_count);
                requested.extend_from_slice(window.unwrap_or_default());
            }
            assert_eq!(requested, keys[expected], "{cold_count} cold keys");
        }
    }

    #[test]
    fn read_ahead_covers_the_leaves_below_the_first_node_without_a_record() {
        let dir = tempfile::tempdir().unwrap();
        let shard = open_shard(&dir);
        let large = key(&[0x12, 0x34], 7);
        let small = key(&[0x12, 0x56], 7);
        let in_storage = |path: &[u8]| [&trie_path(&(large, None))[..], path].concat();
        let tx = shard.env.begin_write().unwrap();
        // The last row stands for the partitions' markers.
        for path in [vec![1, 2], vec![1, 2, 3], in_storage(&[]), in_storage(&[5]), vec![0xff]] {
            tx.put(TRIE_NODES, &path, &[0]).unwrap();
        }
        tx.commit().unwrap();

        for (changed, first, last) in [
            ((key(&[0x01], 7), None), &[0x01][..], &[0x01][..]),
            ((large, None), &[0x12, 0x34], &[0x12, 0x34]),
            ((small, None), &[0x12, 0x50], &[0x12, 0x5f]),
            ((key(&[0x13], 7), None), &[0x13], &[0x13]),
            ((large, Some(key(&[0x41], 7))), &[0x40], &[0x4f]),
            ((large, Some(key(&[0x51], 7))), &[0x51], &[0x51]),
            ((large, Some(key(&[0x61], 7))), &[0x60], &[0x6f]),
            ((small, Some(key(&[0x51], 7))), &[], &[]),
        ] {
            let depth = shard.prefetch_trie_records(&[changed]).unwrap()[0];
            let found =
                neighbours(&changed, depth + 1).map(|(account, slot)| slot.unwrap_or(account));
            assert_eq!((found[1], found[3]), (key(first, 0), key(last, 0xff)), "{changed:?}");
            shard.prefetch_paths(&[changed]).unwrap();
        }
    }
}
