//! Jobs: the execution of one block, split into shares that several members run.
//!
//! A [`JobTracker`] sends shares to members as fenced work units, accepts the matching results,
//! resends a late work unit once to another member, and closes the job by a deadline. This node
//! executes the shares that have no result. [`JobTracker::begin`] plans the shares of a block.
//!
//! # How a shell drives it
//!
//! | Command | What the shell does | Event that follows |
//! |---|---|---|
//! | `ExecuteLocally` | executes the block without other members | |
//! | `SendWorkUnit` | sends it | `ResultReceived`, `WorkUnitRefused` or `WorkUnitLost` |
//! | `RunLocalShare` | runs a share on this node; the first opens the job | `LocalShareDone` |
//! | `StoreResult` | stores the result of a share | |
//! | `DiscardResult` | drops the result of a share | |
//! | `SetTimer` | sets its one timer | `Timer` |
//! | `CloseJob` | finishes the block with the results that it has | |
//! | `ReportMismatch` | notifies the operator that two results of one share differ | |
//!
//! **Invariants**: a result counts only while its job is open, and only if it comes from the member
//! that the work unit was sent to and echoes the whole id. A share has at most one result; if two
//! differ while the job is open, neither is used. A change of leadership cancels all work units. A
//! job closes at most two times [`HEDGE_US_MAX`](limits::HEDGE_US_MAX) +
//! [`UNIT_RUN_US_MAX`](limits::UNIT_RUN_US_MAX) +
//! [`UNIT_PARENT_WAIT_MS`](limits::UNIT_PARENT_WAIT_MS) after this node has finished its own
//! shares, provided that the timer fires on time.

mod assignment;
pub(crate) mod execution;
mod open_job;
mod speeds;
mod workers;

use self::{
    execution::SharedBlock,
    open_job::{AnswerCheck, Attempt, OpenJob},
};
use crate::{
    job_id::JobId,
    partition::PartitionMap,
    plan::{Distribution, LocalReason, Planner, TxGroup, Worker, has_legacy_outcomes},
    units::{Fence, Unit, UnitAnswer, UnitId, UnitRefusal, UnitRefusalReply},
};
use alloy_primitives::{B256, Bytes};
use blockraft_primitives::{ClusterVersion, NodeId, limits};
use speeds::{RunSample, SpeedSamples};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use workers::{Patience, WorkerTable};

/// Microseconds on a node's own monotonic clock, counted from its start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Micros(pub u64);

impl Micros {
    /// Returns the time `micros` microseconds after this one.
    pub const fn after(self, micros: u64) -> Self {
        Self(self.0.saturating_add(micros))
    }

    /// Returns the microseconds that have elapsed since `earlier`.
    pub const fn since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

/// Metric counters of distributed execution since the node started, by label.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JobCounters {
    /// Number of work units by event: `sent`, `answered`, `late`, `hedged`, `refused`, `lost`,
    /// `stray`, `given_up`, `alarm`, `probed`, `probe_answered`.
    pub units: BTreeMap<&'static str, u64>,
    /// Number of refused work units by reason.
    pub refusals: BTreeMap<&'static str, u64>,
    /// Number of blocks by decision: `distributed`, or the reason for local execution.
    pub decisions: BTreeMap<&'static str, u64>,
}

impl JobCounters {
    fn count_unit(&mut self, event: &'static str) {
        *self.units.entry(event).or_default() += 1;
    }

    fn count_refusal(&mut self, reason: &'static str) {
        *self.refusals.entry(reason).or_default() += 1;
    }

    fn count_decision(&mut self, decision: &'static str) {
        *self.decisions.entry(decision).or_default() += 1;
    }
}

