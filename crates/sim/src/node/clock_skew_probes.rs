//! The wall clocks of simulated machines, and the transport of their probes. [`PeerClockSamples`]
//! evaluates the responses, as in a real node.

use super::{NodeEventContext, SimulatedNode, SimulatedNodeEvent, SimulatedPeerPacket};
use crate::SIMULATION_START_UNIX_MS;
use blockraft_membership::{ClockSkewVerdict, LocalClockCheck, PeerClockSample, PeerClockSamples};
use blockraft_primitives::{NodeId, limits::PEER_PROBE_TIMEOUT_MS};
use blockraft_replica::BlockProducerInput;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// The interval between periodic rounds in which a member compares its clock with the other
/// voters'.
const CLOCK_PROBE_INTERVAL_MS: u64 = 1000;
/// The delay before a new leader repeats an inconclusive comparison of its clock with the other
/// voters'.
const CLOCK_PROBE_RETRY_DELAY_MS: u64 = 50;

/// A simulated machine's clock, and the state of its comparisons with other members' clocks. Clocks
/// are offsets from the true time, in milliseconds.
#[derive(Debug, Default)]
pub(crate) struct SimulatedClock {
    /// The offset of the wall clock from the true time.
    pub(crate) wall_offset_ms: i64,
    /// The offset used for block timestamps: that of the wall clock when it was last found correct.
    pub(crate) timestamp_offset_ms: i64,
    /// How far the clock is ahead in milliseconds, if comparison with other members has found it
    /// wrong.
    error_ms: Option<i64>,
    probes: PeerClockSamples<Duration>,
    /// The rounds of clock probes that wait for responses, by number.
    rounds: BTreeMap<u64, ClockProbeRound>,
    round_count: u64,
}

/// A round of clock probes, with one request to each other voter.
#[derive(Debug)]
struct ClockProbeRound {
    sent_at: Duration,
    /// The voters that have not responded to this round's clock probe.
    pending_voters: BTreeSet<NodeId>,
    /// The term of a new leader that waits for this round to confirm its clock.
    new_leader_term: Option<u64>,
}

impl SimulatedClock {
    /// Creates the clock of a process that starts now.
    pub(crate) fn new(wall_offset_ms: i64) -> Self {
        Self { wall_offset_ms, timestamp_offset_ms: wall_offset_ms, ..Self::default() }
    }

    fn unix_ms(&self, now: u64) -> u64 {
        (SIMULATION_START_UNIX_MS + now).saturating_add_signed(self.wall_offset_ms)
    }

    fn local_check<'a>(
        &self,
        probes_sent_since: Duration,
        now: u64,
        voters: &'a [NodeId],
    ) -> LocalClockCheck<'a, Duration> {
        LocalClockCheck {
            unix_ms: self.unix_ms(now),
            now: Duration::from_millis(now),
            probes_sent_since,
            voters,
        }
    }
}

impl SimulatedNode {
    fn voters(&self) -> Vec<NodeId> {
        let voters: BTreeSet<_> = self.raft.members().voters.iter().flatten().copied().collect();
        voters.into_iter().collect()
    }

    /// Returns the voters that leadership may be handed over to.
    pub(crate) fn leadership_successors(&self) -> BTreeSet<NodeId> {
        self.voters()
            .into_iter()
            .filter(|voter| self.clock.probes.is_peer_fit_to_lead(*voter))
            .collect()
    }

    /// Starts a periodic round of clock probes, and schedules the next one.
    pub(crate) fn run_periodic_clock_probes(&mut self, ctx: &mut NodeEventContext<'_>) {
        self.start_clock_probe_round(None, ctx);
        ctx.schedule_after(CLOCK_PROBE_INTERVAL_MS, SimulatedNodeEvent::ProbeClocks);
    }

