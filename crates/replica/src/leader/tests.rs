//! Random histories: events reordered, repeated, delayed and lost, leaders deposed. Single
//! scenarios are in `testdata/leader`.

use super::*;
use alloy_consensus::Transaction as _;
use alloy_primitives::keccak256;
use blockraft_test_support::transfer;
use proptest::prelude::*;
use std::collections::BTreeSet;

const GENESIS: Head = Head { number: 0, hash: B256::ZERO, timestamp: 1000 };

#[derive(Clone, Debug)]
enum Step {
    Elect,
    CatchUp,
    Depose,
    Submit {
        count: u64,
    },
    /// Completes the driver's pending job at index `at` with `outcome`. If `keep` is set, the job
    /// may complete again.
    Finish {
        at: prop::sample::Index,
        outcome: u8,
        keep: bool,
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

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        2 => Just(Step::Elect),
        3 => Just(Step::CatchUp),
        1 => Just(Step::Depose),
        8 => (0..900u64).prop_map(|count| Step::Submit { count }),
        12 => (any::<prop::sample::Index>(), 0..4u8, prop::bool::weighted(0.1))
            .prop_map(|(at, outcome, keep)| Step::Finish { at, outcome, keep }),
        3 => Just(Step::PoolReady),
        1 => Just(Step::PoolCrowded),
        1 => prop::bool::weighted(0.7).prop_map(Step::Fitness),
        2 => any::<bool>().prop_map(|to_genesis| Step::Revert { to_genesis }),
        3 => (0..700u64).prop_map(|ms| Step::Wait { ms }),
    ]
}

/// A job that the test driver has in progress.
#[derive(Clone, Debug, PartialEq)]
enum Job {
    Admit(AdmitId, usize),
    Build(BuildId),
    /// A proposed block. These jobs are in log order.
    Block(BuildId),
}

/// A block whose build was started.
#[derive(Clone, Copy, Debug)]
struct BuiltBlock {
    parent: B256,
    head: Head,
    /// Whether the log has rejected this block or an ancestor.
    void: bool,
}

struct Shell {
    leader: Leader,
    interval_ms: u64,
    now: u64,
    term: u64,
    leads: bool,
    caught_up: bool,
    is_fit: bool,
    jobs: Vec<Job>,
    begun: BTreeMap<BuildId, BuiltBlock>,
    /// The block proposed on each parent in each term, unless it was rejected.
    on_parent: BTreeMap<(u64, B256), BuildId>,
    head: Head,
    next_ticket: Ticket,
    sizes: BTreeMap<Ticket, usize>,
    answered: BTreeSet<Ticket>,
    last_nonce: u64,
    timer: Option<u64>,
    last_begun: Option<u64>,
}

impl Shell {
    fn new(interval_ms: u64) -> Self {
        let head = GENESIS;
        Self {
            leader: Leader::new(interval_ms, head),
            interval_ms,
            now: 0,
            term: 0,
            leads: false,
            caught_up: false,
            is_fit: true,
            jobs: Vec::new(),
            begun: BTreeMap::new(),
            on_parent: BTreeMap::new(),
            head,
            next_ticket: 0,
            sizes: BTreeMap::new(),
            answered: BTreeSet::new(),
            last_nonce: 0,
            timer: None,
            last_begun: None,
        }
    }

    fn clock(&self) -> ClockReading {
        ClockReading { tick: Tick(self.now), unix_ms: 1_000_000 + self.now }
    }

    /// Performs the commands that follow from a report, and checks the invariants.
    fn advance(&mut self) {
        for command in self.leader.advance(self.clock()) {
            self.carry_out(command);
        }
        let term = self.term;
        let admits = self.jobs.iter().filter(|j| matches!(j, Job::Admit(a, _) if a.term == term));
        assert!(admits.count() <= 2, "group commit");
        let is_live = |build: &BuildId| build.term == term && !self.begun[build].void;
        let builds = self.jobs.iter().filter(|j| matches!(j, Job::Build(b) if is_live(b)));
        assert!(builds.count() <= 1, "one block is built at a time");
        let blocks = self.jobs.iter().filter(|j| matches!(j, Job::Block(b) if is_live(b)));
        assert!(blocks.count() <= limits::PIPELINE_BLOCK_COUNT_MAX, "the pipeline is bounded");
        assert!(self.leader.leading_term().is_none_or(|t| t == term && self.caught_up));
    }

