//! The leader's state machine for transaction admission and block timing. It runs on every node; on
//! a follower it refuses everything.
//!
//! # How the producer drives it
//!
//! The [`Producer`](crate::Producer) reports each change by calling one method of the [`Leader`].
//! It then calls [`Leader::advance`], and performs the returned [`Command`]s in their order. The
//! result of a command is reported later, through the method that the command's description names.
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
//! ([`Leader::on_chain_edited`]). No block is built and no verdict is given before the barrier.

use alloy_eips::eip2718::Encodable2718;
use alloy_primitives::B256;
use blockraft_primitives::{AdmitBatch, BlockTiming, NodeId, Tick, Transaction, limits};
use blockraft_txpool::{PoolError, Refusal};
use std::collections::{BTreeMap, VecDeque};

mod instant;
mod pipeline;
mod schedule;
mod submissions;
#[cfg(test)]
mod tests;

use instant::InstantBuild;
use pipeline::Pipeline;
use schedule::Schedule;
use submissions::Submissions;

/// The delay before a failed block build is retried, in milliseconds.
const BUILD_RETRY_MS: u64 = 100;
/// The delay before a leader requests a leadership transfer again, in milliseconds.
const STEP_DOWN_RETRY_MS: u64 = 1000;
/// The number of consecutive failed block builds after which a leader requests a leadership
/// transfer.
const BUILD_FAILURE_COUNT_MAX: u32 = 3;
/// The minimum interval between pool evictions, in milliseconds. Evicted records are only removed
/// with a later block.
const ROOM_PAUSE_MS: u64 = 250;

/// Identifies a submitted transaction batch. It is unique among the batches pending on this node.
pub type Ticket = u64;

/// The current time, which the caller reads just before a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockReading {
    /// Monotonic time, for intervals.
    pub tick: Tick,
    /// Unix time in milliseconds, for block timestamps.
    pub unix_ms: u64,
}

/// A block that another can be built on: the last one applied on this node, or a proposed one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Head {
    /// The block number.
    pub number: u64,
    /// The block hash.
    pub hash: B256,
    /// The header's timestamp, in Unix seconds.
    pub timestamp: u64,
}

/// Identifies a transaction batch that was proposed to the Raft log for admission.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AdmitId {
    /// The Raft term in which the batch was proposed.
    pub term: u64,
    /// A sequence number that restarts at 0 with the process.
    pub seq: u64,
}

/// Identifies a block that is being built.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BuildId {
    /// The Raft term in which the block is built.
    pub term: u64,
    /// A sequence number that restarts at 0 with the process.
    pub seq: u64,
}

/// The outcome of a proposal that was not applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProposalFailure {
    /// The proposal never entered the log.
    NotProposed {
        /// The leader, if known.
        leader: Option<NodeId>,
    },
    /// The proposal may still be committed.
    Unknown,
}

