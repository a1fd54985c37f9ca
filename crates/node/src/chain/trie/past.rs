//! Temporary tries of historical blocks, for proofs, witnesses and simulated roots. Each is opened
//! from the table and the keys that differ between the table and the block. They use their own
//! threads, so block production does not wait for them.

use super::{
    head::HeadTrie,
    source::{StoredSource, cancelled},
};
use crate::error::NodeError;
use alloy_consensus::{Header, Sealed};
use alloy_primitives::B256;
use blockraft_primitives::StateError;
use blockraft_storage::{StaleKeys, Store, TrieStore, TrieTableLock};
use blockraft_trie::{BuiltSubtrie, MemoryBudget, StateTrie, TrieError};
use parking_lot::Mutex;
use rayon::{ThreadPool, prelude::*};
use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
        mpsc,
    },
    thread,
    time::Duration,
};

/// Stale keys beyond which the partitions with the most are built from the flat state.
const STALE_KEY_COUNT_MAX: usize = 500_000;
/// Maximum number of the head's keys that may be unflushed before a request triggers a flush.
const UNFLUSHED_KEY_COUNT_MAX: u64 = 4_096;
/// The memory of a private trie beyond the roots of its partitions and the paths that are asked
/// for.
const BUDGET_BYTES: usize = 4 << 20;
/// How often a waiting request checks whether it was cancelled.
const CANCEL_CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// Tells whether a request was cancelled. It is called on the request's thread only.
pub(crate) type IsCancelled<'a> = &'a dyn Fn() -> bool;

/// The thread pool for historical tries, and the most recent trie, cached for further requests.
#[derive(Debug, Default)]
pub(super) struct PastTries {
    pool: LazyPool,
    last: Mutex<Option<PastTrie>>,
}

/// A thread pool that starts at its first use.
#[derive(Debug, Default)]
pub(super) struct LazyPool(Mutex<Option<Arc<ThreadPool>>>);

/// The partitions of one historical block's trie. Partitions that a cancelled request loaded are
/// reused by the next.
#[derive(Debug)]
struct PastTrie {
    block: B256,
    /// The store's count of unwinds before anything was read.
    unwind_count: usize,
    partitions: Vec<Option<BuiltSubtrie>>,
    /// The stale keys, with the version of the table for which they hold.
    stale: Option<(u64, Arc<StaleKeys>)>,
    /// Whether the table produced a wrong root.
    is_table_distrusted: bool,
}

impl LazyPool {
    pub(super) fn get(
        &self,
        name: &'static str,
        threads: usize,
    ) -> Result<Arc<ThreadPool>, NodeError> {
        let mut pool = self.0.lock();
        if let Some(pool) = &*pool {
            return Ok(pool.clone());
        }
        let started = rayon::ThreadPoolBuilder::new()
            .num_threads(threads)
            .thread_name(move |index| format!("{name}-{index}"))
            .build()
            .map_err(|error| NodeError::Thread(std::io::Error::other(error)))?;
        Ok(pool.insert(Arc::new(started)).clone())
    }
}

impl PastTries {
    /// Drops the cached trie, because table versions are not comparable across generations.
    pub(super) fn clear(&self) {
        *self.last.lock() = None;
    }
}

impl HeadTrie {
    /// Runs `read` on a temporary trie of a historical block. Only one such read runs at a time.
    pub(crate) fn with_past_trie<T: Send>(
        &self,
        number: u64,
        is_cancelled: IsCancelled<'_>,
        read: impl FnOnce(&mut StateTrie) -> Result<T, TrieError> + Send,
    ) -> Result<T, NodeError> {
        // No unwind is half done while the slot is locked.
        let slot = self.lock();
        let unwind_count = self.store.unwind_count();
        drop(slot);
        self.persist_up_to(number)?;
        let block = self.store.header(number)?.ok_or(StateError::UnknownBlock(number))?;
        let result = self.read_past(&block, unwind_count, is_cancelled, read);
        // If the block was unwound meanwhile, report that instead of the failure that it caused.
        if result.is_err() && self.store.unwound_since(unwind_count).is_some_and(|to| to < number) {
            Err(StateError::UnknownBlock(number).into())
        } else {
            result
        }
    }

    fn read_past<T: Send>(
        &self,
        block: &Sealed<Header>,
        unwind_count: usize,
        is_cancelled: IsCancelled<'_>,
        read: impl FnOnce(&mut StateTrie) -> Result<T, TrieError> + Send,
    ) -> Result<T, NodeError> {
        let is_of_block = |past: &PastTrie| {
            let unwound = self.store.unwound_since(past.unwind_count);
            past.block == block.hash() && unwound.is_none_or(|to| to >= block.number)
        };
        let is_known = self.past.last.lock().as_ref().is_some_and(is_of_block);
        if !is_known {
            self.flush_beyond(UNFLUSHED_KEY_COUNT_MAX)?;
        }
        // Half of the cores are left for the head.
        let pool = self.past.pool.get("past-trie", rayon::current_num_threads().div_ceil(2))?;
        let disk = self.store.trie();
        run_cancellable(is_cancelled, |is_stopped| {
            let table = lock_table(&disk, is_stopped)?;
            let last = self.past.last.lock().take().filter(is_of_block);
            if last.is_none() {
                table.write_queued()?;
            }
            let mut past = last.unwrap_or_else(|| PastTrie::new(block.hash(), unwind_count));
            let version = table.version();
            let opened = pool.install(|| past.open(&disk, block, version, is_stopped));
            *self.past.last.lock() = Some(past);
            let (mut trie, source) = opened?;
            pool.install(|| read(&mut trie)).map_err(|error| source.explain(error))
        })
    }

