//! The state of one job: its shares, the work units that were sent for each, and their results.

use super::{ExecutionJobId, MismatchEvidence, MonotonicMicros, block_execution::DistributedBlock};
use crate::work_unit::{WorkUnit, WorkUnitFence, WorkUnitId, WorkUnitResult};
use alloy_primitives::Bytes;
use blockraft_primitives::{
    NodeId,
    limits::{
        WORK_UNIT_ESTIMATE_US_MAX, WORK_UNIT_HEDGE_DELAY_US_MAX, WORK_UNIT_PARENT_TIMEOUT_MS,
    },
};
use std::collections::BTreeMap;

/// Maximum number of work units sent for one share: the first and one retry.
const SHARE_ATTEMPT_COUNT_MAX: usize = 2;
/// Maximum extension of deadlines while this node has not applied the block's parent, in
/// microseconds.
const PARENT_WAIT_US_MAX: u64 = WORK_UNIT_PARENT_TIMEOUT_MS * 1000;
/// Maximum timeout of a work unit, in microseconds.
const WORK_UNIT_TIMEOUT_US_MAX: u64 = WORK_UNIT_ESTIMATE_US_MAX + WORK_UNIT_HEDGE_DELAY_US_MAX;

/// The shares and deadlines of one block execution job, open or closed.
#[derive(Debug)]
pub(super) struct ExecutionJob {
    id: ExecutionJobId,
    fence: WorkUnitFence,
    block: DistributedBlock,
    shares: Vec<TrackedShare>,
    /// When the job was opened, as long as this node has not applied the block's parent: until then
    /// no other member can start.
    awaiting_parent_since: Option<MonotonicMicros>,
    /// Whether this node has finished its local shares. Until then it could not take over a late
    /// one.
    is_node_idle: bool,
}

/// One share of a job, with the attempts to execute it.
#[derive(Debug)]
struct TrackedShare {
    indices: Vec<usize>,
    /// The member that the plan assigned the share to.
    assignee: NodeId,
    cost_us: u64,
    state: ShareState,
    attempts: Vec<SentWorkUnit>,
    /// The first result, with the member that returned it.
    first_result: Option<(NodeId, Bytes)>,
    /// Whether a later result differed from the first.
    is_disputed: bool,
}

/// Progress of a share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ShareState {
    /// Waits for the next free member.
    Waiting,
    /// Sent to the member of the latest attempt.
    Sent,
    /// This node is executing the share.
    RunningLocally,
    /// This node has executed the share.
    DoneLocally,
    /// No further attempt is made; this node executes the share after the job has closed.
    GivenUp,
}

#[derive(Debug)]
struct SentWorkUnit {
    to: NodeId,
    /// The earliest time at which the member could start executing.
    sent_at: MonotonicMicros,
    /// The time after which the work unit is late, no matter when the member could start.
    hard_deadline: MonotonicMicros,
    timeout_us: u64,
    /// Whether the work unit was executed, refused or lost.
    has_ended: bool,
}

/// Timing and status of the sent work unit that a response belongs to.
#[derive(Clone, Copy, Debug)]
pub(super) struct WorkUnitAttempt {
    pub(super) sent_at: MonotonicMicros,
    pub(super) cost_us: u64,
    pub(super) is_first_response: bool,
    pub(super) is_probe: bool,
}

/// The result of comparing a work unit's result with the earlier ones of its share.
#[derive(Debug)]
pub(super) enum ResultComparison {
    /// The first result of the share.
    First { indices: Vec<usize> },
    /// Equal to the first result, or this node has taken over the share meanwhile.
    Redundant,
    /// Not equal to the first result.
    Mismatch {
        evidence: Box<MismatchEvidence>,
        /// Whether the first result was undisputed until now.
        was_stored: bool,
    },
}

impl ExecutionJob {
    pub(super) const fn new(
        id: ExecutionJobId,
        fence: WorkUnitFence,
        block: DistributedBlock,
    ) -> Self {
        Self {
            id,
            fence,
            block,
            shares: Vec::new(),
            awaiting_parent_since: None,
            is_node_idle: false,
        }
    }

    pub(super) const fn id(&self) -> ExecutionJobId {
        self.id
    }

