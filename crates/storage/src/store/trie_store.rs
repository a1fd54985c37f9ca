//! The state trie's interface to the store: range reads of the flat state, and the table that
//! caches trie nodes.
//!
//! Flushes are queued until their block is on disk, and are then written by [`Store::persist`]. The
//! table is a cache and needs no sync of its own: after a crash it may be slightly stale, which its
//! markers record.

use crate::{
    PagePrefetcher, StaleTrieKeys, StorageError, Store, TrieTableWrite, TrieWriteKind,
    state::shard::{StateShard, TrieRecord, shard_index_of},
    store::{
        database::GenerationDatabase,
        trie_table::{QueuedTrieFlush, TrieFlushQueue},
    },
};
use alloy_primitives::{B256, U256};
use blockraft_primitives::{Account, StateReadError};
use parking_lot::MutexGuard;
use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

/// The state trie's handle to one database's flat state and its table of stored trie nodes. It
/// reads only persisted blocks; a higher block number reads the newest persisted state.
#[derive(Clone, Debug)]
pub struct TrieStore {
    pub(super) database: Arc<GenerationDatabase>,
    prefetcher: Option<Arc<PagePrefetcher>>,
}

/// An exclusive lock on the trie table. While it is held, no queued flush is written, so that reads
/// are consistent with each other. Its holder may share it with other threads.
#[derive(Debug)]
pub struct TrieTableLock<'a> {
    database: &'a GenerationDatabase,
    write_counter: MutexGuard<'a, AtomicU64>,
}

impl Store {
    /// Returns the state trie's handle to the store. It continues to read the current database even
    /// after a state transfer has installed another one.
    pub fn trie_store(&self) -> TrieStore {
        TrieStore { database: self.database(), prefetcher: None }
    }
}

impl TrieStore {
    /// Returns a handle for one pass over the flat state in key order. It reads ahead in small
    /// windows.
    pub fn with_read_ahead(self) -> Self {
        Self { prefetcher: Some(Arc::new(PagePrefetcher::for_background_scan())), ..self }
    }

    /// Visits the accounts after a block in an inclusive range within one partition, until the
    /// visitor returns `false`. The flag says whether the account has storage.
    pub fn visit_accounts(
        &self,
        number: u64,
        from: B256,
        to: B256,
        visit: &mut dyn FnMut(B256, Account, bool) -> bool,
    ) -> Result<(), StateReadError> {
        let mut count = 0;
        let read = self.database.shard_of_key(&from).visit_account_range(
            number,
            &from,
            &to,
            self.prefetcher.as_deref(),
            &mut |key, account, has_storage| {
                count += 1;
                visit(key, account, has_storage)
            },
        );
        self.database.trie_table.read_count.fetch_add(count, Ordering::Relaxed);
        read
    }

    /// Visits an account's slots after a block in an inclusive range, until the visitor returns
    /// `false`.
    pub fn visit_slots(
        &self,
        number: u64,
        account: B256,
        from: B256,
        to: B256,
        visit: &mut dyn FnMut(B256, U256) -> bool,
    ) -> Result<(), StateReadError> {
        let mut count = 0;
        let read = self.database.shard_of_key(&account).visit_slot_range(
            number,
            &account,
            &from,
            &to,
            self.prefetcher.as_deref(),
            &mut |key, value| {
                count += 1;
                visit(key, value)
            },
        );
        self.database.trie_table.read_count.fetch_add(count, Ordering::Relaxed);
        read
    }

    /// Returns the path and value of the first stored trie node whose path starts with `prefix`,
    /// which has two nibbles or more.
    pub fn first_record_with_prefix(
        &self,
        prefix: &[u8],
    ) -> Result<Option<TrieRecord>, StorageError> {
        let record = self
            .database
            .shard_of_partition(prefix[0] << 4 | prefix[1])
            .first_trie_record(prefix)?;
        self.database.trie_table.read_count.fetch_add(record.is_some().into(), Ordering::Relaxed);
        Ok(record)
    }

    /// Returns the number of accounts, slots and trie records that [`Self::visit_accounts`],
    /// [`Self::visit_slots`] and [`Self::first_record_with_prefix`] have read from this generation.
    pub fn read_count(&self) -> u64 {
        self.database.trie_table.read_count.load(Ordering::Relaxed)
    }

    /// Returns whether a partition's trie records have a marker and match its checksum.
    pub fn is_partition_intact(&self, partition: u8) -> Result<bool, StorageError> {
        self.database.shard_of_partition(partition).is_trie_intact(partition)
    }

    /// Returns the keys whose values after a block may differ from those that the stored trie nodes
    /// reflect. The result is valid while the table's version is unchanged. Above `count_max` keys,
    /// the partitions with the most keys are abandoned. All are abandoned if the search grows too
    /// long or `is_stopped` returns `true`.
    pub fn stale_keys(
        &self,
        number: u64,
        count_max: usize,
        is_stopped: &dyn Fn() -> bool,
    ) -> Result<StaleTrieKeys, StateReadError> {
        let mut stale = vec![None; 256];
        for shard in &self.database.shards {
            shard.stale_trie_keys(number, count_max, is_stopped, &mut stale)?;
        }
        Ok(stale)
    }

