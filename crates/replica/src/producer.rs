//! Decides what a member proposes while it leads.
//!
//! [`Producer`] connects the [`Leader`] to the chain. It reports changes of the chain and the pool
//! to the leader, keeps the blocks and submissions in flight, and turns the leader's commands into
//! log entries, build requests and responses.

mod inputs_and_actions;
mod instant;

pub use inputs_and_actions::{Action, Input, PendingVerdicts, ProposalId, Verdicts};

use crate::{
    AdmitId, BuildId, BuildOrder, ChainView, ClockReading, Command, EntryResult, Head, Leader,
    LocalOptions, NextBlockContext, Origin, Proposal, ProposalFailure, Ticket, Tip, UnappliedBlock,
    next_block::next_base_fee, view::applied_index,
};
use alloy_consensus::{Header, Sealed};
use alloy_eips::eip1559::MIN_PROTOCOL_BASE_FEE;
use alloy_primitives::Bytes;
use blockraft_primitives::{
    AdmitBatch, BlockEntry, BlockTiming, ClusterVersion, LogEntry, NodeId,
    limits::{BLOCK_RUN_MS_MAX, BLOCK_RUN_MS_MIN},
};
use blockraft_scheduler::Distribution;
use blockraft_txpool::{AdmissionTimes, PendingNonces, PoolError, PrecheckedBatch};
use std::{collections::BTreeMap, sync::Arc, time::Duration};

/// The pool's verdicts on a proposed batch, or the reason why there are none.
type AdmitOutcome = Result<Vec<Result<(), PoolError>>, ProposalFailure>;

/// The state machine that admits transactions and produces blocks while its member leads.
#[derive(Debug)]
pub struct Producer<C> {
    leader: Leader,
    /// This member's node number, which its blocks record.
    proposer: NodeId,
    local: LocalOptions,
    /// Whether this member is configured to follow another chain.
    has_upstream: bool,
    /// Whether a block may be built from a batch that is not admitted yet.
    builds_from_batches: bool,
    /// The wall clock at the start, in milliseconds since 1970.
    started_ms: u64,
    /// The term in which this member leads, according to Raft.
    term: Option<u64>,
    seen: SeenChain,
    /// The timestamp of the last hardfork that was activated since the start. Admission and gas
    /// estimates follow the head's rules, so an idle chain gets one block of that hardfork.
    fork_time: Option<u64>,
    /// The block that was built last, until it is proposed or discarded.
    built: Option<(BuildId, Proposal)>,
    /// The blocks that are proposed and not applied, oldest first.
    proposed: Vec<(BuildId, Arc<UnappliedBlock>)>,
    /// The sender nonces that the proposed blocks use.
    in_flight: Arc<PendingNonces>,
    waiting: BTreeMap<Ticket, (C, PrecheckedBatch)>,
    next_ticket: Ticket,
    admission_times: AdmissionTimes,
}

/// The chain as it was last reported to the [`Leader`].
#[derive(Debug)]
struct SeenChain {
    head: Head,
    command_index: u64,
    requested_blocks: u64,
    /// The intervals between blocks, or `None` if blocks come from outside the cluster.
    timing: Option<BlockTiming>,
}

/// The chain, the time and the collected actions of one [`Producer::step`].
struct Context<'a, V, C> {
    chain: &'a V,
    now: ClockReading,
    actions: Vec<Action<C>>,
}

impl<C> Producer<C> {
    /// Creates the producer of a member that starts at `now`. Unless `builds_blocks` is set, it
    /// only admits transactions.
    pub fn new(
        chain: &impl ChainView,
        now: ClockReading,
        proposer: NodeId,
        local: LocalOptions,
        builds_blocks: bool,
    ) -> Self {
        let head = head_of(&chain.head());
        let leader = Leader::new(0, head).with_start_delay();
        let timing = builds_blocks.then(BlockTiming::default);
        Self {
            leader: if builds_blocks { leader } else { leader.without_blocks() },
            proposer,
            local,
            has_upstream: false,
            builds_from_batches: true,
            started_ms: now.unix_ms,
            term: None,
            seen: SeenChain { head, command_index: 0, requested_blocks: 0, timing },
            fork_time: None,
            built: None,
            proposed: Vec::new(),
            in_flight: Arc::default(),
            waiting: BTreeMap::new(),
            next_ticket: 0,
            admission_times: AdmissionTimes::default(),
        }
    }

