//! A simulated member: its event loop, and the links between the simulated Raft, the chain and the
//! producer.

use crate::{
    EPOCH_MS,
    chain::{Chain, ChainConfig, Failure},
    clocks::Clock,
    confirmation::Confirmations,
    gateway::{Answer, Gateway},
    invariants::Fact,
    members::Members,
    mutants::MutatedProducer,
    observer::{AppliedEntry, Observer},
    producer::Submitter,
    raft::{Message, Output, Raft},
    rng::Rng,
    sharing::{PARENT_WAIT_MS, Sharing},
    store::Disk,
    transfer::{Transfer, TransferMessage},
};
use alloy_primitives::Bytes;
use blockraft_primitives::{LogPosition, NodeId, Tick};
use blockraft_replica::{
    BuildId, BuildOrder, ChainView, ClockReading, EntryResult, Input, ProposalFailure, ProposalId,
};
use blockraft_scheduler::{Distribution, JobEvent, Unit};
use std::{collections::BTreeMap, rc::Rc};

/// Number of entries that may accumulate in the log before it is compacted.
const LOG_SLACK: u64 = 25;

/// A timer or an internal notification that a simulated node schedules for itself.
#[derive(Debug)]
pub(crate) enum NodeEvent {
    Tick,
    Synced,
    Apply,
    Store,
    /// The producer checks the role and the head. As with the real node's watch channels, it sees
    /// only the latest values.
    RoleChanged,
    Progress,
    Producer(Input<Submitter>),
    /// The producer's periodic checks are due.
    ProducerTick,
    Build {
        build: BuildId,
        order: BuildOrder,
    },
    /// A new leader retries its barrier, which waits until earlier committed entries are applied.
    Barrier {
        term: u64,
    },
    Job(JobEvent),
    /// A work unit checks again whether its parent is applied.
    Unit {
        unit: Box<Unit>,
        until: u64,
    },
    CompareClocks,
    JudgeClock {
        round: u64,
    },
    Wake(Tick),
    /// The outcome of the entry proposed at this index will stay unknown.
    LoseOutcome {
        index: u64,
    },
    Offer {
        batch: u64,
    },
    ConfirmationTimeout {
        id: u64,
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
    Unit(Box<Unit>),
    UnitResult(Box<JobEvent>),
    /// A batch of transactions that a gateway forwards to the leader, as an encoded peer request.
    Submit {
        attempt: u64,
        request: Bytes,
    },
    /// The leader's encoded response to a forwarded batch.
    Answer {
        attempt: u64,
        response: Bytes,
    },
    AskTerm {
        id: u64,
    },
    Term {
        id: u64,
        term: u64,
    },
    AskClock {
        round: u64,
    },
    Clock {
        round: u64,
        unix_ms: u64,
        is_fit: bool,
    },
}

#[derive(Debug)]
pub(crate) enum Effect {
    Later { delay: u64, event: NodeEvent },
    Send { to: NodeId, packet: Packet },
    Answer(Answer),
}

/// The parts of the simulation that a node uses while it handles an event: the time, the random
/// numbers, the observer, and the list of its effects.
#[derive(Debug)]
pub(crate) struct Context<'a> {
    pub(crate) now: u64,
    pub(crate) rng: &'a mut Rng,
    pub(crate) observer: &'a mut Observer,
    /// Whether faults are still being injected.
    pub(crate) faulty: bool,
    /// Whether the cluster has settled. No more blocks are built, so that all nodes reach the same
    /// log index.
    pub(crate) quiet: bool,
    pub(crate) out: Vec<Effect>,
}

impl Context<'_> {
    pub(crate) fn schedule(&mut self, delay: std::ops::RangeInclusive<u64>, event: NodeEvent) {
        let delay = self.rng.within(delay);
        self.out.push(Effect::Later { delay, event });
    }
}

