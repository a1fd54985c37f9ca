//! Random histories: events reordered, repeated, delayed and lost, leaders deposed. Single
//! scenarios are in `testdata/leader`.

use super::*;
use alloy_consensus::Transaction as _;
use alloy_primitives::keccak256;
use blockraft_test_support::unsigned_value_transfer;
use proptest::prelude::*;
use std::collections::BTreeSet;

const GENESIS: ParentBlockRef = ParentBlockRef { number: 0, hash: B256::ZERO, timestamp: 1000 };

#[derive(Clone, Debug)]
enum LeaderTestEvent {
    Elect,
    CatchUp,
    Depose,
    Submit {
        count: u64,
    },
    /// Completes the driver's pending job at index `at` with `outcome`. If `stays_pending` is set,
    /// the job may complete again.
    Finish {
        at: prop::sample::Index,
        outcome: u8,
        stays_pending: bool,
    },
    PoolReady,
    PoolCrowded,
    /// The node is fit to lead, or no longer.
    Fitness(bool),
    Wait {
        ms: u64,
    },
    /// A client reverts to the head that the leader knows, or to block 0. Proposed blocks may have
    /// come and gone meanwhile.
    Revert {
        to_genesis: bool,
    },
}

fn arbitrary_event() -> impl Strategy<Value = LeaderTestEvent> {
    prop_oneof![
        2 => Just(LeaderTestEvent::Elect),
        3 => Just(LeaderTestEvent::CatchUp),
        1 => Just(LeaderTestEvent::Depose),
        8 => (0..900u64).prop_map(|count| LeaderTestEvent::Submit { count }),
        12 => (any::<prop::sample::Index>(), 0..4u8, prop::bool::weighted(0.1))
            .prop_map(|(at, outcome, stays_pending)| LeaderTestEvent::Finish { at, outcome, stays_pending }),
        3 => Just(LeaderTestEvent::PoolReady),
        1 => Just(LeaderTestEvent::PoolCrowded),
        1 => prop::bool::weighted(0.7).prop_map(LeaderTestEvent::Fitness),
        2 => any::<bool>().prop_map(|to_genesis| LeaderTestEvent::Revert { to_genesis }),
        3 => (0..700u64).prop_map(|ms| LeaderTestEvent::Wait { ms }),
    ]
}

/// A job that the test driver has in progress.
#[derive(Clone, Debug, PartialEq)]
enum PendingDriverJob {
    Admit(TxBatchProposalId, usize),
    Build(BlockBuildId),
    /// A proposed block. These jobs are in log order.
    Block(BlockBuildId),
}

/// A block whose build was started.
#[derive(Clone, Copy, Debug)]
struct StartedBlock {
    parent: B256,
    head: ParentBlockRef,
    /// Whether the log has rejected this block or an ancestor.
    is_rejected: bool,
}

struct LeaderTestDriver {
    leader: LeaderStateMachine,
    interval_ms: u64,
    now: u64,
    term: u64,
    leads: bool,
    caught_up: bool,
    is_fit: bool,
    jobs: Vec<PendingDriverJob>,
    started_blocks: BTreeMap<BlockBuildId, StartedBlock>,
    /// The block proposed on each parent in each term, unless it was rejected.
    proposals_by_parent: BTreeMap<(u64, B256), BlockBuildId>,
    head: ParentBlockRef,
    next_submission_id: TxSubmissionId,
    submission_sizes: BTreeMap<TxSubmissionId, usize>,
    responded: BTreeSet<TxSubmissionId>,
    last_nonce: u64,
    timer: Option<u64>,
    last_started_at: Option<u64>,
}

