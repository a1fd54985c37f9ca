//! The shell around a [`JobTracker`]: it sends work units to members, passes their responses to the
//! tracker, and holds results until the thread that builds the block takes them.

use crate::{clock::Clock, peers::Peers, sharing::watcher::ClusterWatcher};
use blockraft_primitives::{NodeId, node_number};
use blockraft_raft::Spawner;
use blockraft_scheduler::{
    Evidence, JobCommand, JobEvent, JobId, JobTracker, LocalReason, Micros, Request, Response,
    Unit, UnitId,
};
use bytes::Bytes;
use parking_lot::{Condvar, Mutex};
use std::{
    collections::{BTreeMap, VecDeque},
    fmt,
    sync::Arc,
};
use tokio::runtime::Handle;

/// Performs the commands of a [`JobTracker`]. A job is the distributed execution of one block.
pub(crate) struct JobRunner {
    pub(super) node_id: NodeId,
    peers: Peers,
    spawner: Spawner,
    runtime: Handle,
    clock: Clock,
    state: Mutex<RunnerState>,
    /// Signals a change of the job.
    changed: Condvar,
}

struct RunnerState {
    tracker: JobTracker,
    job: Option<RunningJob>,
    wake: Option<Micros>,
}

/// The state of the distributed execution of the block that is being built.
struct RunningJob {
    id: JobId,
    /// The local shares that have not been started, each with its transaction indices.
    own: VecDeque<(u32, Vec<usize>)>,
    /// Results of other members that have not been taken yet.
    results: Vec<ShareResult>,
    /// The executing member and the transaction indices of each share that has a remote result or
    /// was started locally.
    executors: BTreeMap<u32, (NodeId, Vec<usize>)>,
    closed: bool,
}

/// Another member's result for its share of a block's transactions.
#[derive(Debug)]
pub(crate) struct ShareResult {
    pub(super) share: u32,
    /// The indices of the share's transactions in the block.
    pub(super) indices: Vec<usize>,
    /// The encoded outcomes.
    pub(super) bytes: Bytes,
}

impl fmt::Debug for JobRunner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("JobRunner").field("node_id", &self.node_id).finish_non_exhaustive()
    }
}

impl JobRunner {
    /// Creates a runner. Must be called within the tokio runtime that is to send its requests.
    pub(crate) fn new(peers: Peers, spawner: Spawner, tracker: JobTracker) -> Arc<Self> {
        Arc::new(Self {
            node_id: peers.own_id(),
            peers,
            spawner,
            runtime: Handle::current(),
            clock: Clock::start(),
            state: Mutex::new(RunnerState { tracker, job: None, wake: None }),
            changed: Condvar::new(),
        })
    }

    /// Notifies the tracker of changes of membership, leadership and the head until the node stops.
    pub(crate) async fn follow(self: Arc<Self>, watcher: ClusterWatcher) {
        let stop = self.spawner.stop.clone();
        let notify = |event| self.event(event);
        // `None` only says that the node stops.
        let _ = stop.run_until_cancelled(watcher.follow(self.node_id, notify)).await;
    }

    /// Runs `action` on the job tracker, under its lock.
    pub(crate) fn with_tracker<T>(&self, action: impl FnOnce(&mut JobTracker) -> T) -> T {
        action(&mut self.state.lock().tracker)
    }

    /// Starts the job for a block and returns its id, or the reason why the block is not
    /// distributed.
    pub(crate) fn begin(
        self: &Arc<Self>,
        plan: impl FnOnce(&mut JobTracker, Micros) -> Vec<JobCommand>,
    ) -> Result<JobId, LocalReason> {
        let mut state = self.state.lock();
        let commands = plan(&mut state.tracker, self.clock.micros());
        let reason = commands.iter().find_map(|command| match command {
            JobCommand::RunAlone { reason } => Some(*reason),
            _ => None,
        });
        self.carry_out(&mut state, self.node_id, commands);
        // A thread that waits for an earlier job must not wait any longer.
        self.changed.notify_all();
        state.job.as_ref().map(|job| job.id).ok_or_else(|| reason.unwrap_or(LocalReason::Alone))
    }

    /// Takes the next share of a job that is queued for local execution, if there is one.
    pub(crate) fn next_own(&self, job: JobId) -> Option<(u32, Vec<usize>)> {
        let mut state = self.state.lock();
        let running = state.job(job)?;
        let (share, part) = running.own.pop_front()?;
        running.executors.insert(share, (self.node_id, part.clone()));
        Some((share, part))
    }

    /// Waits for another share for this node. Returns `false` when the job is closed, because the
    /// results are complete, its deadline has passed, or this node no longer leads.
    pub(crate) fn wait(self: &Arc<Self>, job: JobId) -> bool {
        let mut state = self.state.lock();
        loop {
            let Some(running) = state.job(job) else { return false };
            let has_local_share = !running.own.is_empty();
            if has_local_share || running.closed {
                return has_local_share;
            }
            let now = self.clock.micros();
            if state.wake.take_if(|wake| *wake <= now).is_some() {
                self.step(&mut state, now, JobEvent::Timer);
                continue;
            }
            // The loop rechecks the state after any wakeup.
            match state.wake {
                Some(wake) => {
                    let _ = self.changed.wait_until(&mut state, self.clock.instant_at(wake));
                }
                None => self.changed.wait(&mut state),
            }
        }
    }

