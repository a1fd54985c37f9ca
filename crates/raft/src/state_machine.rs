//! openraft's state machine contract over an [`RaftApplication`].
//!
//! Applying and installing happen on one worker thread, in order, off the async runtime. Its queue
//! holds one job, and the payloads of the next batch are read from the log only when that has
//! ended. Memory therefore does not grow with the number of entries that wait.

use crate::{
    CommittedEntry, CommittedEntryPayload, RaftApplication, RaftError, RaftLogDevice,
    StateMachineError, StateMachineResponse, TaskSpawner,
    codec::{decode_postcard, encode_postcard},
    config::APPLY_ENTRY_COUNT_MAX,
    fatal_error::FatalErrorSlot,
    log::{
        CommitHintWriter, LogReader, is_placeholder, retention_holds::LogRetentionHolds,
        retry_while_disk_full,
    },
    runtime_abstraction::{self, Instant},
    telemetry,
    types::{
        EntryPayload, LogId, RaftEntry, Snapshot, SnapshotData, SnapshotMeta, StoredMembership,
        TypeConfig, to_log_id, to_log_position,
    },
};
use blockraft_primitives::AppliedLogPosition;
use futures::{Stream, StreamExt, stream};
use openraft::{
    OptionalSend,
    storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine},
};
use std::{
    io,
    ops::{ControlFlow, Range},
    sync::Arc,
};
use tokio::sync::{mpsc, oneshot};

/// Adapts a [`RaftApplication`] to openraft's state machine trait.
pub(crate) struct StateMachineAdapter {
    application: Arc<dyn RaftApplication>,
    log: Arc<dyn RaftLogDevice>,
    log_reader: LogReader,
    worker_queue: mpsc::Sender<StateMachineJob>,
    /// The worker thread's activity, for stall detection.
    pub(crate) worker_activity: runtime_abstraction::WorkerThreadActivity,
    log_holds: Arc<LogRetentionHolds>,
    fatal_error: FatalErrorSlot,
    spawner: TaskSpawner,
}

enum StateMachineJob {
    Apply {
        entries: Vec<CommittedEntry>,
        done: oneshot::Sender<io::Result<Vec<StateMachineResponse>>>,
    },
    InstallSnapshot {
        snapshot: SnapshotData,
        done: oneshot::Sender<io::Result<AppliedLogPosition>>,
    },
}

impl StateMachineAdapter {
    /// Starts the worker thread, which exits when the state machine is dropped.
    pub(crate) fn start(
        application: Arc<dyn RaftApplication>,
        log: Arc<dyn RaftLogDevice>,
        log_reader: LogReader,
        log_holds: Arc<LogRetentionHolds>,
        spawner: &TaskSpawner,
        fatal_error: FatalErrorSlot,
    ) -> Self {
        let (worker_queue, queue) = mpsc::channel(1);
        let worker = StateMachineWorker {
            application: Arc::clone(&application),
            fatal_error: fatal_error.clone(),
        };
        let commit_hint = Arc::clone(&log_reader.commit_hint);
        let worker_activity =
            runtime_abstraction::spawn_worker(&spawner.tasks, queue, move |worker_queue, _| {
                worker.step(worker_queue, &commit_hint)
            });
        Self {
            application,
            log,
            log_reader,
            worker_queue,
            worker_activity,
            log_holds,
            fatal_error,
            spawner: spawner.clone(),
        }
    }

    /// Applies the committed entries that the application lost in a restart. openraft would do so
    /// too, but with 64 entries of any size in memory.
    pub(crate) async fn reapply(&mut self, range: Range<u64>) -> io::Result<()> {
        let entries = self.log_reader.placeholders(range).map(|entry| Ok((entry?, None)));
        self.apply(stream::iter(entries)).await
    }

