//! The leader's state machine for transaction admission and block timing. It runs on every node; on
//! a follower it refuses everything.
//!
//! # How the producer drives it
//!
//! The [`BlockProducer`](crate::BlockProducer) reports each change by calling one method of the
//! [`LeaderStateMachine`]. It then calls [`LeaderStateMachine::advance`], and performs the returned
//! [`LeaderCommand`]s in their order. The result of a command is reported later, through the method
//! that the command's description names.
//!
//! # The pipeline
//!
//! The leader starts a block as soon as the one before it is proposed, on a parent that is not
//! committed yet. The order of the log makes that safe: if the parent is not applied, the blocks on
//! it are not applied either. The number of proposed blocks is limited.
//!
//! **Invariants**: a submission gets its response after its entry is applied. A proposal's result
//! is used only in the term of the proposal; the verdict of an applied entry is always used. One
//! block is built at a time, and is proposed after its parent. In one term there are no two blocks
//! on one parent, unless the log has rejected the first or a development command has invalidated it
//! ([`LeaderStateMachine::on_development_command`]). No block is built and no verdict is given
//! before the barrier.

use alloy_eips::eip2718::Encodable2718;
use alloy_primitives::B256;
use blockraft_primitives::{
    BlockTiming, MonotonicMillis, NodeId, Transaction, TxAdmissionBatch, limits,
};
use blockraft_txpool::{PoolError, TxBatchRefusal};
use std::collections::{BTreeMap, VecDeque};

mod block_pipeline;
mod block_schedule;
mod instant_blocks;
mod submission_queue;
#[cfg(test)]
mod tests;

use block_pipeline::InFlightBlockPipeline;
use block_schedule::BlockProductionSchedule;
use instant_blocks::InstantBlockBuild;
use submission_queue::TxSubmissionQueue;

/// The delay before a failed block build is retried, in milliseconds.
const BLOCK_BUILD_RETRY_DELAY_MS: u64 = 100;
/// The delay before a leader requests a leadership transfer again, in milliseconds.
const STEP_DOWN_RETRY_DELAY_MS: u64 = 1000;
/// The number of consecutive failed builds after which a leader requests a leadership transfer, for
/// each of its requests since the last block. The last number repeats, and takes ten minutes.
///
/// Elections cannot help once every member has failed, and each takes a row of the bounded table of
/// leaderships.
const BUILD_FAILURE_COUNTS_MAX: [u32; 5] = [3, 100, 400, 1600, 6000];
/// The minimum interval between pool evictions, in milliseconds. Evicted records are only removed
/// with a later block.
const POOL_EVICTION_INTERVAL_MS: u64 = 250;

/// Identifies a submitted transaction batch. It is unique among the batches pending on this node.
pub type TxSubmissionId = u64;

/// The current time, which the caller reads just before it advances the leader's state machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockReading {
    /// Monotonic time, for intervals.
    pub monotonic: MonotonicMillis,
    /// Unix time in milliseconds, for block timestamps.
    pub unix_ms: u64,
}

/// A block that another can be built on: the last one applied on this node, or a proposed one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ParentBlockRef {
    /// The block number.
    pub number: u64,
    /// The block hash.
    pub hash: B256,
    /// The header's timestamp, in Unix seconds.
    pub timestamp: u64,
}

/// Identifies a transaction batch that was proposed to the Raft log for admission.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TxBatchProposalId {
    /// The Raft term in which the batch was proposed.
    pub term: u64,
    /// A sequence number that restarts at 0 with the process.
    pub seq: u64,
}

/// Identifies a block that is being built.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BlockBuildId {
    /// The Raft term in which the block is built.
    pub term: u64,
    /// A sequence number that restarts at 0 with the process.
    pub seq: u64,
}

/// The outcome of a Raft proposal that is not known to have been applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProposalFailure {
    /// The proposal never entered the log.
    NotProposed {
        /// The leader, if known.
        leader: Option<NodeId>,
    },
    /// The proposal may still be committed.
    OutcomeUnknown,
}

