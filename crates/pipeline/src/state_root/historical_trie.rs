//! Temporary tries of historical blocks, for proofs, witnesses and simulated roots. Each is opened
//! from the trie table and the keys that differ between the table and the block.

use super::database_node_source::{StoredTrieSource, request_cancelled_error};
use crate::{error::ChainError, threads::lazy_thread_pool::LazyThreadPool};
use alloy_consensus::Header;
use alloy_primitives::B256;
use blockraft_primitives::StateReadError;
use blockraft_storage::{StaleTrieKeys, Store, TrieStore};
use blockraft_trie::{BuiltSubtrie, StateTrie, TrieError, TrieMemoryBudget};
use parking_lot::Mutex;
use rayon::prelude::*;
use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

/// Maximum number of stale keys (keys that differ between the stored trie and the block) for a
/// historical trie. Above it, the partitions with the most stale keys are rebuilt from the flat
/// state.
const STALE_KEY_COUNT_MAX: usize = 500_000;
/// Memory that a historical trie may use in addition to its partition roots and the requested
/// paths.
const HISTORICAL_TRIE_BUDGET_BYTES: usize = 4 << 20;
/// The thread pool for historical tries, and the most recent trie, cached for further requests.
#[derive(Debug, Default)]
pub(super) struct HistoricalTrieCache {
    pub(super) thread_pool: LazyThreadPool,
    pub(super) last_trie: Mutex<Option<HistoricalTrie>>,
}

/// The partitions of one historical block's trie. Partitions that a cancelled request loaded are
/// reused by the next.
#[derive(Debug)]
pub(super) struct HistoricalTrie {
    pub(super) block_hash: B256,
    /// The store's unwind count before the first partition was loaded.
    pub(super) unwind_count: usize,
    partitions: Vec<Option<BuiltSubtrie>>,
    /// The keys that differ between the trie table and the block, with the table version for which
    /// they hold.
    cached_stale_keys: Option<(u64, Arc<StaleTrieKeys>)>,
    /// Whether the stored trie table produced a wrong state root.
    is_table_suspect: bool,
}

impl HistoricalTrieCache {
    /// Drops the cached trie, because table versions are not comparable across database generations
    /// (a state transfer installs a new one).
    pub(super) fn clear(&self) {
        *self.last_trie.lock() = None;
    }
}

impl HistoricalTrie {
    pub(super) fn new(block_hash: B256, unwind_count: usize) -> Self {
        let partitions = vec![None; 256];
        Self {
            block_hash,
            unwind_count,
            partitions,
            cached_stale_keys: None,
            is_table_suspect: false,
        }
    }

    /// Loads the missing trie partitions using the stored trie table. If that gives a wrong root,
    /// loads all of them without the table.
    pub(super) fn open(
        &mut self,
        trie_store: &TrieStore,
        block: &Header,
        version: u64,
        is_stopped: &Arc<AtomicBool>,
    ) -> Result<(StateTrie, Arc<StoredTrieSource>), ChainError> {
        let stale = self.stale_keys(trie_store, block.number, version, is_stopped)?;
        let mut source = StoredTrieSource::at_block(trie_store, block.number, stale);
        source.is_cancelled = is_stopped.clone();
        let source = Arc::new(source);
        let budget = TrieMemoryBudget::new(HISTORICAL_TRIE_BUDGET_BYTES);
        let missing = self.partitions.par_iter_mut().enumerate().filter(|(_, at)| at.is_none());
        let loaded: Result<(), TrieError> = missing.try_for_each(|(prefix, partition)| {
            *partition = Some(BuiltSubtrie::load(prefix as u8, &*source, &budget, None)?);
            Ok(())
        });
        loaded.map_err(|error| source.to_chain_error(error))?;
        let mut trie = StateTrie::open(self.partitions.iter().flatten().cloned(), source.clone());
        let number = block.number;
        let got = trie.root();
        let expected = block.state_root;
        if got == expected {
            return Ok((trie, source));
        }
        if std::mem::replace(&mut self.is_table_suspect, true) {
            return Err(ChainError::StateRootMismatch { number, got, expected });
        }
        self.partitions.fill(None);
        self.open(trie_store, block, version, is_stopped)
    }

    fn stale_keys(
        &mut self,
        trie_store: &TrieStore,
        number: u64,
        version: u64,
        is_stopped: &AtomicBool,
    ) -> Result<Arc<StaleTrieKeys>, ChainError> {
        if self.is_table_suspect {
            return Ok(Arc::new(vec![None; 256]));
        }
        if let Some((_, stale)) =
            self.cached_stale_keys.as_ref().filter(|(cached_version, _)| *cached_version == version)
        {
            return Ok(stale.clone());
        }
        let is_stopped = || is_stopped.load(Ordering::Relaxed);
        let stale = Arc::new(trie_store.stale_keys(number, STALE_KEY_COUNT_MAX, &is_stopped)?);
        if is_stopped() {
            return Err(request_cancelled_error().into());
        }
        self.cached_stale_keys = Some((version, stale.clone()));
        Ok(stale)
    }
}

/// Verifies the state root of a historical block in a store that is not in use yet.
pub fn verify_historical_state_root(store: &Store, number: u64) -> Result<(), ChainError> {
    let block = store.header(number)?.ok_or(StateReadError::UnknownBlock(number))?;
    let trie_store = store.trie_store();
    let table = trie_store.lock();
    let mut historical = HistoricalTrie::new(block.hash(), store.unwind_count());
    historical.open(&trie_store, &block, table.write_counter(), &Arc::default()).map(drop)
}
