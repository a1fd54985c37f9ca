//! Feeds the protocol's `Leader` and carries its commands out, as `node/src/blocks/producer.rs` does.

use crate::{
    Mutant,
    chain::{BuildOrder, PendingBlock, Proposal},
    invariants::Fact,
    node::{Context, Effect, Node, NodeEvent, Packet, ProposalId},
};
use alloy_consensus::{Header, Sealed};
use alloy_primitives::Bytes;
use blockraft_primitives::{
    DevelopmentCommand, DevelopmentEntry, LogEntry, NodeId, Tick, Transaction,
};
use blockraft_protocol::{
    BuildId, ClockReading, Command, Event, Head, Leader, PendingNonces, PoolError, PrecheckedBatch,
    ProposalFailure, Refusal, Request, Response, Ticket,
};
use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

/// The Unix time at which a run begins, in milliseconds.
pub(crate) const EPOCH_MS: u64 = 1_800_000_000_000;

/// The verdicts on a batch, or the reason why the whole batch was refused.
pub(crate) type Verdicts = Result<Vec<Result<(), PoolError>>, Refusal>;

/// The gateway that waits for a batch's verdicts.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Submitter {
    Own { attempt: u64 },
    Peer { node: NodeId, attempt: u64 },
}

#[derive(Debug)]
struct PendingSubmission {
    prechecked: PrecheckedBatch,
    submitter: Submitter,
}

#[derive(Debug)]
pub(crate) struct Producer {
    leader: Leader,
    /// Blocks that are proposed but not applied, oldest first.
    proposed: VecDeque<(BuildId, Arc<PendingBlock>)>,
    in_flight: PendingNonces,
    /// The term of the proposed blocks.
    term: Option<u64>,
    head: Head,
    /// Log index of the last revert that the leader has been told about.
    turn: u64,
    built: Option<(BuildId, Proposal)>,
    /// Mutant: a block that waits to be proposed after the next one.
    delayed_block: Option<(BuildId, Bytes)>,
    waiting: BTreeMap<Ticket, PendingSubmission>,
    next_ticket: Ticket,
    wake_at: Option<Tick>,
    /// Term and settings index at the last proposal of a change.
    settings_changed: Option<(u64, u64)>,
}

impl Producer {
    pub(crate) fn new(block_time_ms: u64, head: Head) -> Self {
        Self {
            leader: Leader::new(block_time_ms, head),
            proposed: VecDeque::new(),
            in_flight: PendingNonces::new(),
            term: None,
            head,
            turn: 0,
            built: None,
            delayed_block: None,
            waiting: BTreeMap::new(),
            next_ticket: 0,
            wake_at: None,
            settings_changed: None,
        }
    }
}

impl Producer {
    fn pending_blocks(&self) -> Vec<Arc<PendingBlock>> {
        self.proposed.iter().map(|(_, block)| block.clone()).collect()
    }

    fn retain_proposals(&mut self, keep: impl FnMut(&(BuildId, Arc<PendingBlock>)) -> bool) {
        self.proposed.retain(keep);
        self.in_flight = PendingNonces::new();
        for (_, block) in &self.proposed {
            self.in_flight.add(&block.transactions);
            self.in_flight.add_dropped(&block.dropped);
        }
    }
}

impl Node {
    fn time(&self, now: u64) -> ClockReading {
        let unix_ms = (EPOCH_MS + now).saturating_add_signed(self.clock.block_ms);
        ClockReading { tick: Tick(now - self.started_at), unix_ms }
    }

    pub(crate) fn step(&mut self, event: Event, ctx: &mut Context<'_>) {
        // Report a revert first, so that a build or proposal that it invalidated is not treated as
        // a failure, and its block is not proposed.
        if let Event::BlockBuilt { .. } | Event::BuildFailed { .. } | Event::ProposalFailed { .. } =
            event
        {
            self.follow_turn(ctx);
        }
        for command in self.producer.leader.step(self.time(ctx.now), event) {
            self.carry_out(command, ctx);
        }
    }

    pub(crate) fn on_role_change(&mut self, ctx: &mut Context<'_>) {
        let term = self.raft.is_leader().then(|| self.raft.term());
        if self.producer.term != term {
            self.producer.term = term;
            self.producer.retain_proposals(|_| false);
        }
        if let Some(term) = term {
            self.step(Event::Elected { term }, ctx);
        } else {
            self.step(Event::Deposed { leader: self.raft.leader() }, ctx);
        }
    }

