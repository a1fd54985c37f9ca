//! The state machine that admits transactions and orders blocks: [`Leader::step`] takes an event
//! and returns commands. It runs on every node; on a follower it refuses everything.
//!
//! # How a shell drives it
//!
//! One task owns the `Leader`, takes events from one queue, and carries out commands in their
//! order. A command must not block that task: results come back as events.
//!
//! | Command | Action of the shell | Resulting event |
//! |---|---|---|
//! | `Barrier` | waits until earlier commits are applied (a read index, or a blank entry) | `CaughtUp` or `BarrierFailed` |
//! | `ProposeAdmit` | proposes `LogEntry::Admit` | `AdmitApplied` once applied here, else `AdmitFailed` |
//! | `BuildBlock` | takes candidates from the pool, without those in proposed blocks, and runs them on the parent | `BlockBuilt` or `BuildFailed` |
//! | `ProposeBlock` | proposes the built block, after earlier proposals | `BlockApplied` once applied here, else `ProposalFailed` |
//! | `BuildInstantBlock` | runs the given transactions on the parent; all of them must be in the block | `BlockBuilt` or `BuildFailed` |
//! | `ProposeInstantBlock` | proposes `LogEntry::InstantBlock` | those of both `ProposeAdmit` and `ProposeBlock` |
//! | `DiscardBlock` | drops the built block, whether or not it was proposed | |
//! | `Reply`, `Refuse` | responds to the submissions with these tickets | |
//! | `Wake` | sets its one timer | `Timer` |
//! | `StepDown` | hands leadership over | `Deposed` |
//! | `MakeRoom` | proposes `LogEntry::MakeRoom` | |
//!
//! The shell sends `BlockApplied` for every block applied on this node. After each applied entry it
//! sends `PoolReady` if `Pool::has_executable` holds, and `PoolCrowded` if `Pool::needs_eviction`
//! does. It sends `Fitness` before each `CaughtUp` and after each change. It first passes a
//! submitted batch through `Pool::precheck`, which rejects invalid transactions. It also keeps a
//! `PendingNonces` of all blocks between `ProposeBlock` and `BlockApplied`, so that their
//! transactions are not selected again.
//!
//! # The pipeline
//!
//! The leader begins a block as soon as the one before it is proposed, on a parent that is not
//! committed yet. The order of the log makes that safe: if the parent is not applied, the blocks on
//! it are not applied either. The number of proposed blocks is limited.
//!
//! **Invariants**: a submission gets its reply after its entry is applied. A proposal's result is
//! used only in the term of the proposal; the verdict of an applied entry is always used. One block
//! is built at a time, and is proposed after its parent. In one term there are no two blocks on one
//! parent, unless the log has rejected the first or a development command has invalidated it
//! (`ChainEdited`). No block is built and no verdict is given before the barrier.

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

/// How long a leader waits after a block could not be built, milliseconds.
const BUILD_RETRY_MS: u64 = 100;
/// How long a leader waits for a hand-over before it asks again, milliseconds.
const STEP_DOWN_RETRY_MS: u64 = 1000;
/// Blocks that fail to build one after another before a leader asks to be replaced.
const BUILD_FAILURE_COUNT_MAX: u32 = 3;
/// How long a leader waits between evictions, milliseconds: evicted records are only removed with a
/// later block.
const ROOM_PAUSE_MS: u64 = 250;

/// Identifies a submitted batch; unique among those that wait at this node.
pub type Ticket = u64;

/// The current time, which the shell reads just before a step.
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
    /// Height.
    pub number: u64,
    /// Hash.
    pub hash: B256,
    /// The header's timestamp, in Unix seconds.
    pub timestamp: u64,
}

/// Identifies a proposed batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AdmitId {
    /// The term that it was proposed in.
    pub term: u64,
    /// A sequence number that restarts at 0 with the process.
    pub seq: u64,
}

/// Identifies a block that is being built.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BuildId {
    /// The term that it is built in.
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

