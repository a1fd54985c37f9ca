//! A simulated member: its event loop, and the links between the simulated Raft, the chain and the
//! producer.

mod block_production;
mod clock_skew_probes;
mod distributed_execution;
mod leader_confirmation;
mod mutated_producer;
mod state_transfer;
pub(crate) mod tx_gateway;

use crate::{
    SIMULATION_START_UNIX_MS,
    invariant_observer::{InvariantObserver, ObservedLogEntry},
    invariants::SimulationObservation,
    raft::{SimulatedRaft, SimulatedRaftMessage, SimulatedRaftOutput},
    raft_membership::SimulatedRaftMembership,
    rng::SeededRng,
    simulated_chain::{FatalNodeError, SimulatedChain, SimulatedChainConfig},
    simulated_storage::SimulatedDisk,
};
use alloy_primitives::Bytes;
use block_production::TxBatchOrigin;
use blockraft_primitives::{MonotonicMillis, NodeId, RaftLogPosition};
use blockraft_replica::{
    AppliedEntryResult, BlockBuildId, BlockBuildRequest, BlockProducerInput, ChainView,
    ClockReading, ProposalFailure, ProposedEntryId,
};
use blockraft_scheduler::{ExecutionDistributionPolicy, ExecutionJobEvent, WorkUnit};
use clock_skew_probes::SimulatedClock;
use distributed_execution::{DistributedExecutionState, WORK_UNIT_PARENT_TIMEOUT_MS};
use leader_confirmation::PendingLeaderConfirmations;
use mutated_producer::ProducerWithPlantedBug;
use state_transfer::{SimulatedStateTransfer, SimulatedStateTransferMessage};
use std::{collections::BTreeMap, ops::RangeInclusive, rc::Rc};
use tx_gateway::{ClientTxResponse, SimulatedGateway};

/// Number of entries that may accumulate in the log before it is compacted.
const LOG_COMPACTION_SLACK_ENTRIES: u64 = 25;

/// A timer or an internal notification that a simulated node schedules for itself.
#[derive(Debug)]
pub(crate) enum SimulatedNodeEvent {
    RaftTick,
    LogSynced,
    ApplyEntries,
    PersistWrites,
    /// The block producer checks the node's Raft role and head. As with the real node's watch
    /// channels, it sees only the latest values.
    RoleChanged,
    EntriesApplied,
    ProducerInput(BlockProducerInput<TxBatchOrigin>),
    /// The block producer's periodic checks are due.
    ProducerTick,
    BuildBlock {
        build: BlockBuildId,
        order: BlockBuildRequest,
    },
    /// A new leader retries its barrier, which waits until earlier committed entries are applied.
    RetryBarrier {
        term: u64,
    },
    JobTrackerInput(ExecutionJobEvent),
    /// Transactions received from the leader for execution check again whether their parent block
    /// is applied.
    RetryWorkUnit {
        unit: Box<WorkUnit>,
        deadline: u64,
    },
    ProbeClocks,
    ClockProbeTimeout {
        round: u64,
    },
    ProducerTimer(MonotonicMillis),
    /// The outcome of the entry proposed at this index will stay unknown.
    LoseProposalOutcome {
        index: u64,
    },
    RetryForward {
        batch: u64,
    },
    ConfirmationTimeout {
        id: u64,
    },
    ForwardTimeout {
        attempt: u64,
    },
}

/// A message between simulated nodes.
#[derive(Clone, Debug)]
pub(crate) enum SimulatedPeerPacket {
    Raft {
        term: u64,
        message: SimulatedRaftMessage,
    },
    StateTransfer(SimulatedStateTransferMessage),
    WorkUnitRequest(Box<WorkUnit>),
    WorkUnitResponse(Box<ExecutionJobEvent>),
    /// A batch of transactions that a gateway forwards to the leader, as an encoded peer request.
    SubmitRequest {
        attempt: u64,
        request: Bytes,
    },
    /// The leader's encoded response to a forwarded batch.
    SubmitResponse {
        attempt: u64,
        response: Bytes,
    },
    TermRequest {
        id: u64,
    },
    TermResponse {
        id: u64,
        term: u64,
    },
    ClockRequest {
        round: u64,
    },
    ClockResponse {
        round: u64,
        unix_ms: u64,
        is_fit: bool,
    },
}

