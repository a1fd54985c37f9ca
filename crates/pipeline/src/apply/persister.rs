//! The write-behind thread, which persists applied blocks in batches, with one MDBX transaction per
//! shard.

use crate::{clock::Stopwatch, error::ChainError, threads::lazy_thread_pool::start_thread_pool};
use blockraft_primitives::limits::{
    UNPERSISTED_BLOCK_COUNT_MAX, UNPERSISTED_BYTES_MAX, UNPERSISTED_STATE_KEY_COUNT_MAX,
};
use blockraft_storage::{PersistBacklog, ResourceBudget, Store, state_page_read_count};
use parking_lot::{Condvar, Mutex};
use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

/// How long applied blocks accumulate before they are written.
const PERSIST_INTERVAL: Duration = Duration::from_millis(500);
/// Under continuous load, the batching time is this multiple of the duration of the last write. In
/// a large state a short batch copies a page for nearly every key; a longer one has several keys on
/// each.
const BATCH_TIME_FACTOR: u32 = 10;
/// The longest time for which blocks accumulate under load before they are written.
const BATCH_TIME_MAX: Duration = Duration::from_secs(4);
/// Bytes of the trie's memory limit per pending changed key. A pending key takes about 1 KiB with
/// its transaction, so together they may use an additional fifth of that limit.
const TRIE_BYTES_PER_PENDING_KEY: usize = 5 << 10;
/// Number of changed keys that may accumulate regardless of the memory limit.
const BATCH_KEY_COUNT_MIN: usize = 50_000;
/// The trie's memory limit divided by this is the limit on the memory of unpersisted changes.
const BACKLOG_MEMORY_DIVISOR: usize = 2;
/// The memory that unpersisted changes may use regardless of the trie's limit.
const BACKLOG_BYTES_MIN: usize = 128 << 20;
/// Bytes of the memory budget per unpersisted key while the state is cold. The pages that execution
/// has read must still be cached when they are written. Otherwise the write slows down, and the
/// growing backlog takes yet more memory from the cache.
const MEMORY_BYTES_PER_COLD_KEY: u64 = 48 << 10;
/// The state is cold if a page is read from disk for fewer changed keys than this.
const COLD_KEYS_PER_PAGE_MAX: u64 = 4;
/// Number of persister rounds without a block after which pool changes are persisted anyway. Until
/// then the next block would usually delete them again, and the log holds them.
const ROUNDS_WITHOUT_BLOCK_MAX: u32 = 10;
/// The longest time for which empty blocks accumulate. The log makes each durable with one page,
/// whereas a write of the database takes about twenty.
const IDLE_PERSIST_DELAY_MAX: Duration = Duration::from_secs(30);
/// The number of empty blocks that are written without further delay.
const IDLE_BLOCK_COUNT_MAX: usize = 32;
/// Delay before a write is retried after the disk was full.
const FULL_DISK_RETRY_DELAY: Duration = Duration::from_secs(2);

/// Maximum number of threads that write shards concurrently.
const SHARD_WRITER_COUNT_MAX: usize = 4;

/// Writes applied blocks to disk in the background, and blocks the applying thread while the
/// backlog is too large.
#[derive(Debug)]
pub struct PersistenceService {
    trie_memory_bytes: usize,
    backlog_limit: Mutex<PersistBacklogLimit>,
    requests: Mutex<PersistenceRequests>,
    /// Wakes the thread that writes applied blocks to disk.
    request_signal: Condvar,
    /// Wakes the threads that wait for the backlog of unpersisted blocks to shrink.
    persisted_signal: Condvar,
    is_disk_full: AtomicBool,
}

/// The limit on applied but unpersisted changes: in blocks, in keys, and in bytes of memory.
#[derive(Clone, Copy, Debug)]
pub struct PersistBacklogLimit {
    key_count_max: usize,
    bytes_max: usize,
}

impl PersistBacklogLimit {
    /// Derives the limit from that of the trie's memory.
    pub fn new(trie_memory_bytes: usize) -> Self {
        let bytes = trie_memory_bytes / BACKLOG_MEMORY_DIVISOR;
        Self {
            key_count_max: UNPERSISTED_STATE_KEY_COUNT_MAX,
            bytes_max: bytes.clamp(BACKLOG_BYTES_MIN, UNPERSISTED_BYTES_MAX),
        }
    }