    pub(super) const fn is_node_idle(&self) -> bool {
        self.is_node_idle
    }

    pub(super) fn cost_us(&self, share: u32) -> u64 {
        self.shares[share as usize].cost_us
    }

    /// Returns whether a work unit belongs to this job: same job id and same fence.
    pub(super) fn contains(&self, unit: &WorkUnitId) -> bool {
        unit.job == self.id && unit.fence == self.fence
    }

    /// Notes that the block's parent is not applied here yet.
    pub(super) const fn wait_for_parent(&mut self, now: MonotonicMicros) {
        self.awaiting_parent_since = Some(now);
    }

    /// Starts the deadlines if the block's parent is among the applied blocks, which reach up to
    /// `height`. Returns how long the job waited for it, in microseconds.
    pub(super) fn on_parent_applied(&mut self, now: MonotonicMicros, height: u64) -> Option<u64> {
        let since = self.awaiting_parent_since.take_if(|_| height + 1 >= self.fence.height)?;
        for attempt in self.shares.iter_mut().flat_map(|share| &mut share.attempts) {
            attempt.sent_at = now.min(attempt.sent_at.add_micros(PARENT_WAIT_US_MAX));
        }
        Some(now.micros_since(since))
    }

    /// Adds a waiting share and returns its index.
    pub(super) fn add_share(&mut self, assignee: NodeId, indices: Vec<usize>, cost_us: u64) -> u32 {
        self.shares.push(TrackedShare {
            indices,
            assignee,
            cost_us,
            state: ShareState::Waiting,
            attempts: Vec::new(),
            first_result: None,
            is_disputed: false,
        });
        self.shares.len() as u32 - 1
    }

    /// Returns the next share for a node, among those that it has not attempted: the first waiting
    /// one that was planned for it. If there is none and `may_steal` is set, returns the last
    /// waiting one of the member with the most work left.
    pub(super) fn next_share_for(&self, node: NodeId, may_steal: bool) -> Option<u32> {
        let waiting = || {
            let shares = (0..).zip(&self.shares);
            shares
                .filter(|(_, share)| share.state == ShareState::Waiting && !share.was_sent_to(node))
        };
        if let Some((planned, _)) = waiting().find(|(_, share)| share.assignee == node) {
            return Some(planned);
        }
        if !may_steal {
            return None;
        }
        let mut remaining: BTreeMap<NodeId, (u64, u32)> = BTreeMap::new();
        for (index, share) in waiting() {
            let (cost_us, last) = remaining.entry(share.assignee).or_default();
            *cost_us += share.cost_us;
            *last = index;
        }
        remaining.into_values().max().map(|(_, last)| last)
    }

    /// Marks a share as running on this node and returns its transaction indices.
    pub(super) fn start_local_share(&mut self, share: u32) -> Vec<usize> {
        let share = &mut self.shares[share as usize];
        share.state = ShareState::RunningLocally;
        share.indices.clone()
    }

    /// Marks a share as done by this node and returns its predicted cost; `None` if this node was
    /// not working on it.
    pub(super) fn finish_local_share(&mut self, share: u32) -> Option<u64> {
        let share = self.shares.get_mut(share as usize)?;
        if share.state != ShareState::RunningLocally {
            return None;
        }
        share.state = ShareState::DoneLocally;
        Some(share.cost_us)
    }

    /// Returns the number of shares that this node is executing.
    pub(super) fn running_local_count(&self) -> usize {
        self.shares.iter().filter(|share| share.state == ShareState::RunningLocally).count()
    }

    /// Records a new attempt at a share, and returns the work unit to send.
    pub(super) fn start_attempt(
        &mut self,
        share: u32,
        to: NodeId,
        now: MonotonicMicros,
        timeout_us: u64,
    ) -> WorkUnit {
        let open = &mut self.shares[share as usize];
        open.state = ShareState::Sent;
        let hard_deadline = now.add_micros(PARENT_WAIT_US_MAX + WORK_UNIT_TIMEOUT_US_MAX);
        open.attempts.push(SentWorkUnit {
            to,
            sent_at: now,
            hard_deadline,
            timeout_us,
            has_ended: false,
        });
        let attempt = open.attempts.len() as u32;
        let id = WorkUnitId { fence: self.fence, job: self.id, share, attempt };
        WorkUnit { id, task: self.block.task_for(&self.shares[share as usize].indices) }
    }