/// An instruction from the [`LeaderStateMachine`] to the block producer that drives it.
#[derive(Clone, Debug, PartialEq)]
pub enum LeaderCommand {
    /// Wait until all previously committed entries are applied. Then call
    /// [`LeaderStateMachine::on_caught_up`] or [`LeaderStateMachine::on_read_barrier_failed`].
    AwaitBarrier {
        /// The term in which this node was elected.
        term: u64,
    },
    /// Propose a transaction batch to the Raft log. Then call
    /// [`LeaderStateMachine::on_admission_applied`] or [`LeaderStateMachine::on_admission_failed`].
    ProposeAdmission {
        /// The batch's id in later reports.
        proposal_id: TxBatchProposalId,
        /// The transactions to admit.
        batch: TxAdmissionBatch,
    },
    /// Build a block from the pool, without the transactions of proposed blocks. Then call
    /// [`LeaderStateMachine::on_block_built`] or [`LeaderStateMachine::on_build_failed`].
    BuildBlock {
        /// The build's id in later reports.
        build_id: BlockBuildId,
        /// The block's parent: the last block applied or the last one proposed.
        parent: ParentBlockRef,
        /// The block's timestamp, seconds since 1970.
        timestamp: u64,
    },
    /// Propose a built block to the log. Then call [`LeaderStateMachine::on_block_applied`] or
    /// [`LeaderStateMachine::on_block_proposal_failed`].
    ProposeBlock {
        /// The build's id.
        build_id: BlockBuildId,
    },
    /// Build a block directly from a whole submitted transaction batch, bypassing the pool, and
    /// report it like any other build.
    BuildInstantBlock {
        /// The build's id in later reports.
        build_id: BlockBuildId,
        /// The block's parent: the last block applied.
        parent: ParentBlockRef,
        /// The block's timestamp, seconds since 1970.
        timestamp: u64,
        /// The block's transactions, which are not in the pool.
        transactions: Vec<Transaction>,
    },
    /// Propose a batch and the block that was built from it in one entry, and report the outcome of
    /// both.
    ProposeInstantBlock {
        /// The batch's id in later reports.
        proposal_id: TxBatchProposalId,
        /// The block's transactions.
        batch: TxAdmissionBatch,
        /// The id of the block's build.
        build_id: BlockBuildId,
    },
    /// Discard a built block, which will not be part of the chain.
    DiscardBlock {
        /// The build's id.
        build_id: BlockBuildId,
    },
    /// Respond to the sender of a transaction batch that is committed and applied.
    Respond {
        /// The id of the submitted transaction batch.
        submission_id: TxSubmissionId,
        /// One verdict for each transaction.
        verdicts: Vec<Result<(), PoolError>>,
    },
    /// Refuse submitted transaction batches.
    Refuse {
        /// The ids of the refused transaction batches.
        submission_ids: Vec<TxSubmissionId>,
        /// The reason for the refusal.
        refusal: TxBatchRefusal,
    },
    /// Call [`LeaderStateMachine::on_timer`] at the given tick, replacing any earlier timer.
    SetTimer {
        /// The monotonic time at which the timer fires, in milliseconds.
        at: MonotonicMillis,
    },
    /// Propose an entry that evicts transactions from the pool.
    EvictTransactions {
        /// Whether no block is being built or proposed, in which case none can contain a replaced
        /// or evicted transaction.
        is_idle: bool,
    },
    /// Transfer leadership, because this node cannot make progress.
    StepDown {
        /// The Raft term whose leadership this node gives up.
        term: u64,
    },
}

/// This node's progress towards leading: following, catching up after an election, or leading.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LeadershipPhase {
    Follower {
        leader: Option<NodeId>,
    },
    /// Elected, but still applying the entries committed in earlier terms.
    CatchingUp {
        term: u64,
    },
    Leading {
        term: u64,
    },
}