#[derive(Debug)]
pub(crate) enum SimulatedNodeEffect {
    ScheduleEvent { delay: u64, event: SimulatedNodeEvent },
    SendPacket { to: NodeId, packet: SimulatedPeerPacket },
    RespondToClient(ClientTxResponse),
}

/// The parts of the simulation that a node uses while it handles an event: the time, the random
/// numbers, the observer, and the list of its effects.
#[derive(Debug)]
pub(crate) struct NodeEventContext<'a> {
    pub(crate) now: u64,
    pub(crate) rng: &'a mut SeededRng,
    pub(crate) observer: &'a mut InvariantObserver,
    /// Whether faults are still being injected.
    pub(crate) is_injecting_faults: bool,
    /// Whether the cluster has processed all transactions after the faults. No more blocks are
    /// built, so that all nodes reach the same log index.
    pub(crate) has_settled: bool,
    pub(crate) effects: Vec<SimulatedNodeEffect>,
}

impl NodeEventContext<'_> {
    pub(crate) fn schedule(&mut self, delay: RangeInclusive<u64>, event: SimulatedNodeEvent) {
        let delay = self.rng.next_in_range(delay);
        self.effects.push(SimulatedNodeEffect::ScheduleEvent { delay, event });
    }

    fn schedule_after(&mut self, delay: u64, event: SimulatedNodeEvent) {
        self.schedule(delay..=delay, event);
    }

    fn notify_producer(
        &mut self,
        delay: RangeInclusive<u64>,
        input: BlockProducerInput<TxBatchOrigin>,
    ) {
        self.schedule(delay, SimulatedNodeEvent::ProducerInput(input));
    }

    fn send(&mut self, to: NodeId, packet: SimulatedPeerPacket) {
        self.effects.push(SimulatedNodeEffect::SendPacket { to, packet });
    }

    fn trace(&mut self, node: NodeId, text: String) {
        self.observer.trace.add_line(self.now, node, text);
    }
}

#[derive(Debug)]
pub(crate) struct SimulatedNode {
    pub(crate) id: NodeId,
    /// Number of log entries that compaction retains below the index that is persisted in the
    /// database.
    retained_entry_count: u64,
    pub(crate) raft: SimulatedRaft,
    pub(crate) chain: SimulatedChain,
    pub(crate) producer: ProducerWithPlantedBug,
    /// The time at which the block producer's timer fires.
    pub(crate) producer_timer_at: Option<MonotonicMillis>,
    /// The Raft term and the log index of the settings when this node last proposed a change of
    /// settings.
    pub(crate) last_settings_proposal: Option<(u64, u64)>,
    pub(crate) gateway: SimulatedGateway,
    pub(crate) distributed_execution: DistributedExecutionState,
    pub(crate) confirmations: PendingLeaderConfirmations,
    pub(crate) state_transfer: SimulatedStateTransfer,
    pub(crate) is_running: bool,
    /// Counts starts of the process. Events that an earlier process scheduled are ignored.
    pub(crate) incarnation: u64,
    pub(crate) paused_until: u64,
    pub(crate) clock: SimulatedClock,
    pub(crate) started_at: u64,
    is_sync_scheduled: bool,
    is_apply_scheduled: bool,
    /// Pending proposals by log index, each with the term in which it was proposed.
    proposals: BTreeMap<u64, (u64, ProposedEntryId)>,
    /// A new leader's term, and the index that it must apply before it builds blocks.
    barrier: Option<(u64, u64)>,
}

