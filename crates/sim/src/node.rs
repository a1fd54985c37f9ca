//! A simulated node: the shell around the pure crates. `producer.rs` and `gateway.rs` mirror the tasks
//! of the same names in the `node` crate; this file stands for the Raft, storage and transport below.

use crate::{
    Mutant,
    chain::{ApplyResult, BuildOrder, Chain, DiskState, Proposal},
    clocks::Clock,
    gateway::Gateway,
    invariants::{Fact, Invariants},
    members::Members,
    producer::{EPOCH_MS, Producer},
    raft::{Message, Output, Raft},
    rng::Rng,
    trace::Trace,
    transfer::{Transfer, TransferMessage},
};
use alloy_primitives::{B256, Bytes};
use blockraft_primitives::{ClusterGenesis, NodeId};
use blockraft_protocol::{AdmitId, BuildId, Event, PoolError, ProposalFailure};
use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

/// Number of entries that may accumulate in the log before it is compacted.
const LOG_SLACK: u64 = 25;

/// An event within a node.
#[derive(Debug)]
pub(crate) enum NodeEvent {
    Tick,
    Synced,
    Apply,
    Store,
    /// The producer checks the role and the head. As with the real node's watch channels, it sees only the latest values.
    RoleChanged,
    Progress,
    Leader(Event),
    Build {
        build: BuildId,
        order: BuildOrder,
    },
    Built {
        build: BuildId,
        proposal: Option<Proposal>,
    },
    /// A new leader retries its barrier, which waits until earlier committed entries are applied.
    Barrier {
        term: u64,
    },
    CaughtUp {
        term: u64,
        is_fit: bool,
    },
    CompareClocks,
    JudgeClock {
        round: u64,
    },
    /// Mutant: a block that was held back is proposed.
    ProposeDelayedBlock,
    Wake(blockraft_primitives::Tick),
    /// The outcome of the entry proposed at this index will stay unknown.
    LoseOutcome {
        index: u64,
    },
    Offer {
        batch: u64,
    },
    AttemptTimeout {
        attempt: u64,
    },
}

/// A message between simulated nodes.
#[derive(Clone, Debug)]
pub(crate) enum Packet {
    Raft {
        term: u64,
        message: Message,
    },
    Transfer(TransferMessage),
    /// `Request::Submit`, encoded.
    Submit {
        attempt: u64,
        request: Bytes,
    },
    /// A `Response`, encoded.
    Answer {
        attempt: u64,
        response: Bytes,
    },
    AskClock {
        round: u64,
    },
    Clock {
        round: u64,
        unix_ms: i64,
        is_fit: bool,
    },
}

/// The response to a client about a transaction.
#[derive(Clone, Debug)]
pub(crate) enum ClientAnswer {
    Taken,
    Refused(PoolError),
    TryAgain,
}

#[derive(Debug)]
pub(crate) enum Effect {
    Later { delay: u64, event: NodeEvent },
    Send { to: NodeId, packet: Packet },
    Answer { hash: B256, answer: ClientAnswer },
}

/// The observers of a run.
#[derive(Debug)]
pub(crate) struct Observer {
    pub(crate) invariants: Invariants,
    pub(crate) trace: Trace,
    /// Number of blocks built on a parent that was not applied yet.
    pub(crate) pipelined: u64,
    /// The log indexes at which each block was applied.
    pub(crate) applied_at: BTreeSet<(B256, u64)>,
    /// The first violation: the invariant's name, and the problem.
    pub(crate) violation: Option<(&'static str, String)>,
}

impl Observer {
    pub(crate) fn observe(&mut self, fact: &Fact<'_>) {
        if self.violation.is_none() {
            self.violation = self.invariants.check(fact).err();
        }
    }

    pub(crate) fn fail(&mut self, name: &'static str, problem: String) {
        self.violation.get_or_insert((name, problem));
    }
}

/// The services of a node while it handles an event.
#[derive(Debug)]
pub(crate) struct Context<'a> {
    pub(crate) now: u64,
    pub(crate) rng: &'a mut Rng,
    pub(crate) observer: &'a mut Observer,
    /// Whether faults are still being injected.
    pub(crate) faulty: bool,
    /// Whether clients occasionally revert blocks.
    pub(crate) reverts: bool,
    /// Whether the cluster has settled. No more blocks are built, so that all nodes reach the same log index.
    pub(crate) quiet: bool,
    pub(crate) out: Vec<Effect>,
}