/// The state machine for transaction admission and block timing on the leader.
///
/// It decides when submitted batches are proposed, and when blocks are built and proposed. It reads
/// neither the chain nor the pool; the [`BlockProducer`](crate::BlockProducer) reports their
/// changes to it.
#[derive(Clone, Debug)]
pub struct LeaderStateMachine {
    phase: LeadershipPhase,
    head: ParentBlockRef,
    submissions: TxSubmissionQueue,
    pipeline: InFlightBlockPipeline,
    schedule: BlockProductionSchedule,
    /// The last build of a block directly from a submitted batch, until its result arrives.
    instant_build: Option<InstantBlockBuild>,
    /// Whether the pool has had an executable transaction since the last build started.
    has_executable_txs: bool,
    next_build_seq: u64,
    build_failure_count: u32,
    /// The position in [`BUILD_FAILURE_COUNTS_MAX`]. It outlasts terms.
    step_down_backoff: usize,
    timer_at: Option<MonotonicMillis>,
    is_fit: bool,
    /// Earliest time of the next eviction of transactions from the pool.
    next_eviction_at: MonotonicMillis,
    /// When `StepDown` is repeated if the outcome of a block is still unknown.
    step_down_retry_at: MonotonicMillis,
    /// The number of blocks requested immediately on top of the head.
    requested_block_count: u64,
    /// The commands that the next [`Self::advance`] returns.
    pending_commands: Vec<LeaderCommand>,
}

impl LeaderStateMachine {
    /// Creates the state machine in the follower role. [`Self::set_block_timing`] changes
    /// `block_time_ms`.
    pub fn new(block_time_ms: u64, head: ParentBlockRef) -> Self {
        Self {
            phase: LeadershipPhase::Follower { leader: None },
            head,
            submissions: TxSubmissionQueue::default(),
            pipeline: InFlightBlockPipeline::default(),
            schedule: BlockProductionSchedule::new(BlockTiming {
                block_time_ms,
                ..BlockTiming::default()
            }),
            instant_build: None,
            has_executable_txs: false,
            next_build_seq: 0,
            build_failure_count: 0,
            step_down_backoff: 0,
            timer_at: None,
            is_fit: true,
            next_eviction_at: MonotonicMillis::default(),
            step_down_retry_at: MonotonicMillis::default(),
            requested_block_count: 0,
            pending_commands: Vec::new(),
        }
    }

    /// Disables block production, for a chain whose blocks come from a consensus client.
    pub fn without_block_production(mut self) -> Self {
        self.schedule.disable();
        self
    }

    /// Delays the first block until shortly after [`Self::on_serving_clients`].
    pub fn with_start_delay(mut self) -> Self {
        self.schedule.wait_for_clients();
        self
    }

    /// Returns the term in which this node may build blocks, if it leads and is caught up.
    pub fn leading_term(&self) -> Option<u64> {
        match self.phase {
            LeadershipPhase::Leading { term } => Some(term),
            LeadershipPhase::Follower { .. } | LeadershipPhase::CatchingUp { .. } => None,
        }
    }

    /// Starts the batch proposals and block builds that are due at `now`. Returns the commands
    /// caused by the last reported event, followed by those of that work.
    #[must_use]
    pub fn advance(&mut self, now: ClockReading) -> Vec<LeaderCommand> {
        if let Some(term) = self.leading_term()
            && self.is_fit
        {
            if self.submission_hold_deadline(now.monotonic).is_none() {
                self.submissions.propose_queued(term, &mut self.pending_commands);
            }
            self.build_block_if_due(term, now);
            if !self.pipeline.are_outcomes_known() && now.monotonic >= self.step_down_retry_at {
                self.step_down(term, now);
            }
            self.set_timer(now.monotonic);
        }
        std::mem::take(&mut self.pending_commands)
    }

    /// Reports that this node became the leader of `term`.
    pub fn on_elected(&mut self, term: u64) {
        let known = match self.phase {
            LeadershipPhase::CatchingUp { term } | LeadershipPhase::Leading { term } => Some(term),
            LeadershipPhase::Follower { .. } => None,
        };
        if known.is_some_and(|known| known >= term) {
            return;
        }
        self.reset_block_production();
        self.phase = LeadershipPhase::CatchingUp { term };
        self.pending_commands.push(LeaderCommand::AwaitBarrier { term });
    }

