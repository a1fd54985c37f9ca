//! The store as the state trie uses it: ranges of the flat state, and the trie's table.
//!
//! Flushes are queued until their block is on disk, and are then written by [`Store::persist`]. The
//! table is a cache and needs no sync of its own: after a crash it may be slightly stale, which its
//! markers record.

use crate::{
    Prefetcher, StaleKeys, StorageError, Store, TrieWrite, TrieWriteKind,
    state::shard::{Shard, TrieRecord, hash_address, hash_slot, shard_of},
    store::database::Database,
};
use alloy_primitives::{Address, B256, U256};
use blockraft_primitives::{Account, StateError};
use parking_lot::{Mutex, MutexGuard};
use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

/// Slots that [`TrieStore::prefetch_slot`] reads at most. A node without a record normally has no
/// more than 64.
const SIBLING_SLOTS_MAX: usize = 128;

/// A handle of one generation's flat state and trie table. Block numbers must be on disk; a higher
/// one reads the newest state there.
#[derive(Clone, Debug)]
pub struct TrieStore(Arc<Database>, Option<Arc<Prefetcher>>);

/// The right to write the trie's table. While it is held, no queued flush is written, so that reads
/// belong together. Its holder may share it with other threads.
#[derive(Debug)]
pub struct TrieTableLock<'a> {
    database: &'a Database,
    version: MutexGuard<'a, AtomicU64>,
}

/// The state of a generation's trie table in memory.
#[derive(Debug, Default)]
pub(crate) struct TrieTable {
    /// Counts the writes. Its lock is the table's.
    version: Mutex<AtomicU64>,
    queue: Mutex<FlushQueue>,
    /// See [`TrieStore::read_count`].
    read_count: AtomicU64,
}

#[derive(Debug, Default)]
struct FlushQueue {
    /// At most one flush a partition.
    waiting: BTreeMap<u8, Flush>,
    /// The tag of each partition's last flush that was written.
    written: BTreeMap<u8, u32>,
}

#[derive(Debug)]
struct Flush {
    write: TrieWrite,
    number: u64,
    tag: u32,
}

impl Store {
    /// The handle for the state trie. It stays with the present generation when a snapshot is
    /// installed.
    pub fn trie(&self) -> TrieStore {
        TrieStore(self.database(), None)
    }
}

impl TrieStore {
    /// Returns a handle for one pass over the flat state in key order. It reads ahead in small
    /// windows.
    pub fn with_read_ahead(self) -> Self {
        Self(self.0, Some(Arc::new(Prefetcher::background())))
    }

    /// Reads the pages from which a trie reloads its evicted nodes above a slot: the records on the
    /// slot's path, and the slots below the first node without a record.
    pub fn prefetch_slot(&self, address: &Address, slot: U256) -> Result<(), StateError> {
        let account = hash_address(address);
        let slot = hash_slot(slot);
        let shard = self.0.shard(&account);
        let bytes = account.iter().chain(slot.iter());
        let path: Vec<u8> = bytes.flat_map(|byte| [byte >> 4, byte & 0x0f]).collect();
        let mut len = 64;
        while len < path.len() && shard.first_trie_record(&path[..len])?.is_some() {
            len += 1;
        }
        let below = B256::from(U256::MAX >> (4 * (len - 64)));
        let from = slot & !below;
        let to = slot | below;
        let mut count = 0;
        shard.slots_between(u64::MAX, &account, (&from, &to), None, &mut |_, _| {
            count += 1;
            count < SIBLING_SLOTS_MAX
        })
    }

    /// Visits the accounts after a block in an inclusive range within one partition, until the
    /// visitor returns `false`. The flag says whether the account has storage.
    pub fn accounts(
        &self,
        number: u64,
        (from, to): (B256, B256),
        visit: &mut dyn FnMut(B256, Account, bool) -> bool,
    ) -> Result<(), StateError> {
        let mut count = 0;
        let read = self.0.shard(&from).accounts_between(
            number,
            (&from, &to),
            self.1.as_deref(),
            &mut |key, account, has_storage| {
                count += 1;
                visit(key, account, has_storage)
            },
        );
        self.0.trie.read_count.fetch_add(count, Ordering::Relaxed);
        read
    }

    /// Visits an account's slots after a block in an inclusive range, until the visitor returns
    /// `false`.
    pub fn slots(
        &self,
        number: u64,
        account: B256,
        (from, to): (B256, B256),
        visit: &mut dyn FnMut(B256, U256) -> bool,
    ) -> Result<(), StateError> {
        let mut count = 0;
        let read = self.0.shard(&account).slots_between(
            number,
            &account,
            (&from, &to),
            self.1.as_deref(),
            &mut |key, value| {
                count += 1;
                visit(key, value)
            },
        );
        self.0.trie.read_count.fetch_add(count, Ordering::Relaxed);
        read
    }

    /// Returns path and value of the first record whose path starts with `prefix`, which has two
    /// nibbles or more.
    pub fn first_record(&self, prefix: &[u8]) -> Result<Option<TrieRecord>, StorageError> {
        let record =
            self.0.shard_of_partition(prefix[0] << 4 | prefix[1]).first_trie_record(prefix)?;
        self.0.trie.read_count.fetch_add(record.is_some().into(), Ordering::Relaxed);
        Ok(record)
    }