    /// Queues a flush of trie nodes, replacing any that is queued for the same partition. It is
    /// dropped if its block never reaches the disk.
    ///
    /// # Panics
    /// If the write is not a [`TrieWriteKind::Flushed`].
    pub fn queue_flush(&self, write: TrieTableWrite, tag: u32) {
        let TrieWriteKind::Flushed(block_number, _) = write.kind else {
            unreachable!("a flush is queued")
        };
        self.database
            .trie_table
            .flush_queue
            .lock()
            .pending
            .insert(write.partition(), QueuedTrieFlush { write, block_number, tag });
    }

    /// Returns the block number of a state partition's queued write of trie nodes, if there is one.
    pub fn queued_flush_block(&self, partition: u8) -> Option<u64> {
        self.database
            .trie_table
            .flush_queue
            .lock()
            .pending
            .get(&partition)
            .map(|flush| flush.block_number)
    }

    /// Returns the caller-chosen tag of each partition's last flush of trie nodes that was written
    /// since [`TrieTableLock::clear_flush_queue`].
    pub fn written_flush_tags(&self) -> [Option<u32>; 256] {
        let queue = self.database.trie_table.flush_queue.lock();
        std::array::from_fn(|partition| queue.written_tags.get(&(partition as u8)).copied())
    }

    /// Acquires the exclusive lock on the table of stored trie nodes.
    pub fn lock(&self) -> TrieTableLock<'_> {
        TrieTableLock {
            database: &self.database,
            write_counter: self.database.trie_table.version.lock(),
        }
    }

    /// Acquires the exclusive lock on the table of stored trie nodes, but waits no longer than
    /// `timeout`.
    pub fn try_lock_for(&self, timeout: Duration) -> Option<TrieTableLock<'_>> {
        let write_counter = self.database.trie_table.version.try_lock_for(timeout)?;
        Some(TrieTableLock { database: &self.database, write_counter })
    }
}

impl TrieTableLock<'_> {
    /// Returns a counter that changes whenever the trie table is written.
    pub fn write_counter(&self) -> u64 {
        self.write_counter.load(Ordering::Relaxed)
    }

    /// Discards the queued flushes of trie nodes and the tags of written ones, before a new trie is
    /// built.
    pub fn clear_flush_queue(&self) {
        *self.database.trie_table.flush_queue.lock() = TrieFlushQueue::default();
    }

    /// Applies writes of trie nodes in order, in one MDBX transaction per shard.
    pub fn write(&self, writes: &[TrieTableWrite]) -> Result<(), StorageError> {
        self.write_shards(&writes.iter().collect::<Vec<_>>(), |_| {})
    }

    /// Writes the queued flushes of trie nodes whose blocks are on disk. After an error the others
    /// are dropped; later flushes include their changes.
    pub fn write_queued_flushes(&self) -> Result<(), StorageError> {
        let queue = &self.database.trie_table.flush_queue;
        let head = self.database.persisted_meta.read().head.0;
        let is_ready = |_: &u8, flush: &mut QueuedTrieFlush| flush.block_number <= head;
        let ready: BTreeMap<u8, QueuedTrieFlush> =
            queue.lock().pending.extract_if(.., is_ready).collect();
        let writes: Vec<_> = ready.values().map(|flush| &flush.write).collect();
        self.write_shards(&writes, |partition| {
            queue.lock().written_tags.insert(partition, ready[&partition].tag);
        })
    }

    /// Syncs the table of stored trie nodes to disk.
    pub fn sync(&self) -> Result<(), StorageError> {
        self.database.shards.iter().try_for_each(|shard| shard.env().sync())
    }

    fn write_shards(
        &self,
        writes: &[&TrieTableWrite],
        mut on_accepted: impl FnMut(u8),
    ) -> Result<(), StorageError> {
        let GenerationDatabase { shards, chain, .. } = self.database;
        for (index, shard) in shards.iter().enumerate() {
            let mut shard_writes = writes.to_vec();
            shard_writes.retain(|write| {
                shard_index_of(&B256::repeat_byte(write.partition()), shards.len()) == index
            });
            if shard_writes.is_empty() {
                continue;
            }
            self.write_counter.fetch_add(1, Ordering::Relaxed);
            let accepted = shard.write_trie(&shard_writes, |number| chain.block_hash(number))?;
            let accepted =
                shard_writes.iter().zip(accepted).filter(|(_, is_accepted)| *is_accepted);
            accepted.for_each(|(write, _)| on_accepted(write.partition()));
        }
        Ok(())
    }
}

impl GenerationDatabase {
    /// Writes the queued flushes of trie nodes whose blocks are on disk, unless the table is
    /// locked. A full disk drops them.
    pub(crate) fn write_trie_flushes(&self) -> Result<(), StorageError> {
        let Some(write_counter) = self.trie_table.version.try_lock() else { return Ok(()) };
        match (TrieTableLock { database: self, write_counter }).write_queued_flushes() {
            Err(error) if error.is_out_of_space() => Ok(()),
            written => written,
        }
    }

    fn shard_of_partition(&self, partition: u8) -> &StateShard {
        self.shard_of_key(&B256::repeat_byte(partition))
    }
}