    /// Adapts the limit to the keys of the last write, and the pages read since the one before.
    fn record_write(&mut self, key_count: usize, page_count: u64, memory_bytes: u64) {
        let is_cold = page_count * COLD_KEYS_PER_PAGE_MAX > key_count as u64;
        self.key_count_max = if is_cold {
            ((memory_bytes / MEMORY_BYTES_PER_COLD_KEY) as usize)
                .clamp(1, UNPERSISTED_STATE_KEY_COUNT_MAX)
        } else {
            UNPERSISTED_STATE_KEY_COUNT_MAX
        };
    }

    /// Returns whether the backlog is small enough to apply another entry.
    pub fn has_capacity(self, backlog: PersistBacklog) -> bool {
        backlog.block_count < UNPERSISTED_BLOCK_COUNT_MAX
            && backlog.key_count < self.key_count_max
            && backlog.memory_bytes < self.bytes_max
    }

    /// Returns whether a write should begin now, so that applying can continue while it runs.
    pub(crate) fn is_half_full(self, backlog: PersistBacklog) -> bool {
        backlog.block_count > UNPERSISTED_BLOCK_COUNT_MAX / 2
            || backlog.key_count > self.key_count_max / 2
            || backlog.memory_bytes > self.bytes_max / 2
    }
}

/// Pending requests to the persister thread.
#[derive(Debug, Default)]
struct PersistenceRequests {
    persist_now: bool,
    stop: bool,
}

/// Decides whether a write to disk is postponed under load, so that it covers more blocks.
#[derive(Debug)]
struct WriteBatchingPolicy {
    key_count_max: usize,
    /// How long blocks may accumulate, from the beginning of the last write.
    batch_duration: Duration,
    /// The number of queued blocks when the write was last postponed.
    last_block_count: usize,
}

impl WriteBatchingPolicy {
    fn new(trie_memory_bytes: usize) -> Self {
        let keys = trie_memory_bytes / TRIE_BYTES_PER_PENDING_KEY;
        Self {
            key_count_max: keys.max(BATCH_KEY_COUNT_MIN),
            batch_duration: Duration::ZERO,
            last_block_count: 0,
        }
    }

    /// Returns whether to postpone the write, because the backlog is still growing and within its
    /// limits. The last write began `elapsed` ago.
    fn should_wait(
        &mut self,
        elapsed: Duration,
        PersistBacklog { block_count, key_count, .. }: PersistBacklog,
    ) -> bool {
        let has_grown = block_count > std::mem::replace(&mut self.last_block_count, block_count);
        has_grown && elapsed < self.batch_duration && key_count < self.key_count_max
    }

    fn record_write(&mut self, write_duration: Duration) {
        self.batch_duration = (write_duration * BATCH_TIME_FACTOR).min(BATCH_TIME_MAX);
        self.last_block_count = 0;
    }
}

/// Postpones writes of empty blocks, twice as long after each one.
#[derive(Debug, Default)]
struct IdleWriteBackoff {
    delay: Duration,
}

impl IdleWriteBackoff {
    /// Returns whether to postpone writing a backlog of `blocks`. The last write began `elapsed`
    /// ago.
    fn should_wait(&mut self, elapsed: Duration, blocks: usize, is_idle: bool) -> bool {
        if is_idle && elapsed < self.delay && blocks < IDLE_BLOCK_COUNT_MAX {
            return true;
        }
        if is_idle {
            self.delay = (self.delay * 2).clamp(PERSIST_INTERVAL, IDLE_PERSIST_DELAY_MAX);
        } else if blocks > 0 {
            self.delay = Duration::ZERO;
        }
        false
    }
}

impl PersistenceService {
    /// Creates the service of a node whose trie may use this much memory.
    pub fn new(trie_memory_bytes: usize) -> Self {
        Self {
            trie_memory_bytes,
            backlog_limit: Mutex::new(PersistBacklogLimit::new(trie_memory_bytes)),
            requests: Mutex::default(),
            request_signal: Condvar::new(),
            persisted_signal: Condvar::new(),
            is_disk_full: AtomicBool::new(false),
        }
    }