    /// The number of accounts, slots and records that the three methods above have read from this
    /// generation.
    pub fn read_count(&self) -> u64 {
        self.0.trie.read_count.load(Ordering::Relaxed)
    }

    /// Whether a partition has a marker, and records that give its checksum.
    pub fn is_intact(&self, partition: u8) -> Result<bool, StorageError> {
        self.0.shard_of_partition(partition).is_trie_intact(partition)
    }

    /// Returns the keys whose values after a block may differ from those in the table. The result
    /// is valid while the table's version is unchanged. Above `count_max` keys, the partitions with
    /// the most keys are abandoned. All are abandoned if the search grows too long or `is_stopped`
    /// returns `true`.
    pub fn stale_keys(
        &self,
        number: u64,
        count_max: usize,
        is_stopped: &dyn Fn() -> bool,
    ) -> Result<StaleKeys, StateError> {
        let mut stale = vec![None; 256];
        for shard in &self.0.shards {
            shard.stale_trie_keys(number, count_max, is_stopped, &mut stale)?;
        }
        Ok(stale)
    }

    /// Queues a flush in the place of its partition's earlier one. It is dropped if its block never
    /// reaches the disk.
    ///
    /// # Panics
    /// When the write is no [`TrieWriteKind::Flushed`].
    pub fn queue(&self, write: TrieWrite, tag: u32) {
        let TrieWriteKind::Flushed(number, _) = write.kind else {
            unreachable!("a flush is queued")
        };
        self.0.trie.queue.lock().waiting.insert(write.partition(), Flush { write, number, tag });
    }

    /// The block of a partition's queued flush.
    pub fn queued_block(&self, partition: u8) -> Option<u64> {
        self.0.trie.queue.lock().waiting.get(&partition).map(|flush| flush.number)
    }

    /// The tag of each partition's last flush that was written since
    /// [`TrieTableLock::clear_queue`].
    pub fn written_tags(&self) -> [Option<u32>; 256] {
        let queue = self.0.trie.queue.lock();
        std::array::from_fn(|partition| queue.written.get(&(partition as u8)).copied())
    }

    /// Waits for the table's lock.
    pub fn lock(&self) -> TrieTableLock<'_> {
        TrieTableLock { database: &self.0, version: self.0.trie.version.lock() }
    }

    /// Waits for the table's lock, but no longer than `timeout`.
    pub fn try_lock_for(&self, timeout: Duration) -> Option<TrieTableLock<'_>> {
        let version = self.0.trie.version.try_lock_for(timeout)?;
        Some(TrieTableLock { database: &self.0, version })
    }
}

impl TrieTableLock<'_> {
    /// A number that changes whenever records do.
    pub fn version(&self) -> u64 {
        self.version.load(Ordering::Relaxed)
    }

    /// Forgets all flushes, queued and written: for a new trie.
    pub fn clear_queue(&self) {
        *self.database.trie.queue.lock() = FlushQueue::default();
    }

    /// Applies writes in their order, in one transaction a shard.
    pub fn write(&self, writes: &[TrieWrite]) -> Result<(), StorageError> {
        self.write_shards(&writes.iter().collect::<Vec<_>>(), |_| {})
    }

    /// Writes the queued flushes whose blocks are on disk. After an error the others are dropped;
    /// later flushes include their changes.
    pub fn write_queued(&self) -> Result<(), StorageError> {
        let (queue, head) = (&self.database.trie.queue, self.database.durable.read().head.0);
        let is_ready = |_: &u8, flush: &mut Flush| flush.number <= head;
        let ready: BTreeMap<u8, Flush> = queue.lock().waiting.extract_if(.., is_ready).collect();
        let writes: Vec<_> = ready.values().map(|flush| &flush.write).collect();
        self.write_shards(&writes, |partition| {
            queue.lock().written.insert(partition, ready[&partition].tag);
        })
    }

    /// Flushes the table to disk.
    pub fn sync(&self) -> Result<(), StorageError> {
        self.database.shards.iter().try_for_each(|shard| shard.env().sync())
    }

    fn write_shards(
        &self,
        writes: &[&TrieWrite],
        mut on_accepted: impl FnMut(u8),
    ) -> Result<(), StorageError> {
        let Database { shards, chain, .. } = self.database;
        for (index, shard) in shards.iter().enumerate() {
            let mut own = writes.to_vec();
            own.retain(|write| {
                shard_of(&B256::repeat_byte(write.partition()), shards.len()) == index
            });
            if own.is_empty() {
                continue;
            }
            self.version.fetch_add(1, Ordering::Relaxed);
            let accepted = shard.write_trie(&own, |number| chain.hash(number))?;
            let accepted = own.iter().zip(accepted).filter(|(_, is_accepted)| *is_accepted);
            accepted.for_each(|(write, _)| on_accepted(write.partition()));
        }
        Ok(())
    }
}

impl Database {
    /// Writes the queued flushes whose blocks are on disk, unless the table is locked. A full disk
    /// drops them.
    pub(crate) fn write_trie_flushes(&self) -> Result<(), StorageError> {
        let Some(version) = self.trie.version.try_lock() else { return Ok(()) };
        match (TrieTableLock { database: self, version }).write_queued() {
            Err(error) if error.is_full() => Ok(()),
            written => written,
        }
    }

    fn shard_of_partition(&self, partition: u8) -> &Shard {
        self.shard(&B256::repeat_byte(partition))
    }
}