impl LeaderTestDriver {
    fn new(interval_ms: u64) -> Self {
        let head = GENESIS;
        Self {
            leader: LeaderStateMachine::new(interval_ms, head),
            interval_ms,
            now: 0,
            term: 0,
            leads: false,
            caught_up: false,
            is_fit: true,
            jobs: Vec::new(),
            started_blocks: BTreeMap::new(),
            proposals_by_parent: BTreeMap::new(),
            head,
            next_submission_id: 0,
            submission_sizes: BTreeMap::new(),
            responded: BTreeSet::new(),
            last_nonce: 0,
            timer: None,
            last_started_at: None,
        }
    }

    fn clock(&self) -> ClockReading {
        ClockReading { monotonic: MonotonicMillis(self.now), unix_ms: 1_000_000 + self.now }
    }

    /// Performs the commands that follow from a report, and checks the invariants.
    fn advance(&mut self) {
        for command in self.leader.advance(self.clock()) {
            self.perform_command(command);
        }
        let term = self.term;
        let admits = self
            .jobs
            .iter()
            .filter(|j| matches!(j, PendingDriverJob::Admit(a, _) if a.term == term));
        assert!(admits.count() <= 2, "group commit");
        let is_live =
            |build: &BlockBuildId| build.term == term && !self.started_blocks[build].is_rejected;
        let builds =
            self.jobs.iter().filter(|j| matches!(j, PendingDriverJob::Build(b) if is_live(b)));
        assert!(builds.count() <= 1, "one block is built at a time");
        let blocks =
            self.jobs.iter().filter(|j| matches!(j, PendingDriverJob::Block(b) if is_live(b)));
        assert!(blocks.count() <= limits::IN_FLIGHT_BLOCK_COUNT_MAX, "the pipeline is bounded");
        assert!(self.leader.leading_term().is_none_or(|t| t == term && self.caught_up));
    }

    fn perform_command(&mut self, command: LeaderCommand) {
        match command {
            LeaderCommand::AwaitBarrier { term } => assert!(self.leads && term == self.term),
            LeaderCommand::ProposeAdmission { proposal_id, batch } => {
                assert!(self.caught_up && self.is_fit && proposal_id.term == self.term);
                let transactions = &batch.transactions;
                assert!(fits_admission_entry(transactions.len(), encoded_batch_len(transactions)));
                for tx in transactions {
                    assert!(tx.nonce() > self.last_nonce, "in the order of submission");
                    self.last_nonce = tx.nonce();
                }
                self.jobs.push(PendingDriverJob::Admit(proposal_id, transactions.len()));
            }
            LeaderCommand::BuildBlock { build_id, parent, timestamp } => {
                assert!(self.caught_up && self.is_fit && build_id.term == self.term);
                assert_eq!(parent, self.tip());
                let strict = u64::from(self.interval_ms >= 1000);
                assert!(timestamp >= parent.timestamp + strict);
                let hash =
                    keccak256([build_id.term.to_be_bytes(), build_id.seq.to_be_bytes()].concat());
                let head = ParentBlockRef { number: parent.number + 1, hash, timestamp };
                self.started_blocks.insert(
                    build_id,
                    StartedBlock { parent: parent.hash, head, is_rejected: false },
                );
                self.jobs.push(PendingDriverJob::Build(build_id));
                self.last_started_at = Some(self.now);
            }
            LeaderCommand::ProposeBlock { build_id } => {
                assert!(self.caught_up && self.is_fit && build_id.term == self.term);
                let parent = self.started_blocks[&build_id].parent;
                assert_eq!(parent, self.tip().hash, "behind its parent");
                let other = self.proposals_by_parent.insert((build_id.term, parent), build_id);
                assert_eq!(other, None, "one block on a parent");
                self.jobs.push(PendingDriverJob::Block(build_id));
            }
            LeaderCommand::BuildInstantBlock { build_id, parent, timestamp, .. } => {
                assert_eq!((self.interval_ms, parent), (0, self.head), "no block is in flight");
                self.perform_command(LeaderCommand::BuildBlock { build_id, parent, timestamp });
            }
            LeaderCommand::ProposeInstantBlock { proposal_id, batch, build_id } => {
                self.perform_command(LeaderCommand::ProposeAdmission { proposal_id, batch });
                self.perform_command(LeaderCommand::ProposeBlock { build_id });
            }
            LeaderCommand::DiscardBlock { build_id } => {
                let proposed =
                    self.proposals_by_parent.values().any(|proposed| *proposed == build_id);
                assert!(!proposed, "what the log may hold is not given up");
            }
            LeaderCommand::Respond { submission_id, verdicts } => {
                assert_eq!(self.submission_sizes[&submission_id], verdicts.len());
                assert!(self.responded.insert(submission_id), "answered once");
            }
            LeaderCommand::Refuse { submission_ids, .. } => {
                for submission_id in submission_ids {
                    assert!(self.responded.insert(submission_id), "answered once");
                }
            }
            LeaderCommand::SetTimer { at } => {
                assert!(self.caught_up);
                self.timer = Some(at.0);
            }
            LeaderCommand::EvictTransactions { is_idle } => {
                let term = self.term;
                let is_live = |build_id: &BlockBuildId| {
                    build_id.term == term && !self.started_blocks[build_id].is_rejected
                };
                let is_in_flight = |job: &PendingDriverJob| matches!(job, PendingDriverJob::Build(b) | PendingDriverJob::Block(b) if is_live(b));
                assert!(self.caught_up && self.is_fit);
                assert!(!is_idle || !self.jobs.iter().any(is_in_flight));
            }
            LeaderCommand::StepDown { term } => assert_eq!(term, self.term),
        }
    }

