//! One job: the state of each share, the units that were sent for it, and their answers.

use super::{Evidence, JobId, Micros, execution::SharedBlock};
use crate::units::{Fence, Unit, UnitAnswer, UnitId};
use alloy_primitives::Bytes;
use blockraft_primitives::{
    NodeId,
    limits::{HEDGE_US_MAX, UNIT_PARENT_WAIT_MS, UNIT_RUN_US_MAX},
};
use std::collections::BTreeMap;

/// Units sent for one share: the first and one repetition.
const ATTEMPT_COUNT_MAX: usize = 2;
/// Longest extension of deadlines because the block's parent is not applied here, microseconds.
const PARENT_US_MAX: u64 = UNIT_PARENT_WAIT_MS * 1000;
/// Longest timeout of a unit, microseconds.
const TIMEOUT_US_MAX: u64 = UNIT_RUN_US_MAX + HEDGE_US_MAX;

/// A job, open or closed.
#[derive(Debug)]
pub(super) struct OpenJob {
    id: JobId,
    fence: Fence,
    block: SharedBlock,
    shares: Vec<OpenShare>,
    /// When the job was opened, as long as this node has not applied the block's parent: until then
    /// no other member can begin.
    parent_awaited: Option<Micros>,
    /// This node has finished its own shares. Until then it could not take over a late one.
    is_node_idle: bool,
}

#[derive(Debug)]
struct OpenShare {
    part: Vec<usize>,
    /// The member that the plan meant it for.
    home: NodeId,
    cost_us: u64,
    state: ShareState,
    attempts: Vec<SentUnit>,
    /// The first answer.
    answer: Option<(NodeId, Bytes)>,
    /// Another answer differed.
    disputed: bool,
}

/// Progress of a share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ShareState {
    /// Waits for the next free member.
    Waiting,
    /// Sent to the member of the latest attempt.
    Sent,
    /// This node is working on it.
    RunningHere,
    /// This node has done it.
    DoneHere,
    /// This node does it when the job is closed.
    GivenUp,
}

#[derive(Debug)]
struct SentUnit {
    to: NodeId,
    /// When the member could begin.
    sent_at: Micros,
    /// The unit is late after this moment, whenever the member could begin.
    ends_at: Micros,
    timeout_us: u64,
    /// Answered, refused or lost.
    ended: bool,
}

/// The unit that an answer belongs to.
#[derive(Clone, Copy, Debug)]
pub(super) struct Attempt {
    pub(super) sent_at: Micros,
    pub(super) cost_us: u64,
    pub(super) is_first_reply: bool,
    pub(super) is_probe: bool,
}

/// The result of comparing an answer with the earlier results of its share.
#[derive(Debug)]
pub(super) enum AnswerCheck {
    /// The first result of the share.
    First { part: Vec<usize> },
    /// Equal to the first result, or this node has done the share meanwhile.
    Known,
    /// Not equal to the first answer.
    Differs {
        evidence: Box<Evidence>,
        /// The first answer was kept until now.
        was_kept: bool,
    },
}

impl OpenJob {
    pub(super) const fn new(id: JobId, fence: Fence, block: SharedBlock) -> Self {
        Self { id, fence, block, shares: Vec::new(), parent_awaited: None, is_node_idle: false }
    }

    pub(super) const fn id(&self) -> JobId {
        self.id
    }

    pub(super) const fn is_node_idle(&self) -> bool {
        self.is_node_idle
    }

    pub(super) fn cost_us(&self, share: u32) -> u64 {
        self.shares[share as usize].cost_us
    }

    /// Whether a unit belongs to this job: same job number and same fence.
    pub(super) fn contains(&self, unit: &UnitId) -> bool {
        unit.job == self.id && unit.fence == self.fence
    }

    /// Notes that the block's parent is not applied here yet.
    pub(super) const fn wait_for_parent(&mut self, now: Micros) {
        self.parent_awaited = Some(now);
    }

    /// Starts the deadlines if the block's parent is among the applied blocks, which reach up to
    /// `height`. Returns how long the job waited for it, microseconds.
    pub(super) fn on_parent_applied(&mut self, now: Micros, height: u64) -> Option<u64> {
        let since = self.parent_awaited.take_if(|_| height + 1 >= self.fence.height)?;
        for attempt in self.shares.iter_mut().flat_map(|share| &mut share.attempts) {
            attempt.sent_at = now.min(attempt.sent_at.after(PARENT_US_MAX));
        }
        Some(now.since(since))
    }

    /// Adds a waiting share and returns its number.
    pub(super) fn add(&mut self, home: NodeId, part: Vec<usize>, cost_us: u64) -> u32 {
        self.shares.push(OpenShare {
            part,
            home,
            cost_us,
            state: ShareState::Waiting,
            attempts: Vec::new(),
            answer: None,
            disputed: false,
        });
        self.shares.len() as u32 - 1
    }