    /// Reports that this node has executed a share in `elapsed_ns`.
    pub(crate) fn report_own_share(self: &Arc<Self>, job: JobId, share: u32, elapsed_ns: u64) {
        let took_us = elapsed_ns / 1000;
        tracing::debug!(
            job = job.0,
            share,
            took_us,
            "finished executing this node's share of the block's transactions"
        );
        self.event(JobEvent::OwnDone { job, share, took_us });
    }

    /// Takes the results that other members have returned since the last call.
    pub(crate) fn take_results(&self, job: JobId) -> Vec<ShareResult> {
        let mut state = self.state.lock();
        state.job(job).map_or_else(Vec::new, |running| std::mem::take(&mut running.results))
    }

    /// Removes a closed job. Returns the member and the indices of each share that has an
    /// undisputed result.
    pub(crate) fn finish(&self, job: JobId) -> BTreeMap<u32, (NodeId, Vec<usize>)> {
        let closed = self.state.lock().job.take_if(|running| running.id == job);
        closed.map_or_else(BTreeMap::new, |running| running.executors)
    }

    /// Passes an event to the tracker, and performs the resulting commands.
    pub(super) fn event(self: &Arc<Self>, event: JobEvent) {
        let mut state = self.state.lock();
        self.step(&mut state, self.clock.micros(), event);
        drop(state);
        self.changed.notify_all();
    }

    fn step(self: &Arc<Self>, state: &mut RunnerState, now: Micros, event: JobEvent) {
        let sender = match &event {
            JobEvent::Answered(result) => result.executor,
            _ => self.node_id,
        };
        let commands = state.tracker.step(now, event);
        self.carry_out(state, sender, commands);
    }

    /// Performs the tracker's commands. Any result that they store is attributed to `sender`.
    fn carry_out(
        self: &Arc<Self>,
        state: &mut RunnerState,
        sender: NodeId,
        commands: Vec<JobCommand>,
    ) {
        for command in commands {
            match command {
                JobCommand::RunAlone { .. } => state.job = None,
                JobCommand::Send { to, unit } => self.send(to, unit),
                JobCommand::RunOwn { job: id, share, part } => match state.job(id) {
                    Some(running) => running.own.push_back((share, part)),
                    None => {
                        state.job = Some(RunningJob {
                            id,
                            own: VecDeque::from([(share, part)]),
                            results: Vec::new(),
                            executors: BTreeMap::new(),
                            closed: false,
                        });
                    }
                },
                JobCommand::Keep { job, share, part, result } => {
                    if let Some(running) = state.job(job) {
                        running.executors.insert(share, (sender, part.clone()));
                        running.results.push(ShareResult {
                            share,
                            indices: part,
                            bytes: result.into(),
                        });
                    }
                }
                JobCommand::Discard { job, share } => {
                    if let Some(running) = state.job(job) {
                        running.results.retain(|result| result.share != share);
                        running.executors.remove(&share);
                    }
                }
                JobCommand::Wake { at } => state.wake = Some(at),
                JobCommand::Close { job } => {
                    tracing::debug!(job = job.0, "finished the distributed execution of a block");
                    state.wake = None;
                    if let Some(running) = state.job(job) {
                        running.closed = true;
                    }
                }
                JobCommand::Alarm(evidence) => report(&evidence),
            }
        }
    }

    fn send(self: &Arc<Self>, to: NodeId, unit: Unit) {
        let id = unit.id;
        let UnitId { fence, job, share, .. } = id;
        tracing::debug!(
            to,
            height = fence.height,
            job = job.0,
            share,
            "sent an execution request to a member"
        );
        let this = self.clone();
        let request = async move {
            let event = this.ask(to, unit).await.unwrap_or(JobEvent::Lost { to, unit: id });
            tracing::debug!(to, job = job.0, share, "execution request to a member finished");
            this.event(event);
        };
        let stop = self.spawner.stop.clone();
        let request = async move {
            // When the node stops, the response is of no use.
            let _ = stop.run_until_cancelled(request).await;
        };
        self.spawner.tasks.spawn_on(request, &self.runtime);
    }

    async fn ask(&self, to: NodeId, unit: Unit) -> Option<JobEvent> {
        // A work unit refers to admitted transactions, so the member must have applied them.
        self.peers.raft.announce_commit(to);
        match self.peers.ask(to, &Request::Work(unit)).await {
            Ok(Response::Executed(result)) => Some(JobEvent::Answered(result)),
            Ok(Response::NotExecuted(refused)) => Some(JobEvent::Refused(refused)),
            Ok(_) => {
                tracing::warn!(
                    peer = node_number(to),
                    "ignoring an unexpected response to an execution request; check that the members run compatible releases"
                );
                None
            }
            Err(error) => {
                tracing::debug!(%error, "execution request to a member failed");
                None
            }
        }
    }
}

impl RunnerState {
    fn job(&mut self, id: JobId) -> Option<&mut RunningJob> {
        self.job.as_mut().filter(|running| running.id == id)
    }
}

/// Reports two members that disagree: the state or the program of one of them is damaged.
fn report(evidence: &Evidence) {
    let [(one, first), (other, second)] = &evidence.answers;
    let [first, second] = [first, second].map(alloy_primitives::keccak256);
    let height = evidence.fence.height;
    let parent = evidence.fence.parent;
    tracing::error!(
        one, other, height, %parent, transactions = evidence.transactions.len(), %first, %second,
        "two members returned different results for the same transactions, so one has damaged state or faulty \
         hardware; stop each in turn and check it with `blockraft db scrub`"
    );
}