    /// Runs the persister until it is stopped, and then persists once more. It writes every half
    /// second (less often under load or while idle), or on request. A full disk pauses persisting,
    /// and with it applying, until there is free space.
    pub fn run(&self, store: &Store) -> Result<(), ChainError> {
        // Use a dedicated pool, so that disk waits never block threads that execute blocks.
        let thread_count = usize::from(store.genesis().options.shards).min(SHARD_WRITER_COUNT_MAX);
        let pool = start_thread_pool("persister", thread_count)?;
        let mut rounds = 0;
        let mut since_last_write = Stopwatch::start();
        let mut batching = WriteBatchingPolicy::new(self.trie_memory_bytes);
        let mut idle = IdleWriteBackoff::default();
        let mut page_count = state_page_read_count();
        loop {
            let PersistenceRequests { persist_now, stop: stopping } =
                self.wait_for_request(PERSIST_INTERVAL);
            let elapsed = since_last_write.elapsed();
            let backlog = store.unpersisted_backlog();
            if !persist_now
                && !stopping
                && (batching.should_wait(elapsed, backlog)
                    || idle.should_wait(
                        elapsed,
                        backlog.block_count,
                        store.has_only_empty_blocks_queued(),
                    ))
            {
                continue;
            }

            since_last_write = Stopwatch::start();
            let persists_all = stopping
                || rounds >= ROUNDS_WITHOUT_BLOCK_MAX
                || (backlog.block_count == 0 && self.backlog_limit().is_half_full(backlog));
            let result = pool
                .install(|| if persists_all { store.persist() } else { store.persist_blocks() });

            match result {
                Ok(persisted) if persists_all || persisted.block_count > 0 => rounds = 0,
                Ok(_) => rounds += 1,
                Err(error) if error.is_out_of_space() && !stopping => {
                    tracing::error!(
                        %error,
                        "cannot persist the state because the disk is full; log processing \
                         is paused until you free disk space"
                    );
                    self.set_disk_full(true);
                    self.wait_for_request(FULL_DISK_RETRY_DELAY);
                    continue;
                }
                Err(error) => return Err(error.into()),
            }

            if backlog.key_count > 0 {
                let previous_count = std::mem::replace(&mut page_count, state_page_read_count());
                self.backlog_limit.lock().record_write(
                    backlog.key_count,
                    page_count.saturating_sub(previous_count),
                    ResourceBudget::current().memory_bytes,
                );
            }

            batching.record_write(since_last_write.elapsed());
            self.set_disk_full(false);
            metrics::gauge!("blockraft_storage_backlog_blocks")
                .set(store.unpersisted_backlog().block_count as f64);
            self.persisted_signal.notify_all();
            if stopping {
                return Ok(());
            }
        }
    }

    pub(crate) fn backlog_limit(&self) -> PersistBacklogLimit {
        *self.backlog_limit.lock()
    }

    fn set_disk_full(&self, is_full: bool) {
        self.is_disk_full.store(is_full, Ordering::Relaxed);
        metrics::gauge!("blockraft_storage_full").set(f64::from(u8::from(is_full)));
    }

    /// Returns whether the last write failed because the disk was full.
    pub fn is_disk_full(&self) -> bool {
        self.is_disk_full.load(Ordering::Relaxed)
    }

    /// Waits up to `timeout` for a request to persist or stop, and returns the pending requests.
    fn wait_for_request(&self, timeout: Duration) -> PersistenceRequests {
        let mut state = self.requests.lock();
        if !state.persist_now && !state.stop {
            self.request_signal.wait_for(&mut state, timeout);
        }
        PersistenceRequests {
            persist_now: std::mem::take(&mut state.persist_now),
            stop: state.stop,
        }
    }

    /// Requests a write of the applied blocks to disk without the usual batching delay.
    pub(crate) fn persist_soon(&self) {
        self.requests.lock().persist_now = true;
        self.request_signal.notify_one();
    }

    /// Requests a final write, after which the persister exits.
    pub fn stop(&self) {
        self.requests.lock().stop = true;
        self.request_signal.notify_one();
        self.persisted_signal.notify_all();
    }

