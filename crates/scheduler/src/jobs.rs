//! Jobs: the execution of one block, split into shares that several members run.
//!
//! A [`JobTracker`] sends shares to members as fenced units of work, keeps the answers that fit,
//! repeats a late unit once at another member, and closes the job in time. Shares without an answer
//! are left to this node. `execution.rs` plans the shares of a block.
//!
//! # How a shell drives it
//!
//! | Command | What the shell does | Event that follows |
//! |---|---|---|
//! | `RunAlone` | does the block's work without other members | |
//! | `Send` | sends the unit | `Answered`, `Refused` or `Lost` |
//! | `RunOwn` | does a share on this node; the first such command opens the job | `OwnDone` |
//! | `Keep` | keeps the result of a share | |
//! | `Discard` | drops the result of a share | |
//! | `Wake` | sets its one timer | `Timer` |
//! | `Close` | finishes the block with the results that it has | |
//! | `Alarm` | tells the operator that two members disagree about one unit | |
//!
//! **Invariants**: an answer counts only while its job is open, if it comes from the member that
//! the unit was sent to and repeats the unit's whole id. A share has at most one result; if two
//! answers differ meanwhile, neither is used. A change of leadership cancels all units. A job
//! closes at most two times [`HEDGE_US_MAX`](limits::HEDGE_US_MAX) +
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
    partition::PartitionMap,
    plan::{Distribution, LocalReason, Planner, TxGroup, Worker, has_legacy_outcomes},
    units::{Fence, Unit, UnitAnswer, UnitId, UnitRefusal, UnitRefusalReply},
};
use alloy_primitives::{B256, Bytes};
use blockraft_primitives::{ClusterVersion, NodeId, limits};
use serde::{Deserialize, Serialize};
use speeds::{RunSample, SpeedSamples};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use workers::{Patience, WorkerTable};

/// Microseconds on a node's own monotonic clock, counted from its start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Micros(pub u64);

impl Micros {
    /// The moment `micros` later.
    pub const fn after(self, micros: u64) -> Self {
        Self(self.0.saturating_add(micros))
    }

    /// Microseconds since an earlier moment.
    pub const fn since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

/// Number of a job of this process: a block may be built twice on one parent.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct JobId(pub u64);

impl JobId {
    /// Set in the numbers of probes. Earlier releases repeat a job's number without interpreting
    /// it.
    const PROBE_BIT: u64 = 1 << 63;

    /// Set in the numbers of jobs that ask for current outcomes, which leaders of 0.3 never do. The
    /// sender decides, because members learn of a new cluster version at different times, and two
    /// responses to one unit must be equal.
    const CURRENT_OUTCOMES_BIT: u64 = 1 << 62;

    /// Returns whether the job's outcomes must have the bytes that members of 0.3 produce.
    pub const fn has_legacy_outcomes(self) -> bool {
        self.0 & Self::CURRENT_OUTCOMES_BIT == 0
    }

    /// Returns whether the job only measures members, so that its results are discarded.
    pub const fn is_probe(self) -> bool {
        self.0 & Self::PROBE_BIT != 0
    }
}

/// Counters since the start, by name, for metrics.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JobCounters {
    /// Units by event: `sent`, `answered`, `late`, `hedged`, `refused`, `lost`, `stray`,
    /// `given_up`, `alarm`, `probed`, `probe_answered`.
    pub units: BTreeMap<&'static str, u64>,
    /// Refusals by reason.
    pub refusals: BTreeMap<&'static str, u64>,
    /// Blocks by decision: `distributed`, or the reason against it.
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
        /// The other members.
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
    /// This node has done a share itself.
    OwnDone {
        /// The job.
        job: JobId,
        /// Number of the share.
        share: u32,
        /// Duration, microseconds.
        took_us: u64,
    },
    /// A member has done a unit.
    Answered(UnitAnswer),
    /// A member has refused a unit.
    Refused(UnitRefusalReply),
    /// A unit or its answer did not get through.
    Lost {
        /// The member that the unit was sent to.
        to: NodeId,
        /// The unit.
        unit: UnitId,
    },
    /// The moment of the last `Wake` has come.
    Timer,
}