impl Context<'_> {
    pub(crate) fn schedule(&mut self, delay: std::ops::RangeInclusive<u64>, event: NodeEvent) {
        let delay = self.rng.within(delay);
        self.out.push(Effect::Later { delay, event });
    }
}

/// Identifies a proposed entry to the `Leader`.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ProposalId {
    Admit(AdmitId),
    Block(BuildId),
}

#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) id: NodeId,
    /// Number of entries retained in the log before the persisted position.
    log_kept: u64,
    genesis: Rc<ClusterGenesis>,
    pub(crate) mutant: Option<Mutant>,
    pub(crate) raft: Raft,
    pub(crate) chain: Chain,
    pub(crate) producer: Producer,
    pub(crate) gateway: Gateway,
    pub(crate) transfer: Transfer,
    pub(crate) running: bool,
    /// Counts starts of the process. Events that an earlier process scheduled are ignored.
    pub(crate) incarnation: u64,
    pub(crate) paused_until: u64,
    pub(crate) clock: Clock,
    pub(crate) started_at: u64,
    sync_ms: std::ops::RangeInclusive<u64>,
    sync_due: bool,
    apply_due: bool,
    /// Pending proposals by log index, each with the term in which it was proposed.
    proposals: BTreeMap<u64, (u64, ProposalId)>,
    /// A new leader's term, and the index that it must apply before it builds blocks.
    barrier: Option<(u64, u64)>,
}

impl Node {
    pub(crate) fn new(
        id: NodeId,
        founded: Option<Members>,
        log_kept: u64,
        genesis: Rc<ClusterGenesis>,
        mutant: Option<Mutant>,
    ) -> Result<Self, String> {
        let no_fsync = mutant == Some(Mutant::TailLostAfterAck);
        let chain = Chain::open(genesis.clone(), DiskState::genesis(&genesis), mutant)?;
        Ok(Self {
            id,
            mutant,
            log_kept,
            raft: Raft::new(id, founded, mutant),
            producer: Producer::new(genesis.options.block_time_ms, chain.head()),
            gateway: Gateway::default(),
            transfer: Transfer::default(),
            chain,
            genesis,
            running: false,
            incarnation: 0,
            paused_until: 0,
            clock: Clock::new(0),
            started_at: 0,
            sync_ms: if no_fsync { 500..=900 } else { 1..=6 },
            sync_due: false,
            apply_due: false,
            proposals: BTreeMap::new(),
            barrier: None,
        })
    }

    /// The mutant for installing a snapshot; `PoolNotRestored` affects restarts only.
    fn mutant_of_chain(&self) -> Option<Mutant> {
        self.mutant.filter(|mutant| *mutant != Mutant::PoolNotRestored)
    }

    /// Simulates a process crash, which loses everything that is not on disk.
    pub(crate) fn crash(&mut self, rng: &mut Rng) {
        self.running = false;
        self.incarnation += 1;
        self.raft.crash(rng);
        self.transfer.crash();
    }

    /// Erases the disk of a crashed node.
    pub(crate) fn wipe(&mut self) {
        self.raft.wipe();
        self.transfer = Transfer::default();
        self.id = self.raft.id();
        self.chain.stored = DiskState::genesis(&self.genesis);
    }

    pub(crate) fn start(&mut self, ctx: &mut Context<'_>) -> Result<(), String> {
        self.chain = Chain::open(self.genesis.clone(), self.chain.stored.clone(), self.mutant)?;
        self.raft.restart(self.chain.position, ctx.now, ctx.rng);
        self.producer = Producer::new(self.genesis.options.block_time_ms, self.chain.head());
        self.gateway = self.gateway.restart();
        self.running = true;
        self.started_at = ctx.now;
        self.clock = Clock::new(self.clock.wall_ms);
        (self.sync_due, self.apply_due) = (false, false);
        self.proposals.clear();
        self.barrier = None;
        self.report_position(ctx);
        ctx.schedule(0..=10, NodeEvent::Tick);
        ctx.schedule(50..=400, NodeEvent::Store);
        ctx.schedule(0..=1000, NodeEvent::CompareClocks);
        Ok(())
    }

    fn report_position(&self, ctx: &mut Context<'_>) {
        let head = self.chain.head();
        ctx.observer.observe(&Fact::At {
            node: self.id,
            index: self.chain.position.0,
            pool: self.chain.fingerprint(),
            turn: self.chain.history.turn,
            head: (head.number, head.hash),
        });
    }

