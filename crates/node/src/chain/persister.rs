//! The thread that writes applied blocks behind: many in one MDBX transaction per shard.

use crate::{clock::Stopwatch, error::NodeError};
use blockraft_primitives::limits::{OVERLAY_BLOCK_COUNT_MAX, OVERLAY_KEY_COUNT_MAX};
use blockraft_storage::{Backlog, Store};
use parking_lot::{Condvar, Mutex};
use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

/// How long applied blocks gather before they are written.
const INTERVAL: Duration = Duration::from_millis(500);
/// While blocks keep coming, they gather this many times as long as the last write took. In a large state a short batch copies
/// a page for nearly every key; a longer one has several keys on each.
const GATHER_FACTOR: u32 = 10;
/// The longest time for which they gather.
const GATHER_MAX: Duration = Duration::from_secs(4);
/// Changed keys at which they are written all the same: they take memory beside the trie's limit.
const GATHER_KEY_COUNT_MAX: usize = 50_000;
/// Rounds without a block after which what waits in the pool is written all the same: until then the next block
/// would mostly have it deleted again, and the log has it.
const ROUNDS_WITHOUT_BLOCK_MAX: u32 = 10;
/// How long a full disk is left alone before the next attempt.
const FULL_DISK_PAUSE: Duration = Duration::from_secs(2);

/// Threads that write shards at once.
const WRITER_COUNT_MAX: usize = 4;

/// Messages between the persister and the threads that wait for it.
#[derive(Debug, Default)]
pub(crate) struct Persistence {
    state: Mutex<State>,
    /// Wakes the persister.
    wanted: Condvar,
    /// Wakes threads that wait for room.
    persisted: Condvar,
    is_full: AtomicBool,
}

#[derive(Debug, Default)]
struct State {
    hurry: bool,
    stop: bool,
}

impl Persistence {
    /// Persists every half second (less often under load), or when hurried, until stopped; then once more. A full disk stops
    /// persisting, and with it applying, until there is room.
    pub(crate) fn run(&self, store: &Store) -> Result<(), NodeError> {
        // Of its own: a thread that waits for the disk must not be one that executes blocks.
        let pool = rayon::ThreadPoolBuilder::new()
            .num_threads(usize::from(store.genesis().options.shards).min(WRITER_COUNT_MAX))
            .thread_name(|n| format!("persister-{n}"))
            .build()
            .map_err(|error| NodeError::Thread(std::io::Error::other(error)))?;
        let (mut rounds, mut gathered) = (0, 0);
        let (mut began, mut gather_time) = (Stopwatch::start(), Duration::ZERO);
        loop {
            let State { hurry, stop: stopping } = self.wait(INTERVAL);
            let Backlog { blocks, keys } = store.backlog();
            let may_gather = began.elapsed() < gather_time && keys < GATHER_KEY_COUNT_MAX;
            if may_gather && blocks > gathered && !hurry && !stopping {
                gathered = blocks;
                continue;
            }
            began = Stopwatch::start();
            let everything = stopping || rounds >= ROUNDS_WITHOUT_BLOCK_MAX;
            let persist = || if everything { store.persist() } else { store.persist_blocks() };
            match pool.install(persist) {
                Ok(persisted) if everything || persisted.blocks > 0 => rounds = 0,
                Ok(_) => rounds += 1,
                Err(error) if error.is_full() && !stopping => {
                    tracing::error!(%error, "cannot persist: make room; applying waits");
                    self.set_full(true);
                    self.wait(FULL_DISK_PAUSE);
                    continue;
                }
                Err(error) => return Err(error.into()),
            }
            gather_time = (began.elapsed() * GATHER_FACTOR).min(GATHER_MAX);
            gathered = 0;
            self.set_full(false);
            metrics::gauge!("blockraft_storage_backlog_blocks").set(store.backlog().blocks as f64);
            self.persisted.notify_all();
            if stopping {
                return Ok(());
            }
        }
    }

    fn set_full(&self, is_full: bool) {
        self.is_full.store(is_full, Ordering::Relaxed);
        metrics::gauge!("blockraft_storage_full").set(f64::from(u8::from(is_full)));
    }

    /// Whether the disk took nothing more when it was last tried.
    pub(crate) fn is_full(&self) -> bool {
        self.is_full.load(Ordering::Relaxed)
    }

    /// Returns what was asked for meanwhile.
    fn wait(&self, timeout: Duration) -> State {
        let mut state = self.state.lock();
        if !state.hurry && !state.stop {
            self.wanted.wait_for(&mut state, timeout);
        }
        State { hurry: std::mem::take(&mut state.hurry), stop: state.stop }
    }

    /// Persist soon.
    pub(crate) fn persist_soon(&self) {
        self.state.lock().hurry = true;
        self.wanted.notify_one();
    }

    /// Persist a last time, then end.
    pub(crate) fn stop(&self) {
        self.state.lock().stop = true;
        self.wanted.notify_one();
        self.persisted.notify_all();
    }

    /// Blocks while more is applied and not persisted than may be.
    pub(crate) fn wait_for_room(&self, store: &Store) {
        while !has_room(store) {
            let mut state = self.state.lock();
            if state.stop {
                return;
            }
            state.hurry = true;
            self.wanted.notify_one();
            self.persisted.wait_for(&mut state, INTERVAL);
        }
    }
}

/// Returns whether more may be applied before the next persist.
pub(crate) fn has_room(store: &Store) -> bool {
    let backlog = store.backlog();
    backlog.blocks < OVERLAY_BLOCK_COUNT_MAX && backlog.keys < OVERLAY_KEY_COUNT_MAX
}
