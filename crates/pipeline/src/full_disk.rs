//! Waits for room on a full disk, for the writes without which an entry cannot be applied.

use crate::error::ChainError;
use blockraft_primitives::limits::STARTUP_FREE_DISK_BYTES_MIN;
use blockraft_storage::Store;
use parking_lot::Mutex;
use std::{sync::OnceLock, time::Duration};
use tokio_util::sync::CancellationToken;

/// Delay before a write is retried after the disk was full.
pub(crate) const FULL_DISK_RETRY_DELAY: Duration = Duration::from_secs(2);
/// The interval at which a waiting thread checks whether the node stops.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Repeats writes that find the disk full, and records whether any write is waiting.
#[derive(Debug, Default)]
pub struct FullDiskWait {
    /// The node's shutdown. Without it, as in an offline command, a full disk is an error at once.
    stop: OnceLock<CancellationToken>,
    waiting_write_count: Mutex<usize>,
}

/// Reports the disk as full until it is dropped.
#[derive(Debug)]
pub(crate) struct WaitingWrite<'a>(&'a FullDiskWait);

impl FullDiskWait {
    /// Makes writes wait for room, until `stop` is cancelled.
    pub fn enable(&self, stop: CancellationToken) {
        self.stop.get_or_init(|| stop);
        record_gauge(*self.waiting_write_count.lock());
    }

    /// Returns whether a write is waiting for room.
    pub fn is_waiting(&self) -> bool {
        *self.waiting_write_count.lock() > 0
    }

    /// Returns whether the node stops, so that no write waits any more.
    pub(crate) fn is_stopped(&self) -> bool {
        self.stop.get().is_some_and(CancellationToken::is_cancelled)
    }

    pub(crate) fn begin_waiting(&self) -> WaitingWrite<'_> {
        self.change_count(|count| count + 1);
        WaitingWrite(self)
    }

    /// Repeats `write` while the disk is full. Blocks the calling thread, which must not hold the
    /// pool's lock: Raft's threads need that.
    pub(crate) fn retry<T, E: Into<ChainError>>(
        &self,
        mut write: impl FnMut() -> Result<T, E>,
    ) -> Result<T, ChainError> {
        let mut waiting = None;
        loop {
            let error = match write().map_err(Into::into) {
                Err(error) if error.is_disk_full() && self.may_wait() => error,
                result => return result,
            };
            if waiting.is_none() {
                tracing::error!(
                    %error,
                    "cannot apply a log entry because the disk is full; log processing is paused \
                     until you free disk space"
                );
                waiting = Some(self.begin_waiting());
            }

            let mut slept = Duration::ZERO;
            while slept < FULL_DISK_RETRY_DELAY && !self.is_stopped() {
                std::thread::sleep(STOP_POLL_INTERVAL);
                slept += STOP_POLL_INTERVAL;
            }
        }
    }

    /// Waits until the disks have some room, before a change during which readers wait or a write
    /// cannot be repeated.
    pub(crate) fn wait_for_room(&self, store: &Store) -> Result<(), ChainError> {
        if self.stop.get().is_none() {
            return Ok(());
        }
        self.retry(|| store.require_free_space(STARTUP_FREE_DISK_BYTES_MIN))
    }

    fn may_wait(&self) -> bool {
        self.stop.get().is_some_and(|stop| !stop.is_cancelled())
    }

    fn change_count(&self, change: impl FnOnce(usize) -> usize) {
        let mut count = self.waiting_write_count.lock();
        *count = change(*count);
        record_gauge(*count);
    }
}

impl Drop for WaitingWrite<'_> {
    fn drop(&mut self) {
        self.0.change_count(|count| count - 1);
    }
}

fn record_gauge(waiting_write_count: usize) {
    metrics::gauge!("blockraft_storage_full").set(f64::from(u8::from(waiting_write_count > 0)));
}
