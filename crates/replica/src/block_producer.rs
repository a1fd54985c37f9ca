//! Decides what a member proposes while it leads.
//!
//! [`BlockProducer`] connects the [`LeaderStateMachine`] to the chain. It reports changes of the
//! chain and the pool to the leader, keeps the blocks and submissions in flight, and turns the
//! leader's commands into log entries, build requests and responses.

mod inputs_and_actions;
mod instant_blocks;

pub use inputs_and_actions::{
    BlockProducerAction, BlockProducerInput, PrecheckAndPoolVerdicts, ProposedEntryId,
    TxBatchAdmissionResponse,
};

use crate::{
    AppliedEntryResult, BlockBuildId, BlockBuildRequest, BlockProposal, BlockProposer, ChainView,
    ClockReading, LeaderCommand, LeaderStateMachine, LocalBlockOptions, NextBlockOptions,
    ParentBlockRef, ProposalFailure, TestOverrides, TxBatchProposalId, TxSubmissionId,
    UnappliedBlock, base_fee_history::with_base_fee_recovery,
    chain_time_recovery::ChainTimeRecovery, chain_view::applied_index_or_zero,
    next_block_options::next_base_fee,
};
use alloy_consensus::{Header, Sealed, Transaction as _};
use alloy_eips::eip1559::MIN_PROTOCOL_BASE_FEE;
use alloy_primitives::Bytes;
use blockraft_primitives::{
    BlockLogEntry, BlockTiming, LogEntry, MemberChainKind, NodeId, Transaction, TxAdmissionBatch,
    limits::{BLOCK_BUILD_BUDGET_MS_MAX, BLOCK_BUILD_BUDGET_MS_MIN},
};
use blockraft_scheduler::ExecutionDistributionPolicy;
use blockraft_txpool::{InFlightNonces, PoolError, PoolExpiryTracker, PrecheckedTxBatch};
use std::{collections::BTreeMap, sync::Arc, time::Duration};

/// The pool's verdicts on a proposed transaction batch, or the reason why there are none.
type TxBatchAdmissionOutcome = Result<Vec<Result<(), PoolError>>, ProposalFailure>;

/// The state machine that admits transactions and produces blocks while its member leads.
#[derive(Debug)]
pub struct BlockProducer<C> {
    leader: LeaderStateMachine,
    /// This member's node number, which its blocks record.
    member_number: NodeId,
    local_options: LocalBlockOptions,
    kind: MemberChainKind,
    /// Whether a block may be built directly from a transaction batch that has not entered the
    /// pool.
    allows_instant_blocks: bool,
    /// The wall clock when the block producer started, in milliseconds since 1970.
    started_at_unix_ms: u64,
    /// The term in which this member leads, according to Raft.
    term: Option<u64>,
    reported_chain: LastReportedChainState,
    /// The timestamp of the last hardfork that was activated since the start. Admission and gas
    /// estimates follow the head's rules, so an idle chain gets one block of that hardfork.
    hardfork_timestamp: Option<u64>,
    /// The block that was built last, until it is proposed or discarded.
    built_block: Option<(BlockBuildId, BlockProposal)>,
    /// The blocks that are proposed and not applied, oldest first.
    proposed_blocks: Vec<(BlockBuildId, Arc<UnappliedBlock>)>,
    /// The sender nonces that the proposed blocks use.
    in_flight_nonces: Arc<InFlightNonces>,
    pending_submissions: BTreeMap<TxSubmissionId, (C, PrecheckedTxBatch)>,
    next_submission_id: TxSubmissionId,
    expiry_tracker: PoolExpiryTracker,
    time_recovery: ChainTimeRecovery,
}

/// The chain as it was last reported to the [`LeaderStateMachine`].
#[derive(Debug)]
struct LastReportedChainState {
    head: ParentBlockRef,
    last_command_index: u64,
    requested_block_count: u64,
    /// The intervals between blocks, or `None` if blocks come from outside the cluster.
    timing: Option<BlockTiming>,
}