/// An instruction from the [`Leader`] to the block producer that drives it.
#[derive(Clone, Debug, PartialEq)]
pub enum Command {
    /// Wait until all previously committed entries are applied. Then call [`Leader::on_caught_up`]
    /// or [`Leader::on_barrier_failed`].
    Barrier {
        /// The term in which this node was elected.
        term: u64,
    },
    /// Propose a batch to the log. Then call [`Leader::on_admit_applied`] or
    /// [`Leader::on_admit_failed`].
    ProposeAdmit {
        /// The batch's id in later reports.
        admit: AdmitId,
        /// The transactions to admit.
        batch: AdmitBatch,
    },
    /// Build a block from the pool, without the transactions of proposed blocks. Then call
    /// [`Leader::on_block_built`] or [`Leader::on_build_failed`].
    BuildBlock {
        /// The build's id in later reports.
        build: BuildId,
        /// The block's parent: the last block applied or the last one proposed.
        parent: Head,
        /// The block's timestamp, seconds since 1970.
        timestamp: u64,
    },
    /// Propose a built block to the log. Then call [`Leader::on_block_applied`] or
    /// [`Leader::on_proposal_failed`].
    ProposeBlock {
        /// The build's id.
        build: BuildId,
    },
    /// Build a block that consists of a whole submission, and report it like any other build.
    BuildInstantBlock {
        /// The build's id in later reports.
        build: BuildId,
        /// The block's parent: the last block applied.
        parent: Head,
        /// The block's timestamp, seconds since 1970.
        timestamp: u64,
        /// The block's transactions, which are not in the pool.
        transactions: Vec<Transaction>,
    },
    /// Propose a batch and the block that was built from it in one entry, and report the outcome of
    /// both.
    ProposeInstantBlock {
        /// The batch's id in later reports.
        admit: AdmitId,
        /// The block's transactions.
        batch: AdmitBatch,
        /// The block's id.
        build: BuildId,
    },
    /// Discard a built block, which will not be part of the chain.
    DiscardBlock {
        /// The build's id.
        build: BuildId,
    },
    /// Respond to a submission whose batch is committed and applied.
    Reply {
        /// The submission's id.
        ticket: Ticket,
        /// One verdict for each transaction.
        verdicts: Vec<Result<(), PoolError>>,
    },
    /// Refuse submissions.
    Refuse {
        /// The submissions' ids.
        tickets: Vec<Ticket>,
        /// The reason for the refusal.
        refusal: Refusal,
    },
    /// Call [`Leader::on_timer`] at the given tick, replacing any earlier timer.
    Wake {
        /// The tick at which the timer fires.
        at: Tick,
    },
    /// Propose an entry that evicts transactions from the pool.
    MakeRoom {
        /// Whether no block is being built or proposed, in which case none can contain a replaced
        /// or evicted transaction.
        is_idle: bool,
    },
    /// Transfer leadership, because this node cannot make progress.
    StepDown {
        /// The term to give up.
        term: u64,
    },
}

/// This node's progress towards leading: following, catching up after an election, or leading.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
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
/// neither the chain nor the pool; the [`Producer`](crate::Producer) reports their changes to it.
#[derive(Clone, Debug)]
pub struct Leader {
    role: Role,
    head: Head,
    submissions: Submissions,
    pipeline: Pipeline,
    schedule: Schedule,
    /// The last build of an instant block, until its result arrives.
    instant: Option<InstantBuild>,
    /// Whether the pool has had an executable transaction since the last build started.
    ready: bool,
    build_seq: u64,
    build_failures: u32,
    wake_at: Option<Tick>,
    is_fit: bool,
    /// Earliest time of the next eviction.
    room_at: Tick,
    /// When `StepDown` is repeated if the outcome of a block is still unknown.
    step_down_at: Tick,
    /// The number of blocks requested immediately on top of the head.
    requested: u64,
    /// The commands that the next [`Self::advance`] returns.
    commands: Vec<Command>,
}

impl Leader {
    /// Creates the state machine in the follower role. [`Self::set_block_timing`] changes
    /// `block_time_ms`.
    pub fn new(block_time_ms: u64, head: Head) -> Self {
        Self {
            role: Role::Follower { leader: None },
            head,
            submissions: Submissions::default(),
            pipeline: Pipeline::default(),
            schedule: Schedule::new(BlockTiming { block_time_ms, ..BlockTiming::default() }),
            instant: None,
            ready: false,
            build_seq: 0,
            build_failures: 0,
            wake_at: None,
            is_fit: true,
            room_at: Tick::default(),
            step_down_at: Tick::default(),
            requested: 0,
            commands: Vec::new(),
        }
    }

    /// Disables block production, for a chain whose blocks come from a consensus client.
    pub fn without_blocks(mut self) -> Self {
        self.schedule.turn_off();
        self
    }

    /// Delays the first block until shortly after [`Self::on_serving`].
    pub fn with_start_delay(mut self) -> Self {
        self.schedule.wait_for_clients();
        self
    }

