//! Opens the trie of the state on disk: from the table and the keys that changed since its markers.
//! Partitions without a usable table are built from the flat state.

use super::{
    database_node_source::{StoredTrieSource, TrieRecordWriter},
    maintenance::TrieMaintenance,
};
use crate::{clock::Stopwatch, error::ChainError};
use alloy_consensus::{Header, Sealed};
use blockraft_primitives::AccountPartitionSet;
use blockraft_storage::{ResourceBudget, Store, TrieStore, TrieTableLock};
use blockraft_trie::{StateTrie, TrieMemoryBudget};
use rayon::prelude::*;
use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

/// Maximum number of stale keys (keys that differ between the stored trie and the head) when the
/// trie is opened, which equals several rounds of flushes. Above it, the partitions with the most
/// stale keys are rebuilt from the flat state.
const STALE_KEY_COUNT_MAX: usize = 1_000_000;
/// Duration after which loading the trie starts to report its progress.
const PROGRESS_REPORT_DELAY: Duration = Duration::from_secs(2);

/// Returns the trie's default memory limit, its share of the process's budget.
pub fn default_trie_memory_bytes() -> usize {
    ResourceBudget::current().trie_memory_bytes()
}

/// Opens the trie of the store's head, which must be on disk, on the rayon pool of the caller.
/// Brings the table to that block and checks the root.
pub fn open_state_trie(
    store: &Store,
    memory_bytes_max: usize,
) -> Result<(StateTrie, TrieMaintenance), ChainError> {
    let trie_store = store.trie_store();
    let head = store.head();
    let table = trie_store.lock();
    table.clear_flush_queue();
    let budget_bytes = memory_bytes_max / 2;
    let mut suspect = AccountPartitionSet::EMPTY;
    loop {
        let mut trie = load_all_partitions(&trie_store, &table, &head, budget_bytes, &suspect)?;
        let number = head.number;
        let got = trie.root();
        let expected = head.state_root;
        if got == expected {
            return Ok((trie, TrieMaintenance::new(trie_store.clone(), number, memory_bytes_max)));
        }
        if suspect == AccountPartitionSet::ALL {
            return Err(ChainError::StateRootMismatch { number, got, expected });
        }
        let damaged: AccountPartitionSet = (0..=u8::MAX)
            .filter(|prefix| !trie_store.is_partition_intact(*prefix).unwrap_or(false))
            .collect();
        let is_explained = suspect.is_empty() && !damaged.is_empty();
        suspect = if is_explained { damaged } else { AccountPartitionSet::ALL };
        tracing::warn!(
            partitions = suspect.len(),
            "the on-disk state trie does not match the state root; rebuilding its \
             partitions from the account and storage tables"
        );
    }
}

/// Verifies the state root of a newly filled store and writes its trie table. Uses almost no
/// memory, because the node's own trie may be at its limit.
pub fn build_trie_table(store: &Store) -> Result<(), ChainError> {
    open_state_trie(store, 0).map(drop)
}

fn load_all_partitions(
    trie_store: &TrieStore,
    table: &TrieTableLock<'_>,
    head: &Sealed<Header>,
    budget_bytes: usize,
    suspect: &AccountPartitionSet,
) -> Result<StateTrie, ChainError> {
    let mut stale = trie_store.stale_keys(head.number, STALE_KEY_COUNT_MAX, &|| false)?;
    suspect.iter().for_each(|prefix| stale[usize::from(prefix)] = None);
    let rebuilt = stale.iter().filter(|keys| keys.is_none()).count();
    let source =
        StoredTrieSource::at_block(trie_store, head.number, Arc::new(stale)).with_read_ahead();
    let budget = TrieMemoryBudget::new(budget_bytes);
    let writer = TrieRecordWriter::new(table);
    let stopwatch = Stopwatch::start();
    let done = AtomicUsize::new(0);
    let load = |prefix| {
        let built =
            source.load_partition_and_write_records(prefix, head.hash(), &budget, &writer)?;
        let done = done.fetch_add(1, Ordering::Relaxed) + 1;
        if done.is_multiple_of(16) && stopwatch.elapsed() > PROGRESS_REPORT_DELAY {
            tracing::info!("building the state trie: {done} of 256 partitions");
        }
        Ok(built)
    };
    let partitions: Result<Vec<_>, ChainError> = (0..=u8::MAX).into_par_iter().map(load).collect();
    let partitions = partitions.map_err(|error| writer.take_error().unwrap_or(error))?;
    writer.finish()?;
    tracing::debug!(
        block = head.number,
        rebuilt,
        reads = trie_store.read_count(),
        "state trie loaded"
    );
    Ok(StateTrie::open(partitions, Arc::new(StoredTrieSource::latest_persisted(trie_store))))
}