    /// Sets whether this member is configured to follow another chain. It then builds no block
    /// before a take-over.
    pub fn with_upstream(self, has_upstream: bool) -> Self {
        Self { has_upstream, ..self }
    }

    /// Sets how this member shares the execution of blocks. The owners of partitions take
    /// transactions from their own pools, so with [`Distribution::Always`] every batch is admitted
    /// before its block is built.
    pub fn with_distribution(self, distribution: Distribution) -> Self {
        Self { builds_from_batches: distribution != Distribution::Always, ..self }
    }

    /// Returns the term in which this member leads and has passed its barrier.
    pub fn leading_term(&self) -> Option<u64> {
        self.leader.leading_term()
    }

    /// Returns the number of blocks that are proposed and not applied.
    pub fn proposed_count(&self) -> usize {
        self.proposed.len()
    }

    /// Removes the batches of expired gateways that have not been proposed yet, and returns those
    /// gateways.
    pub fn withdraw(&mut self, is_expired: impl Fn(&C) -> bool) -> Vec<C> {
        let withdrawn = self.waiting.extract_if(.., |submission_id, (client, _)| {
            is_expired(client) && self.leader.withdraw(*submission_id)
        });
        withdrawn.map(|(_, (client, _))| client).collect()
    }

    /// Handles one input, and returns the actions that follow from it.
    pub fn step(
        &mut self,
        chain: &impl ChainView,
        now: ClockReading,
        input: Input<C>,
    ) -> Vec<Action<C>> {
        let cx = &mut Context { chain, now, actions: Vec::new() };
        match input {
            Input::Role { term, leader } => self.on_role(cx, term, leader),
            Input::CaughtUp { term, is_fit } => {
                // The barrier may have applied the entry that begins following.
                if chain.settings().is_following() {
                    self.follow_chain(cx);
                }
                self.on_fitness(cx, is_fit);
                self.leader.on_caught_up(term, now);
                self.advance_leader(cx);
            }
            Input::BarrierFailed { term, leader } => {
                self.leader.on_barrier_failed(term, leader);
                self.advance_leader(cx);
            }
            Input::Fitness { is_fit } => self.on_fitness(cx, is_fit),
            Input::Serving => {
                self.leader.on_serving(now);
                self.advance_leader(cx);
            }
            Input::Applied => self.on_applied(cx),
            Input::Submitted { client, batch, last_index: last_log_index } => {
                self.on_submitted(cx, client, batch, last_log_index)
            }
            Input::Built(build_id, proposal) => self.on_built(cx, build_id, proposal),
            Input::Outcome(ProposalId::Admit(proposal_id), outcome) => {
                self.on_admit(cx, proposal_id, admit_verdicts(outcome));
            }
            Input::Outcome(ProposalId::Block(build_id), outcome) => {
                self.on_block(cx, build_id, outcome)
            }
            Input::Outcome(
                ProposalId::InstantBlock { admit: proposal_id, build: build_id, count },
                outcome,
            ) => {
                self.on_instant_block(cx, proposal_id, count, build_id, outcome);
            }
            Input::Timer => {
                self.leader.on_timer();
                self.advance_leader(cx);
            }
            Input::Tick => self.on_tick(cx),
        }
        std::mem::take(&mut cx.actions)
    }

    fn on_role<V: ChainView>(
        &mut self,
        cx: &mut Context<'_, V, C>,
        term: Option<u64>,
        leader: Option<NodeId>,
    ) {
        if std::mem::replace(&mut self.term, term) != term {
            self.retain_proposed(|_, _| false);
        }
        match term {
            Some(term) => self.leader.on_elected(term),
            None => self.leader.on_deposed(leader),
        }
        self.advance_leader(cx);
    }

    fn on_fitness<V: ChainView>(&mut self, cx: &mut Context<'_, V, C>, is_fit: bool) {
        self.leader.set_fitness(is_fit);
        self.advance_leader(cx);
    }

    fn on_applied<V: ChainView>(&mut self, cx: &mut Context<'_, V, C>) {
        self.follow_chain(cx);
        if self.leading_term().is_some() && self.has_executable(cx.chain) {
            self.leader.on_pool_ready();
            self.advance_leader(cx);
        }
        self.check_room(cx);
    }