    fn carry_out(&mut self, command: Command) {
        match command {
            Command::Barrier { term } => assert!(self.leads && term == self.term),
            Command::ProposeAdmit { admit, batch } => {
                assert!(self.caught_up && self.is_fit && admit.term == self.term);
                let transactions = &batch.transactions;
                assert!(fits_entry(transactions.len(), encoded_len(transactions)));
                for tx in transactions {
                    assert!(tx.nonce() > self.last_nonce, "in the order of submission");
                    self.last_nonce = tx.nonce();
                }
                self.jobs.push(Job::Admit(admit, transactions.len()));
            }
            Command::BuildBlock { build, parent, timestamp } => {
                assert!(self.caught_up && self.is_fit && build.term == self.term);
                assert_eq!(parent, self.tip());
                let strict = u64::from(self.interval_ms >= 1000);
                assert!(timestamp >= parent.timestamp + strict);
                let hash = keccak256([build.term.to_be_bytes(), build.seq.to_be_bytes()].concat());
                let head = Head { number: parent.number + 1, hash, timestamp };
                self.begun.insert(build, BuiltBlock { parent: parent.hash, head, void: false });
                self.jobs.push(Job::Build(build));
                self.last_begun = Some(self.now);
            }
            Command::ProposeBlock { build } => {
                assert!(self.caught_up && self.is_fit && build.term == self.term);
                let parent = self.begun[&build].parent;
                assert_eq!(parent, self.tip().hash, "behind its parent");
                let other = self.on_parent.insert((build.term, parent), build);
                assert_eq!(other, None, "one block on a parent");
                self.jobs.push(Job::Block(build));
            }
            Command::BuildInstantBlock { build, parent, timestamp, .. } => {
                assert_eq!((self.interval_ms, parent), (0, self.head), "no block is in flight");
                self.carry_out(Command::BuildBlock { build, parent, timestamp });
            }
            Command::ProposeInstantBlock { admit, batch, build } => {
                self.carry_out(Command::ProposeAdmit { admit, batch });
                self.carry_out(Command::ProposeBlock { build });
            }
            Command::DiscardBlock { build } => {
                let proposed = self.on_parent.values().any(|proposed| *proposed == build);
                assert!(!proposed, "what the log may hold is not given up");
            }
            Command::Reply { ticket, verdicts } => {
                assert_eq!(self.sizes[&ticket], verdicts.len());
                assert!(self.answered.insert(ticket), "answered once");
            }
            Command::Refuse { tickets, .. } => {
                for ticket in tickets {
                    assert!(self.answered.insert(ticket), "answered once");
                }
            }
            Command::Wake { at } => {
                assert!(self.caught_up);
                self.timer = Some(at.0);
            }
            Command::MakeRoom { is_idle } => {
                let term = self.term;
                let is_live = |build: &BuildId| build.term == term && !self.begun[build].void;
                let is_in_flight =
                    |job: &Job| matches!(job, Job::Build(b) | Job::Block(b) if is_live(b));
                assert!(self.caught_up && self.is_fit);
                assert!(!is_idle || !self.jobs.iter().any(is_in_flight));
            }
            Command::StepDown { term } => assert_eq!(term, self.term),
        }
    }

    /// Returns the parent of a block that starts now.
    fn tip(&self) -> Head {
        let is_live = |build: &BuildId| build.term == self.term && !self.begun[build].void;
        let last = self.jobs.iter().rev().find_map(|job| match job {
            Job::Block(build) if is_live(build) => Some(self.begun[build].head),
            _ => None,
        });
        last.unwrap_or(self.head)
    }

    /// Marks a block and its descendants as rejected by the log.
    fn refuse(&mut self, build: BuildId) {
        let BuiltBlock { parent, head, .. } = self.begun[&build];
        self.begun.get_mut(&build).unwrap().void = true;
        self.on_parent.remove(&(build.term, parent));
        let children: Vec<BuildId> = self
            .begun
            .iter()
            .filter(|(_, begun)| begun.parent == head.hash && !begun.void)
            .map(|(build, _)| *build)
            .collect();
        children.into_iter().for_each(|build| self.refuse(build));
    }

