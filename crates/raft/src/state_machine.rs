//! openraft's state machine contract over an [`Application`].
//!
//! Applying and installing happen on one worker thread, in order, off the async runtime. Its queue
//! holds one job, so openraft waits and its read-ahead stays bounded.

use crate::{
    Application, ApplicationError, AppliedEntry, LogDevice, Output, Payload, PulledState,
    RaftError, Spawner,
    codec::{decode, encode, entry_bytes},
    config::{APPLY_BYTES_MAX, APPLY_ENTRY_COUNT_MAX},
    metric,
    node::Failure,
    runtime::{self, Instant},
    state_transfer::retention::Holds,
    types::{
        Entry, EntryPayload, LogId, Snapshot, SnapshotMeta, StoredMembership, TypeConfig, log_id,
        position,
    },
};
use blockraft_primitives::{AppliedPosition, NodeId};
use futures::{Stream, StreamExt};
use openraft::{
    OptionalSend,
    storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine},
};
use std::{fmt, io, ops::ControlFlow, sync::Arc};
use tokio::sync::{mpsc, oneshot};

/// The data of an openraft snapshot.
#[derive(Debug)]
pub(crate) enum SnapshotData {
    /// A snapshot without content: the database is the snapshot, and any of these members can serve
    /// it.
    Position { members: Vec<(NodeId, String)> },
    /// State that this member has pulled.
    Pulled(PulledState),
}

/// Adapts an [`Application`] to openraft's state machine trait.
pub(crate) struct StateMachine {
    application: Arc<dyn Application>,
    log: Arc<dyn LogDevice>,
    work: mpsc::Sender<Work>,
    /// The worker thread's activity, for stall detection.
    pub(crate) activity: runtime::Activity,
    holds: Arc<Holds>,
    failure: Failure,
    spawner: Spawner,
}

impl fmt::Debug for StateMachine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StateMachine").finish_non_exhaustive()
    }
}

enum Work {
    Apply { entries: Vec<AppliedEntry>, done: oneshot::Sender<io::Result<Vec<Output>>> },
    Install { snapshot: SnapshotData, done: oneshot::Sender<io::Result<AppliedPosition>> },
}

impl StateMachine {
    /// Starts the worker thread, which exits when the state machine is dropped.
    pub(crate) fn start(
        application: Arc<dyn Application>,
        log: Arc<dyn LogDevice>,
        holds: Arc<Holds>,
        spawner: &Spawner,
        failure: Failure,
    ) -> Self {
        let (work, queue) = mpsc::channel(1);
        let worker = Worker { application: Arc::clone(&application), failure: failure.clone() };
        let activity =
            runtime::spawn_worker(&spawner.tasks, queue, move |work, _| worker.step(work));
        Self { application, log, work, activity, holds, failure, spawner: spawner.clone() }
    }

    async fn perform<T>(
        &self,
        work: Work,
        done: oneshot::Receiver<io::Result<T>>,
    ) -> io::Result<T> {
        let stopped = || io::Error::other("the state machine has stopped after an earlier failure");
        self.work.send(work).await.map_err(|_| stopped())?;
        done.await.map_err(|_| stopped())?
    }
}

/// Reports an application error as fatal and converts it for openraft.
fn fail(failure: &Failure, error: ApplicationError) -> io::Error {
    tracing::error!(
        %error, source = %error.source,
        "the Raft state machine failed, so the node is shutting down; fix the reported cause before restarting it"
    );
    let text = error.to_string();
    failure.report(RaftError::Application(error));
    io::Error::other(text)
}

struct Worker {
    application: Arc<dyn Application>,
    failure: Failure,
}