    pub(crate) fn handle(&mut self, event: NodeEvent, ctx: &mut Context<'_>) -> Result<(), String> {
        match event {
            NodeEvent::Tick => {
                self.raft.tick(ctx.now, ctx.rng);
                ctx.schedule(8..=12, NodeEvent::Tick);
            }
            NodeEvent::Synced => {
                self.sync_due = false;
                self.raft.on_sync();
            }
            NodeEvent::Apply => {
                self.apply_due = false;
                self.apply(ctx)?;
            }
            NodeEvent::Store => self.store(ctx),
            NodeEvent::RoleChanged => self.on_role_change(ctx),
            NodeEvent::Progress => self.on_progress(ctx),
            NodeEvent::Leader(event) => self.step(event, ctx),
            NodeEvent::Build { .. } if ctx.quiet => {}
            NodeEvent::Build { build, order } => self.build(build, &order, ctx),
            NodeEvent::Built { build, proposal } => self.on_block_built(build, proposal, ctx),
            NodeEvent::Barrier { term } => self.begin_barrier(term, ctx),
            NodeEvent::CaughtUp { term, is_fit } => {
                self.step(Event::Fitness { is_fit }, ctx);
                self.step(Event::CaughtUp { term }, ctx);
            }
            NodeEvent::CompareClocks => self.compare_again(ctx),
            NodeEvent::JudgeClock { round } => self.judge(round, ctx),
            NodeEvent::ProposeDelayedBlock => self.propose_delayed_block(ctx),
            NodeEvent::Wake(at) => self.on_timer(at, ctx),
            NodeEvent::LoseOutcome { index } => {
                if let Some((_, proposed)) = self.proposals.remove(&index) {
                    self.abandon_proposal(proposed, ctx);
                }
            }
            NodeEvent::Offer { batch } => self.offer(batch, ctx),
            NodeEvent::AttemptTimeout { attempt } => self.on_attempt_timeout(attempt, ctx),
        }
        self.flush(ctx);
        Ok(())
    }

    pub(crate) fn receive(
        &mut self,
        from: NodeId,
        packet: Packet,
        ctx: &mut Context<'_>,
    ) -> Result<(), String> {
        match packet {
            Packet::Raft { term, message } => {
                let offer = match message {
                    Message::Offer { index } if term >= self.raft.term() => Some(index),
                    _ => None,
                };
                self.raft.receive(from, term, message, ctx.now, ctx.rng);
                if let Some(index) = offer {
                    self.on_offer(index, ctx)?;
                }
                self.fail_lost_proposals(ctx);
            }
            Packet::Transfer(message) => self.on_transfer(from, message, ctx),
            Packet::Submit { attempt, request } => {
                self.on_peer_submission(from, attempt, &request, ctx)
            }
            Packet::Answer { attempt, response } => self.on_answer(attempt, &response, ctx),
            Packet::AskClock { round } => self.send_clock(from, round, ctx),
            Packet::Clock { round, unix_ms, is_fit } => {
                self.on_clock(from, (round, unix_ms, is_fit), ctx);
            }
        }
        self.flush(ctx);
        Ok(())
    }

    pub(crate) fn install(
        &mut self,
        stored: &DiskState,
        members: Rc<Members>,
        ctx: &mut Context<'_>,
    ) -> Result<(), String> {
        if stored.position.0 > self.chain.position.0 {
            ctx.observer
                .trace
                .line(ctx.now, self.id, || format!("transfer installed at {:?}", stored.position));
            self.chain = Chain::open(self.genesis.clone(), stored.clone(), self.mutant_of_chain())?;
            self.report_position(ctx);
            ctx.schedule(0..=2, NodeEvent::Progress);
            self.raft.on_snapshot(stored.position, members);
        }
        self.raft.mark_applied(stored.position.0);
        Ok(())
    }