    /// Reports that this leader of `term` has applied all entries committed in earlier terms.
    /// [`Self::set_fit_to_lead`] must precede it.
    pub fn on_caught_up(&mut self, term: u64, now: ClockReading) {
        if self.phase == (LeadershipPhase::CatchingUp { term }) {
            self.phase = LeadershipPhase::Leading { term };
            self.schedule.start_term(now, self.head);
            // The replicated pool may hold executable transactions: the first build shows whether
            // it does.
            self.has_executable_txs = true;
        }
    }

    /// Reports that `term` ended before this node had applied the entries committed in earlier
    /// terms. This node may lead in a later term by now.
    pub fn on_read_barrier_failed(&mut self, term: u64, leader: Option<NodeId>) {
        if self.phase == (LeadershipPhase::CatchingUp { term }) {
            self.on_deposed(leader);
        }
    }

    /// Reports that this node does not lead, or that it has learned of a new leader.
    pub fn on_deposed(&mut self, leader: Option<NodeId>) {
        self.reset_block_production();
        self.phase = LeadershipPhase::Follower { leader };
        self.submissions
            .refuse_queued(TxBatchRefusal::NotLeader { leader }, &mut self.pending_commands);
    }

    /// Forgets the blocks of the previous term. Late results carry that term and are ignored.
    fn reset_block_production(&mut self) {
        self.pipeline = InFlightBlockPipeline::default();
        self.has_executable_txs = false;
        self.build_failure_count = 0;
        self.timer_at = None;
        self.schedule.end_term();
    }

    /// Reports that the node has started serving clients.
    pub fn on_serving_clients(&mut self, now: ClockReading) {
        self.schedule.on_serving_clients(now.monotonic);
        if self.leading_term().is_some() {
            self.schedule.start_term(now, self.head);
        }
    }

    /// Reports that the timer of the last [`LeaderCommand::SetTimer`] has fired.
    pub fn on_timer(&mut self) {
        self.timer_at = None;
    }

    /// Sets the intervals between blocks.
    pub fn set_block_timing(&mut self, timing: BlockTiming, now: ClockReading) {
        self.schedule.set_timing(timing, now.monotonic);
    }

    /// Sets the number of blocks that are requested immediately on top of the head, by a client of
    /// a development chain or for a hardfork. It must precede the report of a new head.
    pub fn set_blocks_to_mine(&mut self, blocks: u64) {
        self.requested_block_count = blocks;
    }

    /// Queues transactions that have passed the leader's check against the pool, whose order is
    /// preserved. The response carries `submission_id`.
    pub fn on_transactions_submitted(
        &mut self,
        submission_id: TxSubmissionId,
        transactions: Vec<Transaction>,
    ) {
        let leader = match self.phase {
            LeadershipPhase::Leading { .. } if self.is_fit => {
                return self.submissions.enqueue(
                    submission_id,
                    transactions,
                    &mut self.pending_commands,
                );
            }
            // The batch was checked against a state that may lack earlier committed entries. The
            // gateway will resend it.
            LeadershipPhase::CatchingUp { .. } | LeadershipPhase::Leading { .. } => None,
            LeadershipPhase::Follower { leader } => leader,
        };
        let refusal = TxBatchRefusal::NotLeader { leader };
        self.pending_commands
            .push(LeaderCommand::Refuse { submission_ids: vec![submission_id], refusal });
    }

    /// Reports that a proposed transaction batch is applied to the pool, with one verdict for each
    /// transaction.
    pub fn on_admission_applied(
        &mut self,
        proposal_id: TxBatchProposalId,
        verdicts: Vec<Result<(), PoolError>>,
    ) {
        self.submissions.on_applied(proposal_id, verdicts, &mut self.pending_commands);
    }

    /// Reports that a proposed transaction batch was not applied, as far as is known.
    pub fn on_admission_failed(
        &mut self,
        proposal_id: TxBatchProposalId,
        failure: ProposalFailure,
    ) {
        self.submissions.on_failed(proposal_id, failure, &mut self.pending_commands);
    }