    fn on_submitted<V: ChainView>(
        &mut self,
        cx: &mut Context<'_, V, C>,
        client: C,
        batch: PrecheckedBatch,
        last_log_index: u64,
    ) {
        self.check_room(cx);
        let submission_id = self.next_ticket;
        let transactions = batch.passed.clone();
        self.next_ticket += 1;
        self.waiting.insert(submission_id, (client, batch));
        if self.is_instant(cx, &transactions, last_log_index) {
            self.leader.on_submitted_to_idle_pool(submission_id, transactions, cx.now);
        } else {
            self.leader.on_submitted(submission_id, transactions);
        }
        self.advance_leader(cx);
    }

    fn on_built<V: ChainView>(
        &mut self,
        cx: &mut Context<'_, V, C>,
        build_id: BuildId,
        proposal: Option<Proposal>,
    ) {
        self.follow_commands(cx);
        let Some(mut proposal) = proposal else {
            self.leader.on_build_failed(build_id, cx.now);
            return self.advance_leader(cx);
        };
        if self.leader.is_overdue(build_id) && !instant::bind_to_pool(cx.chain, &mut proposal) {
            cx.actions.push(Action::Abandon(proposal.block.header.hash()));
            self.leader.on_build_failed(build_id, cx.now);
            return self.advance_leader(cx);
        }
        let head = head_of(&proposal.block.header);
        let is_empty = proposal.is_empty;
        self.built = Some((build_id, proposal));
        self.leader.on_block_built(build_id, head, is_empty, cx.now);
        self.advance_leader(cx);
    }

    fn on_admit<V: ChainView>(
        &mut self,
        cx: &mut Context<'_, V, C>,
        proposal_id: AdmitId,
        outcome: AdmitOutcome,
    ) {
        match outcome {
            Ok(verdicts) => self.leader.on_admit_applied(proposal_id, verdicts),
            Err(failure) => self.leader.on_admit_failed(proposal_id, failure),
        }
        self.advance_leader(cx);
    }

    fn on_block<V: ChainView>(
        &mut self,
        cx: &mut Context<'_, V, C>,
        build_id: BuildId,
        outcome: Result<EntryResult, ProposalFailure>,
    ) {
        let failure = match outcome {
            // The leader learns of an accepted block from the change of the head.
            Ok(EntryResult::Accepted { .. }) => return,
            Err(failure) => failure,
            Ok(_) => ProposalFailure::NotProposed { leader: None },
        };
        self.follow_commands(cx);
        self.leader.on_proposal_failed(build_id, failure, cx.now);
        self.advance_leader(cx);
    }

    fn on_tick<V: ChainView>(&mut self, cx: &mut Context<'_, V, C>) {
        self.fork_time = self.activated_fork(cx.chain, cx.now.unix_ms);
        // On a forked chain, transactions that waited for base values may be executable now.
        if cx.chain.is_fork() {
            self.on_applied(cx)
        } else {
            self.follow_chain(cx)
        }
        let next_id = cx.chain.applied().next_admission;
        if let Some(below) = self.admission_times.advance(cx.now.tick, next_id)
            && self.leading_term().is_some()
            && cx.chain.settings().version() >= ClusterVersion::V2
            && cx.chain.pool().has_expired(below)
        {
            // If this entry is lost, the next sample produces another.
            cx.actions.push(propose_untracked(LogEntry::Expire { below }));
        }
    }

    /// Returns the timestamp of the last hardfork that the wall clock has reached since the start.
    /// On a development chain, the chain's own clock must have reached it too, and blocks must be
    /// produced automatically.
    fn activated_fork(&self, chain: &impl ChainView, now_ms: u64) -> Option<u64> {
        let chain_time = chain.development().controls.timestamp(now_ms, &chain.head(), 0);
        let elapsed = self.started_ms / 1000..=chain_time.min(now_ms / 1000);
        let hardforks = chain.settings().forks().into_iter();
        let hardforks = hardforks.filter(|(key, at)| key.ends_with("Time") && elapsed.contains(at));
        let is_automatic = |_: &u64| !NextBlockContext::of(chain, &self.local).timing().on_demand;
        hardforks.map(|(_, at)| at).max().filter(is_automatic)
    }

    /// Reports a new command of a test method before the result of a build or a proposal. A block
    /// that the command has made stale must be neither proposed nor counted as a failure.
    fn follow_commands<V: ChainView>(&mut self, cx: &mut Context<'_, V, C>) {
        if Tip::of(cx.chain).command_index != self.seen.command_index {
            self.follow_chain(cx);
        }
    }

