//! The log writer thread. It performs writes in order, and merges queued appends into one flush
//! (group commit).

use super::{cache::RaftLogCache, commit_hint::CommitHintWriter, storage_trait::RaftLogDevice};
use crate::{
    codec::encode_postcard,
    config::LOG_WRITE_BYTES_MAX,
    error::RaftError,
    fatal_error::FatalErrorSlot,
    runtime_abstraction::Instant,
    telemetry,
    types::{LogId, TypeConfig},
};
use blockraft_storage::{RaftLogRecord, StorageError};
use openraft::storage::IOFlushed;
use parking_lot::Mutex;
use std::{io, ops::ControlFlow, sync::Arc, thread, time::Duration};
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

/// The delay before a write is retried after it found the disk full.
const DISK_FULL_RETRY_DELAY: Duration = Duration::from_millis(500);

/// A write that is queued for the log writer, in the order in which Raft issued it.
pub(super) enum LogWriterAction {
    /// Appends records, which are durable before the callback fires. It carries any new commit
    /// mark, which needs no flush of its own.
    Append {
        records: Vec<RaftLogRecord>,
        committed: Option<LogId>,
        callback: IOFlushed<TypeConfig>,
    },
    /// Saves the commit hint, as soon as the entry at `index` is written.
    SaveCommitHint { index: u64 },
    /// Saves the vote, which is durable before `done` is notified.
    SaveVote { vote: Vec<u8>, done: oneshot::Sender<io::Result<()>> },
    /// Drops the records at and after index `from`, durably before `done` is notified.
    Truncate { from: u64, done: oneshot::Sender<io::Result<()>> },
    /// Drops the records up to `index`, durably before `done` is notified.
    Purge { index: u64, mark: Vec<u8>, done: oneshot::Sender<io::Result<()>> },
}

/// The state of the log writer thread, which runs until the log store is dropped.
pub(super) struct LogWriterThread {
    pub(super) device: Arc<dyn RaftLogDevice>,
    pub(super) cache: Arc<Mutex<RaftLogCache>>,
    pub(super) commit_hint: Arc<CommitHintWriter>,
    pub(super) fatal_error: FatalErrorSlot,
    /// Cancelled when the node stops.
    pub(super) shutdown: CancellationToken,
}

/// Queued appends that are merged into one durable write.
#[derive(Default)]
struct LogAppendBatch {
    records: Vec<RaftLogRecord>,
    bytes: usize,
    callbacks: Vec<IOFlushed<TypeConfig>>,
    /// The index of the last record that is already committed.
    committed_index: Option<u64>,
}

impl LogWriterThread {
    /// Performs `first` and the writes queued behind it. Returns `Break` after a failure.
    pub(super) fn step(
        &self,
        first: LogWriterAction,
        actions: &mut mpsc::Receiver<LogWriterAction>,
    ) -> ControlFlow<()> {
        let mut batch = LogAppendBatch::default();
        if let Err(error) = self.write_batch(first, actions, &mut batch) {
            self.fail_pending_writes(error, batch, actions);
            return ControlFlow::Break(());
        }
        telemetry::record_log_queue_len(actions.len());
        ControlFlow::Continue(())
    }

    fn write_batch(
        &self,
        first: LogWriterAction,
        actions: &mut mpsc::Receiver<LogWriterAction>,
        batch: &mut LogAppendBatch,
    ) -> Result<(), StorageError> {
        self.handle_action(first, batch)?;
        while batch.bytes < LOG_WRITE_BYTES_MAX
            && let Ok(action) = actions.try_recv()
        {
            self.handle_action(action, batch)?;
        }
        self.flush(batch)
    }

