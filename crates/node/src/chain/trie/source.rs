//! The store as the source of trie nodes, and the sink that writes their records.

use crate::error::NodeError;
use alloy_primitives::{B256, U256};
use blockraft_primitives::{Account, StateError};
use blockraft_storage::{StaleKeys, TrieStore, TrieTableLock, TrieWrite, TrieWriteKind};
use blockraft_trie::{BuiltSubtrie, MemoryBudget, RecordUpdate, TrieError, TriePath, TrieSource};
use parking_lot::Mutex;
use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

/// Number of records that are buffered before they are written, in one transaction per shard.
const WRITE_RECORD_COUNT: usize = 16_384;

/// Loads trie nodes from the store: from the flat state after one block, and from the trie table.
#[derive(Debug)]
pub(super) struct StoredSource {
    store: TrieStore,
    number: u64,
    stale: Arc<StaleKeys>,
    /// When set, makes every further read fail.
    pub(super) is_stopped: Arc<AtomicBool>,
    /// The first error of the store; the trie passes on only its text.
    error: Mutex<Option<StateError>>,
}

impl StoredSource {
    /// Creates a source for the state after a persisted block.
    pub(super) fn at(store: &TrieStore, number: u64, stale: Arc<StaleKeys>) -> Self {
        Self {
            store: store.clone(),
            number,
            stale,
            is_stopped: Arc::default(),
            error: Mutex::default(),
        }
    }

    /// Creates a source for the state after a persisted block that ignores the trie table.
    pub(super) fn flat(store: &TrieStore, number: u64) -> Self {
        Self::at(store, number, Arc::new(vec![None; 256]))
    }

    /// Creates a source for the newest persisted state. It serves the head's trie, which evicts
    /// only nodes that the flat state and the table can restore.
    pub(super) fn newest(store: &TrieStore) -> Self {
        Self::at(store, u64::MAX, Arc::new(vec![Some(BTreeSet::new()); 256]))
    }

    /// Converts a trie error, preferring the storage error that caused it if there is one.
    pub(super) fn explain(&self, error: TrieError) -> NodeError {
        self.error.lock().take().map_or(NodeError::Trie(error), NodeError::State)
    }

    /// Loads a partition on the rayon pool of the caller, and writes its records.
    pub(super) fn load_and_write(
        &self,
        prefix: u8,
        block_hash: B256,
        budget: &MemoryBudget,
        writer: &RecordWriter<'_>,
    ) -> Result<BuiltSubtrie, NodeError> {
        let stale = self.stale[usize::from(prefix)].as_ref();
        let sink = |update| writer.add(update, TrieWriteKind::Partial);
        let load = || {
            if stale.is_some_and(BTreeSet::is_empty) {
                return BuiltSubtrie::load(prefix, self, budget, None);
            }
            let mut built = BuiltSubtrie::load(prefix, self, budget, Some(&sink))?;
            let kind = match stale {
                Some(_) => TrieWriteKind::Updated(self.number, block_hash),
                None => TrieWriteKind::Rebuilt(self.number, block_hash),
            };
            writer.add(built.records(), kind)?;
            Ok(built)
        };
        load().map_err(|error| self.explain(error))
    }

    /// Runs a read unless the request was cancelled, and records the first error.
    fn read<T>(&self, read: impl FnOnce() -> Result<T, StateError>) -> Result<T, TrieError> {
        if self.is_stopped.load(Ordering::Relaxed) {
            return Err(cancelled());
        }
        read().map_err(|error| {
            let text = error.to_string();
            self.error.lock().get_or_insert(error);
            TrieError::Source(text)
        })
    }
}

impl TrieSource for StoredSource {
    fn accounts(
        &self,
        from: B256,
        to: B256,
        visit: &mut dyn FnMut(B256, Account, bool) -> bool,
    ) -> Result<(), TrieError> {
        self.read(|| self.store.accounts(self.number, from, to, visit))
    }

    fn slots(
        &self,
        account: B256,
        from: B256,
        to: B256,
        visit: &mut dyn FnMut(B256, U256) -> bool,
    ) -> Result<(), TrieError> {
        self.read(|| self.store.slots(self.number, account, from, to, visit))
    }

    fn first_record(&self, prefix: &[u8]) -> Result<Option<(TriePath, Vec<u8>)>, TrieError> {
        match self.stale[usize::from(prefix[0] << 4 | prefix[1])] {
            Some(_) => self.read(|| Ok(self.store.first_record(prefix)?)),
            None => Ok(None),
        }
    }

    fn is_stale(&self, account: Option<B256>, from: B256, to: B256) -> bool {
        let range = match account {
            Some(account) => (account, Some(from))..=(account, Some(to)),
            None => (from, None)..=(to, Some(B256::repeat_byte(0xff))),
        };
        let keys = self.stale[usize::from(account.unwrap_or(from)[0])].as_ref();
        keys.is_none_or(|keys| keys.range(range).next().is_some())
    }
}

/// Writes the records of loading threads to the table, in the order in which they come.
pub(super) struct RecordWriter<'a> {
    table: &'a TrieTableLock<'a>,
    /// The buffered writes and their total number of records.
    batch: Mutex<(Vec<TrieWrite>, usize)>,
}

impl<'a> RecordWriter<'a> {
    pub(super) fn new(table: &'a TrieTableLock<'a>) -> Self {
        Self { table, batch: Mutex::default() }
    }

    /// Writes the buffered records.
    pub(super) fn finish(self) -> Result<(), NodeError> {
        Ok(self.table.write(&self.batch.into_inner().0)?)
    }

    fn add(&self, update: RecordUpdate, kind: TrieWriteKind) -> Result<(), TrieError> {
        let mut batch = self.batch.lock();
        batch.1 += 1 + update.records.len();
        batch.0.push(table_write(update, kind));
        if batch.1 < WRITE_RECORD_COUNT {
            return Ok(());
        }
        let (writes, _) = std::mem::take(&mut *batch);
        self.table.write(&writes).map_err(|error| TrieError::Source(error.to_string()))
    }
}

pub(super) fn table_write(update: RecordUpdate, kind: TrieWriteKind) -> TrieWrite {
    TrieWrite { prefix: update.prefix, records: update.records, kind }
}

pub(super) fn cancelled() -> TrieError {
    TrieError::Source("the request was cancelled".to_owned())
}