/// Input of the state machine.
#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    /// This node became the leader.
    Elected {
        /// The term in which it leads.
        term: u64,
    },
    /// The barrier of the term is passed.
    CaughtUp {
        /// The barrier's term.
        term: u64,
    },
    /// The term ended before its barrier was passed. This node may lead in a later term by now.
    BarrierFailed {
        /// The barrier's term.
        term: u64,
        /// The leader, if known.
        leader: Option<NodeId>,
    },
    /// This node does not lead. Also sent when a follower learns of a new leader.
    Deposed {
        /// The leader, if known.
        leader: Option<NodeId>,
    },
    /// Transactions came in, from this node's gateway or another's.
    Submitted {
        /// Identifies the submission in the reply.
        ticket: Ticket,
        /// The transactions, whose order is preserved.
        transactions: Vec<Transaction>,
    },
    /// A submission that may share a log entry with its block, because the pool has nothing to run
    /// and the log is applied.
    SubmittedToIdlePool {
        /// Identifies the submission in the reply.
        ticket: Ticket,
        /// The transactions, whose order is preserved.
        transactions: Vec<Transaction>,
    },
    /// A proposed batch is committed and applied.
    AdmitApplied {
        /// The batch's id.
        admit: AdmitId,
        /// One verdict for each transaction.
        verdicts: Vec<Result<(), PoolError>>,
    },
    /// A proposed batch was not applied, as far as is known.
    AdmitFailed {
        /// The batch's id.
        admit: AdmitId,
        /// Whether it may still be committed.
        failure: ProposalFailure,
    },
    /// The pool has an executable transaction.
    PoolReady,
    /// The pool needs eviction.
    PoolCrowded,
    /// Reports whether this node is fit to lead: its clock is right, and its disks have room. A
    /// node is assumed fit until this event says otherwise.
    Fitness {
        /// True if it may lead.
        is_fit: bool,
    },
    /// A block was built.
    BlockBuilt {
        /// The build's id.
        build: BuildId,
        /// The block, as the parent of the next one.
        head: Head,
        /// Whether the block neither includes nor drops any transaction.
        empty: bool,
    },
    /// A block could not be built.
    BuildFailed {
        /// The build's id.
        build: BuildId,
    },
    /// A block is applied on this node.
    BlockApplied {
        /// The new head.
        head: Head,
    },
    /// A proposed block was not applied, as far as is known.
    ProposalFailed {
        /// The build's id.
        build: BuildId,
        /// Whether it may still be committed.
        failure: ProposalFailure,
    },
    /// A development chain command was applied, which invalidates every block cut before it. The
    /// head alone does not show this, because a block may be applied and unwound between two
    /// events. Sent instead of `BlocksRequested` and `BlockApplied`, and before the result of any
    /// later build.
    ChainEdited {
        /// The current head.
        head: Head,
        /// The number of blocks requested immediately on top of the head.
        requested: u64,
    },
    /// The intervals between blocks have changed.
    BlockTiming(BlockTiming),
    /// Blocks are requested immediately, by a client of a development chain or for a fork. Sent
    /// before every change of the head.
    BlocksRequested {
        /// The number of requested blocks on top of the head.
        blocks: u64,
    },
    /// The node has started serving clients. [`Leader::with_start_delay`] waits for this event.
    Serving,
    /// The timer set by the last `Wake` has fired.
    Timer,
}