    /// Returns the parent of a block that starts now.
    fn tip(&self) -> ParentBlockRef {
        let is_live = |build: &BlockBuildId| {
            build.term == self.term && !self.started_blocks[build].is_rejected
        };
        let last = self.jobs.iter().rev().find_map(|job| match job {
            PendingDriverJob::Block(build) if is_live(build) => {
                Some(self.started_blocks[build].head)
            }
            _ => None,
        });
        last.unwrap_or(self.head)
    }

    /// Marks a block and its descendants as rejected by the log.
    fn reject_block(&mut self, build: BlockBuildId) {
        let StartedBlock { parent, head, .. } = self.started_blocks[&build];
        self.started_blocks.get_mut(&build).unwrap().is_rejected = true;
        self.proposals_by_parent.remove(&(build.term, parent));
        let children: Vec<BlockBuildId> = self
            .started_blocks
            .iter()
            .filter(|(_, begun)| begun.parent == head.hash && !begun.is_rejected)
            .map(|(build, _)| *build)
            .collect();
        children.into_iter().for_each(|build| self.reject_block(build));
    }

    fn run(&mut self, step: LeaderTestEvent) {
        match step {
            LeaderTestEvent::Elect => {
                self.term += 1;
                self.leads = true;
                self.caught_up = false;
                self.timer = None;
                self.leader.on_elected(self.term);
                self.advance();
            }
            LeaderTestEvent::CatchUp => {
                if self.leads && !self.caught_up {
                    self.apply_blocks_of_old_terms();
                    self.caught_up = true;
                    self.leader.on_caught_up(self.term, self.clock());
                    self.advance();
                }
            }
            LeaderTestEvent::Depose => {
                self.leads = false;
                self.caught_up = false;
                self.timer = None;
                self.leader.on_deposed(Some(9));
                self.advance();
            }
            LeaderTestEvent::Submit { count } => self.submit(count),
            LeaderTestEvent::Finish { at, outcome, stays_pending } => {
                if !self.jobs.is_empty() {
                    let at = at.index(self.jobs.len());
                    self.finish_job(at, outcome, stays_pending);
                }
            }
            LeaderTestEvent::PoolReady => {
                self.leader.on_executable_transactions();
                self.advance();
            }
            LeaderTestEvent::PoolCrowded => {
                self.leader.on_pool_needs_eviction(self.clock());
                self.advance();
            }
            LeaderTestEvent::Fitness(is_fit) => {
                self.is_fit = is_fit;
                self.leader.set_fit_to_lead(is_fit);
                self.advance();
            }
            LeaderTestEvent::Wait { ms } => self.advance_time(ms),
            LeaderTestEvent::Revert { to_genesis } => {
                self.started_blocks.values_mut().for_each(|block| block.is_rejected = true);
                self.jobs.retain(|job| !matches!(job, PendingDriverJob::Block(..)));
                self.proposals_by_parent.clear();
                self.head = if to_genesis { GENESIS } else { self.head };
                self.leader.on_development_command(self.head, 0, self.clock());
                self.advance();
            }
        }
    }