    /// Writes blocks to disk until this one is there, or all are.
    pub(super) fn persist_up_to(&self, number: u64) -> Result<(), NodeError> {
        while self.store.persisted_head() < number.min(self.store.head_number()) {
            self.store.persist()?;
        }
        Ok(())
    }
}

impl PastTrie {
    fn new(block: B256, unwind_count: usize) -> Self {
        let partitions = vec![None; 256];
        Self { block, unwind_count, partitions, stale: None, is_table_distrusted: false }
    }

    /// Loads the missing partitions using the table of records. If that gives a wrong root, loads
    /// all of them without the table.
    fn open(
        &mut self,
        disk: &TrieStore,
        block: &Header,
        version: u64,
        is_stopped: &Arc<AtomicBool>,
    ) -> Result<(StateTrie, Arc<StoredSource>), NodeError> {
        let stale = self.stale_keys(disk, block.number, version, is_stopped)?;
        let mut source = StoredSource::at(disk, block.number, stale);
        source.is_stopped = is_stopped.clone();
        let source = Arc::new(source);
        let budget = MemoryBudget::new(BUDGET_BYTES);
        let missing = self.partitions.par_iter_mut().enumerate().filter(|(_, at)| at.is_none());
        let loaded: Result<(), TrieError> = missing.try_for_each(|(prefix, partition)| {
            *partition = Some(BuiltSubtrie::load(prefix as u8, &*source, &budget, None)?);
            Ok(())
        });
        loaded.map_err(|error| source.explain(error))?;
        let mut trie = StateTrie::open(self.partitions.iter().flatten().cloned(), source.clone());
        let number = block.number;
        let got = trie.root();
        let expected = block.state_root;
        if got == expected {
            return Ok((trie, source));
        }
        if std::mem::replace(&mut self.is_table_distrusted, true) {
            return Err(NodeError::WrongRoot { number, got, expected });
        }
        self.partitions.fill(None);
        self.open(disk, block, version, is_stopped)
    }

    fn stale_keys(
        &mut self,
        disk: &TrieStore,
        number: u64,
        version: u64,
        is_stopped: &AtomicBool,
    ) -> Result<Arc<StaleKeys>, NodeError> {
        if self.is_table_distrusted {
            return Ok(Arc::new(vec![None; 256]));
        }
        if let Some((_, stale)) = self.stale.as_ref().filter(|(then, _)| *then == version) {
            return Ok(stale.clone());
        }
        let is_stopped = || is_stopped.load(Ordering::Relaxed);
        let stale = Arc::new(disk.stale_keys(number, STALE_KEY_COUNT_MAX, &is_stopped)?);
        if is_stopped() {
            return Err(cancelled().into());
        }
        self.stale = Some((version, stale.clone()));
        Ok(stale)
    }
}

/// Verifies the state root of a historical block in a store that is not in use yet.
pub(crate) fn check_past_root(store: &Store, number: u64) -> Result<(), NodeError> {
    let block = store.header(number)?.ok_or(StateError::UnknownBlock(number))?;
    let disk = store.trie();
    let table = disk.lock();
    let mut past = PastTrie::new(block.hash(), store.unwind_count());
    past.open(&disk, &block, table.version(), &Arc::default()).map(drop)
}

fn lock_table<'a>(
    disk: &'a TrieStore,
    is_stopped: &AtomicBool,
) -> Result<TrieTableLock<'a>, NodeError> {
    while !is_stopped.load(Ordering::Relaxed) {
        if let Some(table) = disk.try_lock_for(CANCEL_CHECK_INTERVAL) {
            return Ok(table);
        }
    }
    Err(cancelled().into())
}

/// Runs `work` on a thread of its own, and sets its flag once the request is cancelled. The
/// request's thread holds no lock: its check may wait for other requests.
fn run_cancellable<T: Send>(
    is_cancelled: IsCancelled<'_>,
    work: impl FnOnce(&Arc<AtomicBool>) -> Result<T, NodeError> + Send,
) -> Result<T, NodeError> {
    let is_stopped = &Arc::new(AtomicBool::new(is_cancelled()));
    let (running, ended) = mpsc::channel::<()>();
    thread::scope(|scope| {
        let run = move || {
            let _running = running;
            work(is_stopped)
        };
        let worker = thread::Builder::new().name("past-trie".to_owned()).spawn_scoped(scope, run);
        let worker = worker.map_err(NodeError::Thread)?;
        while ended.recv_timeout(CANCEL_CHECK_INTERVAL) == Err(mpsc::RecvTimeoutError::Timeout) {
            is_stopped.fetch_or(is_cancelled(), Ordering::Relaxed);
        }
        worker.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}