/// A command of the job tracker to its node.
#[derive(Clone, Debug, PartialEq)]
pub enum JobCommand {
    /// Do the block's work without other members.
    RunAlone {
        /// Why.
        reason: LocalReason,
    },
    /// Send a unit.
    Send {
        /// The member to send it to.
        to: NodeId,
        /// The unit.
        unit: Unit,
    },
    /// Do a share on this node. The first such command opens the job.
    RunOwn {
        /// The job.
        job: JobId,
        /// Number of the share.
        share: u32,
        /// Indices of its transactions in the block; may be empty.
        part: Vec<usize>,
    },
    /// Keep the result of a share.
    Keep {
        /// The job.
        job: JobId,
        /// Number of the share.
        share: u32,
        /// Indices of its transactions in the block.
        part: Vec<usize>,
        /// The result as the member encoded it.
        result: Bytes,
    },
    /// Drop the result of a share.
    Discard {
        /// The job.
        job: JobId,
        /// Number of the share.
        share: u32,
    },
    /// Send `Timer` at this moment instead of the one asked for before.
    Wake {
        /// When.
        at: Micros,
    },
    /// Stop waiting: no more results come.
    Close {
        /// The job.
        job: JobId,
    },
    /// Two answers to one unit differ.
    Alarm(Box<Evidence>),
}

/// Two different answers to one unit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Evidence {
    /// The unit's fence.
    pub fence: Fence,
    /// Hashes of the unit's transactions.
    pub transactions: Vec<B256>,
    /// The members and their answers.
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
    /// The group of each transaction in the latest block; empty if that was not placed.
    groups: Vec<Option<TxGroup>>,
    /// Threads that each member runs a block on.
    threads: usize,
    node: NodeId,
    cluster: B256,
    distribution: Distribution,
    /// Shares that a member works on at a time.
    slots: usize,
    /// The term in which this node leads.
    leading: Option<u64>,
    members: Vec<NodeId>,
    /// The partition map of the present term, drawn up with the first job.
    map: Option<PartitionMap>,
    workers: WorkerTable,
    open: Option<OpenJob>,
    /// Closed jobs that members may still answer to.
    closed: VecDeque<OpenJob>,
    next_job: u64,
    speeds: SpeedSamples,
    /// Height of the last block that this node has applied.
    applied: u64,
    /// Mean wait for a parent that this node had not applied when the job began, microseconds.
    parent_wait_us: u64,
    evidence: VecDeque<Evidence>,
    counters: JobCounters,
}

impl JobTracker {
    /// Creates the tracker of a node that does not lead yet and runs blocks on `threads` threads.
    pub fn new(node: NodeId, cluster: B256, threads: usize, distribution: Distribution) -> Self {
        let is_by_partition = distribution == Distribution::Always;
        let patience = if is_by_partition { Patience::Owners } else { Patience::Adaptive };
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
            workers: WorkerTable::new(patience),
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
        let mut out = Vec::new();
        match event {
            JobEvent::Role { leading, others } => self.set_role(leading, others, &mut out),
            JobEvent::SilentPredecessor(member) => self.workers.silent_predecessor = member,
            JobEvent::Applied { height } => self.on_block_applied(now, height, &mut out),
            JobEvent::OwnDone { job, share, took_us } => {
                self.on_own_done(now, (job, share), took_us, &mut out);
            }
            JobEvent::Answered(answer) => self.on_answer(now, answer, &mut out),
            JobEvent::Refused(refused) => self.on_refusal(now, &refused, &mut out),
            JobEvent::Lost { to, unit } => self.on_unit_lost(now, to, &unit, &mut out),
            JobEvent::Timer => self.repeat_late(now, &mut out),
        }
        out
    }

    /// Counters since the start.
    pub const fn counters(&self) -> &JobCounters {
        &self.counters
    }

    /// Contradictions between members, the latest last; at most
    /// [`limits::UNIT_EVIDENCE_COUNT_MAX`].
    pub fn evidence(&self) -> impl Iterator<Item = &Evidence> {
        self.evidence.iter()
    }

    /// The partition map of the present term, once a block was shared out.
    pub const fn map(&self) -> Option<&PartitionMap> {
        self.map.as_ref()
    }