    fn submit(&mut self, count: u64) {
        let ticket = self.next_submission_id;
        self.next_submission_id += 1;
        let first = (ticket + 1) * 10_000;
        let transactions =
            (first..first + count).map(|nonce| unsigned_value_transfer(0, nonce, 1)).collect();
        self.submission_sizes.insert(ticket, count as usize);
        if count.is_multiple_of(2) {
            self.leader.on_transactions_submitted(ticket, transactions);
        } else {
            self.leader.on_submitted_to_idle_pool(ticket, transactions, self.clock());
        }
        self.advance();
    }

    /// Applies the blocks that were proposed in earlier terms, since they may have been committed.
    fn apply_blocks_of_old_terms(&mut self) {
        for job in self.jobs.clone() {
            if let PendingDriverJob::Block(build) = job
                && self.started_blocks[&build].parent == self.head.hash
            {
                self.apply(build);
            }
        }
        self.jobs.retain(|job| !matches!(job, PendingDriverJob::Block(..)));
    }

    fn apply(&mut self, build: BlockBuildId) {
        self.head = self.started_blocks[&build].head;
        self.jobs.retain(|job| *job != PendingDriverJob::Block(build));
        self.leader.on_block_applied(self.head);
        self.advance();
    }

    /// Returns whether this is the oldest pending block. Entries are applied in order, so only that
    /// one can have an outcome.
    fn is_oldest_proposal(&self, build: BlockBuildId) -> bool {
        let first = self.jobs.iter().find(|job| matches!(job, PendingDriverJob::Block(..)));
        first == Some(&PendingDriverJob::Block(build))
    }

    fn finish_job(&mut self, at: usize, outcome: u8, keep: bool) {
        let job = self.jobs[at].clone();
        // A block of an old term is applied or not before the barrier is passed, and once.
        let current = |build: BlockBuildId| self.caught_up && build.term == self.term;
        if !keep && !matches!(&job, PendingDriverJob::Block(..)) {
            self.jobs.remove(at);
        }
        let failure = match outcome {
            2 => ProposalFailure::NotProposed { leader: None },
            _ => ProposalFailure::OutcomeUnknown,
        };
        match job {
            PendingDriverJob::Admit(admit, count) if outcome < 2 => {
                self.jobs.retain(|other| *other != PendingDriverJob::Admit(admit, count));
                self.leader.on_admission_applied(admit, vec![Ok(()); count]);
                self.advance();
            }
            PendingDriverJob::Admit(admit, count) => {
                self.jobs.retain(|other| *other != PendingDriverJob::Admit(admit, count));
                self.leader.on_admission_failed(admit, failure);
                self.advance();
            }
            PendingDriverJob::Build(build) => {
                self.jobs.retain(|other| *other != PendingDriverJob::Build(build));
                let head = self.started_blocks[&build].head;
                match outcome {
                    0 | 1 => self.leader.on_block_built(build, head, outcome == 1, self.clock()),
                    _ => self.leader.on_build_failed(build, self.clock()),
                }
                self.advance();
                if keep {
                    // Report the failure a second time.
                    let before = self.jobs.len();
                    self.leader.on_build_failed(build, self.clock());
                    self.advance();
                    assert_eq!(self.jobs.len(), before);
                }
            }
            PendingDriverJob::Block(build) if !current(build) => {
                self.jobs.remove(at);
                self.leader.on_block_proposal_failed(build, failure, self.clock());
                self.advance();
            }
            PendingDriverJob::Block(build) if outcome < 2 => {
                if !self.is_oldest_proposal(build) {
                    return;
                }
                if self.started_blocks[&build].parent == self.head.hash {
                    return self.apply(build);
                }
                // Left out: it does not build on the head.
                self.jobs.remove(at);
                assert!(self.started_blocks[&build].is_rejected);
                let failure = ProposalFailure::NotProposed { leader: None };
                self.leader.on_block_proposal_failed(build, failure, self.clock());
                self.advance();
            }
            PendingDriverJob::Block(build) if outcome == 2 => {
                self.jobs.remove(at);
                self.reject_block(build);
                self.leader.on_block_proposal_failed(build, failure, self.clock());
                self.advance();
            }
            // The block may still be committed.
            PendingDriverJob::Block(build) => {
                self.leader.on_block_proposal_failed(build, failure, self.clock());
                self.advance();
            }
        }
    }

