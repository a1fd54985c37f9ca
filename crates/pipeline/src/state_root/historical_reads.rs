//! Runs cancellable reads on the trie of a historical block. They use their own threads, so block
//! production does not wait for them.

use super::{
    database_node_source::request_cancelled_error, head_trie::HeadStateTrie,
    historical_trie::HistoricalTrie,
};
use crate::error::ChainError;
use alloy_consensus::{Header, Sealed};
use blockraft_primitives::StateReadError;
use blockraft_storage::{TrieStore, TrieTableLock};
use blockraft_trie::{StateTrie, TrieError};
use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
        mpsc,
    },
    thread,
    time::Duration,
};

/// Maximum number of the head trie's changed keys that may be unflushed before a historical read
/// triggers a flush.
const UNFLUSHED_KEY_COUNT_MAX: u64 = 4_096;
/// How often a waiting request checks whether it was cancelled.
const CANCEL_CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// A callback that returns whether a request was cancelled. It is called on the request's thread
/// only.
pub(crate) type CancellationCheck<'a> = &'a dyn Fn() -> bool;

impl HeadStateTrie {
    /// Runs `read` on a temporary trie of a historical block. Only one such read runs at a time.
    pub fn with_historical_trie<T: Send>(
        &self,
        number: u64,
        is_cancelled: CancellationCheck<'_>,
        read: impl FnOnce(&mut StateTrie) -> Result<T, TrieError> + Send,
    ) -> Result<T, ChainError> {
        // No unwind is half done while the head's trie is locked.
        let cell = self.lock();
        let unwind_count = self.store.unwind_count();
        drop(cell);
        self.persist_up_to(number)?;
        let block = self.store.header(number)?.ok_or(StateReadError::UnknownBlock(number))?;
        let result = self.read_historical_trie(&block, unwind_count, is_cancelled, read);
        // If the block was unwound meanwhile, report that instead of the failure that it caused.
        if result.is_err()
            && self.store.lowest_unwind_target_since(unwind_count).is_some_and(|to| to < number)
        {
            Err(StateReadError::UnknownBlock(number).into())
        } else {
            result
        }
    }

    fn read_historical_trie<T: Send>(
        &self,
        block: &Sealed<Header>,
        unwind_count: usize,
        is_cancelled: CancellationCheck<'_>,
        read: impl FnOnce(&mut StateTrie) -> Result<T, TrieError> + Send,
    ) -> Result<T, ChainError> {
        let is_of_block = |historical: &HistoricalTrie| {
            let unwound = self.store.lowest_unwind_target_since(historical.unwind_count);
            historical.block_hash == block.hash() && unwound.is_none_or(|to| to >= block.number)
        };
        let is_cached = self.historical_tries.last_trie.lock().as_ref().is_some_and(is_of_block);
        if !is_cached {
            self.flush_if_unflushed_exceeds(UNFLUSHED_KEY_COUNT_MAX)?;
        }
        // Half of the cores are left for the head.
        let pool = self
            .historical_tries
            .thread_pool
            .get_or_start("past-trie", rayon::current_num_threads().div_ceil(2))?;
        let trie_store = self.store.trie_store();
        run_cancellable(is_cancelled, |is_stopped| {
            let table = lock_table_unless_cancelled(&trie_store, is_stopped)?;
            let last = self.historical_tries.last_trie.lock().take().filter(is_of_block);
            if last.is_none() {
                table.write_queued_flushes()?;
            }
            let mut historical =
                last.unwrap_or_else(|| HistoricalTrie::new(block.hash(), unwind_count));
            let version = table.write_counter();
            let opened = pool.install(|| historical.open(&trie_store, block, version, is_stopped));
            *self.historical_tries.last_trie.lock() = Some(historical);
            let (mut trie, source) = opened?;
            pool.install(|| read(&mut trie)).map_err(|error| source.to_chain_error(error))
        })
    }

    /// Persists blocks until block `number` is on disk, or the head if that is lower.
    pub(super) fn persist_up_to(&self, number: u64) -> Result<(), ChainError> {
        while self.store.persisted_head_number() < number.min(self.store.head_number()) {
            self.store.persist()?;
        }
        Ok(())
    }
}

fn lock_table_unless_cancelled<'a>(
    trie_store: &'a TrieStore,
    is_stopped: &AtomicBool,
) -> Result<TrieTableLock<'a>, ChainError> {
    while !is_stopped.load(Ordering::Relaxed) {
        if let Some(table) = trie_store.try_lock_for(CANCEL_CHECK_INTERVAL) {
            return Ok(table);
        }
    }
    Err(request_cancelled_error().into())
}

/// Runs `work` on a new thread, and sets the flag passed to it once the request is cancelled. The
/// request's thread holds no lock, because `is_cancelled` may wait for other requests.
fn run_cancellable<T: Send>(
    is_cancelled: CancellationCheck<'_>,
    work: impl FnOnce(&Arc<AtomicBool>) -> Result<T, ChainError> + Send,
) -> Result<T, ChainError> {
    let is_stopped = &Arc::new(AtomicBool::new(is_cancelled()));
    let (running, ended) = mpsc::channel::<()>();
    thread::scope(|scope| {
        let run = move || {
            let _running = running;
            work(is_stopped)
        };
        let worker = thread::Builder::new().name("past-trie".to_owned()).spawn_scoped(scope, run);
        let worker = worker.map_err(ChainError::ThreadSpawn)?;
        while ended.recv_timeout(CANCEL_CHECK_INTERVAL) == Err(mpsc::RecvTimeoutError::Timeout) {
            is_stopped.fetch_or(is_cancelled(), Ordering::Relaxed);
        }
        worker.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}