    /// Returns the term in which this node may build blocks, if it leads and is caught up.
    pub fn leading_term(&self) -> Option<u64> {
        match self.role {
            Role::Leading { term } => Some(term),
            Role::Follower { .. } | Role::CatchingUp { .. } => None,
        }
    }

    /// Starts the work that is due at `now`. Returns the commands caused by the last reported
    /// event, followed by those of that work.
    #[must_use]
    pub fn advance(&mut self, now: ClockReading) -> Vec<Command> {
        if let Some(term) = self.leading_term()
            && self.is_fit
        {
            if self.hold_deadline(now.tick).is_none() {
                self.submissions.propose(term, &mut self.commands);
            }
            self.build(term, now);
            if !self.pipeline.are_outcomes_known() && now.tick >= self.step_down_at {
                self.step_down(term, now);
            }
            self.set_timer(now.tick);
        }
        std::mem::take(&mut self.commands)
    }

    /// Reports that this node became the leader of `term`.
    pub fn on_elected(&mut self, term: u64) {
        let known = match self.role {
            Role::CatchingUp { term } | Role::Leading { term } => Some(term),
            Role::Follower { .. } => None,
        };
        if known.is_some_and(|known| known >= term) {
            return;
        }
        self.reset_blocks();
        self.role = Role::CatchingUp { term };
        self.commands.push(Command::Barrier { term });
    }

    /// Reports that the barrier of `term` is passed. [`Self::set_fitness`] must precede it.
    pub fn on_caught_up(&mut self, term: u64, now: ClockReading) {
        if self.role == (Role::CatchingUp { term }) {
            self.role = Role::Leading { term };
            self.schedule.start(now, self.head);
            // The replicated pool may hold executable transactions: the first build shows whether
            // it does.
            self.ready = true;
        }
    }

    /// Reports that `term` ended before its barrier was passed. This node may lead in a later term
    /// by now.
    pub fn on_barrier_failed(&mut self, term: u64, leader: Option<NodeId>) {
        if self.role == (Role::CatchingUp { term }) {
            self.on_deposed(leader);
        }
    }

    /// Reports that this node does not lead, or that it has learned of a new leader.
    pub fn on_deposed(&mut self, leader: Option<NodeId>) {
        self.reset_blocks();
        self.role = Role::Follower { leader };
        self.submissions.refuse_queued(Refusal::NotLeader { leader }, &mut self.commands);
    }

    /// Forgets the blocks of the previous term. Late results carry that term and are ignored.
    fn reset_blocks(&mut self) {
        self.pipeline = Pipeline::default();
        self.ready = false;
        self.build_failures = 0;
        self.wake_at = None;
        self.schedule.stop();
    }

    /// Reports that the node has started serving clients.
    pub fn on_serving(&mut self, now: ClockReading) {
        self.schedule.serve(now.tick);
        if self.leading_term().is_some() {
            self.schedule.start(now, self.head);
        }
    }

    /// Reports that the timer of the last [`Command::Wake`] has fired.
    pub fn on_timer(&mut self) {
        self.wake_at = None;
    }

    /// Sets the intervals between blocks.
    pub fn set_block_timing(&mut self, timing: BlockTiming, now: ClockReading) {
        self.schedule.set_timing(timing, now.tick);
    }

    /// Sets the number of blocks that are requested immediately on top of the head, by a client of
    /// a development chain or for a hardfork. It must precede the report of a new head.
    pub fn set_requested_blocks(&mut self, blocks: u64) {
        self.requested = blocks;
    }

    /// Queues prechecked transactions, whose order is preserved. The response carries
    /// `submission_id`.
    pub fn on_submitted(&mut self, submission_id: Ticket, transactions: Vec<Transaction>) {
        let leader = match self.role {
            Role::Leading { .. } if self.is_fit => {
                return self.submissions.add(submission_id, transactions, &mut self.commands);
            }
            // The batch was checked against a state that may lack earlier committed entries. The
            // gateway will resend it.
            Role::CatchingUp { .. } | Role::Leading { .. } => None,
            Role::Follower { leader } => leader,
        };
        let refusal = Refusal::NotLeader { leader };
        self.commands.push(Command::Refuse { tickets: vec![submission_id], refusal });
    }

