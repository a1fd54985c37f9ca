//! The store as the source of trie nodes, and the sink that writes their records.

use super::stale_key_read_ahead::StaleKeyReadAhead;
use crate::{error::ChainError, prefetch::prefetch_changed_keys};
use alloy_primitives::{B256, U256};
use blockraft_primitives::{Account, StateDiff, StateReadError};
use blockraft_storage::{
    HashedStateKey, StaleTrieKeys, StorageError, TrieStore, TrieTableLock, TrieTableWrite,
    TrieWriteKind,
};
use blockraft_trie::{
    BuiltSubtrie, TrieBranchTableUpdate, TrieError, TrieMemoryBudget, TrieNodeSource, TriePath,
};
use parking_lot::Mutex;
use std::{
    collections::BTreeSet,
    fmt,
    ops::RangeInclusive,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

/// Number of trie records that are buffered before they are written, in one transaction per shard.
const RECORD_WRITE_BATCH_LEN: usize = 16_384;

/// A function that runs before each read of a trie's source, and may delay it or fail it.
pub(crate) type TrieReadHook = Box<dyn Fn() -> Result<(), StateReadError> + Send + Sync>;

/// Loads trie nodes from the store: from the flat state after one block, and from the trie table.
pub(super) struct StoredTrieSource {
    store: TrieStore,
    block_number: u64,
    stale_keys: Arc<StaleTrieKeys>,
    /// When set, makes every further read fail.
    pub(super) is_cancelled: Arc<AtomicBool>,
    pub(super) before_read: Option<TrieReadHook>,
    read_ahead: Option<StaleKeyReadAhead>,
    /// The first error of the store; the trie passes on only its text.
    first_error: Mutex<Option<StateReadError>>,
}

impl StoredTrieSource {
    /// Creates a trie node source for the state after a persisted block.
    pub(super) fn at_block(
        store: &TrieStore,
        block_number: u64,
        stale_keys: Arc<StaleTrieKeys>,
    ) -> Self {
        Self {
            store: store.clone(),
            block_number,
            stale_keys,
            is_cancelled: Arc::default(),
            before_read: None,
            read_ahead: None,
            first_error: Mutex::default(),
        }
    }

    /// Creates a trie node source for the state after a persisted block. It ignores the trie table.
    pub(super) fn flat_state_only(store: &TrieStore, number: u64) -> Self {
        Self::at_block(store, number, Arc::new(vec![None; 256]))
    }

    /// Creates a trie node source for the newest persisted state. It serves the head's trie, which
    /// evicts only nodes that the flat state and the table can restore.
    pub(super) fn latest_persisted(store: &TrieStore) -> Self {
        Self::at_block(store, u64::MAX, Arc::new(vec![Some(BTreeSet::new()); 256]))
    }

    /// Makes the source request the pages around its stale keys in batches.
    pub(super) fn with_read_ahead(self) -> Self {
        Self { read_ahead: Some(StaleKeyReadAhead::new(&self.stale_keys)), ..self }
    }

    /// Converts a trie error, preferring the storage error that caused it if there is one.
    pub(super) fn to_chain_error(&self, error: TrieError) -> ChainError {
        self.first_error.lock().take().map_or(ChainError::Trie(error), ChainError::State)
    }

    /// Loads a trie partition on the rayon pool of the caller, and writes its records to the trie
    /// table.
    pub(super) fn load_partition_and_write_records(
        &self,
        prefix: u8,
        block_hash: B256,
        budget: &TrieMemoryBudget,
        writer: &TrieRecordWriter<'_>,
    ) -> Result<BuiltSubtrie, ChainError> {
        let stale = self.stale_keys[usize::from(prefix)].as_ref();
        let sink = |update| writer.add(update, TrieWriteKind::Partial);
        let load = || {
            if stale.is_some_and(BTreeSet::is_empty) {
                return BuiltSubtrie::load(prefix, self, budget, None);
            }
            let mut built = BuiltSubtrie::load(prefix, self, budget, Some(&sink))?;
            let kind = match stale {
                Some(_) => TrieWriteKind::Updated(self.block_number, block_hash),
                None => TrieWriteKind::Rebuilt(self.block_number, block_hash),
            };
            writer.add(built.branch_records(), kind)?;
            Ok(built)
        };
        load().map_err(|error| self.to_chain_error(error))
    }

    fn read_ahead_of(&self, account: Option<B256>, from: B256, to: B256) {
        if let Some(read_ahead) = &self.read_ahead {
            read_ahead.before_read(&self.store, key_range(account, from, to));
        }
    }

    /// Runs a read unless the request was cancelled, and records the first error.
    fn read_unless_cancelled<T>(
        &self,
        read: impl FnOnce() -> Result<T, StateReadError>,
    ) -> Result<T, TrieError> {
        if self.is_cancelled.load(Ordering::Relaxed) {
            return Err(request_cancelled_error());
        }
        let permitted = self.before_read.as_ref().map_or(Ok(()), |hook| hook());
        permitted.and_then(|()| read()).map_err(|error| {
            let text = error.to_string();
            self.first_error.lock().get_or_insert(error);
            TrieError::SourceFailed(text)
        })
    }
}

impl fmt::Debug for StoredTrieSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoredTrieSource")
            .field("block", &self.block_number)
            .finish_non_exhaustive()
    }
}