    /// Reports changes of the block intervals, the number of requested blocks and the head to the
    /// leader.
    fn follow_chain<V: ChainView>(&mut self, cx: &mut Context<'_, V, C>) {
        let tip = Tip::of(cx.chain);
        let mut timing = NextBlockContext::of(cx.chain, &self.local).timing();
        let needs_hardfork_block = self.fork_time > Some(tip.header.timestamp);
        let head = head_of(&tip.header);
        let mut requested = tip.requested_blocks.max(needs_hardfork_block.into());
        if cx.chain.settings().expects_foreign_blocks(self.has_upstream) {
            timing.on_demand = true;
            requested = 0;
        }
        if self.seen.timing.is_some_and(|seen| seen != timing) {
            self.seen.timing = Some(timing);
            self.leader.set_block_timing(timing, cx.now);
            self.advance_leader(cx);
        }
        if self.seen.command_index != tip.command_index {
            let command_index = tip.command_index;
            self.seen = SeenChain { head, command_index, requested_blocks: requested, ..self.seen };
            self.retain_proposed(|_, _| false);
            self.leader.on_chain_edited(head, requested, cx.now);
            return self.advance_leader(cx);
        }
        if std::mem::replace(&mut self.seen.requested_blocks, requested) != requested {
            self.leader.set_requested_blocks(requested);
            self.advance_leader(cx);
        }
        if std::mem::replace(&mut self.seen.head, head) != head {
            self.retain_proposed(|_, block| block.header.number > head.number);
            self.leader.on_block_applied(head);
            self.advance_leader(cx);
        }
    }

    /// Returns whether the pool may hold a transaction for the next block, or one that empty blocks
    /// would make includable.
    fn has_executable(&self, chain: &impl ChainView) -> bool {
        let base_fee = match self.proposed.last() {
            Some((_, block)) => next_base_fee(chain, &block.header),
            None => next_base_fee(chain, &chain.head()),
        };
        let reachable_fee = base_fee.unwrap_or(0).min(MIN_PROTOCOL_BASE_FEE);
        let taken: usize = self.proposed.iter().map(|(_, block)| block.transactions.len()).sum();
        let pool = chain.pool();
        pool.status().0 > taken && pool.has_executable(reachable_fee.into())
    }

    fn check_room<V: ChainView>(&mut self, cx: &mut Context<'_, V, C>) {
        if self.leading_term().is_some() && cx.chain.pool().needs_eviction() {
            self.leader.on_pool_crowded(cx.now);
            self.advance_leader(cx);
        }
    }

    /// Turns the leader's commands into actions. It must be called after every event that is
    /// reported to the leader.
    fn advance_leader<V: ChainView>(&mut self, cx: &mut Context<'_, V, C>) {
        for command in self.leader.advance(cx.now) {
            match command {
                Command::Barrier { term } => cx.actions.push(Action::Barrier { term }),
                Command::ProposeAdmit { admit: proposal_id, batch } => {
                    self.propose_batch(cx, proposal_id, batch)
                }
                Command::BuildBlock { build: build_id, parent, timestamp } => {
                    let request = self.order(cx.now, build_id, parent, timestamp);
                    cx.actions.push(Action::Build(build_id, request));
                }
                Command::ProposeBlock { build: build_id } => self.propose_block(cx, build_id),
                Command::BuildInstantBlock { build: build_id, parent, timestamp, transactions } => {
                    let request = self.order(cx.now, build_id, parent, timestamp);
                    let request = BuildOrder { batch: Some(transactions), ..request };
                    cx.actions.push(Action::Build(build_id, request));
                }
                Command::ProposeInstantBlock { admit: proposal_id, batch, build: build_id } => {
                    self.propose_instant_block(cx, proposal_id, batch, build_id);
                }
                Command::DiscardBlock { build: build_id } => {
                    cx.actions.extend(self.discard(build_id))
                }
                Command::Reply { ticket: submission_id, verdicts } => {
                    cx.actions.extend(self.waiting.remove(&submission_id).map(
                        |(client, batch)| {
                            Action::Respond(client, PendingVerdicts { batch, proposed: verdicts })
                        },
                    ));
                }
                Command::Refuse { tickets, refusal } => {
                    let refused = tickets
                        .iter()
                        .filter_map(|submission_id| self.waiting.remove(submission_id));
                    cx.actions.extend(refused.map(|(client, _)| Action::Refuse(client, refusal)));
                }
                Command::Wake { at } => cx.actions.push(Action::Wake(at)),
                Command::MakeRoom { is_idle } => {
                    // A block in flight may refer to any retired transaction, so none is discarded
                    // unless the leader is idle.
                    let pool_index = if is_idle { applied_index(cx.chain) } else { 0 };
                    cx.actions.push(propose_untracked(LogEntry::MakeRoom { pool_index }));
                }
                Command::StepDown { term } => cx.actions.push(Action::StepDown { term }),
            }
        }
    }