    /// Returns the number and the predicted cost of a member's outstanding work units.
    pub(super) fn outstanding_load(&self, member: NodeId) -> (usize, u64) {
        let outstanding = self.shares.iter().filter(|share| {
            share.attempts.iter().any(|attempt| attempt.to == member && !attempt.has_ended)
        });
        outstanding.fold((0, 0), |(count, cost_us), share| (count + 1, cost_us + share.cost_us))
    }

    /// Returns whether a share may be retried on this member: attempts remain, and the member has
    /// neither attempted the share nor has another work unit.
    pub(super) fn may_retry_on(&self, share: u32, member: NodeId) -> bool {
        let open = &self.shares[share as usize];
        open.attempts.len() < SHARE_ATTEMPT_COUNT_MAX
            && !open.was_sent_to(member)
            && self.outstanding_load(member).0 == 0
    }

    /// Requeues a failed share if it may be retried, and otherwise gives it up. Returns whether it
    /// was requeued.
    pub(super) fn requeue(&mut self, share: u32) -> bool {
        let share = &mut self.shares[share as usize];
        let may_wait = share.attempts.len() < SHARE_ATTEMPT_COUNT_MAX;
        share.state = if may_wait { ShareState::Waiting } else { ShareState::GivenUp };
        may_wait
    }

    pub(super) fn give_up(&mut self, share: u32) {
        self.shares[share as usize].state = ShareState::GivenUp;
    }

    /// Returns the attempt that a member's response refers to; `None` if no such work unit was sent
    /// to that member.
    pub(super) fn find_attempt(
        &self,
        unit: &WorkUnitId,
        member: NodeId,
    ) -> Option<WorkUnitAttempt> {
        let share = self.shares.get(unit.share as usize)?;
        let sent = share.attempts.get((unit.attempt as usize).checked_sub(1)?)?;
        (sent.to == member).then_some(WorkUnitAttempt {
            sent_at: sent.sent_at,
            cost_us: share.cost_us,
            is_first_response: !sent.has_ended,
            is_probe: self.id.is_probe(),
        })
    }

    /// Restarts the deadlines of a member's other work units after a response, because it can start
    /// them only now.
    pub(super) fn on_member_free(&mut self, member: NodeId, now: MonotonicMicros) {
        let attempts = self.shares.iter_mut().flat_map(|share| &mut share.attempts);
        for attempt in attempts.filter(|attempt| attempt.to == member && !attempt.has_ended) {
            attempt.sent_at = attempt.sent_at.max(now);
        }
    }

    /// Records a result and compares it with the first one of its share. [`Self::find_attempt`]
    /// must have found its work unit.
    pub(super) fn record_result(&mut self, response: &WorkUnitResult) -> ResultComparison {
        let unit = &response.unit_id;
        let share = &mut self.shares[unit.share as usize];
        share.attempts[unit.attempt as usize - 1].has_ended = true;
        let Some((first_member, first)) = &share.first_result else {
            share.first_result = Some((response.executor, response.result.clone()));
            return match share.state {
                ShareState::RunningLocally | ShareState::DoneLocally => ResultComparison::Redundant,
                ShareState::Waiting | ShareState::Sent | ShareState::GivenUp => {
                    share.state = ShareState::Sent;
                    ResultComparison::First { indices: share.indices.clone() }
                }
            };
        };
        if *first == response.result {
            return ResultComparison::Redundant;
        }
        let results =
            [(*first_member, first.clone()), (response.executor, response.result.clone())];
        let was_stored = !std::mem::replace(&mut share.is_disputed, true);
        let tx_hashes = self.block.tx_hashes(&share.indices);
        let evidence = Box::new(MismatchEvidence { fence: self.fence, tx_hashes, results });
        ResultComparison::Mismatch { evidence, was_stored }
    }