/// An event for the job tracker.
#[derive(Clone, Debug, PartialEq)]
pub enum JobEvent {
    /// The members or the leadership have changed.
    Role {
        /// The term in which this node leads, if it does.
        leading: Option<u64>,
        /// All members except this node.
        others: Vec<NodeId>,
    },
    /// The previous leader, as long as it has not responded to this node as its successor. It has
    /// probably failed, so it gets no work.
    SilentPredecessor(Option<NodeId>),
    /// This node has applied a block.
    Applied {
        /// The height of the applied block.
        height: u64,
    },
    /// This node has finished executing a share.
    OwnDone {
        /// The job that the share belongs to.
        job: JobId,
        /// Index of the share within the job.
        share: u32,
        /// Execution time of the share, in microseconds.
        took_us: u64,
    },
    /// A member has returned the result of a work unit.
    Answered(UnitAnswer),
    /// A member has refused a work unit.
    Refused(UnitRefusalReply),
    /// A work unit or its response was lost in transit.
    Lost {
        /// The member that the work unit was sent to.
        to: NodeId,
        /// The id of the lost work unit.
        unit: UnitId,
    },
    /// The timer of the last [`JobCommand::Wake`] has fired.
    Timer,
}

/// A command of the job tracker to its node.
#[derive(Clone, Debug, PartialEq)]
pub enum JobCommand {
    /// Execute the whole block on this node.
    RunAlone {
        /// Why the block is not distributed.
        reason: LocalReason,
    },
    /// Send a work unit to another member.
    Send {
        /// The member that is to execute the work unit.
        to: NodeId,
        /// The work unit to send.
        unit: Unit,
    },
    /// Execute a share of the block on this node. The first such command opens the job.
    RunOwn {
        /// The job that the share belongs to.
        job: JobId,
        /// Index of the share within the job.
        share: u32,
        /// Indices of the share's transactions in the block; may be empty.
        part: Vec<usize>,
    },
    /// Store the result of a share that another member executed.
    Keep {
        /// The job that the share belongs to.
        job: JobId,
        /// Index of the share within the job.
        share: u32,
        /// Indices of the share's transactions in the block.
        part: Vec<usize>,
        /// The result as the member encoded it.
        result: Bytes,
    },
    /// Drop the stored result of a share, because another result contradicts it.
    Discard {
        /// The job that the share belongs to.
        job: JobId,
        /// Index of the share within the job.
        share: u32,
    },
    /// Schedule a [`JobEvent::Timer`], replacing the one that was scheduled before.
    Wake {
        /// The time at which the timer fires.
        at: Micros,
    },
    /// Stop waiting for a job: no more results will be delivered.
    Close {
        /// The job to close.
        job: JobId,
    },
    /// Notify the operator that two results for the same transactions differ.
    Alarm(Box<Evidence>),
}

/// Evidence that two executions of the same share of a block returned different results.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Evidence {
    /// The block and the leadership that the work units belonged to.
    pub fence: Fence,
    /// Hashes of the executed transactions.
    pub transactions: Vec<B256>,
    /// Each of the two results, with the member that returned it.
    pub answers: [(NodeId, Bytes); 2],
}

/// The block that a job works on.
#[derive(Clone, Copy, Debug)]
pub(crate) struct JobTarget {
    pub(crate) term: u64,
    pub(crate) height: u64,
    pub(crate) parent: B256,
    pub(crate) version: ClusterVersion,
}

/// The state machine that distributes the execution of blocks.
#[derive(Debug)]
pub struct JobTracker {
    planner: Planner,
    /// The group of each transaction in the latest block; empty if no plan was made for it.
    groups: Vec<Option<TxGroup>>,
    /// Number of execution threads on each member.
    threads: usize,
    node: NodeId,
    cluster: B256,
    distribution: Distribution,
    /// Number of shares that a member executes concurrently.
    slots: usize,
    /// The term in which this node leads.
    leading: Option<u64>,
    members: Vec<NodeId>,
    /// The partition map of the current term, created with the first job.
    map: Option<PartitionMap>,
    workers: WorkerTable,
    open: Option<OpenJob>,
    /// Closed jobs for which responses may still arrive.
    closed: VecDeque<OpenJob>,
    next_job: u64,
    speeds: SpeedSamples,
    /// Height of the last block that this node has applied.
    applied: u64,
    /// Mean time that a job waited for this node to apply the block's parent, in microseconds.
    parent_wait_us: u64,
    evidence: VecDeque<Evidence>,
    counters: JobCounters,
}

