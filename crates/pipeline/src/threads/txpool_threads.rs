//! The threads that apply large entries to the pool.
//!
//! They are separate from those that execute blocks and recover senders. The pool is locked while
//! they run, so their tasks must not queue behind others.

use super::lazy_thread_pool::LazyThreadPool;
use blockraft_txpool::{PoolTaskRunner, PoolUpdateTask};

/// The fewest cores on which the transaction pool is updated in parallel. With fewer, its threads
/// would wait for a core while the pool is locked.
const POOL_THREAD_COUNT_MIN: usize = 4;
const POOL_THREAD_COUNT_MAX: usize = 8;
/// The fewest transactions of a log entry for which the transaction pool is updated in parallel.
const PARALLEL_UPDATE_TX_COUNT_MIN: usize = 512;

/// The threads that apply large log entries to the transaction pool. Only a node with enough cores
/// has them.
#[derive(Debug)]
pub struct TxPoolUpdateThreads {
    pool: LazyThreadPool,
    thread_count: usize,
}

impl TxPoolUpdateThreads {
    /// Returns `None` if the node has too few block-building threads. The first large entry starts
    /// the threads.
    pub(crate) fn new(block_threads: usize) -> Option<Self> {
        (block_threads >= POOL_THREAD_COUNT_MIN).then(|| Self {
            pool: LazyThreadPool::default(),
            thread_count: block_threads.min(POOL_THREAD_COUNT_MAX),
        })
    }

    /// Returns the transaction pool's update threads if a log entry with this number of
    /// transactions gains from them.
    pub(crate) fn for_entry(&self, tx_count: usize) -> Option<&dyn PoolTaskRunner> {
        (tx_count >= PARALLEL_UPDATE_TX_COUNT_MIN).then_some(self)
    }
}

impl PoolTaskRunner for TxPoolUpdateThreads {
    fn run(&self, tasks: Vec<PoolUpdateTask<'_>>) {
        match self.pool.get_or_start("pool", self.thread_count) {
            Ok(pool) => pool
                .in_place_scope(|scope| tasks.into_iter().for_each(|task| scope.spawn(|_| task()))),
            Err(error) => {
                tracing::warn!(%error, "updating the transaction pool on one thread");
                tasks.into_iter().for_each(|task| task());
            }
        }
    }
}
