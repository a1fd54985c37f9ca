//! The write-behind thread, which persists applied blocks in batches, with one MDBX transaction per
//! shard.

use super::backlog_limit::PersistBacklogLimit;
use crate::{
    clock::Stopwatch,
    error::ChainError,
    full_disk::{FULL_DISK_RETRY_DELAY, FullDiskWait},
    threads::lazy_thread_pool::start_thread_pool,
};
use blockraft_storage::{PersistBacklog, Store};
use parking_lot::{Condvar, Mutex};
use std::{sync::Arc, time::Duration};

/// How long applied blocks accumulate before they are written.
const PERSIST_INTERVAL: Duration = Duration::from_millis(500);
/// Under continuous load, the batching time is this multiple of the duration of the last write. In
/// a large state a short batch copies a page for nearly every key; a longer one has several keys on
/// each.
const BATCH_TIME_FACTOR: u32 = 10;
/// The longest time for which blocks accumulate under load before they are written.
const BATCH_TIME_MAX: Duration = Duration::from_secs(4);
/// Number of persister rounds without a block after which pool changes are persisted anyway. Until
/// then the next block would usually delete them again, and the log holds them.
const ROUNDS_WITHOUT_BLOCK_MAX: u32 = 10;
/// The longest time for which empty blocks accumulate. The log makes each durable with one page,
/// whereas a write of the database takes about twenty.
const IDLE_PERSIST_DELAY_MAX: Duration = Duration::from_secs(30);
/// The number of empty blocks that are written without further delay.
const IDLE_BLOCK_COUNT_MAX: usize = 32;

/// The time without a large batch after which buffered state rows are written to their tables.
/// Bursts of load that follow each other sooner share the buffers.
const BUFFER_DRAIN_DELAY: Duration = Duration::from_secs(30);

/// Maximum number of threads that write shards concurrently.
const SHARD_WRITER_COUNT_MAX: usize = 4;

/// Writes applied blocks to disk in the background, and blocks the applying thread while the
/// backlog is too large.
#[derive(Debug)]
pub struct PersistenceService {
    backlog_limit: PersistBacklogLimit,
    requests: Mutex<PersistenceRequests>,
    /// Wakes the thread that writes applied blocks to disk.
    request_signal: Condvar,
    /// Wakes the threads that wait for the backlog of unpersisted blocks to shrink.
    persisted_signal: Condvar,
    full_disk: Arc<FullDiskWait>,
}

/// Pending requests to the persister thread.
#[derive(Debug, Default)]
struct PersistenceRequests {
    check_backlog: bool,
    stop: bool,
}

/// Decides whether a write to disk is postponed under load, so that it covers more blocks.
#[derive(Debug, Default)]
struct WriteBatchingPolicy {
    last_write_duration: Duration,
    /// The number of queued blocks when the write was last postponed.
    last_block_count: usize,
    /// The time from the beginning of the last write until the newest block was found.
    last_growth_at: Duration,
}

impl WriteBatchingPolicy {
    /// Returns whether to postpone the write, because blocks are still arriving. The last write
    /// began `elapsed` ago.
    fn should_wait(&mut self, elapsed: Duration, block_count: usize) -> bool {
        if block_count > std::mem::replace(&mut self.last_block_count, block_count) {
            self.last_growth_at = elapsed;
        }

        // On a state whose writes are slow, a block can take longer than a round.
        let is_growing = elapsed.saturating_sub(self.last_growth_at) < self.last_write_duration;
        let batch_duration = (self.last_write_duration * BATCH_TIME_FACTOR).min(BATCH_TIME_MAX);
        block_count > 0 && is_growing && elapsed < batch_duration
    }

    fn record_write(&mut self, last_write_duration: Duration) {
        *self = Self { last_write_duration, ..Self::default() };
    }
}