impl JobTracker {
    /// Creates the tracker of a node that does not lead yet and runs blocks on `threads` threads.
    pub fn new(node: NodeId, cluster: B256, threads: usize, distribution: Distribution) -> Self {
        let is_by_partition = distribution == Distribution::Always;
        let speed_policy = if is_by_partition { Patience::Owners } else { Patience::Adaptive };
        Self {
            planner: Planner::default(),
            groups: Vec::new(),
            threads,
            node,
            cluster,
            distribution,
            slots: threads.clamp(1, limits::UNIT_QUEUE_LEN_MAX),
            leading: None,
            members: vec![node],
            map: None,
            workers: WorkerTable::new(speed_policy),
            open: None,
            closed: VecDeque::new(),
            next_job: 0,
            speeds: SpeedSamples::default(),
            applied: 0,
            parent_wait_us: 0,
            evidence: VecDeque::new(),
            counters: JobCounters::default(),
        }
    }

    /// Takes one event and returns the commands that follow, in order.
    pub fn step(&mut self, now: Micros, event: JobEvent) -> Vec<JobCommand> {
        let mut commands = Vec::new();
        match event {
            JobEvent::Role { leading: leader_term, others: peers } => {
                self.set_role(leader_term, peers, &mut commands)
            }
            JobEvent::SilentPredecessor(member) => self.workers.silent_predecessor = member,
            JobEvent::Applied { height } => self.on_block_applied(now, height, &mut commands),
            JobEvent::OwnDone { job, share, took_us: elapsed_us } => {
                self.on_own_done(now, job, share, elapsed_us, &mut commands);
            }
            JobEvent::Answered(response) => self.on_answer(now, response, &mut commands),
            JobEvent::Refused(refused) => self.on_refusal(now, &refused, &mut commands),
            JobEvent::Lost { to, unit } => self.on_unit_lost(now, to, &unit, &mut commands),
            JobEvent::Timer => self.repeat_late(now, &mut commands),
        }
        commands
    }

    /// Returns the metric counters, which count from the start of the node.
    pub const fn counters(&self) -> &JobCounters {
        &self.counters
    }

    /// Returns the recorded mismatches between execution results, oldest first; at most
    /// [`limits::UNIT_EVIDENCE_COUNT_MAX`].
    pub fn evidence(&self) -> impl Iterator<Item = &Evidence> {
        self.evidence.iter()
    }

    /// Returns the partition map of the current term, once a block has been distributed.
    pub const fn map(&self) -> Option<&PartitionMap> {
        self.map.as_ref()
    }

    /// Returns the reason why no block can be distributed, whatever it contains, if there is one.
    const fn local_reason(&self) -> Option<LocalReason> {
        match (self.distribution, self.members.len()) {
            (Distribution::Off, _) => Some(LocalReason::Off),
            (_, ..2) => Some(LocalReason::Alone),
            _ => None,
        }
    }

    fn set_role(
        &mut self,
        leader_term: Option<u64>,
        peers: Vec<NodeId>,
        commands: &mut Vec<JobCommand>,
    ) {
        if leader_term != self.leading {
            // Work units of another term no longer count.
            if let Some(open) = self.open.take() {
                commands.push(JobCommand::Close { job: open.id() });
            }
            self.closed.clear();
            self.map = None;
            self.leading = leader_term;
        }
        self.members = peers;
        self.members.retain(|member| *member != self.node);
        self.members.push(self.node);
        self.members.sort_unstable();
        self.members.dedup();
        self.workers.retain(&self.members);
    }

    /// Starts the deadlines of work units whose parent is this block. The other members have
    /// applied it too, or are about to.
    fn on_block_applied(&mut self, now: Micros, height: u64, commands: &mut Vec<JobCommand>) {
        self.applied = height;
        for closed in &mut self.closed {
            closed.on_parent_applied(now, height);
        }
        let Some(open) = &mut self.open else { return };
        if let Some(waited_us) = open.on_parent_applied(now, height) {
            self.parent_wait_us = self.parent_wait_us.midpoint(waited_us);
            self.close_or_wake(commands);
        }
    }

    /// Returns whether this node has yet to apply the parent of the block at `height`.
    const fn lacks_parent(&self, height: u64) -> bool {
        self.applied.saturating_add(1) < height
    }

