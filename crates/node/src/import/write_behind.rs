//! Persists imported blocks in large batches, concurrently with the import.

use crate::clock::Stopwatch;
use blockraft_primitives::limits::{
    IMPORT_WRITE_BLOCK_COUNT, IMPORT_WRITE_KEY_COUNT, IMPORT_WRITE_QUEUE_LEN_MAX,
};
use blockraft_storage::{Backlog, Sealing, StorageError, Store};
use parking_lot::{Condvar, Mutex};
use std::time::Duration;

/// Maximum time that a partial batch waits before it is written.
const INTERVAL: Duration = Duration::from_secs(2);

/// The queue between the import and the thread that writes.
#[derive(Debug, Default)]
pub(super) struct WriteBehind {
    state: Mutex<State>,
    wanted: Condvar,
    written: Condvar,
}

#[derive(Debug, Default)]
struct State {
    hurry: bool,
    stop: bool,
    /// Time spent writing.
    busy: Duration,
    /// The error that stopped the writer.
    failure: Option<StorageError>,
}

impl WriteBehind {
    /// Runs the writer loop, which persists blocks when a batch is full or the interval has
    /// elapsed. Once stopped, it writes the rest and returns.
    pub(super) fn run(&self, store: &Store) {
        loop {
            let stopping = {
                let mut state = self.state.lock();
                if !state.hurry && !state.stop {
                    self.wanted.wait_for(&mut state, INTERVAL);
                }
                state.hurry = false;
                state.stop
            };
            let writing = Stopwatch::start();
            let written = store.persist().and_then(|_| {
                while store.maintain_blocks(Sealing::Full)? {}
                Ok(())
            });
            let failed = written.is_err();
            {
                let mut state = self.state.lock();
                state.busy += writing.elapsed();
                state.failure = written.err();
            }
            self.written.notify_all();
            if failed || stopping && store.backlog().blocks == 0 {
                return;
            }
        }
    }

    /// Requests a write if a batch is full, and blocks while too many batches are pending. Call it
    /// after each applied block.
    pub(super) fn applied(&self, store: &Store) -> Result<(), StorageError> {
        if batches(store.backlog()) < 1 {
            return Ok(());
        }
        let mut state = self.state.lock();
        state.hurry = true;
        self.wanted.notify_one();
        while state.failure.is_none() && batches(store.backlog()) >= IMPORT_WRITE_QUEUE_LEN_MAX {
            state.hurry = true;
            self.wanted.notify_one();
            self.written.wait_for(&mut state, INTERVAL);
        }
        state.failure.take().map_or(Ok(()), Err)
    }

    /// Signals the writer to persist the remaining blocks and exit.
    pub(super) fn stop(&self) {
        self.state.lock().stop = true;
        self.wanted.notify_one();
    }

    /// Returns the time spent writing so far.
    pub(super) fn busy_time(&self) -> Duration {
        self.state.lock().busy
    }

    /// Returns the writer's error, if any. Call it after [`Self::run`] has returned.
    pub(super) fn result(self) -> Result<(), StorageError> {
        self.state.into_inner().failure.map_or(Ok(()), Err)
    }
}

fn batches(backlog: Backlog) -> usize {
    (backlog.blocks / IMPORT_WRITE_BLOCK_COUNT).max(backlog.keys / IMPORT_WRITE_KEY_COUNT)
}