/// The chain, the time and the collected actions of one [`BlockProducer::step`].
struct BlockProducerStepContext<'a, V, C> {
    chain: &'a V,
    now: ClockReading,
    actions: Vec<BlockProducerAction<C>>,
}

impl<C> BlockProducer<C> {
    /// Creates the producer of a member that starts at `now`. While the blocks of its `kind` of
    /// chain come from elsewhere, it only admits transactions.
    pub fn new(
        chain: &impl ChainView,
        now: ClockReading,
        member_number: NodeId,
        local_options: LocalBlockOptions,
        kind: MemberChainKind,
    ) -> Self {
        let builds_blocks = kind.may_build_blocks();
        let head = parent_ref_of(&chain.head());
        let leader = LeaderStateMachine::new(0, head).with_start_delay();
        let timing = if builds_blocks { Some(BlockTiming::default()) } else { None };

        Self {
            leader: if builds_blocks { leader } else { leader.without_block_production() },
            member_number,
            local_options,
            kind,
            allows_instant_blocks: true,
            started_at_unix_ms: now.unix_ms,
            term: None,
            reported_chain: LastReportedChainState {
                head,
                last_command_index: 0,
                requested_block_count: 0,
                timing,
            },
            hardfork_timestamp: None,
            built_block: None,
            proposed_blocks: Vec::new(),
            in_flight_nonces: Arc::default(),
            pending_submissions: BTreeMap::new(),
            next_submission_id: 0,
            expiry_tracker: PoolExpiryTracker::default(),
            time_recovery: ChainTimeRecovery::default(),
        }
    }

    /// Sets how this member shares the execution of blocks. The owners of partitions take
    /// transactions from their own pools, so with [`ExecutionDistributionPolicy::Always`] every
    /// batch is admitted before its block is built.
    pub fn with_distributed_execution(self, policy: ExecutionDistributionPolicy) -> Self {
        Self { allows_instant_blocks: policy != ExecutionDistributionPolicy::Always, ..self }
    }

    /// Returns the term in which this member leads and has applied all entries committed in earlier
    /// terms.
    pub fn leading_term(&self) -> Option<u64> {
        self.leader.leading_term()
    }

    /// Returns the number of blocks that are proposed and not applied.
    pub fn proposed_block_count(&self) -> usize {
        self.proposed_blocks.len()
    }

    /// Returns whether this member leads, and builds fewer blocks because wrong clocks have put the
    /// chain's time ahead.
    pub fn is_waiting_for_clock(&self) -> bool {
        self.time_recovery.is_active()
            && self.reported_chain.timing.is_some()
            && self.leading_term().is_some()
    }

    /// Removes the unproposed transaction batches whose submitters have timed out, and returns
    /// those submitters.
    pub fn withdraw_expired_submissions(&mut self, is_expired: impl Fn(&C) -> bool) -> Vec<C> {
        let withdrawn = self.pending_submissions.extract_if(.., |submission_id, (client, _)| {
            is_expired(client) && self.leader.withdraw_submission(*submission_id)
        });
        withdrawn.map(|(_, (client, _))| client).collect()
    }

    /// Returns whether this member leads, and a pooled or submitted transaction has the sender and
    /// the nonce of `tx`. Otherwise `tx` replaces no transaction if it is submitted next.
    pub fn is_nonce_taken(&self, chain: &impl ChainView, tx: &Transaction) -> bool {
        if self.leading_term().is_none() {
            return false;
        }
        let (sender, nonce) = (tx.signer(), tx.nonce());
        let is_pooled = chain.pool().pending_nonce(sender, nonce, u128::MAX) != nonce;
        let mut submitted =
            self.pending_submissions.values().flat_map(|(_, batch)| &batch.passed_transactions);
        is_pooled || submitted.any(|other| other.signer() == sender && other.nonce() == nonce)
    }

