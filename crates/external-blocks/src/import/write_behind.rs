//! Persists imported blocks in large batches, concurrently with the import.

use blockraft_pipeline::clock::Stopwatch;
use blockraft_primitives::limits::{
    IMPORT_FLUSH_THRESHOLD_BLOCKS, IMPORT_FLUSH_THRESHOLD_STATE_KEYS, IMPORT_WRITE_QUEUE_LEN_MAX,
};
use blockraft_storage::{PersistBacklog, SegmentSealPolicy, StorageError, Store};
use parking_lot::{Condvar, Mutex};
use std::time::Duration;

/// Maximum time that a partial batch of imported blocks waits before it is written to disk.
const PARTIAL_BATCH_INTERVAL: Duration = Duration::from_secs(2);

/// The queue between the block import and the thread that writes its blocks to disk.
#[derive(Debug, Default)]
pub(super) struct WriteBehindQueue {
    state: Mutex<WriteBehindState>,
    write_requested: Condvar,
    write_finished: Condvar,
}

#[derive(Debug, Default)]
struct WriteBehindState {
    is_write_requested: bool,
    is_stop_requested: bool,
    /// Time spent writing.
    busy_time: Duration,
    /// The error that stopped the writer.
    failure: Option<StorageError>,
}

impl WriteBehindQueue {
    /// Runs the writer loop, which persists blocks when a batch is full or the interval has
    /// elapsed. Once stopped, it writes the rest and returns.
    pub(super) fn run(&self, store: &Store) {
        loop {
            let stopping = {
                let mut state = self.state.lock();
                if !state.is_write_requested && !state.is_stop_requested {
                    self.write_requested.wait_for(&mut state, PARTIAL_BATCH_INTERVAL);
                }
                state.is_write_requested = false;
                state.is_stop_requested
            };
            let writing = Stopwatch::start();
            let written = store.persist().and_then(|_| {
                while store.maintain_blocks(SegmentSealPolicy::FullSegments)? {}
                Ok(())
            });
            let failed = written.is_err();
            {
                let mut state = self.state.lock();
                state.busy_time += writing.elapsed();
                state.failure = written.err();
            }
            self.write_finished.notify_all();
            if failed || stopping && store.unpersisted_backlog().block_count == 0 {
                return;
            }
        }
    }

    /// Requests a write if a batch is full, and blocks while too many batches are pending. Call it
    /// after each applied block.
    pub(super) fn on_block_applied(&self, store: &Store) -> Result<(), StorageError> {
        if full_batch_count(store.unpersisted_backlog()) < 1 {
            return Ok(());
        }
        let mut state = self.state.lock();
        state.is_write_requested = true;
        self.write_requested.notify_one();
        while state.failure.is_none()
            && full_batch_count(store.unpersisted_backlog()) >= IMPORT_WRITE_QUEUE_LEN_MAX
        {
            state.is_write_requested = true;
            self.write_requested.notify_one();
            self.write_finished.wait_for(&mut state, PARTIAL_BATCH_INTERVAL);
        }
        state.failure.take().map_or(Ok(()), Err)
    }

    /// Signals the writer to persist the remaining blocks and exit.
    pub(super) fn stop(&self) {
        self.state.lock().is_stop_requested = true;
        self.write_requested.notify_one();
    }

    /// Returns the time spent writing so far.
    pub(super) fn busy_time(&self) -> Duration {
        self.state.lock().busy_time
    }

    /// Returns the writer's error, if any. Call it after [`Self::run`] has returned.
    pub(super) fn into_result(self) -> Result<(), StorageError> {
        self.state.into_inner().failure.map_or(Ok(()), Err)
    }
}

fn full_batch_count(backlog: PersistBacklog) -> usize {
    (backlog.block_count / IMPORT_FLUSH_THRESHOLD_BLOCKS)
        .max(backlog.key_count / IMPORT_FLUSH_THRESHOLD_STATE_KEYS)
}