    /// Sets whether this node is fit to lead: its clock is right, and its disks have room. It is
    /// assumed fit at the start.
    ///
    /// An unfit leader proposes nothing and requests a leadership transfer at every such call. If
    /// no member takes over, it resumes once it is fit again.
    pub fn set_fit_to_lead(&mut self, is_fit: bool) {
        self.is_fit = is_fit;
        let (LeadershipPhase::CatchingUp { term } | LeadershipPhase::Leading { term }) = self.phase
        else {
            return;
        };
        if !is_fit {
            self.submissions.refuse_queued(
                TxBatchRefusal::NotLeader { leader: None },
                &mut self.pending_commands,
            );
            self.pending_commands.push(LeaderCommand::StepDown { term });
        }
    }

    /// Reports that the pool has an executable transaction after an applied entry.
    pub fn on_executable_transactions(&mut self) {
        self.has_executable_txs = true;
    }

    /// Reports that transactions must be evicted from the pool.
    pub fn on_pool_needs_eviction(&mut self, now: ClockReading) {
        let leads = self.leading_term().is_some() && self.is_fit;
        if leads && now.monotonic >= self.next_eviction_at {
            self.next_eviction_at = now.monotonic.plus_millis(POOL_EVICTION_INTERVAL_MS);
            self.pending_commands
                .push(LeaderCommand::EvictTransactions { is_idle: self.pipeline.is_idle() });
        }
    }

    /// Reports a built block. `is_empty` means that it neither includes nor drops any transaction.
    pub fn on_block_built(
        &mut self,
        build_id: BlockBuildId,
        head: ParentBlockRef,
        is_empty: bool,
        now: ClockReading,
    ) {
        let is_held = self.held_instant_build().is_some();
        if !self.pipeline.finish_build(build_id) {
            self.pending_commands.push(LeaderCommand::DiscardBlock { build_id });
            return;
        }
        self.build_failure_count = 0;
        if self.instant_build.take().is_some_and(|instant| instant.build_id == build_id) {
            self.schedule.schedule_after(now.monotonic);
        }
        if is_empty && !self.schedule.on_empty_block_built() {
            self.pending_commands.push(LeaderCommand::DiscardBlock { build_id });
        } else if self.pipeline.are_outcomes_known() && self.is_fit {
            self.pipeline.record_proposal(build_id, head, is_empty && self.has_requested_blocks());
            let held_batch = is_held.then(|| self.submissions.take_first(build_id.term)).flatten();
            self.pending_commands.push(match held_batch {
                Some((proposal_id, batch)) => {
                    LeaderCommand::ProposeInstantBlock { proposal_id, batch, build_id }
                }
                None => LeaderCommand::ProposeBlock { build_id },
            });
        } else {
            self.pending_commands.push(LeaderCommand::DiscardBlock { build_id });
            self.schedule.schedule_retry(now.monotonic.plus_millis(BLOCK_BUILD_RETRY_DELAY_MS));
        }
    }

    /// Reports that a block could not be built.
    pub fn on_build_failed(&mut self, build_id: BlockBuildId, now: ClockReading) {
        // An instant build fails whenever its batch needs the pool, which is no fault of this node.
        if !self.pipeline.finish_build(build_id)
            || self.instant_build.take().is_some_and(|it| it.build_id == build_id)
        {
            return;
        }
        self.build_failure_count += 1;
        if self.build_failure_count >= BUILD_FAILURE_COUNTS_MAX[self.step_down_backoff] {
            // Keep retrying, because there may be no other node to take over.
            self.build_failure_count = 0;
            self.step_down_backoff =
                (self.step_down_backoff + 1).min(BUILD_FAILURE_COUNTS_MAX.len() - 1);
            self.pending_commands.push(LeaderCommand::StepDown { term: build_id.term });
        }
        self.schedule.schedule_retry(now.monotonic.plus_millis(BLOCK_BUILD_RETRY_DELAY_MS));
    }

    /// Reports the new head after blocks of any leader were applied on this node.
    pub fn on_block_applied(&mut self, head: ParentBlockRef) {
        self.head = head;
        self.step_down_backoff = 0;
        self.pipeline.on_applied(head, &mut self.pending_commands);
    }