    /// Advances the block producer by one input event, and returns the actions that follow from it.
    pub fn step(
        &mut self,
        chain: &impl ChainView,
        now: ClockReading,
        input: BlockProducerInput<C>,
    ) -> Vec<BlockProducerAction<C>> {
        let cx = &mut BlockProducerStepContext { chain, now, actions: Vec::new() };
        match input {
            BlockProducerInput::RoleChanged { term, leader } => {
                self.on_role_changed(cx, term, leader)
            }
            BlockProducerInput::CaughtUp { term, is_fit } => {
                // The barrier may have applied the entry that begins following.
                if chain.settings().logged_kind().is_following() {
                    self.report_chain_changes(cx);
                }
                self.on_fitness(cx, is_fit);
                self.leader.on_caught_up(term, now);
                self.advance_leader(cx);
            }
            BlockProducerInput::BarrierFailed { term, leader } => {
                self.leader.on_read_barrier_failed(term, leader);
                self.advance_leader(cx);
            }
            BlockProducerInput::FitnessChecked { is_fit } => self.on_fitness(cx, is_fit),
            BlockProducerInput::ServingClients => {
                self.leader.on_serving_clients(now);
                self.advance_leader(cx);
            }
            BlockProducerInput::EntriesApplied => self.on_applied(cx),
            BlockProducerInput::BatchSubmitted { client, batch, last_log_index } => {
                self.on_submitted(cx, client, batch, last_log_index)
            }
            BlockProducerInput::BuildFinished(build_id, proposal) => {
                self.on_build_finished(cx, build_id, proposal)
            }
            BlockProducerInput::ProposalOutcome(
                ProposedEntryId::Admission(proposal_id),
                outcome,
            ) => {
                self.on_admission_outcome(cx, proposal_id, to_admission_outcome(outcome));
            }
            BlockProducerInput::ProposalOutcome(ProposedEntryId::Block(build_id), outcome) => {
                self.on_block_outcome(cx, build_id, outcome)
            }
            BlockProducerInput::ProposalOutcome(
                ProposedEntryId::InstantBlock { proposal_id, build_id, tx_count },
                outcome,
            ) => {
                self.on_instant_block_outcome(cx, proposal_id, tx_count, build_id, outcome);
            }
            BlockProducerInput::TimerFired => {
                self.leader.on_timer();
                self.advance_leader(cx);
            }
            BlockProducerInput::Tick => self.on_tick(cx),
        }
        std::mem::take(&mut cx.actions)
    }

    fn on_role_changed<V: ChainView>(
        &mut self,
        cx: &mut BlockProducerStepContext<'_, V, C>,
        term: Option<u64>,
        leader: Option<NodeId>,
    ) {
        if self.term != term {
            self.term = term;
            self.retain_proposed(|_, _| false);
        }
        match term {
            Some(term) => self.leader.on_elected(term),
            None => self.leader.on_deposed(leader),
        }
        self.advance_leader(cx);
    }

    fn on_fitness<V: ChainView>(
        &mut self,
        cx: &mut BlockProducerStepContext<'_, V, C>,
        is_fit: bool,
    ) {
        self.leader.set_fit_to_lead(is_fit);
        self.advance_leader(cx);
    }

    fn on_applied<V: ChainView>(&mut self, cx: &mut BlockProducerStepContext<'_, V, C>) {
        self.report_chain_changes(cx);
        if self.leading_term().is_some() && self.has_executable_transactions(cx.chain) {
            self.leader.on_executable_transactions();
            self.advance_leader(cx);
        }
        self.request_eviction_if_needed(cx);
    }

    fn on_submitted<V: ChainView>(
        &mut self,
        cx: &mut BlockProducerStepContext<'_, V, C>,
        client: C,
        batch: PrecheckedTxBatch,
        last_log_index: u64,
    ) {
        self.request_eviction_if_needed(cx);

        let submission_id = self.next_submission_id;
        let transactions = batch.passed_transactions.clone();
        self.next_submission_id += 1;
        self.pending_submissions.insert(submission_id, (client, batch));

        if self.qualifies_for_instant_block(cx, &transactions, last_log_index) {
            self.leader.on_submitted_to_idle_pool(submission_id, transactions, cx.now);
        } else {
            self.leader.on_transactions_submitted(submission_id, transactions);
        }
        self.advance_leader(cx);
    }