impl SimulatedNode {
    pub(crate) fn new(
        id: NodeId,
        initial_members: Option<SimulatedRaftMembership>,
        retained_entry_count: u64,
        config: SimulatedChainConfig,
        distribution: ExecutionDistributionPolicy,
    ) -> Result<Self, FatalNodeError> {
        let disk = SimulatedDisk::new(&config.genesis);
        let chain = SimulatedChain::open(config, disk)?;
        let now = ClockReading { monotonic: MonotonicMillis(0), unix_ms: SIMULATION_START_UNIX_MS };
        Ok(Self {
            id,
            retained_entry_count,
            raft: SimulatedRaft::new(id, initial_members),
            producer: ProducerWithPlantedBug::new(&chain, now, id),
            producer_timer_at: None,
            last_settings_proposal: None,
            gateway: SimulatedGateway::default(),
            distributed_execution: DistributedExecutionState::new(id, distribution),
            confirmations: PendingLeaderConfirmations::default(),
            state_transfer: SimulatedStateTransfer::default(),
            chain,
            is_running: false,
            incarnation: 0,
            paused_until: 0,
            clock: SimulatedClock::new(0),
            started_at: 0,
            is_sync_scheduled: false,
            is_apply_scheduled: false,
            proposals: BTreeMap::new(),
            barrier: None,
        })
    }

    /// Simulates a process crash, which loses everything that is not on disk.
    pub(crate) fn crash(&mut self, rng: &mut SeededRng) {
        self.is_running = false;
        self.incarnation += 1;
        self.raft.crash(rng);
        self.state_transfer.crash();
    }

    /// Erases the disk of a crashed node.
    pub(crate) fn wipe_disk(&mut self) {
        self.raft.wipe_log();
        self.state_transfer = SimulatedStateTransfer::default();
        self.id = self.raft.id();
        self.chain.disk = SimulatedDisk::new(&self.chain.config.genesis);
    }

    pub(crate) fn start(&mut self, ctx: &mut NodeEventContext<'_>) -> Result<(), FatalNodeError> {
        self.chain = SimulatedChain::open(self.chain.config.clone(), self.chain.disk.clone())?;
        self.raft.restart(self.chain.ledger.applied_index_and_term(), ctx.now, ctx.rng);
        self.gateway = self.gateway.after_restart();
        self.distributed_execution =
            DistributedExecutionState::new(self.id, self.distributed_execution.distribution);
        self.is_running = true;
        self.started_at = ctx.now;
        self.clock = SimulatedClock::new(self.clock.wall_offset_ms);
        self.is_sync_scheduled = false;
        self.is_apply_scheduled = false;
        self.proposals.clear();
        self.confirmations.waiting.clear();
        self.barrier = None;
        self.producer_timer_at = None;
        let now = self.clock_reading(ctx.now);
        self.producer = ProducerWithPlantedBug::new(&self.chain, now, self.id);
        self.step_producer(BlockProducerInput::EntriesApplied, ctx);
        ctx.observer.observe_position(self.id, &self.chain);
        ctx.notify_producer(0..=50, BlockProducerInput::ServingClients);
        ctx.schedule(0..=500, SimulatedNodeEvent::ProducerTick);
        ctx.schedule(0..=10, SimulatedNodeEvent::RaftTick);
        ctx.schedule(50..=400, SimulatedNodeEvent::PersistWrites);
        ctx.schedule(0..=1000, SimulatedNodeEvent::ProbeClocks);
        Ok(())
    }