    /// Reports an applied command of a development chain, which invalidates every block started
    /// before it. The head alone does not show this, because a block may be applied and unwound
    /// between two reports.
    ///
    /// It replaces [`Self::set_blocks_to_mine`] and [`Self::on_block_applied`], and must precede
    /// the result of any later build.
    pub fn on_development_command(
        &mut self,
        head: ParentBlockRef,
        requested_blocks: u64,
        now: ClockReading,
    ) {
        self.head = head;
        self.requested_block_count = requested_blocks;
        if self.pipeline.on_development_command(head, &mut self.pending_commands) {
            self.schedule.schedule_retry(now.monotonic);
        }
    }

    /// Reports that a proposed block was not applied, as far as is known.
    pub fn on_block_proposal_failed(
        &mut self,
        build_id: BlockBuildId,
        failure: ProposalFailure,
        now: ClockReading,
    ) {
        match failure {
            ProposalFailure::NotProposed { .. } => {
                if self.pipeline.on_rejected(build_id, &mut self.pending_commands) {
                    self.schedule
                        .schedule_retry(now.monotonic.plus_millis(BLOCK_BUILD_RETRY_DELAY_MS));
                }
            }
            // The block may still be committed, so no second one may be built on its parent. The
            // next leader's barrier settles the outcome.
            ProposalFailure::OutcomeUnknown => {
                if self.pipeline.mark_outcome_unknown(build_id) {
                    self.step_down(build_id.term, now);
                }
            }
        }
    }

    /// Requests a leadership transfer and schedules a retry, because the transfer can fail and the
    /// block may never be applied.
    fn step_down(&mut self, term: u64, now: ClockReading) {
        self.step_down_retry_at = now.monotonic.plus_millis(STEP_DOWN_RETRY_DELAY_MS);
        self.pending_commands.push(LeaderCommand::StepDown { term });
    }

    fn build_block_if_due(&mut self, term: u64, now: ClockReading) {
        if !self.pipeline.can_start_build()
            || !self.schedule.start_block_if_due(
                now.monotonic,
                self.has_executable_txs,
                self.has_requested_blocks(),
            )
        {
            return;
        }
        let (build_id, parent, timestamp) = self.start_build(term, now);
        self.pending_commands.push(LeaderCommand::BuildBlock { build_id, parent, timestamp });
    }

    /// Starts a block build, and returns its id, its parent and its timestamp.
    fn start_build(&mut self, term: u64, now: ClockReading) -> (BlockBuildId, ParentBlockRef, u64) {
        let build_id = BlockBuildId { term, seq: self.next_build_seq };
        self.next_build_seq += 1;
        self.has_executable_txs = false;
        self.pipeline.start_build(build_id);
        let parent = self.pipeline.next_parent(self.head);
        (build_id, parent, self.schedule.next_block_timestamp(now, parent))
    }

    /// Returns whether more blocks are requested to be mined immediately than are already proposed.
    fn has_requested_blocks(&self) -> bool {
        self.requested_block_count > self.pipeline.proposed_count()
    }

    fn set_timer(&mut self, now: MonotonicMillis) {
        let wanted = self.pipeline.can_start_build().then(|| {
            self.schedule.next_timer_at(self.has_executable_txs, self.has_requested_blocks())
        });
        let wanted = if self.pipeline.are_outcomes_known() {
            wanted.flatten().or_else(|| self.submission_hold_deadline(now))
        } else {
            Some(self.step_down_retry_at)
        };
        if let Some(at) = wanted
            && self.timer_at != wanted
        {
            self.timer_at = wanted;
            self.pending_commands.push(LeaderCommand::SetTimer { at });
        }
    }
}

/// Returns the size of a batch in the log in bytes, excluding a few bytes of framing.
fn encoded_batch_len(transactions: &[Transaction]) -> usize {
    transactions.iter().map(|tx| tx.encode_2718_len()).sum()
}

/// Returns whether a batch of this many transactions and bytes fits into one `Admit` entry.
fn fits_admission_entry(count: usize, bytes: usize) -> bool {
    count <= limits::ADMISSION_BATCH_TX_COUNT_MAX && bytes <= limits::ADMISSION_BATCH_BYTES_MAX
}

type QueuedTxSubmissions = VecDeque<(TxSubmissionId, Vec<Transaction>, usize)>;
type ProposedTxSubmissions = BTreeMap<TxBatchProposalId, Vec<(TxSubmissionId, usize)>>;