    fn run(&mut self, step: Step) {
        match step {
            Step::Elect => {
                self.term += 1;
                self.leads = true;
                self.caught_up = false;
                self.timer = None;
                self.leader.on_elected(self.term);
                self.advance();
            }
            Step::CatchUp => {
                if self.leads && !self.caught_up {
                    self.apply_blocks_of_old_terms();
                    self.caught_up = true;
                    self.leader.on_caught_up(self.term, self.clock());
                    self.advance();
                }
            }
            Step::Depose => {
                self.leads = false;
                self.caught_up = false;
                self.timer = None;
                self.leader.on_deposed(Some(9));
                self.advance();
            }
            Step::Submit { count } => self.submit(count),
            Step::Finish { at, outcome, keep } => {
                if !self.jobs.is_empty() {
                    let at = at.index(self.jobs.len());
                    self.finish(at, outcome, keep);
                }
            }
            Step::PoolReady => {
                self.leader.on_pool_ready();
                self.advance();
            }
            Step::PoolCrowded => {
                self.leader.on_pool_crowded(self.clock());
                self.advance();
            }
            Step::Fitness(is_fit) => {
                self.is_fit = is_fit;
                self.leader.set_fitness(is_fit);
                self.advance();
            }
            Step::Wait { ms } => self.wait(ms),
            Step::Revert { to_genesis } => {
                self.begun.values_mut().for_each(|block| block.void = true);
                self.jobs.retain(|job| !matches!(job, Job::Block(..)));
                self.on_parent.clear();
                self.head = if to_genesis { GENESIS } else { self.head };
                self.leader.on_chain_edited(self.head, 0, self.clock());
                self.advance();
            }
        }
    }

    fn submit(&mut self, count: u64) {
        let ticket = self.next_ticket;
        self.next_ticket += 1;
        let first = (ticket + 1) * 10_000;
        let transactions = (first..first + count).map(|nonce| transfer(0, nonce, 1)).collect();
        self.sizes.insert(ticket, count as usize);
        if count.is_multiple_of(2) {
            self.leader.on_submitted(ticket, transactions);
        } else {
            self.leader.on_submitted_to_idle_pool(ticket, transactions, self.clock());
        }
        self.advance();
    }

    /// Applies the blocks that were proposed in earlier terms, since they may have been committed.
    fn apply_blocks_of_old_terms(&mut self) {
        for job in self.jobs.clone() {
            if let Job::Block(build) = job
                && self.begun[&build].parent == self.head.hash
            {
                self.apply(build);
            }
        }
        self.jobs.retain(|job| !matches!(job, Job::Block(..)));
    }

    fn apply(&mut self, build: BuildId) {
        self.head = self.begun[&build].head;
        self.jobs.retain(|job| *job != Job::Block(build));
        self.leader.on_block_applied(self.head);
        self.advance();
    }

    /// Returns whether this is the oldest pending block. Entries are applied in order, so only that
    /// one can have an outcome.
    fn is_first(&self, build: BuildId) -> bool {
        let first = self.jobs.iter().find(|job| matches!(job, Job::Block(..)));
        first == Some(&Job::Block(build))
    }