    /// The reason why no block at all would be shared out, if there is one.
    const fn local_reason(&self) -> Option<LocalReason> {
        match (self.distribution, self.members.len()) {
            (Distribution::Off, _) => Some(LocalReason::Off),
            (_, ..2) => Some(LocalReason::Alone),
            _ => None,
        }
    }

    fn set_role(&mut self, leading: Option<u64>, others: Vec<NodeId>, out: &mut Vec<JobCommand>) {
        if leading != self.leading {
            // Units of another term no longer count.
            if let Some(open) = self.open.take() {
                out.push(JobCommand::Close { job: open.id() });
            }
            self.closed.clear();
            self.map = None;
            self.leading = leading;
        }
        self.members = others;
        self.members.retain(|member| *member != self.node);
        self.members.push(self.node);
        self.members.sort_unstable();
        self.members.dedup();
        self.workers.retain(&self.members);
    }

    /// Starts the deadlines of units that waited for this block: the members have applied it too,
    /// or will at once.
    fn on_block_applied(&mut self, now: Micros, height: u64, out: &mut Vec<JobCommand>) {
        self.applied = height;
        for closed in &mut self.closed {
            closed.on_parent_applied(now, height);
        }
        let Some(open) = &mut self.open else { return };
        if let Some(waited_us) = open.on_parent_applied(now, height) {
            self.parent_wait_us = self.parent_wait_us.midpoint(waited_us);
            self.close_or_wake(out);
        }
    }

    /// Whether the parent of a block at this height is not applied here yet.
    const fn lacks_parent(&self, height: u64) -> bool {
        self.applied.saturating_add(1) < height
    }

    /// The members that may get work on a block now, this node first. `term` is absent for a
    /// payload, which any member may share out. While the parent is not applied, the other members
    /// cannot begin: that adds to their overhead.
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

    /// Opens a job. Each share comes with the member that it is meant for and its predicted cost on
    /// this node, microseconds; at least one share, possibly empty, is for this node. The caller
    /// then calls [`Self::close_or_wake`].
    fn open(
        &mut self,
        now: Micros,
        target: JobTarget,
        block: SharedBlock,
        shares: impl Iterator<Item = (NodeId, Vec<usize>, u64)>,
        out: &mut Vec<JobCommand>,
    ) {
        self.counters.count_decision("distributed");
        let (id, fence) = self.next_id(target);
        self.speeds.begin(id);
        let mut open = OpenJob::new(id, fence, block);
        if self.lacks_parent(target.height) {
            open.wait_for_parent(now);
        }
        let mut homes = BTreeSet::new();
        for (home, part, cost_us) in shares {
            open.add(home, part, cost_us);
            homes.insert(home);
        }
        self.open = Some(open);
        homes.remove(&self.node);
        for member in homes {
            self.assign(now, member, false, out);
        }
        self.start_own(out);
    }

