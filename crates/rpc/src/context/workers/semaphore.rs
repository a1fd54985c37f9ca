//! A semaphore that reports whether any task is waiting for a permit.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A semaphore that counts its waiters, and grants permits in the order of the requests.
#[derive(Debug)]
pub(super) struct TrackedSemaphore {
    semaphore: Arc<Semaphore>,
    waiting_count: AtomicUsize,
}

impl TrackedSemaphore {
    pub(super) fn new(count: usize) -> Self {
        Self { semaphore: Arc::new(Semaphore::new(count.max(1))), waiting_count: 0.into() }
    }

    /// Returns a permit if one is free.
    pub(super) fn try_acquire(&self) -> Option<OwnedSemaphorePermit> {
        self.semaphore.clone().try_acquire_owned().ok()
    }

    /// Waits for a permit.
    pub(super) async fn acquire(&self) -> OwnedSemaphorePermit {
        if let Some(permit) = self.try_acquire() {
            return permit;
        }
        self.waiting_count.fetch_add(1, Relaxed);
        let _waiting = WaiterGuard(&self.waiting_count);
        self.semaphore.clone().acquire_owned().await.expect("the semaphore is never closed")
    }

    /// Returns whether a task waits for a permit.
    pub(super) fn is_contended(&self) -> bool {
        self.waiting_count.load(Relaxed) > 0
    }

    pub(super) fn available_permits(&self) -> usize {
        self.semaphore.available_permits()
    }
}

/// Decrements the number of waiters on drop, also when the wait is cancelled.
struct WaiterGuard<'a>(&'a AtomicUsize);

impl Drop for WaiterGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}
