//! The threads that execute blocks and compute their state roots.

use super::lazy_thread_pool::start_thread_pool;
use crate::error::ChainError;
use rayon::ThreadPool;
use std::{ops::Deref, sync::OnceLock};

/// The number of threads that a node starts with.
const INITIAL_THREAD_COUNT_MAX: usize = 4;
/// The most transactions of a block that runs on the initial threads.
const SMALL_BLOCK_TX_COUNT_MAX: usize = 32;
/// The longest execution of a block after which the initial threads still suffice.
const SMALL_BLOCK_WALL_NS_MAX: u64 = 20_000_000;

/// A pool that has few threads until its first large block. rayon cannot add threads to a pool, so
/// a second one then takes over.
#[derive(Debug)]
pub struct BlockThreadPool {
    thread_count_max: usize,
    initial: ThreadPool,
    /// `None` if its threads could not be started.
    full: OnceLock<Option<ThreadPool>>,
}

impl BlockThreadPool {
    pub(crate) fn start(thread_count_max: usize) -> Result<Self, ChainError> {
        let initial = start_thread_pool("block", thread_count_max.min(INITIAL_THREAD_COUNT_MAX))?;
        Ok(Self { thread_count_max, initial, full: OnceLock::new() })
    }

    /// Returns the number of threads that a large block runs on.
    pub(crate) fn thread_count_max(&self) -> usize {
        self.thread_count_max
    }

    /// Returns the pool for a block of `tx_count` transactions.
    pub fn for_block(&self, tx_count: usize) -> &ThreadPool {
        if tx_count > SMALL_BLOCK_TX_COUNT_MAX {
            self.grow();
        }
        self
    }

    /// Starts all threads if a block was slow and had more transactions than threads.
    pub(crate) fn record_block(&self, tx_count: usize, wall_ns: u64) {
        if tx_count > INITIAL_THREAD_COUNT_MAX && wall_ns > SMALL_BLOCK_WALL_NS_MAX {
            self.grow();
        }
    }

    fn grow(&self) {
        if self.thread_count_max > INITIAL_THREAD_COUNT_MAX {
            self.full.get_or_init(|| {
                let started = start_thread_pool("block", self.thread_count_max);
                started.inspect_err(|error| {
                    tracing::warn!(%error, "failed to start further block threads; lower --threads");
                }).ok()
            });
        }
    }
}

impl Deref for BlockThreadPool {
    type Target = ThreadPool;

    fn deref(&self) -> &ThreadPool {
        self.full.get().and_then(Option::as_ref).unwrap_or(&self.initial)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pool_grows_after_a_slow_block_that_more_threads_could_share() {
        let pool = BlockThreadPool::start(6).unwrap();
        for (tx_count, wall_ns, expected) in [(32, 1, 4), (4, u64::MAX, 4), (5, u64::MAX, 6)] {
            pool.record_block(tx_count, wall_ns);
            assert_eq!(pool.current_num_threads(), expected);
        }
    }

    #[test]
    fn pool_grows_at_its_first_large_block() {
        for (thread_count_max, expected) in [(1, [1; 4]), (4, [4; 4]), (6, [4, 4, 6, 6])] {
            let pool = BlockThreadPool::start(thread_count_max).unwrap();
            let counts = [0, 32, 33, 1].map(|txs| pool.for_block(txs).current_num_threads());
            assert_eq!(counts, expected);
        }
    }
}