    fn finish(&mut self, at: usize, outcome: u8, keep: bool) {
        let job = self.jobs[at].clone();
        // A block of an old term is applied or not before the barrier is passed, and once.
        let current = |build: BuildId| self.caught_up && build.term == self.term;
        if !keep && !matches!(&job, Job::Block(..)) {
            self.jobs.remove(at);
        }
        let failure = match outcome {
            2 => ProposalFailure::NotProposed { leader: None },
            _ => ProposalFailure::Unknown,
        };
        match job {
            Job::Admit(admit, count) if outcome < 2 => {
                self.jobs.retain(|other| *other != Job::Admit(admit, count));
                self.leader.on_admit_applied(admit, vec![Ok(()); count]);
                self.advance();
            }
            Job::Admit(admit, count) => {
                self.jobs.retain(|other| *other != Job::Admit(admit, count));
                self.leader.on_admit_failed(admit, failure);
                self.advance();
            }
            Job::Build(build) => {
                self.jobs.retain(|other| *other != Job::Build(build));
                let head = self.begun[&build].head;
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
            Job::Block(build) if !current(build) => {
                self.jobs.remove(at);
                self.leader.on_proposal_failed(build, failure, self.clock());
                self.advance();
            }
            Job::Block(build) if outcome < 2 => {
                if !self.is_first(build) {
                    return;
                }
                if self.begun[&build].parent == self.head.hash {
                    return self.apply(build);
                }
                // Left out: it does not build on the head.
                self.jobs.remove(at);
                assert!(self.begun[&build].void);
                let failure = ProposalFailure::NotProposed { leader: None };
                self.leader.on_proposal_failed(build, failure, self.clock());
                self.advance();
            }
            Job::Block(build) if outcome == 2 => {
                self.jobs.remove(at);
                self.refuse(build);
                self.leader.on_proposal_failed(build, failure, self.clock());
                self.advance();
            }
            // The block may still be committed.
            Job::Block(build) => {
                self.leader.on_proposal_failed(build, failure, self.clock());
                self.advance();
            }
        }
    }

    fn wait(&mut self, ms: u64) {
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
    fn settle(&mut self) {
        self.run(Step::Fitness(true));
        self.run(Step::Elect);
        self.run(Step::CatchUp);
        for _ in 0..10_000 {
            if self.jobs.is_empty() && self.answered.len() == self.sizes.len() {
                break;
            }
            if self.jobs.is_empty() {
                self.wait(100);
            } else {
                self.finish(0, 0, false);
            }
        }
        assert_eq!(self.answered.len(), self.sizes.len(), "every ticket is answered");
        let height = self.head.number;
        self.run(Step::PoolReady);
        self.wait(self.interval_ms + BUILD_RETRY_MS);
        for _ in 0..8 {
            if !self.jobs.is_empty() {
                self.finish(0, 0, false);
            }
        }
        assert!(self.head.number > height, "the chain grows");
    }
}

/// Returns a leader of term 1 that has passed its barrier, and has yet to start the first of the
/// requested blocks.
fn leader_with_requests(head: Head, blocks: u64, now: ClockReading) -> Leader {
    let mut leader = Leader::new(0, head);
    leader.set_requested_blocks(blocks);
    leader.on_elected(1);
    assert_eq!(leader.advance(now), [Command::Barrier { term: 1 }]);
    leader.on_caught_up(1, now);
    leader
}

#[test]
fn leader_allows_more_in_flight_proposals_only_when_mining_empty_blocks_on_request() {
    let rows = [
        (1_000, true, limits::DEVELOPMENT_PIPELINE_BLOCK_COUNT_MAX),
        (5, true, 5),
        (1_000, false, limits::PIPELINE_BLOCK_COUNT_MAX),
    ];
    for (blocks, empty, expected) in rows {
        let now = ClockReading { tick: Tick(0), unix_ms: 0 };
        let mut leader = leader_with_requests(Head { timestamp: 0, ..GENESIS }, blocks, now);
        let mut commands = VecDeque::from(leader.advance(now));
        let mut proposed = 0;
        while let Some(command) = commands.pop_front() {
            proposed += usize::from(matches!(command, Command::ProposeBlock { .. }));
            if let Command::BuildBlock { build, parent, timestamp } = command {
                let head =
                    Head { number: parent.number + 1, hash: keccak256(parent.hash), timestamp };
                leader.on_block_built(build, head, empty, now);
                commands.extend(leader.advance(now));
            }
        }
        assert_eq!(proposed, expected, "{blocks} owed, empty: {empty}");
    }
}

#[test]
fn block_invalidated_by_a_dev_method_is_rebuilt_immediately_if_still_needed() {
    let now = ClockReading { tick: Tick(0), unix_ms: 0 };
    let head = Head { number: 1, hash: keccak256([1]), timestamp: GENESIS.timestamp };
    let [first, second] = [0, 1].map(|seq| BuildId { term: 1, seq });
    let kept = Command::ProposeBlock { build: second };
    let discarded = Command::DiscardBlock { build: second };
    for (requested, expected) in [(1, kept), (0, discarded)] {
        let mut leader = leader_with_requests(GENESIS, 1, now);
        let _ = leader.advance(now);
        leader.on_block_built(first, head, true, now);
        let _ = leader.advance(now);
        let again =
            Command::BuildBlock { build: second, parent: GENESIS, timestamp: head.timestamp };
        leader.on_chain_edited(GENESIS, requested, now);
        assert_eq!(leader.advance(now), [Command::DiscardBlock { build: first }, again]);
        leader.on_block_built(second, head, true, now);
        assert_eq!(leader.advance(now), [expected], "{requested} owed");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, failure_persistence: None, ..Default::default() })]

    #[test]
    fn leader_invariants_hold_for_random_event_sequences(
        interval_ms in prop::sample::select(vec![0, 200, 1000]),
        steps in prop::collection::vec(step(), 1..120),
    ) {
        let mut driver = Shell::new(interval_ms);
        for step in steps {
            driver.run(step);
        }
        driver.settle();
    }
}