/// Output of the state machine.
#[derive(Clone, Debug, PartialEq)]
pub enum Command {
    /// Wait until all previously committed entries are applied.
    Barrier {
        /// The term that begins.
        term: u64,
    },
    /// Propose a batch to the log.
    ProposeAdmit {
        /// The batch's id in later events.
        admit: AdmitId,
        /// The entry.
        batch: AdmitBatch,
    },
    /// Build a block.
    BuildBlock {
        /// The build's id in later events.
        build: BuildId,
        /// The block's parent: the last block applied or the last one proposed.
        parent: Head,
        /// The block's timestamp, seconds since 1970.
        timestamp: u64,
    },
    /// Propose a built block to the log.
    ProposeBlock {
        /// The build's id.
        build: BuildId,
    },
    /// Build a block that consists of a submission.
    BuildInstantBlock {
        /// The build's id in later events.
        build: BuildId,
        /// The block's parent: the last block applied.
        parent: Head,
        /// The block's timestamp, seconds since 1970.
        timestamp: u64,
        /// The block's transactions, which are not in the pool.
        transactions: Vec<Transaction>,
    },
    /// Propose a batch and the block that was built from it in one entry.
    ProposeInstantBlock {
        /// The batch's id in later events.
        admit: AdmitId,
        /// The batch.
        batch: AdmitBatch,
        /// The block's id.
        build: BuildId,
    },
    /// Discard a built block, which will not be part of the chain.
    DiscardBlock {
        /// The build's id.
        build: BuildId,
    },
    /// Reply to a submission whose batch is committed and applied.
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
        /// The reason.
        refusal: Refusal,
    },
    /// Send `Timer` at the given tick, replacing any earlier timer.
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

/// The state machine that admits transactions and schedules blocks while this node leads.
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
}

