//! The wall clocks of simulated machines, and the transport of their probes. [`ClockProbes`]
//! evaluates the responses, as in a real node.

use crate::{
    EPOCH_MS,
    node::{Context, Effect, Node, NodeEvent, Packet},
};
use blockraft_membership::{ClockCheck, ClockProbes, ClockSample, ClockVerdict};
use blockraft_primitives::{NodeId, limits::PEER_ANSWER_WAIT_MS};
use blockraft_replica::Input;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// The interval between periodic rounds of clock probes.
const INTERVAL_MS: u64 = 1000;
/// The delay before a new leader repeats a round of clock probes that gave no verdict.
const RETRY_MS: u64 = 50;

/// A machine's clock, and the state of its member's probes. Clocks are offsets from the true time,
/// in milliseconds.
#[derive(Debug, Default)]
pub(crate) struct Clock {
    /// The offset of the wall clock from the true time.
    pub(crate) wall_ms: i64,
    /// The offset used for block timestamps: that of the wall clock when it was last found correct.
    pub(crate) block_ms: i64,
    /// How far the clock is ahead, if the probes have found it wrong.
    error_ms: Option<i64>,
    probes: ClockProbes<Duration>,
    /// The probe rounds that wait for responses, by number.
    rounds: BTreeMap<u64, Round>,
    round_count: u64,
}

/// A round of clock probes, with one request to each other voter.
#[derive(Debug)]
struct Round {
    sent_at: Duration,
    /// The voters that have not responded.
    pending: BTreeSet<NodeId>,
    /// The term of a new leader that waits for the verdict.
    term: Option<u64>,
}

impl Clock {
    /// Creates the clock of a process that starts now.
    pub(crate) fn new(wall_ms: i64) -> Self {
        Self { wall_ms, block_ms: wall_ms, ..Self::default() }
    }

    fn unix_ms(&self, now: u64) -> u64 {
        (EPOCH_MS + now).saturating_add_signed(self.wall_ms)
    }

    fn check<'a>(
        &self,
        since: Duration,
        now: u64,
        voters: &'a [NodeId],
    ) -> ClockCheck<'a, Duration> {
        ClockCheck { unix_ms: self.unix_ms(now), now: Duration::from_millis(now), since, voters }
    }
}

impl Node {
    fn voters(&self) -> Vec<NodeId> {
        let voters: BTreeSet<_> = self.raft.members().voters.iter().flatten().copied().collect();
        voters.into_iter().collect()
    }

    /// Returns the voters that leadership may be handed over to.
    pub(crate) fn successors(&self) -> BTreeSet<NodeId> {
        self.voters().into_iter().filter(|voter| self.clock.probes.is_fit(*voter)).collect()
    }

    /// Starts a periodic round of clock probes, and schedules the next one.
    pub(crate) fn compare_again(&mut self, ctx: &mut Context<'_>) {
        self.compare(None, ctx);
        ctx.schedule(INTERVAL_MS..=INTERVAL_MS, NodeEvent::CompareClocks);
    }

    /// Requests the time of every other voter. A new leader passes its `term`, and builds no block
    /// until the round has a verdict.
    pub(crate) fn compare(&mut self, term: Option<u64>, ctx: &mut Context<'_>) {
        let pending: BTreeSet<_> = self.voters().into_iter().filter(|id| *id != self.id).collect();
        self.clock.round_count += 1;
        let round = self.clock.round_count;
        for to in &pending {
            ctx.out.push(Effect::Send { to: *to, packet: Packet::AskClock { round } });
        }
        let sent_at = Duration::from_millis(ctx.now);
        self.clock.rounds.insert(round, Round { sent_at, pending, term });
        ctx.schedule(PEER_ANSWER_WAIT_MS..=PEER_ANSWER_WAIT_MS, NodeEvent::JudgeClock { round });
        self.judge_if_answered(round, ctx);
    }

    pub(crate) fn send_clock(&self, to: NodeId, round: u64, ctx: &mut Context<'_>) {
        let unix_ms = self.clock.unix_ms(ctx.now);
        let is_fit = self.clock.error_ms.is_none();
        ctx.out.push(Effect::Send { to, packet: Packet::Clock { round, unix_ms, is_fit } });
    }

    pub(crate) fn on_clock(
        &mut self,
        from: NodeId,
        round: u64,
        unix_ms: u64,
        is_fit: bool,
        ctx: &mut Context<'_>,
    ) {
        let Some(Round { sent_at, pending, .. }) = self.clock.rounds.get_mut(&round) else {
            return;
        };
        if pending.remove(&from) {
            let sent_at = *sent_at;
            let received_at = Duration::from_millis(ctx.now);
            self.clock.probes.record(from, ClockSample { unix_ms, is_fit, sent_at, received_at });
            self.judge_if_answered(round, ctx);
        }
    }

    /// Ends a probe round at its timeout, and discards the samples of the voters that have not
    /// responded.
    pub(crate) fn on_probe_timeout(&mut self, round: u64, ctx: &mut Context<'_>) {
        let unresponsive =
            self.clock.rounds.get(&round).into_iter().flat_map(|round| &round.pending);
        unresponsive.for_each(|peer| self.clock.probes.forget(*peer));
        self.judge(round, ctx);
    }

    fn judge_if_answered(&mut self, round: u64, ctx: &mut Context<'_>) {
        let Round { sent_at, pending, term } = &self.clock.rounds[&round];
        let voters = self.voters();
        let check = self.clock.check(*sent_at, ctx.now, &voters);
        if pending.is_empty() || (term.is_some() && self.clock.probes.is_confirmed(&check)) {
            self.judge(round, ctx);
        }
    }

    /// Ends a probe round, and reports its verdict on the local clock to the block producer.
    fn judge(&mut self, round: u64, ctx: &mut Context<'_>) {
        let Some(Round { sent_at, term, .. }) = self.clock.rounds.remove(&round) else { return };
        let verdict = self.clock.probes.judge(&self.clock.check(sent_at, ctx.now, &self.voters()));
        if verdict == ClockVerdict::Right {
            self.clock.block_ms = self.clock.wall_ms;
        }
        let was_fit = self.clock.error_ms.is_none();
        self.clock.error_ms = verdict.error_ms(self.clock.error_ms);
        let is_fit = self.clock.error_ms.is_none();
        if !is_fit || !was_fit {
            ctx.schedule(0..=2, NodeEvent::Producer(Input::Fitness { is_fit }));
        }
        match term {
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