    fn on_build_finished<V: ChainView>(
        &mut self,
        cx: &mut BlockProducerStepContext<'_, V, C>,
        build_id: BlockBuildId,
        proposal: Option<BlockProposal>,
    ) {
        self.report_development_commands(cx);

        let Some(mut proposal) = proposal else {
            self.leader.on_build_failed(build_id, cx.now);
            return self.advance_leader(cx);
        };
        if self.leader.is_instant_build_overdue(build_id)
            && !instant_blocks::resolve_admission_ids(cx.chain, &mut proposal)
        {
            cx.actions.push(BlockProducerAction::DiscardBlock(proposal.block.header.hash()));
            self.leader.on_build_failed(build_id, cx.now);
            return self.advance_leader(cx);
        }

        let head = parent_ref_of(&proposal.block.header);
        let is_empty = proposal.is_empty;
        self.built_block = Some((build_id, proposal));
        self.leader.on_block_built(build_id, head, is_empty, cx.now);
        self.advance_leader(cx);
    }

    fn on_admission_outcome<V: ChainView>(
        &mut self,
        cx: &mut BlockProducerStepContext<'_, V, C>,
        proposal_id: TxBatchProposalId,
        outcome: TxBatchAdmissionOutcome,
    ) {
        match outcome {
            Ok(verdicts) => self.leader.on_admission_applied(proposal_id, verdicts),
            Err(failure) => self.leader.on_admission_failed(proposal_id, failure),
        }
        self.advance_leader(cx);
    }

    fn on_block_outcome<V: ChainView>(
        &mut self,
        cx: &mut BlockProducerStepContext<'_, V, C>,
        build_id: BlockBuildId,
        outcome: Result<AppliedEntryResult, ProposalFailure>,
    ) {
        let failure = match outcome {
            // The leader learns of an accepted block from the change of the head.
            Ok(AppliedEntryResult::Accepted { .. }) => return,
            Err(failure) => failure,
            Ok(_) => ProposalFailure::NotProposed { leader: None },
        };

        self.report_development_commands(cx);
        self.leader.on_block_proposal_failed(build_id, failure, cx.now);
        self.advance_leader(cx);
    }

    fn on_tick<V: ChainView>(&mut self, cx: &mut BlockProducerStepContext<'_, V, C>) {
        self.hardfork_timestamp = self.activated_hardfork_timestamp(cx.chain, cx.now.unix_ms);
        // On a forked chain, transactions that waited for base values may be executable now.
        if cx.chain.is_forked_chain() {
            self.on_applied(cx)
        } else {
            self.report_chain_changes(cx)
        }

        let next_id = cx.chain.applied_position().next_admission;
        if let Some(below) = self.expiry_tracker.advance(cx.now.monotonic, next_id)
            && self.leading_term().is_some()
            && cx.chain.pool().has_expired_transactions(below)
        {
            // If this entry is lost, the next sample produces another.
            cx.actions.push(propose_untracked(LogEntry::ExpireTransactions { below }));
        }
    }

    /// Returns the timestamp of the last hardfork that the wall clock has reached since the start.
    /// On a development chain, the chain's own clock must have reached it too, and blocks must be
    /// produced automatically.
    fn activated_hardfork_timestamp(&self, chain: &impl ChainView, now_ms: u64) -> Option<u64> {
        let overrides = TestOverrides::read(chain);
        let chain_time = overrides.controls().next_block_timestamp(now_ms, overrides.head(), 0);
        let elapsed = self.started_at_unix_ms / 1000..=chain_time.min(now_ms / 1000);
        let hardforks = chain.settings().hardfork_activations().into_iter();
        let hardforks = hardforks.filter(|(key, at)| key.ends_with("Time") && elapsed.contains(at));
        let timestamp = hardforks.map(|(_, at)| at).max()?;

        if self.block_timing(chain, &overrides).mines_on_demand { None } else { Some(timestamp) }
    }