    pub(crate) fn handle_event(
        &mut self,
        event: SimulatedNodeEvent,
        ctx: &mut NodeEventContext<'_>,
    ) -> Result<(), FatalNodeError> {
        match event {
            SimulatedNodeEvent::RaftTick => {
                self.raft.tick(ctx.now, ctx.rng);
                ctx.schedule(8..=12, SimulatedNodeEvent::RaftTick);
            }
            SimulatedNodeEvent::LogSynced => {
                self.is_sync_scheduled = false;
                self.raft.on_log_synced();
            }
            SimulatedNodeEvent::ApplyEntries => {
                self.is_apply_scheduled = false;
                self.apply_committed_entries(ctx)?;
            }
            SimulatedNodeEvent::PersistWrites => self.persist_and_compact(ctx),
            SimulatedNodeEvent::RoleChanged => {
                self.update_job_tracker(ctx);
                let term = self.raft.is_leader().then(|| self.raft.term());
                self.step_producer(
                    BlockProducerInput::RoleChanged { term, leader: self.raft.leader() },
                    ctx,
                );
            }
            SimulatedNodeEvent::EntriesApplied => {
                self.update_job_tracker(ctx);
                self.step_producer(BlockProducerInput::EntriesApplied, ctx);
                self.propose_settings_change(ctx);
                self.propose_allowlist_change(ctx);
            }
            SimulatedNodeEvent::ProducerInput(input) => self.step_producer(input, ctx),
            SimulatedNodeEvent::ProducerTick => {
                self.step_producer(BlockProducerInput::Tick, ctx);
                self.propose_allowlist_change(ctx);
                ctx.schedule_after(500, SimulatedNodeEvent::ProducerTick);
            }
            SimulatedNodeEvent::BuildBlock { .. } if ctx.has_settled => {}
            SimulatedNodeEvent::BuildBlock { build, order } => self.build_block(build, &order, ctx),
            SimulatedNodeEvent::RetryBarrier { term } => self.start_barrier(term, ctx),
            SimulatedNodeEvent::JobTrackerInput(event) => self.on_job_event(event, ctx),
            SimulatedNodeEvent::RetryWorkUnit { unit, deadline } => {
                self.on_work_unit(unit, deadline, ctx)
            }
            SimulatedNodeEvent::ProbeClocks => self.run_periodic_clock_probes(ctx),
            SimulatedNodeEvent::ClockProbeTimeout { round } => {
                self.on_clock_probe_timeout(round, ctx)
            }
            SimulatedNodeEvent::ProducerTimer(at) => {
                if self.producer_timer_at.take_if(|wake_at| *wake_at == at).is_some() {
                    self.step_producer(BlockProducerInput::TimerFired, ctx);
                }
            }
            SimulatedNodeEvent::LoseProposalOutcome { index } => {
                if let Some((_, proposed)) = self.proposals.remove(&index) {
                    report_proposal_outcome(proposed, None, ctx);
                }
            }
            SimulatedNodeEvent::ConfirmationTimeout { id } => self.on_confirmation_timeout(id, ctx),
            SimulatedNodeEvent::RetryForward { batch } => self.forward_batch(batch, ctx),
            SimulatedNodeEvent::ForwardTimeout { attempt } => self.on_forward_timeout(attempt, ctx),
        }
        self.process_raft_outputs(ctx);
        Ok(())
    }

    pub(crate) fn receive_packet(
        &mut self,
        from: NodeId,
        packet: SimulatedPeerPacket,
        ctx: &mut NodeEventContext<'_>,
    ) -> Result<(), FatalNodeError> {
        match packet {
            SimulatedPeerPacket::Raft { term, message } => {
                let offer = match message {
                    SimulatedRaftMessage::StateTransferOffer { index, .. }
                        if term >= self.raft.term() =>
                    {
                        Some(index)
                    }
                    _ => None,
                };
                self.raft.receive(from, term, message, ctx.now, ctx.rng);
                if let Some(index) = offer {
                    self.on_state_transfer_offer(index, ctx)?;
                }
                self.fail_lost_proposals(ctx);
            }
            SimulatedPeerPacket::WorkUnitRequest(unit) => {
                self.on_work_unit(unit, ctx.now + WORK_UNIT_PARENT_TIMEOUT_MS, ctx)
            }
            SimulatedPeerPacket::WorkUnitResponse(event) => self.on_job_event(*event, ctx),
            SimulatedPeerPacket::StateTransfer(message) => {
                self.on_state_transfer_message(from, message, ctx)
            }
            SimulatedPeerPacket::SubmitRequest { attempt, request } => {
                self.on_peer_submission(from, attempt, &request, ctx)
            }
            SimulatedPeerPacket::SubmitResponse { attempt, response } => {
                self.on_forward_response(attempt, &response, ctx)
            }
            SimulatedPeerPacket::TermRequest { id } => {
                let packet = SimulatedPeerPacket::TermResponse { id, term: self.raft.term() };
                ctx.send(from, packet);
            }
            SimulatedPeerPacket::TermResponse { id, term } => {
                self.on_term_response(from, id, term, ctx)
            }
            SimulatedPeerPacket::ClockRequest { round } => {
                self.respond_to_clock_probe(from, round, ctx)
            }
            SimulatedPeerPacket::ClockResponse { round, unix_ms, is_fit } => {
                self.on_clock_response(from, round, unix_ms, is_fit, ctx);
            }
        }
        self.process_raft_outputs(ctx);
        Ok(())
    }