#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) id: NodeId,
    /// Number of entries retained in the log before the persisted position.
    log_kept: u64,
    pub(crate) raft: Raft,
    pub(crate) chain: Chain,
    pub(crate) producer: MutatedProducer,
    /// The time at which the block producer's timer fires.
    pub(crate) wake_at: Option<Tick>,
    /// The term and the settings index at the last proposed change of settings.
    pub(crate) settings_proposed: Option<(u64, u64)>,
    pub(crate) gateway: Gateway,
    pub(crate) sharing: Sharing,
    pub(crate) confirmations: Confirmations,
    pub(crate) transfer: Transfer,
    pub(crate) running: bool,
    /// Counts starts of the process. Events that an earlier process scheduled are ignored.
    pub(crate) incarnation: u64,
    pub(crate) paused_until: u64,
    pub(crate) clock: Clock,
    pub(crate) started_at: u64,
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
        initial_members: Option<Members>,
        retained_entry_count: u64,
        config: ChainConfig,
        distribution: Distribution,
    ) -> Result<Self, Failure> {
        let disk = Disk::new(&config.genesis);
        let chain = Chain::open(config, disk)?;
        let now = ClockReading { tick: Tick(0), unix_ms: EPOCH_MS };
        Ok(Self {
            id,
            log_kept: retained_entry_count,
            raft: Raft::new(id, initial_members),
            producer: MutatedProducer::new(&chain, now, id),
            wake_at: None,
            settings_proposed: None,
            gateway: Gateway::default(),
            sharing: Sharing::new(id, distribution),
            confirmations: Confirmations::default(),
            transfer: Transfer::default(),
            chain,
            running: false,
            incarnation: 0,
            paused_until: 0,
            clock: Clock::new(0),
            started_at: 0,
            sync_due: false,
            apply_due: false,
            proposals: BTreeMap::new(),
            barrier: None,
        })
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
        self.chain.disk = Disk::new(&self.chain.config.genesis);
    }

    pub(crate) fn start(&mut self, ctx: &mut Context<'_>) -> Result<(), Failure> {
        self.chain = Chain::open(self.chain.config.clone(), self.chain.disk.clone())?;
        self.raft.restart(self.chain.ledger.position(), ctx.now, ctx.rng);
        self.gateway = self.gateway.restart();
        self.sharing = Sharing::new(self.id, self.sharing.distribution);
        self.running = true;
        self.started_at = ctx.now;
        self.clock = Clock::new(self.clock.wall_ms);
        self.sync_due = false;
        self.apply_due = false;
        self.proposals.clear();
        self.confirmations.waiting.clear();
        self.barrier = None;
        self.wake_at = None;
        let now = self.time(ctx.now);
        self.producer = MutatedProducer::new(&self.chain, now, self.id);
        self.step(Input::Applied, ctx);
        ctx.observer.observe_position(self.id, &self.chain);
        ctx.schedule(0..=50, NodeEvent::Producer(Input::Serving));
        ctx.schedule(0..=500, NodeEvent::ProducerTick);
        ctx.schedule(0..=10, NodeEvent::Tick);
        ctx.schedule(50..=400, NodeEvent::Store);
        ctx.schedule(0..=1000, NodeEvent::CompareClocks);
        Ok(())
    }

    pub(crate) fn handle(
        &mut self,
        event: NodeEvent,
        ctx: &mut Context<'_>,
    ) -> Result<(), Failure> {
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
            NodeEvent::RoleChanged => {
                self.update_tracker(ctx);
                let term = self.raft.is_leader().then(|| self.raft.term());
                self.step(Input::Role { term, leader: self.raft.leader() }, ctx);
            }
            NodeEvent::Progress => {
                self.update_tracker(ctx);
                self.step(Input::Applied, ctx);
                self.change_settings(ctx);
                self.change_allowlists(ctx);
            }
            NodeEvent::Producer(input) => self.step(input, ctx),
            NodeEvent::ProducerTick => {
                self.step(Input::Tick, ctx);
                self.change_allowlists(ctx);
                ctx.schedule(500..=500, NodeEvent::ProducerTick);
            }
            NodeEvent::Build { .. } if ctx.quiet => {}
            NodeEvent::Build { build, order } => self.build(build, &order, ctx),
            NodeEvent::Barrier { term } => self.begin_barrier(term, ctx),
            NodeEvent::Job(event) => self.on_job_event(event, ctx),
            NodeEvent::Unit { unit, until: deadline } => self.on_unit(unit, deadline, ctx),
            NodeEvent::CompareClocks => self.compare_again(ctx),
            NodeEvent::JudgeClock { round } => self.on_probe_timeout(round, ctx),
            NodeEvent::Wake(at) => {
                if self.wake_at.take_if(|wake_at| *wake_at == at).is_some() {
                    self.step(Input::Timer, ctx);
                }
            }
            NodeEvent::LoseOutcome { index } => {
                if let Some((_, proposed)) = self.proposals.remove(&index) {
                    report_outcome(proposed, None, ctx);
                }
            }
            NodeEvent::ConfirmationTimeout { id } => self.on_confirmation_timeout(id, ctx),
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
    ) -> Result<(), Failure> {
        match packet {
            Packet::Raft { term, message } => {
                let offer = match message {
                    Message::Offer { index, .. } if term >= self.raft.term() => Some(index),
                    _ => None,
                };
                self.raft.receive(from, term, message, ctx.now, ctx.rng);
                if let Some(index) = offer {
                    self.on_offer(index, ctx)?;
                }
                self.fail_lost_proposals(ctx);
            }
            Packet::Unit(unit) => self.on_unit(unit, ctx.now + PARENT_WAIT_MS, ctx),
            Packet::UnitResult(event) => self.on_job_event(*event, ctx),
            Packet::Transfer(message) => self.on_transfer(from, message, ctx),
            Packet::Submit { attempt, request } => {
                self.on_peer_submission(from, attempt, &request, ctx)
            }
            Packet::Answer { attempt, response } => self.on_answer(attempt, &response, ctx),
            Packet::AskTerm { id } => {
                let packet = Packet::Term { id, term: self.raft.term() };
                ctx.out.push(Effect::Send { to: from, packet });
            }
            Packet::Term { id, term } => self.on_term(from, id, term, ctx),
            Packet::AskClock { round } => self.send_clock(from, round, ctx),
            Packet::Clock { round, unix_ms, is_fit } => {
                self.on_clock(from, round, unix_ms, is_fit, ctx);
            }
        }
        self.flush(ctx);
        Ok(())
    }

    pub(crate) fn install(
        &mut self,
        disk: &Disk,
        members: Rc<Members>,
        ctx: &mut Context<'_>,
    ) -> Result<(), Failure> {
        let position = disk.ledger.position();
        if position.0 > self.chain.index() {
            ctx.observer
                .trace
                .line(ctx.now, self.id, || format!("transfer installed at {position:?}"));
            self.chain = Chain::open(self.chain.config.clone(), disk.clone())?;
            ctx.observer.observe_position(self.id, &self.chain);
            ctx.schedule(0..=2, NodeEvent::Progress);
            self.raft.on_snapshot(position, members);
        }
        self.raft.mark_applied(position.0);
        Ok(())
    }

    /// Performs the outputs of the simulated Raft, and schedules the application of committed
    /// entries.
    pub(crate) fn flush(&mut self, ctx: &mut Context<'_>) {
        for output in std::mem::take(&mut self.raft.out) {
            match output {
                Output::Send { to, message } => {
                    let packet = Packet::Raft { term: self.raft.term(), message };
                    ctx.out.push(Effect::Send { to, packet });
                }
                Output::Sync => {
                    if !std::mem::replace(&mut self.sync_due, true) {
                        ctx.schedule(1..=6, NodeEvent::Synced);
                    }
                }
                Output::Role => {
                    if self.raft.is_leader() {
                        let term = self.raft.term();
                        ctx.observer
                            .trace
                            .line(ctx.now, self.id, || format!("leads in term {term}"));
                        ctx.observer.observe(&Fact::Elected { node: self.id, term, at: ctx.now });
                    }
                    self.check_barrier(ctx);
                    ctx.schedule(0..=3, NodeEvent::RoleChanged);
                }
            }
        }
        let is_behind = self.raft.apply_limit() > self.chain.index();
        if is_behind && !std::mem::replace(&mut self.apply_due, true) {
            ctx.schedule(0..=4, NodeEvent::Apply);
        }
    }

    /// Applies a random number of committed entries.
    fn apply(&mut self, ctx: &mut Context<'_>) -> Result<(), Failure> {
        let last = self.raft.apply_limit();
        let count = ctx.rng.within(1..=8);
        for _ in 0..count {
            let index = self.chain.index() + 1;
            if index > last {
                break;
            }
            let Some(entry) = self.raft.entry(index).cloned() else {
                return Err(format!("entry {index} is to be applied and not in the log").into());
            };
            let position = LogPosition { term: entry.term, leader: 0, index };
            let result = self.apply_entry(position, &entry.payload, ctx)?;
            ctx.observer.observe_position(self.id, &self.chain);
            if let Some((term, id)) = self.proposals.remove(&index) {
                report_outcome(id, result.filter(|_| term == entry.term), ctx);
            }
        }
        self.check_barrier(ctx);
        ctx.schedule(0..=2, NodeEvent::Progress);
        Ok(())
    }

    /// Applies one entry. Raft's internal entries are empty and have no result.
    fn apply_entry(
        &mut self,
        position: LogPosition,
        bytes: &[u8],
        ctx: &mut Context<'_>,
    ) -> Result<Option<EntryResult>, Failure> {
        if bytes.is_empty() {
            ctx.observer.trace.line(ctx.now, self.id, || format!("{}: blank", position.index));
            return self.chain.apply_blank(position).map(|()| None);
        }
        let pooled = self.chain.pool().transactions().cloned().collect();
        let (result, events) = self.chain.apply(position, bytes)?;
        let entry = AppliedEntry { node: self.id, bytes, pooled, result: &result, events: &events };
        ctx.observer.observe_entry(ctx.now, &self.chain, entry);
        Ok(Some(result))
    }

    fn store(&mut self, ctx: &mut Context<'_>) {
        let count = ctx.rng.within(0..=self.chain.backlog_len() as u64) as usize;
        self.chain.persist(count);
        let stored = self.chain.disk.ledger.position().0;
        if stored > self.raft.base_index() + self.log_kept + LOG_SLACK {
            self.cut_log(stored - self.log_kept, ctx);
        }
        ctx.schedule(50..=400, NodeEvent::Store);
    }

    /// Appends an entry to the log, if this node leads. With an `id`, the outcome is reported to
    /// the producer.
    pub(crate) fn propose(&mut self, entry: Bytes, id: Option<ProposalId>, ctx: &mut Context<'_>) {
        // A leader whose lease has expired refuses too.
        let is_refused = !self.raft.is_leader() || ctx.faulty && ctx.rng.chance(5);
        let index = (!is_refused).then(|| self.raft.append(entry));
        let Some(id) = id else { return };
        let Some(index) = index else {
            let failure = ProposalFailure::NotProposed { leader: self.raft.leader() };
            return ctx.schedule(0..=2, NodeEvent::Producer(Input::Outcome(id, Err(failure))));
        };
        self.proposals.insert(index, (self.raft.term(), id));
        // Some callers give up if the response is slow.
        if ctx.faulty && ctx.rng.chance(300) {
            ctx.schedule(20..=250, NodeEvent::LoseOutcome { index });
        }
    }

    /// Fails the proposals whose entries were overwritten, or are covered by a snapshot.
    fn fail_lost_proposals(&mut self, ctx: &mut Context<'_>) {
        let applied = self.chain.index();
        let is_lost = |index: u64, term: u64| {
            index <= applied || self.raft.entry(index).is_none_or(|entry| entry.term != term)
        };
        let lost: Vec<u64> = self
            .proposals
            .iter()
            .filter(|(index, (term, _))| is_lost(**index, *term))
            .map(|(index, _)| *index)
            .collect();
        for index in lost {
            if let Some((_, proposed)) = self.proposals.remove(&index) {
                report_outcome(proposed, None, ctx);
            }
        }
    }

    /// Starts a new leader's barrier, which waits until its whole log is applied.
    pub(crate) fn begin_barrier(&mut self, term: u64, ctx: &mut Context<'_>) {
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
        let input = Input::BarrierFailed { term, leader: self.raft.leader() };
        ctx.schedule(2..=5, NodeEvent::Producer(input));
    }

    fn check_barrier(&mut self, ctx: &mut Context<'_>) {
        let Some((term, index)) = self.barrier else { return };
        if !self.leads_in(term) {
            self.barrier = None;
            self.fail_barrier(term, ctx);
        } else if self.chain.index() >= index {
            self.barrier = None;
            self.compare(Some(term), ctx);
        }
    }
}

/// Reports the outcome of a proposal to the producer. Without a result, it is unknown.
fn report_outcome(id: ProposalId, result: Option<EntryResult>, ctx: &mut Context<'_>) {
    let outcome = result.ok_or(ProposalFailure::Unknown);
    ctx.schedule(0..=3, NodeEvent::Producer(Input::Outcome(id, outcome)));
}