    /// Sends a small share to members that have had no unit for a while, without waiting for it.
    /// The answer shows whether a member that was stopped or slow is fast again.
    fn probe(
        &mut self,
        now: Micros,
        target: JobTarget,
        sample: Option<(SharedBlock, Vec<usize>, u64)>,
        out: &mut Vec<JobCommand>,
    ) {
        let Some((block, part, cost_us)) = sample else { return };
        let due = self.workers.probe_targets(self.node, &self.members, now);
        if due.is_empty() {
            return;
        }
        let (id, fence) = self.next_id(target);
        let mut open = OpenJob::new(JobId(id.0 | JobId::PROBE_BIT), fence, block);
        if self.lacks_parent(target.height) {
            open.wait_for_parent(now);
        }
        for to in due {
            let share = open.add(to, part.clone(), cost_us);
            let unit = open.send(share, to, now, 0);
            self.workers.note_contact(to, now);
            self.counters.count_unit("probed");
            out.push(JobCommand::Send { to, unit });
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

    fn on_answer(&mut self, now: Micros, answer: UnitAnswer, out: &mut Vec<JobCommand>) {
        let UnitAnswer { echo: unit, executor: member, run_us, ref result } = answer;
        self.workers.finish_unit(member, &unit);
        let Some(attempt) = self.find_attempt(&unit, member) else {
            return self.counters.count_unit("stray");
        };
        let Attempt { sent_at, cost_us, is_first_reply, is_probe } = attempt;
        let is_open = self.is_open(&unit);
        let latency_us = now.since(sent_at);
        if is_first_reply && is_probe {
            self.counters.count_unit("probe_answered");
            let cost_us = self.speeds.corrected_us(cost_us);
            self.workers.record_probe(member, latency_us, run_us, cost_us);
        } else if is_first_reply {
            self.counters.count_unit(if is_open { "answered" } else { "late" });
            self.workers.record_answer(member, latency_us, run_us, is_open);
            let sample = RunSample { node: member, run_us, cost_us };
            self.speeds.record_answer(sample, is_open, &mut self.workers);
        }
        let job = unit.job;
        let share = unit.share;
        let Some(open) = self.job_of(&unit) else { return };
        match open.take_answer(&answer) {
            AnswerCheck::First { part } if is_open => {
                out.push(JobCommand::Keep { job, share, part, result: result.clone() });
            }
            AnswerCheck::First { .. } | AnswerCheck::Known => {}
            AnswerCheck::Differs { evidence, was_kept } => {
                self.counters.count_unit("alarm");
                if is_open && was_kept {
                    out.push(JobCommand::Discard { job, share });
                }
                while self.evidence.len() >= limits::UNIT_EVIDENCE_COUNT_MAX {
                    self.evidence.pop_front();
                }
                self.evidence.push_back((*evidence).clone());
                out.push(JobCommand::Alarm(evidence));
            }
        }
        if is_first_reply && !is_probe {
            self.on_member_free(now, member, out);
        }
    }

    fn on_refusal(&mut self, now: Micros, refused: &UnitRefusalReply, out: &mut Vec<JobCommand>) {
        self.workers.finish_unit(refused.executor, &refused.echo);
        if !self.is_awaited(&refused.echo, refused.executor) {
            return self.counters.count_unit("stray");
        }
        self.counters.count_unit("refused");
        self.counters.count_refusal(refused.refusal.name());
        self.on_unit_failed(now, refused.executor, &refused.echo, out);
        // A member that is already past the unit's block or map is healthy, and keeps its
        // partitions.
        let is_ahead =
            matches!(refused.refusal, UnitRefusal::Passed { .. } | UnitRefusal::Epoch { .. });
        if is_ahead && self.workers.patience == Patience::Owners {
            self.workers.readmit(refused.executor);
        }
    }

    fn on_unit_lost(&mut self, now: Micros, to: NodeId, unit: &UnitId, out: &mut Vec<JobCommand>) {
        let was_assigned = self.workers.finish_unit(to, unit);
        if self.is_awaited(unit, to) {
            self.counters.count_unit("lost");
            self.on_unit_failed(now, to, unit, out);
        } else if was_assigned {
            // The answer took so long that the job is forgotten.
            self.workers.record_failure(to, now);
        }
    }

    /// Closes the job if no share is awaited, else asks for the timer.
    fn close_or_wake(&mut self, out: &mut Vec<JobCommand>) {
        match &self.open {
            Some(open) if open.is_complete() => self.close(out),
            Some(open) => out.extend(open.next_deadline().map(|at| JobCommand::Wake { at })),
            None => {}
        }
    }

    fn close(&mut self, out: &mut Vec<JobCommand>) {
        let Some(open) = self.open.take() else { return };
        out.push(JobCommand::Close { job: open.id() });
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

    /// Whether a unit was sent to this member and has had no reply yet.
    fn is_awaited(&mut self, unit: &UnitId, member: NodeId) -> bool {
        self.find_attempt(unit, member).is_some_and(|attempt| attempt.is_first_reply)
    }

    fn find_attempt(&mut self, unit: &UnitId, member: NodeId) -> Option<Attempt> {
        self.job_of(unit)?.find_attempt(unit, member)
    }

    fn job_of(&mut self, unit: &UnitId) -> Option<&mut OpenJob> {
        let all = self.open.iter_mut().chain(&mut self.closed);
        all.into_iter().find(|job| job.contains(unit))
    }
}