impl Worker {
    /// Performs one job. Returns `Break` after a failure.
    fn step(&self, work: Work) -> ControlFlow<()> {
        // The job is performed even if the caller has dropped its receiver.
        let failed = match work {
            Work::Apply { entries, done } => {
                let applied = self.apply(entries);
                let failed = applied.is_err();
                let _ = done.send(applied);
                failed
            }
            Work::Install { snapshot, done } => {
                let installed = self.install(snapshot);
                let failed = installed.is_err();
                let _ = done.send(installed);
                failed
            }
        };
        if failed { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }

    fn install(&self, snapshot: SnapshotData) -> io::Result<AppliedPosition> {
        let installed = match snapshot {
            SnapshotData::Pulled(state) => (state.install)().map(|()| state.applied),
            SnapshotData::Position { .. } => Err(ApplicationError::new(
                "install a snapshot",
                "the snapshot contains a log position but no state",
            )),
        };
        installed.map_err(|error| fail(&self.failure, error))
    }

    fn apply(&self, entries: Vec<AppliedEntry>) -> io::Result<Vec<Output>> {
        let count = entries.len();
        let started_at = Instant::now();
        let responses =
            self.application.apply(entries).map_err(|error| fail(&self.failure, error))?;
        assert_eq!(responses.len(), count, "the application answers every entry");
        metric::applied(started_at.elapsed(), count);
        Ok(responses)
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let applied = self.application.applied();
        Ok((applied.position.as_ref().map(log_id), decode_membership(&applied)?))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        loop {
            let mut batch = Vec::new();
            let mut responders = Vec::new();
            let mut bytes = 0;
            while batch.len() < APPLY_ENTRY_COUNT_MAX && bytes < APPLY_BYTES_MAX {
                let Some(item) = entries.next().await else { break };
                let (entry, responder) = item?;
                bytes += entry_bytes(&entry);
                batch.push(applied_entry(entry));
                responders.push(responder);
            }
            if batch.is_empty() {
                return Ok(());
            }
            let responses = if self.application.is_quick(&batch) {
                // The worker is idle: all work that it was given has been awaited.
                let application = Arc::clone(&self.application);
                Worker { application, failure: self.failure.clone() }.apply(batch)?
            } else {
                let (done, applied) = oneshot::channel();
                self.perform(Work::Apply { entries: batch, done }, applied).await?
            };
            for (responder, response) in responders.into_iter().zip(responses) {
                if let Some(responder) = responder {
                    responder.send(response);
                }
            }
        }
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder(Arc::clone(&self.application))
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
            let marked =
                runtime::run_blocking(&self.spawner.tasks, move || log.begin_install(index));
            marked.await?.map_err(io::Error::other)?;
        }
        let (done, installed) = oneshot::channel();
        let work = Work::Install { snapshot, done };
        let applied = self.perform(work, installed).await?;
        let got = applied.position.as_ref().map(log_id);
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
        if let Some(held) = self.holds.lowest() {
            snapshot.meta.last_log_id = snapshot.meta.last_log_id.min(Some(log_id(&held)));
        }
        Ok(snapshot.meta.last_log_id.is_some().then_some(snapshot))
    }
}

/// Builds a snapshot that only records the database's position and copies no data.
pub(crate) struct SnapshotBuilder(Arc<dyn Application>);

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        persisted_snapshot(&*self.0)
    }
}

fn persisted_snapshot(application: &dyn Application) -> io::Result<Snapshot> {
    let membership = decode_membership(&application.applied())?;
    let members = membership.membership().nodes();
    let members = members.map(|(id, member)| (*id, member.raft_addr.clone())).collect();
    let meta = snapshot_meta(&application.persisted())?;
    Ok(Snapshot { meta, snapshot: SnapshotData::Position { members } })
}

/// Converts an applied position into openraft's snapshot metadata.
pub(crate) fn snapshot_meta(applied: &AppliedPosition) -> io::Result<SnapshotMeta> {
    Ok(SnapshotMeta {
        last_log_id: applied.position.as_ref().map(log_id),
        last_membership: decode_membership(applied)?,
    })
}

fn decode_membership(applied: &AppliedPosition) -> io::Result<StoredMembership> {
    if applied.membership.is_empty() {
        return Ok(StoredMembership::default());
    }
    Ok(decode(&applied.membership)?)
}

fn applied_entry(entry: Entry) -> AppliedEntry {
    let payload = match entry.payload {
        EntryPayload::Blank => Payload::Blank,
        EntryPayload::Normal(data) => Payload::Entry(data.0),
        EntryPayload::Membership(membership) => {
            Payload::Membership(encode(&StoredMembership::new(Some(entry.log_id), membership)))
        }
    };
    AppliedEntry { position: position(&entry.log_id), payload }
}

impl AppliedEntry {
    /// Decodes the record at `index` of the stored log.
    pub fn decode(index: u64, record: &bytes::Bytes) -> io::Result<Self> {
        Ok(applied_entry(crate::codec::decode_entry(index, record)?))
    }
}