    fn follow_turn(&mut self, ctx: &mut Context<'_>) {
        let (turn, head) = (self.chain.history.turn, self.chain.head());
        if self.producer.turn != turn && self.mutant != Some(Mutant::TurnsIgnored) {
            (self.producer.turn, self.producer.head) = (turn, head);
            self.producer.retain_proposals(|_| false);
            self.step(Event::ChainTurned { head, owed: 0 }, ctx);
        }
    }

    pub(crate) fn on_progress(&mut self, ctx: &mut Context<'_>) {
        self.follow_turn(ctx);
        let head = self.chain.head();
        if head != self.producer.head {
            self.producer.head = head;
            self.producer.retain_proposals(|(_, block)| block.header.number > head.number);
            self.step(Event::BlockApplied { head }, ctx);
        }
        let unapplied = self.producer.pending_blocks();
        if self.producer.leader.leading_term().is_some() && self.chain.has_executable(&unapplied) {
            self.step(Event::PoolReady, ctx);
        }
        self.change_settings(ctx);
    }

    /// Proposes a change of settings now and then, as an operator would, without waiting for the outcome.
    fn change_settings(&mut self, ctx: &Context<'_>) {
        let Some(term) = self.producer.leader.leading_term().filter(|_| !ctx.quiet) else { return };
        let change = Some((term, self.chain.settings.record().index));
        if self.raft.is_leader()
            && self.producer.settings_changed != change
            && let Some(entry) = self.chain.next_settings()
        {
            self.producer.settings_changed = change;
            self.raft.append(entry);
        }
    }