    /// Blocks while the backlog of applied but unpersisted changes exceeds its limit.
    pub(crate) fn wait_for_backlog_capacity(&self, store: &Store) {
        while !self.backlog_limit().has_capacity(store.unpersisted_backlog()) {
            let mut state = self.requests.lock();
            if state.stop {
                return;
            }
            state.persist_now = true;
            self.request_signal.notify_one();
            self.persisted_signal.wait_for(&mut state, PERSIST_INTERVAL);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number of rounds until the next write, after one that took `write_ms`. Each
    /// round adds a block with `keys` keys, up to `block_count` blocks.
    fn rounds_until_write(trie_mib: usize, write_ms: u64, keys: usize, block_count: usize) -> u32 {
        let mut batching = WriteBatchingPolicy::new(trie_mib << 20);
        batching.record_write(Duration::from_millis(write_ms));
        let mut is_written = |round: &u32| {
            let blocks = block_count.min(*round as usize);
            !batching.should_wait(
                PERSIST_INTERVAL * *round,
                PersistBacklog { block_count: blocks, key_count: blocks * keys, memory_bytes: 0 },
            )
        };
        (1..).find(&mut is_written).unwrap()
    }

    #[test]
    fn backlog_is_limited_in_bytes_by_the_memory_of_the_trie() {
        for (trie_bytes, expected) in
            [(8 << 20, 128 << 20), (1 << 30, 512 << 20), (usize::MAX, UNPERSISTED_BYTES_MAX)]
        {
            let limit = PersistBacklogLimit::new(trie_bytes);
            let backlog = |memory_bytes| PersistBacklog { memory_bytes, ..Default::default() };
            assert!(limit.has_capacity(backlog(expected - 1)));
            assert!(!limit.has_capacity(backlog(expected)));
            assert!(!limit.is_half_full(backlog(expected / 2)));
            assert!(limit.is_half_full(backlog(expected / 2 + 1)));
        }
    }

    #[test]
    fn backlog_is_limited_in_keys_by_the_budget_while_the_state_is_cold() {
        let mut limit = PersistBacklogLimit::new(1 << 30);
        for (page_count, memory_bytes, expected) in [
            (0, 3 << 28, UNPERSISTED_STATE_KEY_COUNT_MAX),
            (1_001, 3 << 28, 1 << 14),
            (1_000, 3 << 28, UNPERSISTED_STATE_KEY_COUNT_MAX),
            (8_000, 3 << 32, 1 << 18),
            (8_000, 1 << 40, UNPERSISTED_STATE_KEY_COUNT_MAX),
            (8_000, 0, 1),
        ] {
            limit.record_write(4_000, page_count, memory_bytes);
            let backlog = |key_count| PersistBacklog { key_count, ..Default::default() };
            assert!(limit.has_capacity(backlog(expected - 1)));
            assert!(!limit.has_capacity(backlog(expected)));
            assert!(!limit.is_half_full(backlog(expected / 2)));
            assert!(limit.is_half_full(backlog(expected / 2 + 1)));
        }
    }

    #[test]
    fn persistence_is_deferred_for_empty_blocks_but_immediate_for_blocks_with_transactions() {
        let mut idle = IdleWriteBackoff::default();
        let mut rounds = |blocks_per_round: f64, is_idle| {
            let blocks = |round: u32| (f64::from(round) * blocks_per_round).ceil() as usize;
            (1..100)
                .find(|round| !idle.should_wait(PERSIST_INTERVAL * *round, blocks(*round), is_idle))
                .unwrap()
        };
        assert_eq!([(); 9].map(|()| rounds(0.5, true)), [1, 1, 2, 4, 8, 16, 32, 60, 60]);
        assert_eq!(rounds(8.0, true), 4, "the number of blocks is bounded");
        assert_eq!([rounds(0.0, false), rounds(0.5, true)], [1, 60], "a round without a block");
        assert_eq!([rounds(0.5, false), rounds(0.5, true)], [1, 1], "a transaction");
    }

    #[test]
    fn block_writes_are_batched_only_under_load_with_slow_io_and_spare_memory() {
        assert_eq!(rounds_until_write(4096, 20, 20_000, 100), 1, "a quick write");
        assert_eq!(rounds_until_write(4096, 200, 20_000, 100), 4, "ten times the write");
        assert_eq!(rounds_until_write(4096, 9_000, 20_000, 100), 8, "the longest time");
        assert_eq!(rounds_until_write(4096, 9_000, 20_000, 2), 3, "no further block");
        assert_eq!(rounds_until_write(512, 9_000, 20_000, 100), 6, "a fifth of the trie's limit");
        assert_eq!(rounds_until_write(8, 9_000, 20_000, 100), 3, "the keys that always may");
    }
}