/// Decides when the state's buffered rows are written out because the load has ended.
#[derive(Debug, Default)]
struct BufferDrainPolicy {
    large_batch_count: u64,
    /// The persister's running time when that count last changed.
    last_large_batch_at: Duration,
}

impl BufferDrainPolicy {
    /// Returns whether to drain, given the persister's running time and the store's count.
    fn should_drain(&mut self, now: Duration, large_batch_count: u64) -> bool {
        if std::mem::replace(&mut self.large_batch_count, large_batch_count) != large_batch_count {
            self.last_large_batch_at = now;
        }
        now >= self.last_large_batch_at + BUFFER_DRAIN_DELAY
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
    /// Creates the service that keeps the backlog within this limit.
    pub fn new(backlog_limit: PersistBacklogLimit, full_disk: Arc<FullDiskWait>) -> Self {
        Self {
            backlog_limit,
            requests: Mutex::default(),
            request_signal: Condvar::new(),
            persisted_signal: Condvar::new(),
            full_disk,
        }
    }

    /// Runs the persister until it is stopped, and then persists once more. It writes every half
    /// second (less often under load or while idle), or when a batch is full. A full disk pauses
    /// persisting, and with it applying, until there is free space.
    pub fn run(&self, store: &Store) -> Result<(), ChainError> {
        // Use a dedicated pool, so that disk waits never block threads that execute blocks.
        let thread_count = usize::from(store.genesis().options.shards).min(SHARD_WRITER_COUNT_MAX);
        let pool = start_thread_pool("persister", thread_count)?;
        let mut rounds = 0;
        let mut since_last_write = Stopwatch::start();
        let mut batching = WriteBatchingPolicy::default();
        let mut idle = IdleWriteBackoff::default();
        let running = Stopwatch::start();
        let mut draining = BufferDrainPolicy::default();
        let mut persisted_settings = store.settings();
        let mut waiting = None;
        loop {
            let stopping = self.wait_for_request(PERSIST_INTERVAL);
            let is_buffering = store.buffer_usage().journal_bytes > 0;
            let is_quiet = draining.should_drain(running.elapsed(), store.large_batch_count());
            if is_buffering && is_quiet && !stopping && !self.is_disk_full() {
                drain_buffers(store)?;
            }

            let elapsed = since_last_write.elapsed();
            let backlog = store.unpersisted_backlog();
            record_backlog(backlog);
            let is_batch_full = self.backlog_limit.is_batch_full(backlog);
            // A member that restarts without a leader must not serve a revoked key.
            let settings = store.settings();
            let has_key_change =
                settings.stored_form().key_table != persisted_settings.stored_form().key_table;
            if !is_batch_full
                && !has_key_change
                && !stopping
                && (batching.should_wait(elapsed, backlog.block_count)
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
                || has_key_change
                || rounds >= ROUNDS_WITHOUT_BLOCK_MAX
                || (backlog.block_count == 0 && is_batch_full);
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
                    waiting.get_or_insert_with(|| self.full_disk.begin_waiting());
                    self.wait_for_stop(FULL_DISK_RETRY_DELAY);
                    continue;
                }
                Err(error) => return Err(error.into()),
            }

            persisted_settings = settings;
            // Buffered rows cost the same in any batch, and after a short one their pages are still
            // cached.
            if is_buffering {
                batching = WriteBatchingPolicy::default();
            } else if backlog.block_count > 0 {
                batching.record_write(since_last_write.elapsed());
            }
            waiting = None;
            record_backlog(store.unpersisted_backlog());
            self.persisted_signal.notify_all();
            if stopping {
                return Ok(());
            }
        }
    }

    pub(crate) const fn backlog_limit(&self) -> PersistBacklogLimit {
        self.backlog_limit
    }

    /// Returns whether the persister, or a write of the applying thread, waits for room.
    pub fn is_disk_full(&self) -> bool {
        self.full_disk.is_waiting()
    }