    pub(crate) fn install_transferred_state(
        &mut self,
        disk: &SimulatedDisk,
        members: Rc<SimulatedRaftMembership>,
        ctx: &mut NodeEventContext<'_>,
    ) -> Result<(), FatalNodeError> {
        let position = disk.ledger.applied_index_and_term();
        if position.0 > self.chain.applied_index() {
            ctx.trace(self.id, format!("transfer installed at {position:?}"));
            self.chain = SimulatedChain::open(self.chain.config.clone(), disk.clone())?;
            ctx.observer.observe_position(self.id, &self.chain);
            ctx.schedule(0..=2, SimulatedNodeEvent::EntriesApplied);
            self.raft.on_snapshot_installed(position, members);
        }
        self.raft.mark_applied(position.0);
        Ok(())
    }

    /// Performs the outputs of the simulated Raft, and schedules the application of committed
    /// entries.
    pub(crate) fn process_raft_outputs(&mut self, ctx: &mut NodeEventContext<'_>) {
        for output in std::mem::take(&mut self.raft.outputs) {
            match output {
                SimulatedRaftOutput::Send { to, message } => {
                    let packet = SimulatedPeerPacket::Raft { term: self.raft.term(), message };
                    ctx.send(to, packet);
                }
                SimulatedRaftOutput::SyncLog => {
                    if !std::mem::replace(&mut self.is_sync_scheduled, true) {
                        ctx.schedule(1..=6, SimulatedNodeEvent::LogSynced);
                    }
                }
                SimulatedRaftOutput::RoleChanged => {
                    if self.raft.is_leader() {
                        let term = self.raft.term();
                        ctx.trace(self.id, format!("leads in term {term}"));
                        ctx.observer.observe(&SimulationObservation::LeaderElected {
                            node: self.id,
                            term,
                            at: ctx.now,
                        });
                    }
                    self.check_barrier(ctx);
                    ctx.schedule(0..=3, SimulatedNodeEvent::RoleChanged);
                }
            }
        }
        let is_behind = self.raft.last_applicable_index() > self.chain.applied_index();
        if is_behind && !std::mem::replace(&mut self.is_apply_scheduled, true) {
            ctx.schedule(0..=4, SimulatedNodeEvent::ApplyEntries);
        }
    }

    /// Applies a random number of committed entries.
    fn apply_committed_entries(
        &mut self,
        ctx: &mut NodeEventContext<'_>,
    ) -> Result<(), FatalNodeError> {
        let last = self.raft.last_applicable_index();
        let count = ctx.rng.next_in_range(1..=8);
        for _ in 0..count {
            let index = self.chain.applied_index() + 1;
            if index > last {
                break;
            }
            let Some(entry) = self.raft.entry(index).cloned() else {
                return Err(format!("entry {index} is to be applied and not in the log").into());
            };
            let position = RaftLogPosition { term: entry.term, leader: 0, index };
            let result = self.apply_entry(position, &entry.payload, ctx)?;
            ctx.observer.observe_position(self.id, &self.chain);
            if let Some((term, id)) = self.proposals.remove(&index) {
                report_proposal_outcome(id, result.filter(|_| term == entry.term), ctx);
            }
        }
        self.check_barrier(ctx);
        ctx.schedule(0..=2, SimulatedNodeEvent::EntriesApplied);
        Ok(())
    }

    /// Applies one entry. Raft's internal entries are empty and have no result.
    fn apply_entry(
        &mut self,
        position: RaftLogPosition,
        bytes: &[u8],
        ctx: &mut NodeEventContext<'_>,
    ) -> Result<Option<AppliedEntryResult>, FatalNodeError> {
        if bytes.is_empty() {
            ctx.trace(self.id, format!("{}: blank", position.index));
            return self.chain.apply_blank_entry(position).map(|()| None);
        }
        let pool_before = self.chain.pool().transactions().cloned().collect();
        let (result, events) = self.chain.apply_entry(position, bytes)?;
        let entry = ObservedLogEntry {
            node: self.id,
            bytes,
            pool_before,
            result: &result,
            events: &events,
        };
        ctx.observer.observe_entry(ctx.now, &self.chain, entry);
        Ok(Some(result))
    }