    /// Requests the time of every other voter. A new leader passes its `term`, and builds no block
    /// until the round has a verdict.
    pub(crate) fn start_clock_probe_round(
        &mut self,
        new_leader_term: Option<u64>,
        ctx: &mut NodeEventContext<'_>,
    ) {
        let pending_voters: BTreeSet<_> =
            self.voters().into_iter().filter(|id| *id != self.id).collect();
        self.clock.round_count += 1;
        let round = self.clock.round_count;
        for to in &pending_voters {
            ctx.send(*to, SimulatedPeerPacket::ClockRequest { round });
        }
        let sent_at = Duration::from_millis(ctx.now);
        self.clock
            .rounds
            .insert(round, ClockProbeRound { sent_at, pending_voters, new_leader_term });
        ctx.schedule_after(PEER_PROBE_TIMEOUT_MS, SimulatedNodeEvent::ClockProbeTimeout { round });
        self.finish_clock_round_if_decided(round, ctx);
    }

    pub(crate) fn respond_to_clock_probe(
        &self,
        to: NodeId,
        round: u64,
        ctx: &mut NodeEventContext<'_>,
    ) {
        let unix_ms = self.clock.unix_ms(ctx.now);
        let is_fit = self.clock.error_ms.is_none();
        ctx.send(to, SimulatedPeerPacket::ClockResponse { round, unix_ms, is_fit });
    }

    pub(crate) fn on_clock_response(
        &mut self,
        from: NodeId,
        round: u64,
        unix_ms: u64,
        is_fit_to_lead: bool,
        ctx: &mut NodeEventContext<'_>,
    ) {
        let Some(ClockProbeRound { sent_at, pending_voters, .. }) =
            self.clock.rounds.get_mut(&round)
        else {
            return;
        };
        if pending_voters.remove(&from) {
            let sent_at = *sent_at;
            let received_at = Duration::from_millis(ctx.now);
            self.clock
                .probes
                .record(from, PeerClockSample { unix_ms, is_fit_to_lead, sent_at, received_at });
            self.finish_clock_round_if_decided(round, ctx);
        }
    }

    /// Ends a probe round at its timeout, and discards the samples of the voters that have not
    /// responded.
    pub(crate) fn on_clock_probe_timeout(&mut self, round: u64, ctx: &mut NodeEventContext<'_>) {
        let unresponsive =
            self.clock.rounds.get(&round).into_iter().flat_map(|round| &round.pending_voters);
        unresponsive.for_each(|peer| self.clock.probes.remove_peer(*peer));
        self.finish_clock_round(round, ctx);
    }

    fn finish_clock_round_if_decided(&mut self, round: u64, ctx: &mut NodeEventContext<'_>) {
        let ClockProbeRound { sent_at, pending_voters, new_leader_term } =
            &self.clock.rounds[&round];
        let voters = self.voters();
        let check = self.clock.local_check(*sent_at, ctx.now, &voters);
        if pending_voters.is_empty()
            || (new_leader_term.is_some() && self.clock.probes.is_confirmed_by_majority(&check))
        {
            self.finish_clock_round(round, ctx);
        }
    }

    /// Ends a round of clock probes, and reports whether the local clock is correct to the block
    /// producer.
    fn finish_clock_round(&mut self, round: u64, ctx: &mut NodeEventContext<'_>) {
        let Some(ClockProbeRound { sent_at, new_leader_term, .. }) =
            self.clock.rounds.remove(&round)
        else {
            return;
        };
        let verdict = self.clock.probes.evaluate_skew(&self.clock.local_check(
            sent_at,
            ctx.now,
            &self.voters(),
        ));
        if verdict == ClockSkewVerdict::WithinTolerance {
            self.clock.timestamp_offset_ms = self.clock.wall_offset_ms;
        }
        let was_fit = self.clock.error_ms.is_none();
        self.clock.error_ms = verdict.excess_skew_ms(self.clock.error_ms);
        let is_fit = self.clock.error_ms.is_none();
        if !is_fit || !was_fit {
            ctx.notify_producer(0..=2, BlockProducerInput::FitnessChecked { is_fit });
        }
        match new_leader_term {
            Some(new_leader_term) if verdict == ClockSkewVerdict::Unknown => {
                ctx.schedule_after(
                    CLOCK_PROBE_RETRY_DELAY_MS,
                    SimulatedNodeEvent::RetryBarrier { term: new_leader_term },
                );
            }
            Some(new_leader_term) => ctx.notify_producer(
                2..=5,
                BlockProducerInput::CaughtUp { term: new_leader_term, is_fit },
            ),
            None => {}
        }
    }
}