    /// Carries out Raft's outputs.
    pub(crate) fn flush(&mut self, ctx: &mut Context<'_>) {
        for output in std::mem::take(&mut self.raft.out) {
            match output {
                Output::Send { to, message } => {
                    let packet = Packet::Raft { term: self.raft.term(), message };
                    ctx.out.push(Effect::Send { to, packet });
                }
                Output::Sync => {
                    if !std::mem::replace(&mut self.sync_due, true) {
                        ctx.schedule(self.sync_ms.clone(), NodeEvent::Synced);
                    }
                }
                Output::Role => {
                    if self.raft.is_leader() {
                        let term = self.raft.term();
                        ctx.observer
                            .trace
                            .line(ctx.now, self.id, || format!("leads in term {term}"));
                        ctx.observer.observe(&Fact::Elected { node: self.id, term });
                    }
                    self.check_barrier(ctx);
                    ctx.schedule(0..=3, NodeEvent::RoleChanged);
                }
            }
        }
        let behind = self.raft.apply_limit() > self.chain.position.0;
        if behind && !std::mem::replace(&mut self.apply_due, true) {
            ctx.schedule(0..=4, NodeEvent::Apply);
        }
    }

    /// Applies a random number of committed entries.
    fn apply(&mut self, ctx: &mut Context<'_>) -> Result<(), String> {
        let last = self.raft.apply_limit();
        let count = ctx.rng.within(1..=8);
        for _ in 0..count {
            let index = self.chain.position.0 + 1;
            if index > last {
                break;
            }
            let Some(entry) = self.raft.entry(index).cloned() else {
                return Err(format!("entry {index} is to be applied and not in the log"));
            };
            let applied = self.chain.apply((index, entry.term), &entry.payload)?;
            self.report_result(index, entry.term, &applied, ctx);
            let block = match &applied {
                ApplyResult::Block { block, .. } => Some(block),
                _ => None,
            };
            ctx.observer.observe(&Fact::Settings { index, settings: &self.chain.settings, block });
            self.report_position(ctx);
            if let Some((term, proposed)) = self.proposals.remove(&index) {
                if term == entry.term {
                    self.complete_proposal(proposed, applied, ctx);
                } else {
                    self.abandon_proposal(proposed, ctx);
                }
            }
        }
        self.check_barrier(ctx);
        ctx.schedule(0..=2, NodeEvent::Progress);
        Ok(())
    }

    fn report_result(&self, index: u64, term: u64, applied: &ApplyResult, ctx: &mut Context<'_>) {
        let (now, node, turn) = (ctx.now, self.id, self.chain.history.turn);
        let observer = &mut ctx.observer;
        match applied {
            ApplyResult::Settings => {
                observer.trace.line(now, node, || format!("{index}: settings"))
            }
            ApplyResult::Reverted { height, replaced } => {
                observer.trace.line(now, node, || format!("{index}: revert to block {height}"));
                replaced.iter().for_each(|hash| observer.observe(&Fact::Replaced { hash: *hash }));
            }
            ApplyResult::Outdated { number, hash } => {
                observer
                    .trace
                    .line(now, node, || format!("{index}: block {number} {hash} outdated"));
                observer.observe(&Fact::BlockOutdated { hash: *hash });
            }
            ApplyResult::Blank => {
                observer.trace.line(now, node, || format!("{index}: blank {term}"))
            }
            ApplyResult::Admitted { verdicts, replaced } => {
                observer.trace.line(now, node, || format!("{index}: admit {verdicts:?}"));
                replaced.iter().for_each(|hash| observer.observe(&Fact::Replaced { hash: *hash }));
            }
            ApplyResult::Block { block, dropped, replaced } => {
                observer.trace.line(now, node, || {
                    let (number, count) = (block.number(), block.transactions.len());
                    format!("{index}: block {number} {} with {count}", block.hash())
                });
                observer.applied_at.insert((block.hash(), index));
                observer.observe(&Fact::BlockApplied { block, turn, unix_ms: EPOCH_MS + now });
                replaced.iter().for_each(|hash| observer.observe(&Fact::Replaced { hash: *hash }));
                dropped.iter().for_each(|hash| observer.observe(&Fact::Dropped { hash: *hash }));
            }
            ApplyResult::LeftOut { number, hash, parent, built_in_term } => {
                observer
                    .trace
                    .line(now, node, || format!("{index}: block {number} {hash} left out"));
                let (built_in_term, logged_in_term) = (*built_in_term, term);
                let (number, hash, parent) = (*number, *hash, *parent);
                observer.observe(&Fact::BlockLeftOut {
                    turn,
                    number,
                    hash,
                    parent,
                    built_in_term,
                    logged_in_term,
                });
            }
        }
    }

    fn store(&mut self, ctx: &mut Context<'_>) {
        let count = ctx.rng.within(0..=self.chain.backlog() as u64) as usize;
        self.chain.store(count);
        let stored = self.chain.stored.position.0;
        if stored > self.raft.base_index() + self.log_kept + LOG_SLACK {
            self.cut_log(stored - self.log_kept, ctx);
        }
        ctx.schedule(50..=400, NodeEvent::Store);
    }