impl Leader {
    /// Creates the state machine in the follower role. An [`Event::BlockTiming`] changes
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
        }
    }

    /// Disables block production, for a chain whose blocks come from a consensus client.
    pub fn without_blocks(mut self) -> Self {
        self.schedule.turn_off();
        self
    }

    /// Delays the first block until shortly after clients can reach this node.
    pub fn with_start_delay(mut self) -> Self {
        self.schedule.wait_for_clients();
        self
    }

    /// The term in which this node may build blocks, if it leads and is caught up.
    pub fn leading_term(&self) -> Option<u64> {
        match self.role {
            Role::Leading { term } => Some(term),
            Role::Follower { .. } | Role::CatchingUp { .. } => None,
        }
    }

    /// Takes one event and returns the commands that follow, in order.
    pub fn step(&mut self, now: ClockReading, event: Event) -> Vec<Command> {
        let mut out = Vec::new();
        self.handle(now, event, &mut out);
        if let (Role::Leading { term }, true) = (self.role, self.is_fit) {
            if self.hold_deadline(now.tick).is_none() {
                self.submissions.propose(term, &mut out);
            }
            self.build(term, now, &mut out);
            if !self.pipeline.are_outcomes_known() && now.tick >= self.step_down_at {
                self.step_down(term, now, &mut out);
            }
            self.set_timer(now.tick, &mut out);
        }
        out
    }

    fn handle(&mut self, now: ClockReading, event: Event, out: &mut Vec<Command>) {
        match event {
            Event::Elected { term } => self.on_elected(term, out),
            Event::CaughtUp { term } => {
                if self.role == (Role::CatchingUp { term }) {
                    self.role = Role::Leading { term };
                    self.schedule.start(now, self.head);
                    // The replicated pool may hold executable transactions: the first build shows
                    // whether it does.
                    self.ready = true;
                }
            }
            Event::BarrierFailed { term, leader } => {
                if self.role == (Role::CatchingUp { term }) {
                    self.on_deposed(leader, out);
                }
            }
            Event::Deposed { leader } => self.on_deposed(leader, out),
            Event::Submitted { ticket, transactions } => {
                self.on_submitted(ticket, transactions, out)
            }
            Event::SubmittedToIdlePool { ticket, transactions } => {
                self.on_submitted_to_idle_pool(ticket, transactions, now, out);
            }
            Event::AdmitApplied { admit, verdicts } => {
                self.submissions.on_applied(admit, verdicts, out);
            }
            Event::AdmitFailed { admit, failure } => {
                self.submissions.on_failed(admit, failure, out)
            }
            Event::PoolReady => self.ready = true,
            Event::PoolCrowded => self.make_room(now, out),
            Event::Fitness { is_fit } => self.set_fitness(is_fit, out),
            Event::BlockBuilt { build, head, empty } => {
                self.on_block_built(build, (head, empty), now, out);
            }
            Event::BuildFailed { build } => self.on_build_failed(build, now, out),
            Event::BlockApplied { head } => {
                self.head = head;
                self.pipeline.on_applied(head, out);
            }
            Event::ChainEdited { head, requested } => {
                (self.head, self.requested) = (head, requested);
                if self.pipeline.on_edited(head, out) {
                    self.schedule.retry_at(now.tick);
                }
            }
            Event::ProposalFailed { build, failure } => {
                self.on_proposal_failed(build, failure, now, out);
            }
            Event::BlockTiming(timing) => self.schedule.set_timing(timing, now.tick),
            Event::BlocksRequested { blocks } => self.requested = blocks,
            Event::Serving => {
                self.schedule.serve(now.tick);
                if self.leading_term().is_some() {
                    self.schedule.start(now, self.head);
                }
            }
            Event::Timer => self.wake_at = None,
        }
    }

    fn on_elected(&mut self, term: u64, out: &mut Vec<Command>) {
        let known = match self.role {
            Role::CatchingUp { term } | Role::Leading { term } => Some(term),
            Role::Follower { .. } => None,
        };
        if known.is_some_and(|known| known >= term) {
            return;
        }
        self.reset_blocks();
        self.role = Role::CatchingUp { term };
        out.push(Command::Barrier { term });
    }

    fn on_deposed(&mut self, leader: Option<NodeId>, out: &mut Vec<Command>) {
        self.reset_blocks();
        self.role = Role::Follower { leader };
        self.submissions.refuse_queued(Refusal::NotLeader { leader }, out);
    }

    /// Forgets the blocks of the previous term. Late results carry that term and are ignored.
    fn reset_blocks(&mut self) {
        self.pipeline = Pipeline::default();
        self.ready = false;
        self.build_failures = 0;
        self.wake_at = None;
        self.schedule.stop();
    }

    fn on_submitted(
        &mut self,
        ticket: Ticket,
        transactions: Vec<Transaction>,
        out: &mut Vec<Command>,
    ) {
        let leader = match self.role {
            Role::Leading { .. } if self.is_fit => {
                return self.submissions.add(ticket, transactions, out);
            }
            // The batch was checked against a state that may lack earlier committed entries. The
            // gateway will resend it.
            Role::CatchingUp { .. } | Role::Leading { .. } => None,
            Role::Follower { leader } => leader,
        };
        let refusal = Refusal::NotLeader { leader };
        out.push(Command::Refuse { tickets: vec![ticket], refusal });
    }

    /// Records fitness. An unfit leader proposes nothing and asks to be replaced at every such
    /// event. If no member takes over, it resumes once it is fit again.
    fn set_fitness(&mut self, is_fit: bool, out: &mut Vec<Command>) {
        self.is_fit = is_fit;
        let (Role::CatchingUp { term } | Role::Leading { term }) = self.role else { return };
        if !is_fit {
            self.submissions.refuse_queued(Refusal::NotLeader { leader: None }, out);
            out.push(Command::StepDown { term });
        }
    }

    fn make_room(&mut self, now: ClockReading, out: &mut Vec<Command>) {
        let leads = self.leading_term().is_some() && self.is_fit;
        if leads && now.tick >= self.room_at {
            self.room_at = now.tick.after(ROOM_PAUSE_MS);
            out.push(Command::MakeRoom { is_idle: self.pipeline.is_idle() });
        }
    }

    fn on_block_built(
        &mut self,
        build: BuildId,
        (head, empty): (Head, bool),
        now: ClockReading,
        out: &mut Vec<Command>,
    ) {
        let is_held = self.held().is_some();
        if !self.pipeline.finish(build) {
            out.push(Command::DiscardBlock { build });
            return;
        }
        self.build_failures = 0;
        if self.instant.take().is_some_and(|instant| instant.build == build) {
            self.schedule.due_after(now.tick);
        }
        if empty && !self.schedule.keep_empty() {
            out.push(Command::DiscardBlock { build });
        } else if self.pipeline.are_outcomes_known() && self.is_fit {
            self.pipeline.propose(build, head, empty && self.has_requested_blocks());
            out.push(match is_held.then(|| self.submissions.take_first(build.term)).flatten() {
                Some((admit, batch)) => Command::ProposeInstantBlock { admit, batch, build },
                None => Command::ProposeBlock { build },
            });
        } else {
            out.push(Command::DiscardBlock { build });
            self.schedule.retry_at(now.tick.after(BUILD_RETRY_MS));
        }
    }

    fn on_build_failed(&mut self, build: BuildId, now: ClockReading, out: &mut Vec<Command>) {
        // An instant build fails whenever its batch needs the pool, which is no fault of this node.
        if !self.pipeline.finish(build) || self.instant.take().is_some_and(|it| it.build == build) {
            return;
        }
        self.build_failures += 1;
        if self.build_failures == BUILD_FAILURE_COUNT_MAX {
            // Keep retrying, because there may be no other node to take over.
            self.build_failures = 0;
            out.push(Command::StepDown { term: build.term });
        }
        self.schedule.retry_at(now.tick.after(BUILD_RETRY_MS));
    }

    fn on_proposal_failed(
        &mut self,
        build: BuildId,
        failure: ProposalFailure,
        now: ClockReading,
        out: &mut Vec<Command>,
    ) {
        match failure {
            ProposalFailure::NotProposed { .. } => {
                if self.pipeline.on_refused(build, out) {
                    self.schedule.retry_at(now.tick.after(BUILD_RETRY_MS));
                }
            }
            // The block may still be committed, so no second one may be built on its parent. The
            // next leader's barrier settles the outcome.
            ProposalFailure::Unknown => {
                if self.pipeline.mark_unknown(build) {
                    self.step_down(build.term, now, out);
                }
            }
        }
    }

    /// Requests a leadership transfer and schedules a retry, because the transfer can fail and the
    /// block may never be applied.
    fn step_down(&mut self, term: u64, now: ClockReading, out: &mut Vec<Command>) {
        self.step_down_at = now.tick.after(STEP_DOWN_RETRY_MS);
        out.push(Command::StepDown { term });
    }

    fn build(&mut self, term: u64, now: ClockReading, out: &mut Vec<Command>) {
        if !self.pipeline.can_begin()
            || !self.schedule.begin_block(now.tick, self.ready, self.has_requested_blocks())
        {
            return;
        }
        let (build, parent, timestamp) = self.begin_build(term, now);
        out.push(Command::BuildBlock { build, parent, timestamp });
    }

    /// Begins a build, and returns its id, its parent and its timestamp.
    fn begin_build(&mut self, term: u64, now: ClockReading) -> (BuildId, Head, u64) {
        let build = BuildId { term, seq: self.build_seq };
        self.build_seq += 1;
        self.ready = false;
        self.pipeline.begin(build);
        let parent = self.pipeline.tip(self.head);
        (build, parent, self.schedule.timestamp(now, parent))
    }

    /// Returns whether more immediate blocks are requested than are already proposed.
    fn has_requested_blocks(&self) -> bool {
        self.requested > self.pipeline.proposed_count()
    }

    fn set_timer(&mut self, now: Tick, out: &mut Vec<Command>) {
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
            out.push(Command::Wake { at });
        }
    }
}

/// Bytes of a batch in the log, without a few bytes of framing.
fn encoded_len(transactions: &[Transaction]) -> usize {
    transactions.iter().map(|tx| tx.encode_2718_len()).sum()
}

/// Whether a batch of this many transactions and bytes fits into one `Admit` entry.
fn fits_entry(count: usize, bytes: usize) -> bool {
    count <= limits::ADMIT_TX_COUNT_MAX && bytes <= limits::ADMIT_BYTES_MAX
}

type WaitingSubmissions = VecDeque<(Ticket, Vec<Transaction>, usize)>;
type ProposedSubmissions = BTreeMap<AdmitId, Vec<(Ticket, usize)>>;