    /// The next share for a node, among those that it has not failed at: the first waiting one that
    /// is meant for it. If there is none and `any` is set, the last waiting one of the member with
    /// the most work left.
    pub(super) fn next_for(&self, node: NodeId, any: bool) -> Option<u32> {
        let waiting = || {
            let shares = (0..).zip(&self.shares);
            shares
                .filter(|(_, share)| share.state == ShareState::Waiting && !share.was_sent_to(node))
        };
        if let Some((own, _)) = waiting().find(|(_, share)| share.home == node) {
            return Some(own);
        }
        if !any {
            return None;
        }
        let mut left: BTreeMap<NodeId, (u64, u32)> = BTreeMap::new();
        for (at, share) in waiting() {
            let (cost_us, last) = left.entry(share.home).or_default();
            *cost_us += share.cost_us;
            *last = at;
        }
        left.into_values().max().map(|(_, last)| last)
    }

    /// Marks a share as running on this node and returns its content.
    pub(super) fn start_own(&mut self, share: u32) -> Vec<usize> {
        let share = &mut self.shares[share as usize];
        share.state = ShareState::RunningHere;
        share.part.clone()
    }

    /// Marks a share as done by this node and returns its predicted cost; `None` if this node was
    /// not working on it.
    pub(super) fn finish_own(&mut self, share: u32) -> Option<u64> {
        let share = self.shares.get_mut(share as usize)?;
        if share.state != ShareState::RunningHere {
            return None;
        }
        share.state = ShareState::DoneHere;
        Some(share.cost_us)
    }

    /// How many shares this node is working on.
    pub(super) fn own_load(&self) -> usize {
        self.shares.iter().filter(|share| share.state == ShareState::RunningHere).count()
    }

    /// Makes the next unit of a share.
    pub(super) fn send(&mut self, share: u32, to: NodeId, now: Micros, timeout_us: u64) -> Unit {
        let open = &mut self.shares[share as usize];
        open.state = ShareState::Sent;
        let ends_at = now.after(PARENT_US_MAX + TIMEOUT_US_MAX);
        open.attempts.push(SentUnit { to, sent_at: now, ends_at, timeout_us, ended: false });
        let attempt = open.attempts.len() as u32;
        let id = UnitId { fence: self.fence, job: self.id, share, attempt };
        Unit { id, work: self.block.work(&self.shares[share as usize].part) }
    }

    /// A member's unanswered units: their number and predicted cost.
    pub(super) fn load_of(&self, member: NodeId) -> (usize, u64) {
        let with = self.shares.iter().filter(|share| {
            share.attempts.iter().any(|attempt| attempt.to == member && !attempt.ended)
        });
        with.fold((0, 0), |(count, cost_us), share| (count + 1, cost_us + share.cost_us))
    }

    /// Whether a share may be sent again, and to this member: it has not failed at the share and
    /// has no other unit.
    pub(super) fn may_repeat_at(&self, share: u32, member: NodeId) -> bool {
        let open = &self.shares[share as usize];
        open.attempts.len() < ATTEMPT_COUNT_MAX
            && !open.was_sent_to(member)
            && self.load_of(member).0 == 0
    }

    /// Returns a failed share to the waiting ones, if it may be tried again; else gives it up.
    /// Returns whether it waits.
    pub(super) fn requeue(&mut self, share: u32) -> bool {
        let share = &mut self.shares[share as usize];
        let may_wait = share.attempts.len() < ATTEMPT_COUNT_MAX;
        share.state = if may_wait { ShareState::Waiting } else { ShareState::GivenUp };
        may_wait
    }

    pub(super) fn give_up(&mut self, share: u32) {
        self.shares[share as usize].state = ShareState::GivenUp;
    }

    /// The attempt that a member answers to; `None` if no such unit was sent to it.
    pub(super) fn find_attempt(&self, unit: &UnitId, member: NodeId) -> Option<Attempt> {
        let share = self.shares.get(unit.share as usize)?;
        let sent = share.attempts.get((unit.attempt as usize).checked_sub(1)?)?;
        (sent.to == member).then_some(Attempt {
            sent_at: sent.sent_at,
            cost_us: share.cost_us,
            is_first_reply: !sent.ended,
            is_probe: self.id.is_probe(),
        })
    }

    /// Restarts the deadlines of a member's other units after an answer: it can begin with them
    /// only now.
    pub(super) fn on_member_free(&mut self, member: NodeId, now: Micros) {
        let attempts = self.shares.iter_mut().flat_map(|share| &mut share.attempts);
        for attempt in attempts.filter(|attempt| attempt.to == member && !attempt.ended) {
            attempt.sent_at = attempt.sent_at.max(now);
        }
    }

