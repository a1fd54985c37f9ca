//! Opens the trie of the state on disk: from the table and the keys that changed since its markers.
//! Partitions without a usable table are built from the flat state.

use super::{
    maintenance::TrieMaintenance,
    source::{RecordWriter, StoredSource},
};
use crate::{clock::Stopwatch, error::NodeError};
use alloy_consensus::{Header, Sealed};
use blockraft_primitives::PartitionSet;
use blockraft_storage::{Store, TrieStore, TrieTableLock, memory_limit_bytes};
use blockraft_trie::{MemoryBudget, StateTrie};
use rayon::prelude::*;
use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

/// The default limit of a trie is the available memory divided by this.
const MEMORY_DIVISOR: u64 = 4;
/// Stale keys beyond which the partitions with the most are built from the flat state: several
/// rounds of flushes.
const STALE_KEY_COUNT_MAX: usize = 1_000_000;
/// Duration after which a load starts to report its progress.
const QUIET_TIME: Duration = Duration::from_secs(2);

/// The default limit of a trie: it follows the memory of the machine, or of the container.
pub(crate) fn default_memory_bytes() -> usize {
    memory_limit_bytes().map_or(usize::MAX, |bytes| (bytes / MEMORY_DIVISOR) as usize)
}

/// Opens the trie of the store's head, which must be on disk, on the rayon pool of the caller.
/// Brings the table to that block and checks the root.
pub(crate) fn open(
    store: &Store,
    memory_bytes_max: usize,
) -> Result<(StateTrie, TrieMaintenance), NodeError> {
    let disk = store.trie();
    let head = store.head();
    let table = disk.lock();
    table.clear_queue();
    let budget_bytes = memory_bytes_max / 2;
    let mut distrusted = PartitionSet::NONE;
    loop {
        let mut trie = load(&disk, &table, &head, budget_bytes, &distrusted)?;
        let number = head.number;
        let got = trie.root();
        let expected = head.state_root;
        if got == expected {
            return Ok((trie, TrieMaintenance::new(disk.clone(), number, memory_bytes_max)));
        }
        if distrusted == PartitionSet::ALL {
            return Err(NodeError::WrongRoot { number, got, expected });
        }
        let damaged: PartitionSet =
            (0..=u8::MAX).filter(|prefix| !disk.is_intact(*prefix).unwrap_or(false)).collect();
        let is_explained = distrusted.is_empty() && !damaged.is_empty();
        distrusted = if is_explained { damaged } else { PartitionSet::ALL };
        tracing::warn!(
            partitions = distrusted.len(),
            "the on-disk state trie does not match the state root; rebuilding its \
             partitions from the account and storage tables"
        );
    }
}

/// Verifies the state root of a newly filled store and writes its trie table. Uses almost no
/// memory, because the node's own trie may be at its limit.
pub(crate) fn build_table(store: &Store) -> Result<(), NodeError> {
    open(store, 0).map(drop)
}

fn load(
    disk: &TrieStore,
    table: &TrieTableLock<'_>,
    head: &Sealed<Header>,
    budget_bytes: usize,
    distrusted: &PartitionSet,
) -> Result<StateTrie, NodeError> {
    let mut stale = disk.stale_keys(head.number, STALE_KEY_COUNT_MAX, &|| false)?;
    distrusted.iter().for_each(|prefix| stale[usize::from(prefix)] = None);
    let rebuilt = stale.iter().filter(|keys| keys.is_none()).count();
    let source = StoredSource::at(disk, head.number, Arc::new(stale));
    let budget = MemoryBudget::new(budget_bytes);
    let writer = RecordWriter::new(table);
    let stopwatch = Stopwatch::start();
    let done = AtomicUsize::new(0);
    let load = |prefix| {
        let built = source.load_and_write((prefix, head.hash()), &budget, &writer)?;
        let done = done.fetch_add(1, Ordering::Relaxed) + 1;
        if done.is_multiple_of(16) && stopwatch.elapsed() > QUIET_TIME {
            tracing::info!("building the state trie: {done} of 256 partitions");
        }
        Ok(built)
    };
    let partitions: Vec<_> =
        (0..=u8::MAX).into_par_iter().map(load).collect::<Result<_, NodeError>>()?;
    writer.finish()?;
    tracing::debug!(block = head.number, rebuilt, reads = disk.read_count(), "state trie loaded");
    Ok(StateTrie::open(partitions, Arc::new(StoredSource::newest(disk))))
}