    fn advance_time(&mut self, ms: u64) {
        let until = self.now + ms;
        while let Some(at) = self.timer.filter(|at| *at <= until) {
            self.timer = None;
            self.now = self.now.max(at);
            self.leader.on_timer();
            self.advance();
        }
        self.now = until;
    }

    /// Completes all pending work, after which every submission must have a response and a leader
    /// must build blocks.
    fn run_to_completion(&mut self) {
        self.run(LeaderTestEvent::Fitness(true));
        self.run(LeaderTestEvent::Elect);
        self.run(LeaderTestEvent::CatchUp);
        for _ in 0..10_000 {
            if self.jobs.is_empty() && self.responded.len() == self.submission_sizes.len() {
                break;
            }
            if self.jobs.is_empty() {
                self.advance_time(100);
            } else {
                self.finish_job(0, 0, false);
            }
        }
        assert_eq!(self.responded.len(), self.submission_sizes.len(), "every ticket is answered");
        let height = self.head.number;
        self.run(LeaderTestEvent::PoolReady);
        self.advance_time(self.interval_ms + BLOCK_BUILD_RETRY_DELAY_MS);
        for _ in 0..8 {
            if !self.jobs.is_empty() {
                self.finish_job(0, 0, false);
            }
        }
        assert!(self.head.number > height, "the chain grows");
    }
}

/// Returns a leader of term 1 that has passed its barrier, and has yet to start the first of the
/// requested blocks.
fn leader_with_requests(
    head: ParentBlockRef,
    blocks: u64,
    now: ClockReading,
) -> LeaderStateMachine {
    let mut leader = LeaderStateMachine::new(0, head);
    leader.set_blocks_to_mine(blocks);
    leader.on_elected(1);
    assert_eq!(leader.advance(now), [LeaderCommand::AwaitBarrier { term: 1 }]);
    leader.on_caught_up(1, now);
    leader
}

#[test]
fn leader_allows_more_in_flight_proposals_only_when_mining_empty_blocks_on_request() {
    let rows = [
        (1_000, true, limits::DEVELOPMENT_IN_FLIGHT_BLOCK_COUNT_MAX),
        (5, true, 5),
        (1_000, false, limits::IN_FLIGHT_BLOCK_COUNT_MAX),
    ];
    for (blocks, empty, expected) in rows {
        let now = ClockReading { monotonic: MonotonicMillis(0), unix_ms: 0 };
        let mut leader =
            leader_with_requests(ParentBlockRef { timestamp: 0, ..GENESIS }, blocks, now);
        let mut commands = VecDeque::from(leader.advance(now));
        let mut proposed = 0;
        while let Some(command) = commands.pop_front() {
            proposed += usize::from(matches!(command, LeaderCommand::ProposeBlock { .. }));
            if let LeaderCommand::BuildBlock { build_id, parent, timestamp } = command {
                let head = ParentBlockRef {
                    number: parent.number + 1,
                    hash: keccak256(parent.hash),
                    timestamp,
                };
                leader.on_block_built(build_id, head, empty, now);
                commands.extend(leader.advance(now));
            }
        }
        assert_eq!(proposed, expected, "{blocks} owed, empty: {empty}");
    }
}