    /// Waits up to `timeout` for a request, and returns whether the persister must stop.
    fn wait_for_request(&self, timeout: Duration) -> bool {
        let mut state = self.requests.lock();
        if !state.check_backlog && !state.stop {
            self.request_signal.wait_for(&mut state, timeout);
        }
        state.check_backlog = false;
        state.stop
    }

    fn wait_for_stop(&self, timeout: Duration) {
        self.request_signal.wait_while_for(&mut self.requests.lock(), |state| !state.stop, timeout);
    }

    /// Wakes the persister if the backlog fills a batch. The persister checks that again, because
    /// the backlog includes the batch that it may be writing.
    pub(crate) fn wake_if_batch_is_full(&self, store: &Store) {
        if self.backlog_limit.is_batch_full(store.unpersisted_backlog()) {
            self.requests.lock().check_backlog = true;
            self.request_signal.notify_one();
        }
    }

    /// Requests a final write, after which the persister exits.
    pub fn stop(&self) {
        self.requests.lock().stop = true;
        self.request_signal.notify_one();
        self.persisted_signal.notify_all();
    }

    /// Blocks while the backlog of applied but unpersisted changes exceeds its limit.
    pub(crate) fn wait_for_backlog_capacity(&self, store: &Store) {
        while !self.backlog_limit.has_capacity(store.unpersisted_backlog()) {
            let mut state = self.requests.lock();
            if state.stop {
                return;
            }
            state.check_backlog = true;
            self.request_signal.notify_one();
            self.persisted_signal.wait_for(&mut state, PERSIST_INTERVAL);
        }
    }
}

/// Writes the next range of the state's buffered rows. On a full disk they stay in their journal.
fn drain_buffers(store: &Store) -> Result<(), ChainError> {
    match store.sweep_buffers() {
        Err(error) if error.is_out_of_space() => {
            tracing::debug!(%error, "cannot write buffered state rows because the disk is full");
            Ok(())
        }
        result => Ok(result?),
    }
}

fn record_backlog(backlog: PersistBacklog) {
    metrics::gauge!("blockraft_storage_backlog_blocks").set(backlog.block_count as f64);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number of rounds until the next write, after one that took `write_ms`. A block
    /// arrives every `block_rounds` rounds, up to `block_count` blocks.
    fn rounds_until_write(write_ms: u64, block_rounds: u32, block_count: u32) -> u32 {
        let mut batching = WriteBatchingPolicy::default();
        batching.record_write(Duration::from_millis(write_ms));
        let is_written = |round: &u32| {
            let blocks = block_count.min(round.div_ceil(block_rounds));
            !batching.should_wait(PERSIST_INTERVAL * *round, blocks as usize)
        };
        (1..).find(is_written).unwrap()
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
    fn buffers_drain_half_a_minute_after_the_last_large_batch() {
        let mut policy = BufferDrainPolicy::default();
        for (second, large_batch_count, expected) in
            [(29, 0, false), (30, 0, true), (31, 1, false), (60, 1, false), (61, 1, true)]
        {
            let now = Duration::from_secs(second);
            assert_eq!(policy.should_drain(now, large_batch_count), expected, "second {second}");
        }
    }

    #[test]
    fn block_writes_are_batched_only_under_load_with_slow_writes() {
        assert_eq!(rounds_until_write(20, 1, 100), 1, "a quick write");
        assert_eq!(rounds_until_write(200, 1, 100), 4, "ten times the write");
        assert_eq!(rounds_until_write(9_000, 1, 100), 8, "the longest time");
        assert_eq!(rounds_until_write(400, 1, 2), 3, "no further block");
        assert_eq!(rounds_until_write(400, 2, 100), 2, "a pause that is longer than the write");
        assert_eq!(rounds_until_write(900, 2, 100), 8, "a pause that is shorter than the write");
        assert_eq!(rounds_until_write(9_000, 1, 0), 1, "no block");
    }
}