    pub(crate) fn on_timer(&mut self, at: Tick, ctx: &mut Context<'_>) {
        if self.producer.wake_at == Some(at) {
            self.producer.wake_at = None;
            self.step(Event::Timer, ctx);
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
        let prechecked = self.chain.precheck(transactions);
        let ticket = self.producer.next_ticket;
        self.producer.next_ticket += 1;
        let transactions = prechecked.passed.clone();
        self.producer.waiting.insert(ticket, PendingSubmission { prechecked, submitter });
        self.step(Event::Submitted { ticket, transactions }, ctx);
    }

    fn carry_out(&mut self, command: Command, ctx: &mut Context<'_>) {
        match command {
            Command::Barrier { term } => self.begin_barrier(term, ctx),
            Command::ProposeAdmit { admit, batch } => {
                if self.mutant == Some(Mutant::AckBeforeCommit) && self.raft.is_leader() {
                    self.raft.append(batch.encode_entry());
                    let verdicts = vec![Ok(()); batch.transactions.len()];
                    let event = Event::AdmitApplied { admit, verdicts };
                    return ctx.schedule(0..=0, NodeEvent::Leader(event));
                }
                self.propose(batch.encode_entry(), ProposalId::Admit(admit), ctx);
            }
            Command::BuildBlock { build, parent, timestamp } => {
                let unapplied = self.producer.pending_blocks();
                ctx.observer.pipelined += u64::from(!unapplied.is_empty());
                let in_flight = self.producer.in_flight.clone();
                let (parent, term) = (parent.hash, build.term);
                let order = BuildOrder { parent, timestamp, term, unapplied, in_flight };
                ctx.schedule(0..=15, NodeEvent::Build { build, order });
            }
            Command::ProposeBlock { build } => self.propose_block(build, ctx),
            Command::DiscardBlock { build } => {
                let built = self.take_proposal(build).map(|(_, proposal)| proposal.block);
                let proposed = self.producer.proposed.iter().find(|(id, _)| *id == build);
                let proposed = proposed.map(|(_, block)| block.clone());
                self.producer.retain_proposals(|(id, _)| *id != build);
                if let Some(block) = built.or(proposed) {
                    self.chain.abandon(block.header.hash());
                }
            }
            Command::Reply { ticket, verdicts } => {
                if let Some(waiting) = self.producer.waiting.remove(&ticket) {
                    let PendingSubmission { prechecked, submitter } = waiting;
                    let is_known = |hash: &_| self.chain.is_known(hash);
                    let verdicts = prechecked.verdicts(verdicts, is_known);
                    self.reply(submitter, Ok(verdicts), ctx);
                }
            }
            Command::Refuse { tickets, refusal } => {
                for ticket in tickets {
                    if let Some(waiting) = self.producer.waiting.remove(&ticket) {
                        self.reply(waiting.submitter, Err(refusal), ctx);
                    }
                }
            }
            Command::Wake { at } => {
                self.producer.wake_at = Some(at);
                let delay = (self.started_at + at.0).saturating_sub(ctx.now);
                ctx.schedule(delay..=delay, NodeEvent::Wake(at));
            }
            // The pools of these clusters are never crowded.
            Command::MakeRoom { .. } => {}
            Command::StepDown { term } => {
                ctx.observer.trace.line(ctx.now, self.id, || format!("steps down from {term}"));
                self.raft.hand_over(self.clock.successors());
            }
        }
    }

    fn reply(&mut self, submitter: Submitter, verdicts: Verdicts, ctx: &mut Context<'_>) {
        match submitter {
            Submitter::Own { attempt } => self.finish(attempt, verdicts, ctx),
            Submitter::Peer { node, attempt } => {
                let response = verdicts.map_or_else(Response::Refused, Response::Verdicts);
                let packet = Packet::Answer { attempt, response: response.encode() };
                ctx.out.push(Effect::Send { to: node, packet });
            }
        }
    }

    pub(crate) fn build(&mut self, build: BuildId, order: &BuildOrder, ctx: &mut Context<'_>) {
        let proposal = self.chain.build(order, self.id);
        if let Err(error) = &proposal {
            ctx.observer.trace.line(ctx.now, self.id, || format!("build failed: {error}"));
            let (turn, height) = (self.chain.history.turn, self.chain.head().number);
            ctx.observer.observe(&Fact::BuildFailed { term: build.term, turn, height });
        }
        ctx.schedule(0..=10, NodeEvent::Built { build, proposal: proposal.ok() });
    }

    pub(crate) fn on_block_built(
        &mut self,
        build: BuildId,
        proposal: Option<Proposal>,
        ctx: &mut Context<'_>,
    ) {
        let Some(proposal) = proposal else {
            return self.step(Event::BuildFailed { build }, ctx);
        };
        let (empty, head) = (proposal.block.is_empty(), head_of(&proposal.block.header));
        self.producer.built = Some((build, proposal));
        self.step(Event::BlockBuilt { build, head, empty }, ctx);
    }

    fn take_proposal(&mut self, build: BuildId) -> Option<(BuildId, Proposal)> {
        self.producer.built.take_if(|(built, _)| *built == build)
    }

    fn propose_block(&mut self, build: BuildId, ctx: &mut Context<'_>) {
        let Some((_, Proposal { block, entry })) = self.take_proposal(build) else {
            let failure = ProposalFailure::NotProposed { leader: None };
            let event = Event::ProposalFailed { build, failure };
            return ctx.schedule(0..=0, NodeEvent::Leader(event));
        };
        self.producer.proposed.push_back((build, block));
        self.producer.retain_proposals(|_| true);
        if self.mutant == Some(Mutant::ChildBeforeParent) && self.producer.delayed_block.is_none() {
            self.producer.delayed_block = Some((build, entry));
            return ctx.schedule(30..=30, NodeEvent::ProposeDelayedBlock);
        }
        self.propose(entry, ProposalId::Block(build), ctx);
        self.propose_delayed_block(ctx);
        self.revert_sometimes(ctx);
    }

    /// Occasionally proposes a revert right after a block, as a test suite would. The block may be
    /// applied and unwound before the producer sees it.
    fn revert_sometimes(&mut self, ctx: &mut Context<'_>) {
        if ctx.reverts && ctx.faulty && self.raft.is_leader() && ctx.rng.chance(200) {
            let command = DevelopmentCommand::Rollback { depth: ctx.rng.within(1..=2) };
            let entry = DevelopmentEntry { now_ms: self.time(ctx.now).unix_ms, command };
            self.raft.append(LogEntry::Development(Box::new(entry)).encode());
        }
    }

    /// Mutant: proposes the delayed block.
    pub(crate) fn propose_delayed_block(&mut self, ctx: &mut Context<'_>) {
        if let Some((build, entry)) = self.producer.delayed_block.take() {
            self.propose(entry, ProposalId::Block(build), ctx);
        }
    }
}

fn head_of(header: &Sealed<Header>) -> Head {
    Head { number: header.number, hash: header.hash(), timestamp: header.timestamp }
}
