//! The thread that writes the log: group commit, in order.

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

/// Pause before a write is repeated that found the disk full.
const FULL_DISK_PAUSE: Duration = Duration::from_millis(500);

/// A write, in the order in which Raft asked for it.
pub(super) enum Job {
    /// Durable before the callback fires. A new commit mark travels with it, and so wakes the
    /// writer no second time.
    Append { records: Vec<LogRecord>, committed: Option<LogId>, callback: IOFlushed<TypeConfig> },
    /// Durable before `done`.
    Vote { vote: Vec<u8>, done: oneshot::Sender<io::Result<()>> },
    /// Durable before `done`.
    Truncate { from: u64, done: oneshot::Sender<io::Result<()>> },
    /// Durable before `done`.
    Purge { index: u64, mark: Vec<u8>, done: oneshot::Sender<io::Result<()>> },
}

/// Runs until the store is dropped.
pub(super) struct Writer {
    pub(super) device: Arc<dyn LogDevice>,
    pub(super) cache: Arc<Mutex<LogCache>>,
    pub(super) failure: Failure,
    /// Cancelled when the node stops.
    pub(super) stop: CancellationToken,
}

/// Appends that become one durable write.
#[derive(Default)]
struct Group {
    records: Vec<LogRecord>,
    bytes: usize,
    callbacks: Vec<IOFlushed<TypeConfig>>,
}

impl Writer {
    /// Does `first` and the jobs that wait behind it. Breaks after a failure.
    pub(super) fn step(&self, first: Job, jobs: &mut mpsc::Receiver<Job>) -> ControlFlow<()> {
        let mut group = Group::default();
        if let Err(error) = self.write_group(first, jobs, &mut group) {
            self.fail(error, group, jobs);
            return ControlFlow::Break(());
        }
        metric::log_queue(jobs.len());
        ControlFlow::Continue(())
    }

    fn write_group(
        &self,
        first: Job,
        jobs: &mut mpsc::Receiver<Job>,
        group: &mut Group,
    ) -> Result<(), StorageError> {
        self.take(first, group)?;
        while group.bytes < LOG_WRITE_BYTES_MAX
            && let Ok(job) = jobs.try_recv()
        {
            self.take(job, group)?;
        }
        self.flush(group)
    }

    fn take(&self, job: Job, group: &mut Group) -> Result<(), StorageError> {
        match job {
            Job::Append { records, committed, callback } => {
                group.bytes += records.iter().map(|record| record.bytes.len()).sum::<usize>();
                group.records.extend(records);
                group.callbacks.push(callback);
                // The commit mark is written with this group, never before the entries that it
                // covers.
                committed.map_or(Ok(()), |id| self.device.save_committed(&encode(&id)))
            }
            Job::Vote { vote, done } => {
                let saved = self.flush(group);
                let saved = saved.and_then(|()| self.write(|log| log.save_vote(&vote)));
                answer(done, saved)
            }
            Job::Truncate { from, done } => {
                let cut = self.flush(group);
                let cut = cut.and_then(|()| self.write(|log| log.truncate_from(from)));
                answer(done, cut)
            }
            Job::Purge { index, mark, done } => {
                let purged = self.flush(group);
                let purged = purged.and_then(|()| self.write(|log| log.purge_to(index, &mark)));
                answer(done, purged)
            }
        }
    }

    fn flush(&self, group: &mut Group) -> Result<(), StorageError> {
        if let Some(last) = group.records.last() {
            let next = last.index + 1;
            let started = Instant::now();
            self.write(|log| log.append(&group.records))?;
            metric::log_append(started.elapsed(), group.records.len(), group.bytes);
            self.cache.lock().set_durable(next);
        }
        group.records.clear();
        group.bytes = 0;
        for callback in group.callbacks.drain(..) {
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
        let mut is_told = false;
        loop {
            match write(&*self.device) {
                Err(error) if error.is_full() && !self.stop.is_cancelled() => {
                    if !is_told {
                        tracing::error!(
                            %error,
                            "cannot write the Raft log because the disk is full; writes are paused until you free disk space"
                        );
                    }
                    is_told = true;
                    thread::sleep(FULL_DISK_PAUSE);
                }
                written => {
                    if is_told && written.is_ok() {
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
    fn fail(&self, error: StorageError, group: Group, jobs: &mut mpsc::Receiver<Job>) {
        let text = report(&self.failure, error);
        let refused = || io::Error::other(text.clone());
        for callback in group.callbacks {
            callback.io_completed(Err(refused()));
        }
        jobs.close();
        while let Ok(job) = jobs.try_recv() {
            match job {
                Job::Append { callback, .. } => callback.io_completed(Err(refused())),
                Job::Vote { done, .. } | Job::Truncate { done, .. } | Job::Purge { done, .. } => {
                    // The asker may be gone already.
                    let _ = done.send(Err(refused()));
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

/// Ends Raft for a failed write, and returns the error's text.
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
    let told = match &result {
        Ok(()) => Ok(()),
        Err(error) => Err(io::Error::other(error.to_string())),
    };
    // The asker may be gone already.
    let _ = done.send(told);
    result
}