    /// Reports that a proposed batch is applied, with one verdict for each transaction.
    pub fn on_admit_applied(&mut self, proposal_id: AdmitId, verdicts: Vec<Result<(), PoolError>>) {
        self.submissions.on_applied(proposal_id, verdicts, &mut self.commands);
    }

    /// Reports that a proposed batch was not applied, as far as is known.
    pub fn on_admit_failed(&mut self, proposal_id: AdmitId, failure: ProposalFailure) {
        self.submissions.on_failed(proposal_id, failure, &mut self.commands);
    }

    /// Sets whether this node is fit to lead: its clock is right, and its disks have room. It is
    /// assumed fit at the start.
    ///
    /// An unfit leader proposes nothing and requests a leadership transfer at every such call. If
    /// no member takes over, it resumes once it is fit again.
    pub fn set_fitness(&mut self, is_fit: bool) {
        self.is_fit = is_fit;
        let (Role::CatchingUp { term } | Role::Leading { term }) = self.role else { return };
        if !is_fit {
            self.submissions.refuse_queued(Refusal::NotLeader { leader: None }, &mut self.commands);
            self.commands.push(Command::StepDown { term });
        }
    }

    /// Reports that the pool has an executable transaction after an applied entry.
    pub fn on_pool_ready(&mut self) {
        self.ready = true;
    }

    /// Reports that the pool needs eviction.
    pub fn on_pool_crowded(&mut self, now: ClockReading) {
        let leads = self.leading_term().is_some() && self.is_fit;
        if leads && now.tick >= self.room_at {
            self.room_at = now.tick.after(ROOM_PAUSE_MS);
            self.commands.push(Command::MakeRoom { is_idle: self.pipeline.is_idle() });
        }
    }

    /// Reports a built block. `is_empty` means that it neither includes nor drops any transaction.
    pub fn on_block_built(
        &mut self,
        build_id: BuildId,
        head: Head,
        is_empty: bool,
        now: ClockReading,
    ) {
        let is_held = self.held().is_some();
        if !self.pipeline.finish(build_id) {
            self.commands.push(Command::DiscardBlock { build: build_id });
            return;
        }
        self.build_failures = 0;
        if self.instant.take().is_some_and(|instant| instant.build == build_id) {
            self.schedule.due_after(now.tick);
        }
        if is_empty && !self.schedule.keep_empty() {
            self.commands.push(Command::DiscardBlock { build: build_id });
        } else if self.pipeline.are_outcomes_known() && self.is_fit {
            self.pipeline.propose(build_id, head, is_empty && self.has_requested_blocks());
            let held_batch = is_held.then(|| self.submissions.take_first(build_id.term)).flatten();
            self.commands.push(match held_batch {
                Some((proposal_id, batch)) => {
                    Command::ProposeInstantBlock { admit: proposal_id, batch, build: build_id }
                }
                None => Command::ProposeBlock { build: build_id },
            });
        } else {
            self.commands.push(Command::DiscardBlock { build: build_id });
            self.schedule.retry_at(now.tick.after(BUILD_RETRY_MS));
        }
    }

    /// Reports that a block could not be built.
    pub fn on_build_failed(&mut self, build_id: BuildId, now: ClockReading) {
        // An instant build fails whenever its batch needs the pool, which is no fault of this node.
        if !self.pipeline.finish(build_id)
            || self.instant.take().is_some_and(|it| it.build == build_id)
        {
            return;
        }
        self.build_failures += 1;
        if self.build_failures == BUILD_FAILURE_COUNT_MAX {
            // Keep retrying, because there may be no other node to take over.
            self.build_failures = 0;
            self.commands.push(Command::StepDown { term: build_id.term });
        }
        self.schedule.retry_at(now.tick.after(BUILD_RETRY_MS));
    }

    /// Reports the new head after blocks of any leader were applied on this node.
    pub fn on_block_applied(&mut self, head: Head) {
        self.head = head;
        self.pipeline.on_applied(head, &mut self.commands);
    }

