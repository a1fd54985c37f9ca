//! The log writer thread. It performs writes in order, and merges queued appends into one flush
//! (group commit).

use super::{cache::LogCache, device::LogDevice};
use crate::{
    codec::encode,
    config::LOG_WRITE_BYTES_MAX,
    error::RaftError,
    metric,
    node::Failure,
    runtime::Instant,
    types::{LogId, TypeConfig},
};
use blockraft_storage::{LogRecord, StorageError};
use openraft::storage::IOFlushed;
use parking_lot::Mutex;
use std::{io, ops::ControlFlow, sync::Arc, thread, time::Duration};
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

/// The delay before a write is retried after it found the disk full.
const FULL_DISK_PAUSE: Duration = Duration::from_millis(500);

/// A write that is queued for the log writer, in the order in which Raft issued it.
pub(super) enum Job {
    /// Appends records, which are durable before the callback fires. It carries any new commit
    /// mark, so that the writer is not woken separately for that.
    Append { records: Vec<LogRecord>, committed: Option<LogId>, callback: IOFlushed<TypeConfig> },
    /// Saves the vote, which is durable before `done` is notified.
    Vote { vote: Vec<u8>, done: oneshot::Sender<io::Result<()>> },
    /// Drops the records at and after index `from`, durably before `done` is notified.
    Truncate { from: u64, done: oneshot::Sender<io::Result<()>> },
    /// Drops the records up to `index`, durably before `done` is notified.
    Purge { index: u64, mark: Vec<u8>, done: oneshot::Sender<io::Result<()>> },
}

/// The state of the log writer thread, which runs until the log store is dropped.
pub(super) struct Writer {
    pub(super) device: Arc<dyn LogDevice>,
    pub(super) cache: Arc<Mutex<LogCache>>,
    pub(super) failure: Failure,
    /// Cancelled when the node stops.
    pub(super) stop: CancellationToken,
}

/// Queued appends that are merged into one durable write.
#[derive(Default)]
struct Group {
    records: Vec<LogRecord>,
    bytes: usize,
    callbacks: Vec<IOFlushed<TypeConfig>>,
}

impl Writer {
    /// Performs `first` and the writes queued behind it. Returns `Break` after a failure.
    pub(super) fn step(&self, first: Job, actions: &mut mpsc::Receiver<Job>) -> ControlFlow<()> {
        let mut batch = Group::default();
        if let Err(error) = self.write_group(first, actions, &mut batch) {
            self.fail(error, batch, actions);
            return ControlFlow::Break(());
        }
        metric::log_queue(actions.len());
        ControlFlow::Continue(())
    }

    fn write_group(
        &self,
        first: Job,
        actions: &mut mpsc::Receiver<Job>,
        batch: &mut Group,
    ) -> Result<(), StorageError> {
        self.take(first, batch)?;
        while batch.bytes < LOG_WRITE_BYTES_MAX
            && let Ok(action) = actions.try_recv()
        {
            self.take(action, batch)?;
        }
        self.flush(batch)
    }

    fn take(&self, action: Job, batch: &mut Group) -> Result<(), StorageError> {
        match action {
            Job::Append { records, committed, callback } => {
                batch.bytes += records.iter().map(|record| record.bytes.len()).sum::<usize>();
                batch.records.extend(records);
                batch.callbacks.push(callback);
                // The commit mark is written with this group, never before the entries that it
                // covers.
                committed.map_or(Ok(()), |id| self.device.save_committed(&encode(&id)))
            }
            Job::Vote { vote, done } => {
                let saved = self.flush(batch);
                let saved = saved.and_then(|()| self.write(|log| log.save_vote(&vote)));
                answer(done, saved)
            }
            Job::Truncate { from, done } => {
                let truncated = self.flush(batch);
                let truncated = truncated.and_then(|()| self.write(|log| log.truncate_from(from)));
                answer(done, truncated)
            }
            Job::Purge { index, mark, done } => {
                let purged = self.flush(batch);
                let purged = purged.and_then(|()| self.write(|log| log.purge_to(index, &mark)));
                answer(done, purged)
            }
        }
    }

    fn flush(&self, batch: &mut Group) -> Result<(), StorageError> {
        if let Some(last) = batch.records.last() {
            let next = last.index + 1;
            let started_at = Instant::now();
            self.write(|log| log.append(&batch.records))?;
            metric::log_append(started_at.elapsed(), batch.records.len(), batch.bytes);
            self.cache.lock().set_durable(next);
        }
        batch.records.clear();
        batch.bytes = 0;
        for callback in batch.callbacks.drain(..) {
            callback.io_completed(Ok(()));
        }
        Ok(())
    }

    /// Performs a write, retrying while the disk is full. A failed attempt stores nothing and
    /// acknowledges nothing.
    fn write(
        &self,
        write: impl Fn(&dyn LogDevice) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        let mut has_logged_disk_full = false;
        loop {
            match write(&*self.device) {
                Err(error) if error.is_full() && !self.stop.is_cancelled() => {
                    if !has_logged_disk_full {
                        tracing::error!(
                            %error,
                            "cannot write the Raft log because the disk is full; writes are paused until you free disk space"
                        );
                    }
                    has_logged_disk_full = true;
                    thread::sleep(FULL_DISK_PAUSE);
                }
                written => {
                    if has_logged_disk_full && written.is_ok() {
                        tracing::info!(
                            "disk space is available again; Raft log writes have resumed"
                        );
                    }
                    return written;
                }
            }
        }
    }

    /// Stops the writer after its first failure: fails all pending writes and closes the queue.
    fn fail(&self, error: StorageError, batch: Group, actions: &mut mpsc::Receiver<Job>) {
        let text = report(&self.failure, error);
        let write_error = || io::Error::other(text.clone());
        for callback in batch.callbacks {
            callback.io_completed(Err(write_error()));
        }
        actions.close();
        while let Ok(action) = actions.try_recv() {
            match action {
                Job::Append { callback, .. } => callback.io_completed(Err(write_error())),
                Job::Vote { done, .. } | Job::Truncate { done, .. } | Job::Purge { done, .. } => {
                    // The requester may have dropped its receiver.
                    let _ = done.send(Err(write_error()));
                }
            }
        }
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.device.abandon_appends();
    }
}

/// Reports a failed write as fatal, which stops Raft, and returns the error's text.
pub(super) fn report(failure: &Failure, error: StorageError) -> String {
    tracing::error!(
        %error,
        "failed to write the Raft log, so the node is shutting down; check the disk before restarting it"
    );
    let text = error.to_string();
    failure.report(RaftError::Log(error));
    text
}

/// Sends the result to the requester and also returns it to the caller.
fn answer(
    done: oneshot::Sender<io::Result<()>>,
    result: Result<(), StorageError>,
) -> Result<(), StorageError> {
    let response = match &result {
        Ok(()) => Ok(()),
        Err(error) => Err(io::Error::other(error.to_string())),
    };
    // The requester may have dropped its receiver.
    let _ = done.send(response);
    result
}