    fn persist_and_compact(&mut self, ctx: &mut NodeEventContext<'_>) {
        let count = ctx.rng.next_in_range(0..=self.chain.pending_write_count() as u64) as usize;
        self.chain.persist(count);
        let stored = self.chain.disk.ledger.applied_index_and_term().0;
        if stored
            > self.raft.last_purged_index()
                + self.retained_entry_count
                + LOG_COMPACTION_SLACK_ENTRIES
        {
            self.compact_log(stored - self.retained_entry_count, ctx);
        }
        ctx.schedule(50..=400, SimulatedNodeEvent::PersistWrites);
    }

    /// Appends an entry to the log, if this node leads. With an `id`, the outcome is reported to
    /// the producer.
    pub(crate) fn propose(
        &mut self,
        entry: Bytes,
        id: Option<ProposedEntryId>,
        ctx: &mut NodeEventContext<'_>,
    ) {
        // A leader whose lease has expired refuses too.
        let is_refused =
            !self.raft.is_leader() || ctx.is_injecting_faults && ctx.rng.chance_permille(5);
        let index = (!is_refused).then(|| self.raft.append(entry));
        let Some(id) = id else { return };
        let Some(index) = index else {
            let failure = ProposalFailure::NotProposed { leader: self.raft.leader() };
            return ctx
                .notify_producer(0..=2, BlockProducerInput::ProposalOutcome(id, Err(failure)));
        };
        self.proposals.insert(index, (self.raft.term(), id));
        // Some callers give up if the response is slow.
        if ctx.is_injecting_faults && ctx.rng.chance_permille(300) {
            ctx.schedule(20..=250, SimulatedNodeEvent::LoseProposalOutcome { index });
        }
    }

    /// Fails the Raft proposals whose log entries were overwritten, or are covered by a snapshot.
    fn fail_lost_proposals(&mut self, ctx: &mut NodeEventContext<'_>) {
        let applied = self.chain.applied_index();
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
                report_proposal_outcome(proposed, None, ctx);
            }
        }
    }

    /// Starts a new leader's barrier, which waits until its whole log is applied.
    pub(crate) fn start_barrier(&mut self, term: u64, ctx: &mut NodeEventContext<'_>) {
        // A retry of an earlier term must not replace the barrier of the present one.
        if !self.is_leader_in_term(term) {
            return self.fail_barrier(term, ctx);
        }
        self.barrier = Some((term, self.raft.last_index()));
        self.check_barrier(ctx);
    }

    fn is_leader_in_term(&self, term: u64) -> bool {
        self.raft.is_leader() && self.raft.term() == term
    }

    fn fail_barrier(&self, term: u64, ctx: &mut NodeEventContext<'_>) {
        let input = BlockProducerInput::BarrierFailed { term, leader: self.raft.leader() };
        ctx.notify_producer(2..=5, input);
    }

    fn check_barrier(&mut self, ctx: &mut NodeEventContext<'_>) {
        let Some((term, index)) = self.barrier else { return };
        if !self.is_leader_in_term(term) {
            self.barrier = None;
            self.fail_barrier(term, ctx);
        } else if self.chain.applied_index() >= index {
            self.barrier = None;
            self.start_clock_probe_round(Some(term), ctx);
        }
    }
}

/// Reports the outcome of a Raft proposal to the block producer. Without a result, it is unknown.
fn report_proposal_outcome(
    id: ProposedEntryId,
    result: Option<AppliedEntryResult>,
    ctx: &mut NodeEventContext<'_>,
) {
    let outcome = result.ok_or(ProposalFailure::OutcomeUnknown);
    ctx.notify_producer(0..=3, BlockProducerInput::ProposalOutcome(id, outcome));
}
