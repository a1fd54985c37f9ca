//! A rayon thread pool for occasional work, whose threads are not started in advance.

use crate::error::ChainError;
use parking_lot::Mutex;
use rayon::ThreadPool;
use std::sync::Arc;

/// A thread pool that starts at its first use.
#[derive(Debug, Default)]
pub(crate) struct LazyThreadPool(Mutex<Option<Arc<ThreadPool>>>);

impl LazyThreadPool {
    pub(crate) fn get_or_start(
        &self,
        name: &'static str,
        threads: usize,
    ) -> Result<Arc<ThreadPool>, ChainError> {
        let mut pool = self.0.lock();
        if let Some(pool) = &*pool {
            return Ok(pool.clone());
        }
        Ok(pool.insert(Arc::new(start_thread_pool(name, threads)?)).clone())
    }

    pub(crate) fn is_started(&self) -> bool {
        self.0.lock().is_some()
    }

    /// Lets the threads exit once their current work is done. The next use starts new ones.
    pub(crate) fn stop(&self) {
        *self.0.lock() = None;
    }
}

/// Starts a pool whose threads are called `name-0`, `name-1` and so on.
pub(crate) fn start_thread_pool(
    name: &'static str,
    threads: usize,
) -> Result<ThreadPool, ChainError> {
    rayon::ThreadPoolBuilder::new()
        .num_threads(threads)
        .thread_name(move |index| format!("{name}-{index}"))
        .build()
        .map_err(|error| ChainError::ThreadSpawn(std::io::Error::other(error)))
}