impl TrieNodeSource for StoredTrieSource {
    fn visit_accounts(
        &self,
        from: B256,
        to: B256,
        visit: &mut dyn FnMut(B256, Account, bool) -> bool,
    ) -> Result<(), TrieError> {
        self.read_ahead_of(None, from, to);
        self.read_unless_cancelled(|| self.store.visit_accounts(self.block_number, from, to, visit))
    }

    fn visit_slots(
        &self,
        account: B256,
        from: B256,
        to: B256,
        visit: &mut dyn FnMut(B256, U256) -> bool,
    ) -> Result<(), TrieError> {
        self.read_ahead_of(Some(account), from, to);
        self.read_unless_cancelled(|| {
            self.store.visit_slots(self.block_number, account, from, to, visit)
        })
    }

    fn first_branch_record(&self, prefix: &[u8]) -> Result<Option<(TriePath, Vec<u8>)>, TrieError> {
        match self.stale_keys[usize::from(prefix[0] << 4 | prefix[1])] {
            Some(_) => {
                self.read_unless_cancelled(|| Ok(self.store.first_record_with_prefix(prefix)?))
            }
            None => Ok(None),
        }
    }

    fn has_stale_keys(&self, account: Option<B256>, from: B256, to: B256) -> bool {
        let keys = self.stale_keys[usize::from(account.unwrap_or(from)[0])].as_ref();
        keys.is_none_or(|keys| keys.range(key_range(account, from, to)).next().is_some())
    }

    fn prefetch(&self, diff: &StateDiff) {
        prefetch_changed_keys(&self.store, diff);
    }
}

/// Returns the state keys of an account's slots in an inclusive range, or without an account those
/// of the accounts in it and of their slots.
fn key_range(account: Option<B256>, from: B256, to: B256) -> RangeInclusive<HashedStateKey> {
    match account {
        Some(account) => (account, Some(from))..=(account, Some(to)),
        None => (from, None)..=(to, Some(B256::repeat_byte(0xff))),
    }
}

/// Writes the trie records that the loading threads produce to the trie table, in the order in
/// which they come.
pub(super) struct TrieRecordWriter<'a> {
    table: &'a TrieTableLock<'a>,
    /// The buffered writes and their total number of records.
    batch: Mutex<(Vec<TrieTableWrite>, usize)>,
    /// The failure of a write. None follows it, because a marker would cover the lost records.
    error: Mutex<Option<StorageError>>,
}

impl<'a> TrieRecordWriter<'a> {
    pub(super) fn new(table: &'a TrieTableLock<'a>) -> Self {
        Self { table, batch: Mutex::default(), error: Mutex::default() }
    }

    /// Writes the buffered trie records to the trie table.
    pub(super) fn finish(self) -> Result<(), ChainError> {
        Ok(self.table.write(&self.batch.into_inner().0)?)
    }

    /// Returns the failure of a write, which the trie reports only as text.
    pub(super) fn take_error(&self) -> Option<ChainError> {
        self.error.lock().take().map(ChainError::Storage)
    }

    fn add(&self, update: TrieBranchTableUpdate, kind: TrieWriteKind) -> Result<(), TrieError> {
        let mut batch = self.batch.lock();
        batch.1 += 1 + update.records.len();
        batch.0.push(to_trie_table_write(update, kind));
        if batch.1 < RECORD_WRITE_BATCH_LEN {
            return Ok(());
        }
        let (writes, _) = std::mem::take(&mut *batch);
        let mut failure = self.error.lock();
        if failure.is_none() {
            *failure = self.table.write(&writes).err();
        }
        failure.as_ref().map_or(Ok(()), |error| Err(TrieError::SourceFailed(error.to_string())))
    }
}

pub(super) fn to_trie_table_write(
    update: TrieBranchTableUpdate,
    kind: TrieWriteKind,
) -> TrieTableWrite {
    TrieTableWrite { prefix: update.prefix, records: update.records, kind }
}

pub(super) fn request_cancelled_error() -> TrieError {
    TrieError::SourceFailed("the request was cancelled".to_owned())
}