    /// Reports an applied command of a development chain, which invalidates every block started
    /// before it. The head alone does not show this, because a block may be applied and unwound
    /// between two reports.
    ///
    /// It replaces [`Self::set_requested_blocks`] and [`Self::on_block_applied`], and must precede
    /// the result of any later build.
    pub fn on_chain_edited(&mut self, head: Head, requested_blocks: u64, now: ClockReading) {
        self.head = head;
        self.requested = requested_blocks;
        if self.pipeline.on_edited(head, &mut self.commands) {
            self.schedule.retry_at(now.tick);
        }
    }

    /// Reports that a proposed block was not applied, as far as is known.
    pub fn on_proposal_failed(
        &mut self,
        build_id: BuildId,
        failure: ProposalFailure,
        now: ClockReading,
    ) {
        match failure {
            ProposalFailure::NotProposed { .. } => {
                if self.pipeline.on_refused(build_id, &mut self.commands) {
                    self.schedule.retry_at(now.tick.after(BUILD_RETRY_MS));
                }
            }
            // The block may still be committed, so no second one may be built on its parent. The
            // next leader's barrier settles the outcome.
            ProposalFailure::Unknown => {
                if self.pipeline.mark_unknown(build_id) {
                    self.step_down(build_id.term, now);
                }
            }
        }
    }

    /// Requests a leadership transfer and schedules a retry, because the transfer can fail and the
    /// block may never be applied.
    fn step_down(&mut self, term: u64, now: ClockReading) {
        self.step_down_at = now.tick.after(STEP_DOWN_RETRY_MS);
        self.commands.push(Command::StepDown { term });
    }

    fn build(&mut self, term: u64, now: ClockReading) {
        if !self.pipeline.can_begin()
            || !self.schedule.begin_block(now.tick, self.ready, self.has_requested_blocks())
        {
            return;
        }
        let (build_id, parent, timestamp) = self.begin_build(term, now);
        self.commands.push(Command::BuildBlock { build: build_id, parent, timestamp });
    }

    /// Starts a block build, and returns its id, its parent and its timestamp.
    fn begin_build(&mut self, term: u64, now: ClockReading) -> (BuildId, Head, u64) {
        let build_id = BuildId { term, seq: self.build_seq };
        self.build_seq += 1;
        self.ready = false;
        self.pipeline.begin(build_id);
        let parent = self.pipeline.tip(self.head);
        (build_id, parent, self.schedule.timestamp(now, parent))
    }

    /// Returns whether more immediate blocks are requested than are already proposed.
    fn has_requested_blocks(&self) -> bool {
        self.requested > self.pipeline.proposed_count()
    }

    fn set_timer(&mut self, now: Tick) {
        let wanted = self
            .pipeline
            .can_begin()
            .then(|| self.schedule.next_wake(self.ready, self.has_requested_blocks()));
        let wanted = if self.pipeline.are_outcomes_known() {
            wanted.flatten().or_else(|| self.hold_deadline(now))
        } else {
            Some(self.step_down_at)
        };
        if let Some(at) = wanted
            && self.wake_at != wanted
        {
            self.wake_at = wanted;
            self.commands.push(Command::Wake { at });
        }
    }
}

/// Returns the size of a batch in the log in bytes, excluding a few bytes of framing.
fn encoded_len(transactions: &[Transaction]) -> usize {
    transactions.iter().map(|tx| tx.encode_2718_len()).sum()
}

/// Returns whether a batch of this many transactions and bytes fits into one `Admit` entry.
fn fits_entry(count: usize, bytes: usize) -> bool {
    count <= limits::ADMIT_TX_COUNT_MAX && bytes <= limits::ADMIT_BYTES_MAX
}

type WaitingSubmissions = VecDeque<(Ticket, Vec<Transaction>, usize)>;
type ProposedSubmissions = BTreeMap<AdmitId, Vec<(Ticket, usize)>>;