    /// Ends an attempt without a result. Returns whether its share now has no outstanding work
    /// unit.
    pub(super) fn end_attempt(&mut self, unit: &WorkUnitId) -> bool {
        let share = &mut self.shares[unit.share as usize];
        share.attempts[unit.attempt as usize - 1].has_ended = true;
        share.is_awaited() && share.attempts.iter().all(|attempt| attempt.has_ended)
    }

    /// Returns the members that have missed a deadline, each with all its pending shares, because
    /// it has not started the others either.
    pub(super) fn late_members(&self, now: MonotonicMicros) -> BTreeMap<NodeId, Vec<u32>> {
        let late = self.pending_shares().filter(|(_, attempt)| self.deadline(attempt) <= now);
        let mut shares: BTreeMap<_, _> = late.map(|(_, late)| (late.to, Vec::new())).collect();
        for (share, attempt) in self.pending_shares() {
            shares.entry(attempt.to).and_modify(|shares| shares.push(share));
        }
        shares
    }

    /// Records that this node has no share left to run; from now on work units may time out. Each
    /// gets the longer of two timeouts: `timeout_us` for the member and the cumulative cost of its
    /// work units, and the time that this node would need for all missing shares (`local_us` of
    /// their cost), so that waiting at most doubles the time.
    pub(super) fn on_node_idle(
        &mut self,
        now: MonotonicMicros,
        timeout_us: impl Fn(NodeId, u64) -> u64,
        local_us: impl Fn(u64) -> u64,
    ) {
        self.is_node_idle = true;
        let missing = self.shares.iter().filter(|share| share.is_awaited());
        let local_us = local_us(missing.map(|share| share.cost_us).fold(0, u64::saturating_add));
        let mut costs: BTreeMap<NodeId, u64> = BTreeMap::new();
        for share in self.shares.iter_mut().filter(|share| share.is_awaited()) {
            let Some(attempt) = share.attempts.last_mut() else { continue };
            let cost_us = costs.entry(attempt.to).or_default();
            *cost_us = cost_us.saturating_add(share.cost_us);
            let rest_us = now
                .micros_since(attempt.sent_at)
                .saturating_add(local_us)
                .min(WORK_UNIT_TIMEOUT_US_MAX);
            let timeout_us = timeout_us(attempt.to, *cost_us).max(rest_us);
            attempt.timeout_us = attempt.timeout_us.max(timeout_us);
        }
    }

    pub(super) fn next_deadline(&self) -> Option<MonotonicMicros> {
        self.pending_shares().map(|(_, attempt)| self.deadline(attempt)).min()
    }

    /// Returns the awaited shares, each with its latest work unit.
    fn pending_shares(&self) -> impl Iterator<Item = (u32, &SentWorkUnit)> {
        let awaited = (0..).zip(&self.shares).filter(|(_, share)| share.is_awaited());
        awaited.filter_map(|(index, share)| Some((index, share.attempts.last()?)))
    }

    fn deadline(&self, attempt: &SentWorkUnit) -> MonotonicMicros {
        let parent_us = self.awaiting_parent_since.map_or(0, |_| PARENT_WAIT_US_MAX);
        let run_us = if self.is_node_idle { 0 } else { WORK_UNIT_ESTIMATE_US_MAX };
        let timeout_us = parent_us.saturating_add(attempt.timeout_us.max(run_us));
        attempt.sent_at.add_micros(timeout_us).min(attempt.hard_deadline)
    }

    /// Whether every share is done or given up.
    pub(super) fn is_complete(&self) -> bool {
        self.shares.iter().all(|share| !share.is_awaited() && share.state != ShareState::Waiting)
    }

    /// Whether a member may still respond, or this node is still working on a share.
    pub(super) fn expects_results(&self) -> bool {
        let mut attempts = self.shares.iter().flat_map(|share| &share.attempts);
        self.running_local_count() > 0 || attempts.any(|attempt| !attempt.has_ended)
    }
}

impl TrackedShare {
    /// Whether the share was sent to a member that has not returned a result.
    fn is_awaited(&self) -> bool {
        self.first_result.is_none() && self.state == ShareState::Sent
    }

    fn was_sent_to(&self, member: NodeId) -> bool {
        self.attempts.iter().any(|attempt| attempt.to == member)
    }
}