    /// Removes a batch of bounded size from the front of `queued`, which must not be empty, and
    /// replaces its placeholders with the entries of the log.
    async fn take_batch(&self, queued: &mut Vec<RaftEntry>) -> io::Result<Vec<RaftEntry>> {
        // openraft's storage suite passes whole entries that are not in the log.
        if !queued.iter().any(is_placeholder) {
            return Ok(std::mem::take(queued));
        }

        let first = queued[0].log_id.index;
        let batch = self.log_reader.read_apply_batch(first..first + queued.len() as u64).await?;
        for (entry, placeholder) in batch.iter().zip(queued.drain(..batch.len())) {
            if entry.log_id != placeholder.log_id {
                return Err(io::Error::other(format!(
                    "the Raft log has entry {} where committed entry {} was expected",
                    entry.log_id, placeholder.log_id
                )));
            }
        }
        Ok(batch)
    }

    async fn run_on_worker<T>(
        &self,
        work: StateMachineJob,
        done: oneshot::Receiver<io::Result<T>>,
    ) -> io::Result<T> {
        let stopped = || io::Error::other("the state machine has stopped after an earlier failure");
        self.worker_queue.send(work).await.map_err(|_| stopped())?;
        done.await.map_err(|_| stopped())?
    }
}

/// Reports an application error as fatal and converts it for openraft.
fn report_state_machine_failure(failure: &FatalErrorSlot, error: StateMachineError) -> io::Error {
    tracing::error!(
        %error, source = %error.source,
        "the Raft state machine failed, so the node is shutting down; fix the reported cause before restarting it"
    );
    let text = error.to_string();
    failure.report(RaftError::Application(error));
    io::Error::other(text)
}

struct StateMachineWorker {
    application: Arc<dyn RaftApplication>,
    fatal_error: FatalErrorSlot,
}

impl StateMachineWorker {
    /// Performs one job of the state machine's worker thread. Returns `Break` after a failure.
    fn step(&self, work: StateMachineJob, commit_hint: &CommitHintWriter) -> ControlFlow<()> {
        // The job is performed even if the caller has dropped its receiver.
        let failed = match work {
            StateMachineJob::Apply { entries, done } => {
                commit_hint.save_before_apply(&entries);
                let applied = self.apply(entries);
                let failed = applied.is_err();
                let _ = done.send(applied);
                failed
            }
            StateMachineJob::InstallSnapshot { snapshot, done } => {
                let installed = self.install_snapshot(snapshot);
                let failed = installed.is_err();
                let _ = done.send(installed);
                failed
            }
        };
        if failed { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }

    fn install_snapshot(&self, snapshot: SnapshotData) -> io::Result<AppliedLogPosition> {
        let installed = match snapshot {
            SnapshotData::Pulled(state) => (state.install)().map(|()| state.applied_position),
            SnapshotData::Position { .. } => Err(StateMachineError::new(
                "install a snapshot",
                "the snapshot contains a log position but no state",
            )),
        };
        installed.map_err(|error| report_state_machine_failure(&self.fatal_error, error))
    }

    fn apply(&self, entries: Vec<CommittedEntry>) -> io::Result<Vec<StateMachineResponse>> {
        let count = entries.len();
        let started_at = Instant::now();
        let responses = self
            .application
            .apply(entries)
            .map_err(|error| report_state_machine_failure(&self.fatal_error, error))?;
        assert_eq!(responses.len(), count, "the application answers every entry");
        telemetry::record_applied_batch(started_at.elapsed(), count);
        Ok(responses)
    }
}

impl RaftStateMachine<TypeConfig> for StateMachineAdapter {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = MetadataOnlySnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let applied = self.application.applied_position();
        Ok((applied.position.as_ref().map(to_log_id), decode_membership(&applied)?))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        let mut queued = Vec::new();
        let mut responders = Vec::new();
        loop {
            while queued.len() < APPLY_ENTRY_COUNT_MAX {
                let Some(item) = entries.next().await else { break };
                let (entry, responder) = item?;
                queued.push(entry);
                responders.push(responder);
            }
            if queued.is_empty() {
                return Ok(());
            }

            let batch = self.take_batch(&mut queued).await?;
            let batch: Vec<_> = batch.into_iter().map(to_committed_entry).collect();
            let responses = if self.application.can_apply_inline(&batch) {
                // The worker is idle: all work that it was given has been awaited.
                let application = Arc::clone(&self.application);
                StateMachineWorker { application, fatal_error: self.fatal_error.clone() }
                    .apply(batch)?
            } else {
                let (done, applied) = oneshot::channel();
                self.run_on_worker(StateMachineJob::Apply { entries: batch, done }, applied).await?
            };
            for (responder, response) in responders.drain(..responses.len()).zip(responses) {
                if let Some(responder) = responder {
                    responder.send(response);
                }
            }
        }
    }

