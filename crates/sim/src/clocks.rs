//! The wall clocks of simulated machines, and the messages by which members compare them. The protocol's `judge_clock` decides
//! the result. Clock values are offsets from the true time, in milliseconds.

use crate::node::{Context, Effect, Node, NodeEvent, Packet};
use blockraft_primitives::{NodeId, limits::PEER_ANSWER_WAIT_MS};
use blockraft_protocol::{ClockVerdict, is_clock_confirmed, judge_clock};
use blockraft_replica::Input;
use std::collections::{BTreeMap, BTreeSet};

/// Time between two comparisons.
const INTERVAL_MS: u64 = 1000;
/// Pause before a new leader asks again.
const RETRY_MS: u64 = 50;

/// A machine's clock, and what its member knows of it.
#[derive(Debug)]
pub(crate) struct Clock {
    /// The wall clock.
    pub(crate) wall_ms: i64,
    /// The clock used for block timestamps: the wall clock when it was last judged right.
    pub(crate) block_ms: i64,
    is_fit: bool,
    /// Other voters that are fit to lead.
    fit: BTreeSet<NodeId>,
    comparison: Option<Comparison>,
    rounds: u64,
}

/// A round of asking all other voters for their clocks.
#[derive(Debug)]
struct Comparison {
    round: u64,
    began_at: u64,
    /// The wall clock at the beginning.
    wall_ms: i64,
    others: BTreeSet<NodeId>,
    /// How far their clocks are ahead of this one.
    answers: BTreeMap<NodeId, i64>,
    /// The term of a new leader that waits for the verdict.
    term: Option<u64>,
}

impl Clock {
    /// The clock of a process that starts now.
    pub(crate) fn new(wall_ms: i64) -> Self {
        Self {
            wall_ms,
            block_ms: wall_ms,
            is_fit: true,
            fit: BTreeSet::new(),
            comparison: None,
            rounds: 0,
        }
    }

    /// Voters that leadership may be handed over to.
    pub(crate) fn successors(&self) -> &BTreeSet<NodeId> {
        &self.fit
    }
}

impl Node {
    /// Compares clocks every second.
    pub(crate) fn compare_again(&mut self, ctx: &mut Context<'_>) {
        if self.clock.comparison.is_none() {
            self.compare(None, ctx);
        }
        ctx.schedule(INTERVAL_MS..=INTERVAL_MS, NodeEvent::CompareClocks);
    }

    /// Asks the other voters for their clocks. A new leader's term waits for the verdict.
    pub(crate) fn compare(&mut self, term: Option<u64>, ctx: &mut Context<'_>) {
        let members = self.raft.members();
        let others: BTreeSet<_> =
            members.voters.iter().flatten().copied().filter(|id| *id != self.id).collect();
        self.clock.rounds += 1;
        let round = self.clock.rounds;
        for to in &others {
            ctx.out.push(Effect::Send { to: *to, packet: Packet::AskClock { round } });
        }
        let (wall_ms, answers) = (self.clock.wall_ms, BTreeMap::new());
        let began_at = ctx.now;
        let comparison = Comparison { round, began_at, wall_ms, others, answers, term };
        self.clock.comparison = Some(comparison);
        ctx.schedule(PEER_ANSWER_WAIT_MS..=PEER_ANSWER_WAIT_MS, NodeEvent::JudgeClock { round });
        self.judge_if_answered(ctx);
    }

    pub(crate) fn send_clock(&self, to: NodeId, round: u64, ctx: &mut Context<'_>) {
        let unix_ms = ctx.now.cast_signed() + self.clock.wall_ms;
        let packet = Packet::Clock { round, unix_ms, is_fit: self.clock.is_fit };
        ctx.out.push(Effect::Send { to, packet });
    }

    pub(crate) fn on_clock(
        &mut self,
        from: NodeId,
        (round, unix_ms, is_fit): (u64, i64, bool),
        ctx: &mut Context<'_>,
    ) {
        if is_fit {
            self.clock.fit.insert(from);
        } else {
            self.clock.fit.remove(&from);
        }
        let Some(comparison) = self.clock.comparison.as_mut().filter(|c| c.round == round) else {
            return;
        };
        let middle_ms = comparison.began_at.midpoint(ctx.now).cast_signed() + comparison.wall_ms;
        comparison.answers.insert(from, unix_ms - middle_ms);
        self.judge_if_answered(ctx);
    }

    /// Judges the clock once enough voters have responded. A new leader stops waiting as soon as a majority confirms its clock.
    fn judge_if_answered(&mut self, ctx: &mut Context<'_>) {
        let Some(Comparison { round, others, answers, term, .. }) = &self.clock.comparison else {
            return;
        };
        let ahead: Vec<i64> = answers.values().copied().collect();
        let is_confirmed = term.is_some() && is_clock_confirmed(&ahead, others.len() + 1);
        let round = *round;
        if is_confirmed || answers.len() == others.len() {
            self.judge(round, ctx);
        }
    }

    pub(crate) fn judge(&mut self, round: u64, ctx: &mut Context<'_>) {
        let Some(comparison) = self.clock.comparison.take_if(|c| c.round == round) else { return };
        let ahead: Vec<i64> = comparison.answers.values().copied().collect();
        let verdict = judge_clock(&ahead, comparison.others.len() + 1);
        let was_fit = self.clock.is_fit;
        match verdict {
            ClockVerdict::Right => {
                self.clock.block_ms = comparison.wall_ms;
                self.clock.is_fit = true;
            }
            ClockVerdict::Wrong { .. } => self.clock.is_fit = false,
            ClockVerdict::Unknown => {}
        }
        let is_fit = self.clock.is_fit;
        if !is_fit || !was_fit {
            ctx.schedule(0..=2, NodeEvent::Producer(Input::Fitness { is_fit }));
        }
        match comparison.term {
            Some(term) if verdict == ClockVerdict::Unknown => {
                ctx.schedule(RETRY_MS..=RETRY_MS, NodeEvent::Barrier { term });
            }
            Some(term) => {
                ctx.schedule(2..=5, NodeEvent::Producer(Input::CaughtUp { term, is_fit }))
            }
            None => {}
        }
    }
}