    fn block_timing(&self, chain: &impl ChainView, overrides: &TestOverrides) -> BlockTiming {
        NextBlockOptions::new(&chain.settings(), &self.local_options, overrides).block_timing()
    }

    /// Reports a newly applied test RPC command to the leader's state machine, before the result of
    /// a build or a proposal. A block that the command has made stale must be neither proposed nor
    /// counted as a failure.
    fn report_development_commands<V: ChainView>(
        &mut self,
        cx: &mut BlockProducerStepContext<'_, V, C>,
    ) {
        if TestOverrides::read_locked(cx.chain).last_command_index()
            != self.reported_chain.last_command_index
        {
            self.report_chain_changes(cx);
        }
    }

    /// Reports changes of the block intervals, the number of requested blocks and the head to the
    /// leader.
    fn report_chain_changes<V: ChainView>(&mut self, cx: &mut BlockProducerStepContext<'_, V, C>) {
        let overrides = TestOverrides::read_locked(cx.chain);
        let head = parent_ref_of(overrides.head());
        let timing = self.block_timing(cx.chain, &overrides);
        let timing = self.time_recovery.adjust_timing(cx.chain, &overrides, cx.now, timing);
        let mut timing = with_base_fee_recovery(cx.chain, &overrides, timing);
        let needs_hardfork_block = self.hardfork_timestamp > Some(head.timestamp);
        let mut requested_block_count = overrides.blocks_to_mine().max(needs_hardfork_block.into());
        if self.kind.expects_upstream_blocks(cx.chain.settings().logged_kind()) {
            timing.mines_on_demand = true;
            requested_block_count = 0;
        }

        if self.reported_chain.timing.is_some_and(|seen| seen != timing) {
            self.reported_chain.timing = Some(timing);
            self.leader.set_block_timing(timing, cx.now);
            self.advance_leader(cx);
        }

        let last_command_index = overrides.last_command_index();
        if self.reported_chain.last_command_index != last_command_index {
            self.reported_chain = LastReportedChainState {
                head,
                last_command_index,
                requested_block_count,
                ..self.reported_chain
            };
            self.retain_proposed(|_, _| false);
            self.leader.on_development_command(head, requested_block_count, cx.now);
            return self.advance_leader(cx);
        }

        if self.reported_chain.requested_block_count != requested_block_count {
            self.reported_chain.requested_block_count = requested_block_count;
            self.leader.set_blocks_to_mine(requested_block_count);
            self.advance_leader(cx);
        }

        if self.reported_chain.head != head {
            self.reported_chain.head = head;
            self.retain_proposed(|_, block| block.header.number > head.number);
            self.leader.on_block_applied(head);
            self.advance_leader(cx);
        }
    }

    /// Returns whether the pool may hold a transaction for the next block, or one that empty blocks
    /// would make includable.
    fn has_executable_transactions(&self, chain: &impl ChainView) -> bool {
        let overrides = TestOverrides::read(chain);
        let head = overrides.head();
        let parent = self.proposed_blocks.last().map_or(head, |(_, block)| &block.header);
        let base_fee = next_base_fee(&chain.settings(), &overrides, parent);
        let reachable_fee = base_fee.unwrap_or(0).min(MIN_PROTOCOL_BASE_FEE);
        let proposed_tx_count: usize =
            self.proposed_blocks.iter().map(|(_, block)| block.transactions.len()).sum();
        let pool = chain.pool();
        pool.executable_and_queued_counts().0 > proposed_tx_count
            && pool.has_executable(reachable_fee.into())
    }

    fn request_eviction_if_needed<V: ChainView>(
        &mut self,
        cx: &mut BlockProducerStepContext<'_, V, C>,
    ) {
        if self.leading_term().is_some() && cx.chain.pool().needs_eviction() {
            self.leader.on_pool_needs_eviction(cx.now);
            self.advance_leader(cx);
        }
    }