    fn handle_action(
        &self,
        action: LogWriterAction,
        batch: &mut LogAppendBatch,
    ) -> Result<(), StorageError> {
        match action {
            LogWriterAction::Append { records, committed, callback } => {
                batch.bytes += records.iter().map(|record| record.bytes.len()).sum::<usize>();
                batch.records.extend(records);
                batch.callbacks.push(callback);
                // The commit mark is written with this group, never before the entries that it
                // covers.
                committed.map_or(Ok(()), |id| self.device.save_committed(&encode_postcard(&id)))
            }
            LogWriterAction::SaveCommitHint { index } => {
                if batch.records.first().is_some_and(|first| first.index <= index) {
                    batch.committed_index = Some(index);
                } else {
                    self.commit_hint.save(index);
                }
                Ok(())
            }
            LogWriterAction::SaveVote { vote, done } => {
                let saved = self.flush(batch);
                let saved =
                    saved.and_then(|()| self.write_retrying_while_full(|log| log.save_vote(&vote)));
                send_write_result(done, saved)
            }
            LogWriterAction::Truncate { from, done } => {
                let truncated = self.flush(batch);
                let truncated = truncated
                    .and_then(|()| self.write_retrying_while_full(|log| log.truncate_from(from)));
                self.commit_hint.record_truncation(from);
                send_write_result(done, truncated)
            }
            LogWriterAction::Purge { index, mark, done } => {
                let purged = self.flush(batch);
                let purged = purged.and_then(|()| {
                    self.write_retrying_while_full(|log| log.purge_to(index, &mark))
                });
                send_write_result(done, purged)
            }
        }
    }

    fn flush(&self, batch: &mut LogAppendBatch) -> Result<(), StorageError> {
        if let Some(last) = batch.records.last() {
            let next = last.index + 1;
            let started_at = Instant::now();
            self.write_retrying_while_full(|log| log.append(&batch.records))?;
            telemetry::record_log_append(started_at.elapsed(), batch.records.len(), batch.bytes);
            self.cache.lock().mark_durable_below(next);
        }
        if let Some(index) = batch.committed_index.take() {
            self.commit_hint.save(index);
        }

        batch.records.clear();
        batch.bytes = 0;
        for callback in batch.callbacks.drain(..) {
            callback.io_completed(Ok(()));
        }
        Ok(())
    }

    fn write_retrying_while_full(
        &self,
        write: impl Fn(&dyn RaftLogDevice) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        retry_while_disk_full(&self.shutdown, || write(&*self.device))
    }

    /// Stops the writer after its first failure: fails all pending writes and closes the queue.
    fn fail_pending_writes(
        &self,
        error: StorageError,
        batch: LogAppendBatch,
        actions: &mut mpsc::Receiver<LogWriterAction>,
    ) {
        let text = report_write_failure(&self.fatal_error, error);
        let write_error = || io::Error::other(text.clone());
        for callback in batch.callbacks {
            callback.io_completed(Err(write_error()));
        }
        actions.close();
        while let Ok(action) = actions.try_recv() {
            match action {
                LogWriterAction::Append { callback, .. } => {
                    callback.io_completed(Err(write_error()))
                }
                LogWriterAction::SaveCommitHint { .. } => {}
                LogWriterAction::SaveVote { done, .. }
                | LogWriterAction::Truncate { done, .. }
                | LogWriterAction::Purge { done, .. } => {
                    // The requester may have dropped its receiver.
                    let _ = done.send(Err(write_error()));
                }
            }
        }
    }
}

impl Drop for LogWriterThread {
    fn drop(&mut self) {
        self.device.abandon_appends();
    }
}

/// Reports a failed write as fatal, which stops Raft, and returns the error's text.
pub(super) fn report_write_failure(failure: &FatalErrorSlot, error: StorageError) -> String {
    tracing::error!(
        %error,
        "failed to write the Raft log, so the node is shutting down; check the disk before restarting it"
    );
    let text = error.to_string();
    failure.report(RaftError::Log(error));
    text
}

/// Sends a log write's result to its requester, and also returns it to the caller.
fn send_write_result(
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

/// Performs a write, retrying while the disk is full. A failed attempt stores nothing and
/// acknowledges nothing.
pub(crate) fn retry_while_disk_full(
    shutdown: &CancellationToken,
    write: impl Fn() -> Result<(), StorageError>,
) -> Result<(), StorageError> {
    let mut has_logged_disk_full = false;
    loop {
        match write() {
            Err(error) if error.is_out_of_space() && !shutdown.is_cancelled() => {
                if !has_logged_disk_full {
                    tracing::error!(
                        %error,
                        "cannot write the Raft log because the disk is full; writes are paused until you free disk space"
                    );
                }
                has_logged_disk_full = true;
                thread::sleep(DISK_FULL_RETRY_DELAY);
            }
            written => {
                if has_logged_disk_full && written.is_ok() {
                    tracing::info!("disk space is available again; Raft log writes have resumed");
                }
                return written;
            }
        }
    }
}
