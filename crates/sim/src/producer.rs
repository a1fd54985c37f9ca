//! Runs a member's block producer: gives it the simulated time, and performs its actions on the
//! simulated Raft and network.

use crate::{
    EPOCH_MS,
    chain::Corruption,
    invariants::Fact,
    node::{Context, Effect, Node, NodeEvent, Packet},
};
use blockraft_primitives::{ClusterVersion, NodeId, Tick, Transaction};
use blockraft_replica::{
    Action, BuildId, BuildOrder, ChainView, ClockReading, Input, Verdicts, precheck,
};
use blockraft_scheduler::{Request, Response};
use blockraft_txpool::Refusal;

/// The gateway, local or on a peer, that waits for the admission verdicts of a batch.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Submitter {
    Own { attempt: u64 },
    Peer { node: NodeId, attempt: u64 },
}

impl Node {
    /// Returns the member's clocks at the true time `now`.
    pub(crate) fn time(&self, now: u64) -> ClockReading {
        let unix_ms = (EPOCH_MS + now).saturating_add_signed(self.clock.block_ms);
        ClockReading { tick: Tick(now - self.started_at), unix_ms }
    }

    pub(crate) fn step(&mut self, input: Input<Submitter>, ctx: &mut Context<'_>) {
        for action in self.producer.step(&self.chain, self.time(ctx.now), input) {
            self.carry_out(action, ctx);
        }
    }

    pub(crate) fn on_peer_submission(
        &mut self,
        node: NodeId,
        attempt: u64,
        request: &[u8],
        ctx: &mut Context<'_>,
    ) {
        match Request::decode(request) {
            Ok(Request::Submit(batch)) => {
                self.on_submission(batch.transactions, Submitter::Peer { node, attempt }, ctx);
            }
            other => ctx.observer.fail("wire", format!("a submission arrived as {other:?}")),
        }
    }

    pub(crate) fn on_submission(
        &mut self,
        transactions: Vec<Transaction>,
        submitter: Submitter,
        ctx: &mut Context<'_>,
    ) {
        match precheck(&self.chain, transactions) {
            Ok(batch) => {
                let last_index = self.raft.last_index();
                self.step(Input::Submitted { client: submitter, batch, last_index }, ctx);
            }
            Err(_) => self.respond(submitter, Err(Refusal::StateRead), ctx),
        }
    }

    fn carry_out(&mut self, action: Action<Submitter>, ctx: &mut Context<'_>) {
        match action {
            Action::Barrier { term } => self.begin_barrier(term, ctx),
            Action::Propose { id, bytes, entry } => {
                self.propose(bytes, id, ctx);
                self.run_test_method(&entry, ctx);
            }
            Action::Build(build, request) => {
                ctx.observer.pipelined += u64::from(!request.unapplied.is_empty());
                ctx.schedule(0..=15, NodeEvent::Build { build, order: request });
            }
            // The simulated trie holds only applied blocks.
            Action::Abandon(_) => {}
            Action::Respond(submitter, verdicts) => self.send_verdicts(submitter, verdicts, ctx),
            Action::Refuse(submitter, refusal) => self.respond(submitter, Err(refusal), ctx),
            Action::Wake(at) => {
                self.wake_at = Some(at);
                let delay = (self.started_at + at.0).saturating_sub(ctx.now);
                ctx.schedule(delay..=delay, NodeEvent::Wake(at));
            }
            Action::StepDown { term } => {
                ctx.observer.trace.line(ctx.now, self.id, || format!("steps down from {term}"));
                self.raft.hand_over(&self.successors());
            }
        }
    }

    pub(crate) fn respond(
        &mut self,
        submitter: Submitter,
        verdicts: Verdicts,
        ctx: &mut Context<'_>,
    ) {
        match submitter {
            Submitter::Own { attempt } => self.finish(attempt, verdicts, ctx),
            Submitter::Peer { node, attempt } => {
                let response = verdicts.map_or_else(Response::Refused, Response::Verdicts);
                let packet = Packet::Answer { attempt, response: response.encode() };
                ctx.out.push(Effect::Send { to: node, packet });
            }
        }
    }

    pub(crate) fn build(&mut self, build: BuildId, request: &BuildOrder, ctx: &mut Context<'_>) {
        let corruption = self.draw_corruption(request, ctx);
        let proposal = self.chain.build(request, corruption);
        if request.batch.is_some()
            && let Ok(proposal) = &proposal
        {
            ctx.observer.built_from_batch.insert(proposal.block.header.hash());
        }
        match &proposal {
            Ok(proposal) if corruption.is_some() => {
                ctx.observer.observe(&Fact::BlockCorrupted { hash: proposal.block.header.hash() });
            }
            Ok(_) => {}
            // A batch that forms no block is admitted instead.
            Err(_) if request.batch.is_some() => ctx.observer.instant.failed += 1,
            Err(error) => {
                ctx.observer.trace.line(ctx.now, self.id, || format!("build failed: {error}"));
                let command_index = self.chain.development().index;
                let height = self.chain.head().number;
                ctx.observer.observe(&Fact::BuildFailed {
                    term: build.term,
                    epoch: command_index,
                    height,
                });
            }
        }
        let mut proposal = proposal.ok();
        if let Some(serial) = proposal.take_if(|_| corruption.is_none()) {
            let Some(local_proposal) = self.share(build, request, serial, ctx) else { return };
            proposal = Some(local_proposal);
        }
        // The pool changes while a slow block is executed.
        let delay_ms_max = if ctx.faulty && ctx.rng.chance(50) { 600 } else { 10 };
        ctx.schedule(0..=delay_ms_max, NodeEvent::Producer(Input::Built(build, proposal)));
    }

    /// Occasionally returns a corruption of the next block that every member can detect.
    fn draw_corruption(&self, request: &BuildOrder, ctx: &mut Context<'_>) -> Option<Corruption> {
        let settings = self.chain.settings();
        let checks_headers =
            settings.version() >= ClusterVersion::V2 && !settings.is_for_development();
        // Instant blocks are rarer, so they are corrupted more often.
        let permille = if request.batch.is_some() { 120 } else { 70 };
        (ctx.faulty && ctx.rng.chance(permille)).then(|| {
            if checks_headers && ctx.rng.chance(500) {
                Corruption::GasLimit
            } else {
                Corruption::StateRoot
            }
        })
    }
}