    /// Turns the commands of the leader's state machine into the block producer's actions. It must
    /// be called after every event that is reported to the leader.
    fn advance_leader<V: ChainView>(&mut self, cx: &mut BlockProducerStepContext<'_, V, C>) {
        for command in self.leader.advance(cx.now) {
            match command {
                LeaderCommand::AwaitBarrier { term } => {
                    cx.actions.push(BlockProducerAction::AwaitBarrier { term })
                }
                LeaderCommand::ProposeAdmission { proposal_id, batch } => {
                    self.propose_batch(cx, proposal_id, batch)
                }
                LeaderCommand::BuildBlock { build_id, parent, timestamp } => {
                    let request = self.build_request(cx.now, build_id, parent, timestamp);
                    cx.actions.push(BlockProducerAction::BuildBlock(build_id, request));
                }
                LeaderCommand::ProposeBlock { build_id } => self.propose_block(cx, build_id),
                LeaderCommand::BuildInstantBlock { build_id, parent, timestamp, transactions } => {
                    let request = self.build_request(cx.now, build_id, parent, timestamp);
                    let request =
                        BlockBuildRequest { instant_mining_batch: Some(transactions), ..request };
                    cx.actions.push(BlockProducerAction::BuildBlock(build_id, request));
                }
                LeaderCommand::ProposeInstantBlock { proposal_id, batch, build_id } => {
                    self.propose_instant_block(cx, proposal_id, batch, build_id);
                }
                LeaderCommand::DiscardBlock { build_id } => {
                    if let Some(action) = self.discard_block(build_id) {
                        cx.actions.push(action);
                    }
                }
                LeaderCommand::Respond { submission_id, verdicts } => {
                    if let Some((client, batch)) = self.pending_submissions.remove(&submission_id) {
                        let verdicts = PrecheckAndPoolVerdicts { batch, pool_verdicts: verdicts };
                        cx.actions.push(BlockProducerAction::Respond(client, verdicts));
                    }
                }
                LeaderCommand::Refuse { submission_ids, refusal } => {
                    for submission_id in &submission_ids {
                        if let Some((client, _)) = self.pending_submissions.remove(submission_id) {
                            cx.actions.push(BlockProducerAction::Refuse(client, refusal));
                        }
                    }
                }
                LeaderCommand::SetTimer { at } => {
                    cx.actions.push(BlockProducerAction::SetTimer(at))
                }
                LeaderCommand::EvictTransactions { is_idle } => {
                    // A block in flight may refer to any retired transaction, so none is discarded
                    // unless the leader is idle.
                    let pool_index = if is_idle { applied_index_or_zero(cx.chain) } else { 0 };
                    cx.actions.push(propose_untracked(LogEntry::EvictTransactions { pool_index }));
                }
                LeaderCommand::StepDown { term } => {
                    cx.actions.push(BlockProducerAction::StepDown { term })
                }
            }
        }
    }

    fn propose_batch<V: ChainView>(
        &mut self,
        cx: &mut BlockProducerStepContext<'_, V, C>,
        proposal_id: TxBatchProposalId,
        batch: TxAdmissionBatch,
    ) {
        let bytes = batch.encode_entry();
        let id = Some(ProposedEntryId::Admission(proposal_id));
        let entry = LogEntry::Admit(batch);
        cx.actions.push(BlockProducerAction::ProposeEntry { id, bytes, entry });
    }