    async fn get_snapshot_builder(&mut self) -> MetadataOnlySnapshotBuilder {
        MetadataOnlySnapshotBuilder(Arc::clone(&self.application))
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotData,
    ) -> Result<(), io::Error> {
        if let Some(LogId { index, .. }) = meta.last_log_id {
            // The log is purged after the installation. A crash in between must not look like a log
            // that has lost entries.
            let log = Arc::clone(&self.log);
            let shutdown = self.spawner.shutdown.clone();
            let marked = runtime_abstraction::run_blocking(&self.spawner.tasks, move || {
                retry_while_disk_full(&shutdown, || log.start_snapshot_install(index))
            });
            marked.await?.map_err(io::Error::other)?;
        }
        let (done, installed) = oneshot::channel();
        let work = StateMachineJob::InstallSnapshot { snapshot, done };
        let applied = self.run_on_worker(work, installed).await?;
        let got = applied.position.as_ref().map(to_log_id);
        if got != meta.last_log_id {
            let expected = &meta.last_log_id;
            return Err(io::Error::other(format!(
                "the installed snapshot ends at {got:?}, but its sender announced {expected:?}"
            )));
        }
        Ok(())
    }

    /// Returns the position that a leader offers as its snapshot. If a member is pulling an older
    /// position, that one is returned, because on a busy chain it would never reach the newest.
    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        let mut snapshot = persisted_snapshot(&*self.application)?;
        if let Some(held) = self.log_holds.lowest_held_position() {
            snapshot.meta.last_log_id = snapshot.meta.last_log_id.min(Some(to_log_id(&held)));
        }
        Ok(snapshot.meta.last_log_id.is_some().then_some(snapshot))
    }
}

/// Builds a snapshot that only records the database's position and copies no data.
pub(crate) struct MetadataOnlySnapshotBuilder(Arc<dyn RaftApplication>);

impl RaftSnapshotBuilder<TypeConfig> for MetadataOnlySnapshotBuilder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        persisted_snapshot(&*self.0)
    }
}

fn persisted_snapshot(application: &dyn RaftApplication) -> io::Result<Snapshot> {
    let membership = decode_membership(&application.applied_position())?;
    let members = membership.membership().nodes();
    let members = members.map(|(id, member)| (*id, member.raft_addr.clone())).collect();
    let meta = to_snapshot_meta(&application.persisted_position())?;
    Ok(Snapshot { meta, snapshot: SnapshotData::Position { members } })
}

/// Converts an applied position into openraft's snapshot metadata.
pub(crate) fn to_snapshot_meta(applied: &AppliedLogPosition) -> io::Result<SnapshotMeta> {
    Ok(SnapshotMeta {
        last_log_id: applied.position.as_ref().map(to_log_id),
        last_membership: decode_membership(applied)?,
    })
}

fn decode_membership(applied: &AppliedLogPosition) -> io::Result<StoredMembership> {
    if applied.membership.is_empty() {
        return Ok(StoredMembership::default());
    }
    Ok(decode_postcard(&applied.membership)?)
}

fn to_committed_entry(entry: RaftEntry) -> CommittedEntry {
    let payload = match entry.payload {
        EntryPayload::Blank => CommittedEntryPayload::Blank,
        EntryPayload::Normal(data) => CommittedEntryPayload::ApplicationData(data.0),
        EntryPayload::Membership(membership) => CommittedEntryPayload::Membership(encode_postcard(
            &StoredMembership::new(Some(entry.log_id), membership),
        )),
    };
    CommittedEntry { position: to_log_position(&entry.log_id), payload }
}

impl CommittedEntry {
    /// Decodes the record at `index` of the stored log.
    pub fn decode(index: u64, record: &bytes::Bytes) -> io::Result<Self> {
        Ok(to_committed_entry(crate::codec::decode_entry(index, record)?))
    }
}