    /// Returns the members that may get work on a block now, this node first. `term` is `None` for
    /// a payload, which any member may distribute. Until the parent is applied the other members
    /// cannot start, which adds to their overhead.
    fn available_workers(
        &mut self,
        term: Option<u64>,
        height: u64,
    ) -> Result<Vec<Worker>, LocalReason> {
        if self.distribution == Distribution::Off {
            return Err(LocalReason::Off);
        }
        if term.is_some_and(|term| self.leading != Some(term)) {
            return Err(LocalReason::Deposed);
        }
        let mut workers = self.workers.available_workers(self.node, &self.members);
        if self.lacks_parent(height) {
            for worker in &mut workers[1..] {
                worker.overhead_ns += self.parent_wait_us * 1000;
            }
        }
        // A member that is busy with another block may be free before this one is done; at least
        // one must be free now.
        let is_free = |worker: &Worker| !self.workers.has_units(worker.node, None);
        if workers[1..].iter().any(is_free) { Ok(workers) } else { Err(LocalReason::Alone) }
    }

    /// Opens a job. Each share comes with its planned member and its predicted cost on this node in
    /// microseconds; at least one share, possibly empty, is for this node. The caller then calls
    /// [`Self::close_or_wake`].
    fn open(
        &mut self,
        now: Micros,
        target: JobTarget,
        block: SharedBlock,
        shares: impl Iterator<Item = (NodeId, Vec<usize>, u64)>,
        commands: &mut Vec<JobCommand>,
    ) {
        self.counters.count_decision("distributed");
        let (id, fence) = self.next_id(target);
        self.speeds.begin(id);
        let mut open = OpenJob::new(id, fence, block);
        if self.lacks_parent(target.height) {
            open.wait_for_parent(now);
        }
        let mut assignees = BTreeSet::new();
        for (assignee, indices, cost_us) in shares {
            open.add(assignee, indices, cost_us);
            assignees.insert(assignee);
        }
        self.open = Some(open);
        assignees.remove(&self.node);
        for member in assignees {
            self.assign(now, member, false, commands);
        }
        self.start_own(commands);
    }

    /// Sends a small probe to members that have had no work unit for a while, without waiting for
    /// it. The response shows whether a member that was stopped or slow is fast again.
    fn probe(
        &mut self,
        now: Micros,
        target: JobTarget,
        sample: Option<(SharedBlock, Vec<usize>, u64)>,
        commands: &mut Vec<JobCommand>,
    ) {
        let Some((block, indices, cost_us)) = sample else { return };
        let targets = self.workers.probe_targets(self.node, &self.members, now);
        if targets.is_empty() {
            return;
        }
        let (id, fence) = self.next_id(target);
        let mut open = OpenJob::new(JobId(id.0 | JobId::PROBE_BIT), fence, block);
        if self.lacks_parent(target.height) {
            open.wait_for_parent(now);
        }
        for to in targets {
            let share = open.add(to, indices.clone(), cost_us);
            let unit = open.send(share, to, now, 0);
            self.workers.note_contact(to, now);
            self.counters.count_unit("probed");
            commands.push(JobCommand::Send { to, unit });
        }
        self.remember(open);
    }

    fn next_id(&mut self, target: JobTarget) -> (JobId, Fence) {
        let JobTarget { term, height, parent, version } = target;
        let epoch = self.map.as_ref().map_or(0, PartitionMap::epoch);
        let fence = Fence { cluster: self.cluster, term, leader: self.node, height, parent, epoch };
        let format = if has_legacy_outcomes(version) { 0 } else { JobId::CURRENT_OUTCOMES_BIT };
        let id = JobId(self.next_job | format);
        self.next_job += 1;
        (id, fence)
    }