    /// Puts an entry into the log, if this node leads; the outcome arrives as an event.
    pub(crate) fn propose(&mut self, entry: Bytes, proposed: ProposalId, ctx: &mut Context<'_>) {
        // A leader whose lease has run out refuses too.
        if !self.raft.is_leader() || ctx.faulty && ctx.rng.chance(5) {
            let failure = ProposalFailure::NotProposed { leader: self.raft.leader() };
            return ctx.schedule(0..=2, NodeEvent::Leader(failure_event(proposed, failure)));
        }
        let index = self.raft.append(entry);
        self.proposals.insert(index, (self.raft.term(), proposed));
        // Some callers give up if the response is slow.
        if ctx.faulty && ctx.rng.chance(300) {
            ctx.schedule(20..=250, NodeEvent::LoseOutcome { index });
        }
    }

    fn complete_proposal(
        &mut self,
        proposed: ProposalId,
        applied: ApplyResult,
        ctx: &mut Context<'_>,
    ) {
        let event = match (proposed, applied) {
            (ProposalId::Admit(admit), ApplyResult::Admitted { verdicts, .. }) => {
                Event::AdmitApplied { admit, verdicts }
            }
            // The producer learns of this through the change of the head.
            (ProposalId::Block(_), ApplyResult::Block { .. }) => return,
            (proposed, _) => failure_event(proposed, ProposalFailure::NotProposed { leader: None }),
        };
        ctx.schedule(0..=3, NodeEvent::Leader(event));
    }

    fn abandon_proposal(&mut self, proposed: ProposalId, ctx: &mut Context<'_>) {
        let failure = match (self.mutant, proposed) {
            (Some(Mutant::SecondBlock), ProposalId::Block(_)) => {
                ProposalFailure::NotProposed { leader: None }
            }
            _ => ProposalFailure::Unknown,
        };
        ctx.schedule(0..=3, NodeEvent::Leader(failure_event(proposed, failure)));
    }

    /// Fails the proposals whose entries were overwritten, or are covered by a snapshot.
    fn fail_lost_proposals(&mut self, ctx: &mut Context<'_>) {
        let applied = self.chain.position.0;
        let lost = |(index, (term, _)): &(&u64, &(u64, ProposalId))| {
            **index <= applied || self.raft.entry(**index).is_none_or(|entry| entry.term != *term)
        };
        let lost: Vec<u64> = self.proposals.iter().filter(lost).map(|(index, _)| *index).collect();
        for index in lost {
            if let Some((_, proposed)) = self.proposals.remove(&index) {
                self.abandon_proposal(proposed, ctx);
            }
        }
    }

    /// Starts a new leader's barrier, which waits until its whole log is applied.
    pub(crate) fn begin_barrier(&mut self, term: u64, ctx: &mut Context<'_>) {
        if self.mutant == Some(Mutant::NoBarrier) {
            return ctx.schedule(0..=2, NodeEvent::Leader(Event::CaughtUp { term }));
        }
        // A retry of an earlier term must not replace the barrier of the present one.
        if !self.leads_in(term) {
            return self.fail_barrier(term, ctx);
        }
        self.barrier = Some((term, self.raft.last_index()));
        self.check_barrier(ctx);
    }

    fn leads_in(&self, term: u64) -> bool {
        self.raft.is_leader() && self.raft.term() == term
    }

    fn fail_barrier(&self, term: u64, ctx: &mut Context<'_>) {
        let event = Event::BarrierFailed { term, leader: self.raft.leader() };
        ctx.schedule(2..=5, NodeEvent::Leader(event));
    }

    fn check_barrier(&mut self, ctx: &mut Context<'_>) {
        let Some((term, index)) = self.barrier else { return };
        if !self.leads_in(term) {
            self.barrier = None;
            self.fail_barrier(term, ctx);
        } else if self.chain.position.0 >= index {
            self.barrier = None;
            self.compare(Some(term), ctx);
        }
    }
}

fn failure_event(proposed: ProposalId, failure: ProposalFailure) -> Event {
    match proposed {
        ProposalId::Admit(admit) => Event::AdmitFailed { admit, failure },
        ProposalId::Block(build) => Event::ProposalFailed { build, failure },
    }
}