    fn build_request(
        &self,
        now: ClockReading,
        build_id: BlockBuildId,
        parent: ParentBlockRef,
        timestamp: u64,
    ) -> BlockBuildRequest {
        assert_eq!(
            self.leading_term(),
            Some(build_id.term),
            "no block is built before the barrier"
        );

        // A block that a client requested has no time limit, because it must include every
        // transaction that fits.
        let execution_time_max = if let Some(timing) = self.reported_chain.timing
            && !timing.mines_on_demand
            && self.reported_chain.requested_block_count == 0
        {
            let budget_ms =
                timing.block_time_ms.clamp(BLOCK_BUILD_BUDGET_MS_MIN, BLOCK_BUILD_BUDGET_MS_MAX);
            Some(Duration::from_millis(budget_ms))
        } else {
            None
        };

        BlockBuildRequest {
            parent_hash: parent.hash,
            timestamp,
            now_ms: now.unix_ms,
            proposer: BlockProposer { term: build_id.term, member_number: self.member_number },
            local_options: self.local_options,
            unapplied_blocks: self.proposed_blocks.iter().map(|(_, block)| block.clone()).collect(),
            in_flight_nonces: self.in_flight_nonces.clone(),
            last_dev_command_index: self.reported_chain.last_command_index,
            execution_time_max,
            instant_mining_batch: None,
        }
    }

    /// Records the built block as proposed, and returns its encoded and its decoded entry.
    fn mark_proposed(&mut self, build_id: BlockBuildId) -> (Bytes, Box<BlockLogEntry>) {
        let built = self.built_block.take_if(|(id, _)| *id == build_id);
        let (_, BlockProposal { block, encoded_entry: bytes, block_entry, .. }) =
            built.expect("the leader proposes a block in the step that reports it");
        let parent = block.header.parent_hash;
        assert!(
            self.proposed_blocks.iter().all(|(_, other)| other.header.parent_hash != parent),
            "a second block is proposed on a parent only after the log has refused the first"
        );

        self.proposed_blocks.push((build_id, block));
        self.recompute_in_flight_nonces();
        (bytes, block_entry)
    }

    fn propose_block<V: ChainView>(
        &mut self,
        cx: &mut BlockProducerStepContext<'_, V, C>,
        build_id: BlockBuildId,
    ) {
        let (bytes, block_entry) = self.mark_proposed(build_id);
        let id = Some(ProposedEntryId::Block(build_id));
        let entry = LogEntry::Block(block_entry);
        cx.actions.push(BlockProducerAction::ProposeEntry { id, bytes, entry });
    }

    /// Discards a block that will not join the chain, whether or not it was proposed.
    fn discard_block(&mut self, build_id: BlockBuildId) -> Option<BlockProducerAction<C>> {
        let built =
            self.built_block.take_if(|(id, _)| *id == build_id).map(|(_, built)| built.block);
        let proposed =
            self.proposed_blocks.iter().find(|(id, _)| *id == build_id).map(|(_, block)| block);
        let hash = built.as_ref().or(proposed)?.header.hash();
        self.retain_proposed(|id, _| id != build_id);
        Some(BlockProducerAction::DiscardBlock(hash))
    }

    /// Removes proposed blocks, and recomputes the nonces of the remaining ones.
    fn retain_proposed(&mut self, is_retained: impl Fn(BlockBuildId, &UnappliedBlock) -> bool) {
        self.proposed_blocks.retain(|(build_id, block)| is_retained(*build_id, block));
        self.recompute_in_flight_nonces();
    }

    fn recompute_in_flight_nonces(&mut self) {
        let mut in_flight = InFlightNonces::new();
        for (_, block) in &self.proposed_blocks {
            in_flight.add_included(&block.transactions);
            in_flight.add_dropped(&block.dropped_transactions);
        }
        self.in_flight_nonces = Arc::new(in_flight);
    }
}

/// Returns the action that proposes an entry whose outcome is not needed.
fn propose_untracked<C>(entry: LogEntry) -> BlockProducerAction<C> {
    BlockProducerAction::ProposeEntry { id: None, bytes: entry.encode(), entry }
}

fn to_admission_outcome(
    outcome: Result<AppliedEntryResult, ProposalFailure>,
) -> TxBatchAdmissionOutcome {
    match outcome? {
        AppliedEntryResult::Admitted(verdicts) => Ok(verdicts),
        _ => Err(ProposalFailure::OutcomeUnknown),
    }
}

fn parent_ref_of(header: &Sealed<Header>) -> ParentBlockRef {
    ParentBlockRef { number: header.number, hash: header.hash(), timestamp: header.timestamp }
}