    /// Compares an answer, for which [`Self::find_attempt`] has found the unit, with the first one
    /// of its share.
    pub(super) fn take_answer(&mut self, answer: &UnitAnswer) -> AnswerCheck {
        let unit = &answer.echo;
        let share = &mut self.shares[unit.share as usize];
        share.attempts[unit.attempt as usize - 1].ended = true;
        let Some((first_member, first)) = &share.answer else {
            share.answer = Some((answer.executor, answer.result.clone()));
            return match share.state {
                ShareState::RunningHere | ShareState::DoneHere => AnswerCheck::Known,
                ShareState::Waiting | ShareState::Sent | ShareState::GivenUp => {
                    share.state = ShareState::Sent;
                    AnswerCheck::First { part: share.part.clone() }
                }
            };
        };
        if *first == answer.result {
            return AnswerCheck::Known;
        }
        let answers = [(*first_member, first.clone()), (answer.executor, answer.result.clone())];
        let was_kept = !std::mem::replace(&mut share.disputed, true);
        let transactions = self.block.hashes(&share.part);
        let evidence = Box::new(Evidence { fence: self.fence, transactions, answers });
        AnswerCheck::Differs { evidence, was_kept }
    }

    /// Ends an attempt without an answer. Returns whether its share now has no unit left.
    pub(super) fn end_attempt(&mut self, unit: &UnitId) -> bool {
        let share = &mut self.shares[unit.share as usize];
        share.attempts[unit.attempt as usize - 1].ended = true;
        share.is_awaited() && share.attempts.iter().all(|attempt| attempt.ended)
    }

    /// The late members, each with all shares that it has: it has not begun with the rest.
    pub(super) fn late_members(&self, now: Micros) -> BTreeMap<NodeId, Vec<u32>> {
        let late = self.pending_shares().filter(|(_, attempt)| self.deadline(attempt) <= now);
        let mut shares: BTreeMap<_, _> = late.map(|(_, late)| (late.to, Vec::new())).collect();
        for (share, attempt) in self.pending_shares() {
            shares.entry(attempt.to).and_modify(|shares| shares.push(share));
        }
        shares
    }

    /// Notes that this node has nothing left to do; from now on members may be late. Each unit gets
    /// the longer of two timeouts: what `timeout_us` gives for the member and the cost of its units
    /// up to there, and what this node would need for all missing shares (`alone_us`, by cost), so
    /// that waiting at most doubles the time.
    pub(super) fn on_node_idle(
        &mut self,
        now: Micros,
        timeout_us: impl Fn(NodeId, u64) -> u64,
        alone_us: impl Fn(u64) -> u64,
    ) {
        self.is_node_idle = true;
        let missing = self.shares.iter().filter(|share| share.is_awaited());
        let alone_us = alone_us(missing.map(|share| share.cost_us).fold(0, u64::saturating_add));
        let mut costs: BTreeMap<NodeId, u64> = BTreeMap::new();
        for share in self.shares.iter_mut().filter(|share| share.is_awaited()) {
            let Some(attempt) = share.attempts.last_mut() else { continue };
            let cost_us = costs.entry(attempt.to).or_default();
            *cost_us = cost_us.saturating_add(share.cost_us);
            let rest_us = now.since(attempt.sent_at).saturating_add(alone_us).min(TIMEOUT_US_MAX);
            let timeout_us = timeout_us(attempt.to, *cost_us).max(rest_us);
            attempt.timeout_us = attempt.timeout_us.max(timeout_us);
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Micros> {
        self.pending_shares().map(|(_, attempt)| self.deadline(attempt)).min()
    }

    /// The awaited shares, each with its latest unit.
    fn pending_shares(&self) -> impl Iterator<Item = (u32, &SentUnit)> {
        let unanswered = (0..).zip(&self.shares).filter(|(_, share)| share.is_awaited());
        unanswered.filter_map(|(at, share)| Some((at, share.attempts.last()?)))
    }

    fn deadline(&self, attempt: &SentUnit) -> Micros {
        let parent_us = self.parent_awaited.map_or(0, |_| PARENT_US_MAX);
        let run_us = if self.is_node_idle { 0 } else { UNIT_RUN_US_MAX };
        let timeout_us = parent_us.saturating_add(attempt.timeout_us.max(run_us));
        attempt.sent_at.after(timeout_us).min(attempt.ends_at)
    }

    /// Whether every share is done or given up.
    pub(super) fn is_complete(&self) -> bool {
        self.shares.iter().all(|share| !share.is_awaited() && share.state != ShareState::Waiting)
    }

    /// Whether a member may still answer, or this node is still working on a share.
    pub(super) fn expects_answers(&self) -> bool {
        let mut attempts = self.shares.iter().flat_map(|share| &share.attempts);
        self.own_load() > 0 || attempts.any(|attempt| !attempt.ended)
    }
}

impl OpenShare {
    /// Whether the share was sent to a member that has not answered.
    fn is_awaited(&self) -> bool {
        self.answer.is_none() && self.state == ShareState::Sent
    }

    fn was_sent_to(&self, member: NodeId) -> bool {
        self.attempts.iter().any(|attempt| attempt.to == member)
    }
}