#[test]
fn block_invalidated_by_a_dev_method_is_rebuilt_immediately_if_still_needed() {
    let now = ClockReading { monotonic: MonotonicMillis(0), unix_ms: 0 };
    let head = ParentBlockRef { number: 1, hash: keccak256([1]), timestamp: GENESIS.timestamp };
    let [first, second] = [0, 1].map(|seq| BlockBuildId { term: 1, seq });
    let kept = LeaderCommand::ProposeBlock { build_id: second };
    let discarded = LeaderCommand::DiscardBlock { build_id: second };
    for (requested, expected) in [(1, kept), (0, discarded)] {
        let mut leader = leader_with_requests(GENESIS, 1, now);
        let _ = leader.advance(now);
        leader.on_block_built(first, head, true, now);
        let _ = leader.advance(now);
        let again = LeaderCommand::BuildBlock {
            build_id: second,
            parent: GENESIS,
            timestamp: head.timestamp,
        };
        leader.on_development_command(GENESIS, requested, now);
        assert_eq!(leader.advance(now), [LeaderCommand::DiscardBlock { build_id: first }, again]);
        leader.on_block_built(second, head, true, now);
        assert_eq!(leader.advance(now), [expected], "{requested} owed");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, failure_persistence: None, ..Default::default() })]

    #[test]
    fn leader_invariants_hold_for_random_event_sequences(
        interval_ms in prop::sample::select(vec![0, 200, 1000]),
        steps in prop::collection::vec(arbitrary_event(), 1..120),
    ) {
        let mut driver = LeaderTestDriver::new(interval_ms);
        for step in steps {
            driver.run(step);
        }
        driver.run_to_completion();
    }
}

/// Fails every build of a leader until it steps down, and returns the seconds that this takes.
fn fail_until_step_down(leader: &mut LeaderStateMachine, now: &mut ClockReading) -> u64 {
    let started_at = now.monotonic.0;
    for _ in 0..100_000 {
        now.monotonic = now.monotonic.plus_millis(BLOCK_BUILD_RETRY_DELAY_MS);
        for command in leader.advance(*now) {
            if let LeaderCommand::BuildBlock { build_id, .. } = command {
                leader.on_build_failed(build_id, *now);
            }
        }
        if let [LeaderCommand::StepDown { .. }, ..] = leader.advance(*now)[..] {
            return (now.monotonic.0 - started_at) / 1000;
        }
    }
    panic!("the leader never steps down");
}

#[test]
fn step_downs_for_failed_builds_back_off_until_a_block_is_applied() {
    for (block_time_ms, has_successor) in [(0, false), (0, true), (250, false), (250, true)] {
        let mut leader = LeaderStateMachine::new(block_time_ms, GENESIS);
        let mut now = ClockReading { monotonic: MonotonicMillis(0), unix_ms: 1_000_000 };
        let mut seconds = Vec::new();
        for term in 1..=8 {
            if term == 7 {
                leader.on_block_applied(ParentBlockRef { number: 1, ..GENESIS });
            }
            if term == 1 || has_successor {
                leader.on_deposed(None);
                leader.on_elected(term);
                leader.on_caught_up(term, now);
            }
            seconds.push(fail_until_step_down(&mut leader, &mut now));
        }
        assert_eq!(seconds, [0, 10, 40, 160, 600, 600, 0, 10], "{block_time_ms}, {has_successor}");
    }
}