    fn on_answer(&mut self, now: Micros, response: UnitAnswer, commands: &mut Vec<JobCommand>) {
        let UnitAnswer { echo: unit, executor: member, run_us, ref result } = response;
        self.workers.finish_unit(member, &unit);
        let Some(attempt) = self.find_attempt(&unit, member) else {
            return self.counters.count_unit("stray");
        };
        let Attempt { sent_at, cost_us, is_first_reply: is_first_response, is_probe } = attempt;
        let is_open = self.is_open(&unit);
        let latency_us = now.since(sent_at);
        if is_first_response && is_probe {
            self.counters.count_unit("probe_answered");
            let cost_us = self.speeds.corrected_us(cost_us);
            self.workers.record_probe(member, latency_us, run_us, cost_us);
        } else if is_first_response {
            self.counters.count_unit(if is_open { "answered" } else { "late" });
            self.workers.record_answer(member, latency_us, run_us, is_open);
            let sample = RunSample { node: member, run_us, cost_us };
            self.speeds.record_answer(sample, is_open, &mut self.workers);
        }
        let job = unit.job;
        let share = unit.share;
        let Some(open) = self.job_of(&unit) else { return };
        match open.take_answer(&response) {
            AnswerCheck::First { part: indices } if is_open => {
                commands.push(JobCommand::Keep {
                    job,
                    share,
                    part: indices,
                    result: result.clone(),
                });
            }
            AnswerCheck::First { .. } | AnswerCheck::Known => {}
            AnswerCheck::Differs { evidence, was_kept: was_stored } => {
                self.counters.count_unit("alarm");
                if is_open && was_stored {
                    commands.push(JobCommand::Discard { job, share });
                }
                while self.evidence.len() >= limits::UNIT_EVIDENCE_COUNT_MAX {
                    self.evidence.pop_front();
                }
                self.evidence.push_back((*evidence).clone());
                commands.push(JobCommand::Alarm(evidence));
            }
        }
        if is_first_response && !is_probe {
            self.on_member_free(now, member, commands);
        }
    }

    fn on_refusal(
        &mut self,
        now: Micros,
        refused: &UnitRefusalReply,
        commands: &mut Vec<JobCommand>,
    ) {
        self.workers.finish_unit(refused.executor, &refused.echo);
        if !self.is_awaited(&refused.echo, refused.executor) {
            return self.counters.count_unit("stray");
        }
        self.counters.count_unit("refused");
        self.counters.count_refusal(refused.refusal.name());
        self.on_unit_failed(now, refused.executor, &refused.echo, commands);
        // A member that is already past the work unit's block or map is healthy, and keeps its
        // partitions.
        let is_ahead =
            matches!(refused.refusal, UnitRefusal::Passed { .. } | UnitRefusal::Epoch { .. });
        if is_ahead && self.workers.patience == Patience::Owners {
            self.workers.readmit(refused.executor);
        }
    }

    fn on_unit_lost(
        &mut self,
        now: Micros,
        to: NodeId,
        unit: &UnitId,
        commands: &mut Vec<JobCommand>,
    ) {
        let was_assigned = self.workers.finish_unit(to, unit);
        if self.is_awaited(unit, to) {
            self.counters.count_unit("lost");
            self.on_unit_failed(now, to, unit, commands);
        } else if was_assigned {
            // The response took so long that the job is no longer tracked.
            self.workers.record_failure(to, now);
        }
    }

    /// Closes the job if no share is awaited, and otherwise sets the timer for the next deadline.
    fn close_or_wake(&mut self, commands: &mut Vec<JobCommand>) {
        match &self.open {
            Some(open) if open.is_complete() => self.close(commands),
            Some(open) => commands.extend(open.next_deadline().map(|at| JobCommand::Wake { at })),
            None => {}
        }
    }

    fn close(&mut self, commands: &mut Vec<JobCommand>) {
        let Some(open) = self.open.take() else { return };
        commands.push(JobCommand::Close { job: open.id() });
        if open.expects_answers() {
            self.remember(open);
        }
    }

    fn remember(&mut self, job: OpenJob) {
        while self.closed.len() >= limits::CLOSED_JOB_COUNT_MAX {
            self.closed.pop_front();
        }
        self.closed.push_back(job);
    }

    fn is_open(&self, unit: &UnitId) -> bool {
        self.open.as_ref().is_some_and(|open| open.id() == unit.job)
    }

    /// Returns whether a work unit was sent to this member and has had no response yet.
    fn is_awaited(&mut self, unit: &UnitId, member: NodeId) -> bool {
        self.find_attempt(unit, member).is_some_and(|attempt| attempt.is_first_reply)
    }

    fn find_attempt(&mut self, unit: &UnitId, member: NodeId) -> Option<Attempt> {
        self.job_of(unit)?.find_attempt(unit, member)
    }

    fn job_of(&mut self, unit: &UnitId) -> Option<&mut OpenJob> {
        let mut jobs = self.open.iter_mut().chain(&mut self.closed);
        jobs.find(|job| job.contains(unit))
    }
}