    fn propose_batch<V: ChainView>(
        &mut self,
        cx: &mut Context<'_, V, C>,
        proposal_id: AdmitId,
        batch: AdmitBatch,
    ) {
        let bytes = batch.encode_entry();
        let id = Some(ProposalId::Admit(proposal_id));
        let entry = LogEntry::Admit(batch);
        cx.actions.push(Action::Propose { id, bytes, entry });
    }

    fn order(
        &self,
        now: ClockReading,
        build_id: BuildId,
        parent: Head,
        timestamp: u64,
    ) -> BuildOrder {
        assert_eq!(
            self.leading_term(),
            Some(build_id.term),
            "no block is built before the barrier"
        );
        // A block that a client requested has no time limit, because it must include every
        // transaction that fits.
        let timed =
            self.seen.timing.filter(|timing| !timing.on_demand && self.seen.requested_blocks == 0);
        let run_ms =
            timed.map(|timing| timing.block_time_ms.clamp(BLOCK_RUN_MS_MIN, BLOCK_RUN_MS_MAX));
        BuildOrder {
            parent: parent.hash,
            timestamp,
            now_ms: now.unix_ms,
            origin: Origin { term: build_id.term, proposer: self.proposer },
            local: self.local,
            unapplied: self.proposed.iter().map(|(_, block)| block.clone()).collect(),
            in_flight: self.in_flight.clone(),
            command_index: self.seen.command_index,
            time_max: run_ms.map(Duration::from_millis),
            batch: None,
        }
    }

    /// Records the built block as proposed, and returns its encoded and its decoded entry.
    fn mark_proposed(&mut self, build_id: BuildId) -> (Bytes, Box<BlockEntry>) {
        let built = self.built.take_if(|(id, _)| *id == build_id);
        let (_, Proposal { block, entry: bytes, content, .. }) =
            built.expect("the leader proposes a block in the step that reports it");
        let parent = block.header.parent_hash;
        assert!(
            self.proposed.iter().all(|(_, other)| other.header.parent_hash != parent),
            "a second block is proposed on a parent only after the log has refused the first"
        );
        self.proposed.push((build_id, block));
        self.retain_proposed(|_, _| true);
        (bytes, content)
    }

    fn propose_block<V: ChainView>(&mut self, cx: &mut Context<'_, V, C>, build_id: BuildId) {
        let (bytes, content) = self.mark_proposed(build_id);
        let id = Some(ProposalId::Block(build_id));
        let entry = LogEntry::Block(content);
        cx.actions.push(Action::Propose { id, bytes, entry });
    }

    /// Discards a block that will not join the chain, whether or not it was proposed.
    fn discard(&mut self, build_id: BuildId) -> Option<Action<C>> {
        let built = self.built.take_if(|(id, _)| *id == build_id).map(|(_, built)| built.block);
        let proposed = self.proposed.iter().find(|(id, _)| *id == build_id).map(|(_, block)| block);
        let hash = built.as_ref().or(proposed)?.header.hash();
        self.retain_proposed(|id, _| id != build_id);
        Some(Action::Abandon(hash))
    }

    /// Removes proposed blocks, and recomputes the nonces of the remaining ones.
    fn retain_proposed(&mut self, is_retained: impl Fn(BuildId, &UnappliedBlock) -> bool) {
        self.proposed.retain(|(build_id, block)| is_retained(*build_id, block));
        let mut in_flight = PendingNonces::new();
        for (_, block) in &self.proposed {
            in_flight.add(&block.transactions);
            in_flight.add_dropped(&block.dropped);
        }
        self.in_flight = Arc::new(in_flight);
    }
}

/// Returns the action that proposes an entry whose outcome is not needed.
fn propose_untracked<C>(entry: LogEntry) -> Action<C> {
    Action::Propose { id: None, bytes: entry.encode(), entry }
}

fn admit_verdicts(outcome: Result<EntryResult, ProposalFailure>) -> AdmitOutcome {
    match outcome? {
        EntryResult::Admitted(verdicts) => Ok(verdicts),
        _ => Err(ProposalFailure::Unknown),
    }
}

fn head_of(header: &Sealed<Header>) -> Head {
    Head { number: header.number, hash: header.hash(), timestamp: header.timestamp }
}
