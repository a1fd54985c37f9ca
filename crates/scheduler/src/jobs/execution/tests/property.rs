//! Property test of a leader and its executors. The network delays, reorders, duplicates and loses
//! messages, while the chain advances and the leadership changes.

use super::{super::*, CLUSTER, OPEN_US_MAX, job_id, pool_work, role_event, work};
use crate::{
    job_id::JobId,
    jobs::JobEvent,
    units::{ExecutorPosition, Unit, UnitAnswer, UnitDecision, UnitGuard, UnitRefusalReply},
};
use alloy_primitives::Bytes;
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

const OTHERS: [NodeId; 3] = [2, 3, 4];

#[derive(Clone, Debug)]
enum Step {
    /// The leader builds the next block; all members except `laggards` have applied the previous
    /// one.
    Build { laggards: Vec<NodeId> },
    /// The leader reports a finished share of the current job, or of an earlier one.
    OwnRun { late: u64, took_us: u64 },
    /// The leader notices that it has applied the previous block.
    Applied,
    /// This number of microseconds passes.
    Pass(u64),
    /// A message in flight arrives; it may stay in flight too.
    Deliver { which: prop::sample::Index, repeated: bool },
    /// A message in flight is lost, and the sender may be notified.
    Lose { which: prop::sample::Index, told: bool },
    /// The leader is deposed, and elected in a later term.
    Election,
}

fn step() -> impl Strategy<Value = Step> {
    let laggards = prop::collection::vec(prop::sample::select(OTHERS.to_vec()), 0..2);
    let message_index = || any::<prop::sample::Index>();
    prop_oneof![
        2 => laggards.prop_map(|laggards| Step::Build { laggards }),
        2 => (0..2u64, 0..2_000_000u64).prop_map(|(jobs_ago, elapsed_us)| Step::OwnRun { late: jobs_ago, took_us: elapsed_us }),
        2 => Just(Step::Applied),
        4 => (0..80_000u64).prop_map(Step::Pass),
        8 => (message_index(), prop::bool::weighted(0.2))
            .prop_map(|(message_index, is_duplicated)| Step::Deliver { which: message_index, repeated: is_duplicated }),
        2 => (message_index(), any::<bool>()).prop_map(|(message_index, is_reported)| Step::Lose { which: message_index, told: is_reported }),
        1 => Just(Step::Election),
    ]
}

#[derive(Clone, Debug)]
enum Message {
    Order { to: NodeId, unit: Unit },
    Reply(JobEvent),
}

struct Executor {
    guard: UnitGuard,
    height: u64,
}

struct World {
    now: Micros,
    term: u64,
    height: u64,
    tracker: JobTracker,
    executors: BTreeMap<NodeId, Executor>,
    network: Vec<Message>,
    wake: Option<Micros>,
    /// The open job and its completed shares.
    open: Option<SharedJob>,
    units: Vec<Unit>,
}

struct SharedJob {
    job: JobId,
    count: usize,
    kept: BTreeSet<usize>,
    own: BTreeSet<usize>,
    /// The leader's shares that it has not yet reported as finished.
    at_work: VecDeque<u32>,
    /// The time since which the leader has had no running share.
    idle_since: Option<Micros>,
}

fn hash_at(height: u64) -> B256 {
    // This matches the parent hash that the test block at the next height has.
    B256::with_last_byte((height + 1) as u8)
}

/// Returns the deterministic result of running a work unit on any member.
fn digest(unit: &Unit) -> Bytes {
    let id_sum: u64 = pool_work(unit).transactions.iter().map(|id| id.0).sum();
    [unit.id.fence.parent.as_slice(), &id_sum.to_be_bytes()].concat().into()
}

impl World {
    fn new() -> Self {
        let mut tracker = JobTracker::new(1, CLUSTER, 1, Distribution::Auto);
        tracker.step(Micros(0), role_event(1, &OTHERS));
        // The calls are so heavy that each member has several shares of a block.
        let gas_used = (0..600).map(|index| (index, 1_500_000)).collect();
        let feedback = BlockFeedback { gas_used, ..BlockFeedback::default() };
        tracker.learn(&work(1, 1, 600).transactions, &feedback);
        let executor = |node| (node, Executor { guard: UnitGuard::default(), height: 0 });
        Self {
            now: Micros(0),
            term: 1,
            height: 0,
            tracker,
            executors: OTHERS.into_iter().map(executor).collect(),
            network: Vec::new(),
            wake: None,
            open: None,
            units: Vec::new(),
        }
    }

    fn event(&mut self, event: JobEvent) {
        let commands = self.tracker.step(self.now, event);
        for command in commands {
            self.carry_out(command);
        }
    }

    fn carry_out(&mut self, command: JobCommand) {
        match command {
            JobCommand::RunAlone { .. } => assert!(self.open.is_none(), "two at once"),
            JobCommand::Send { to, unit } => {
                assert_eq!(unit.id.fence.term, self.term, "a unit of another term");
                assert_eq!(unit.id.fence.parent, hash_at(self.height), "a unit on another parent");
                self.units.push(unit.clone());
                self.network.push(Message::Order { to, unit });
            }
            JobCommand::RunOwn { job, share, part: indices } => {
                let open = self.open.get_or_insert_with(|| SharedJob {
                    job,
                    count: 600,
                    kept: BTreeSet::new(),
                    own: BTreeSet::new(),
                    at_work: VecDeque::new(),
                    idle_since: None,
                });
                assert_eq!(open.job, job, "two jobs at once");
                assert!(open.at_work.is_empty(), "the leader has one thread");
                open.at_work.push_back(share);
                open.idle_since = None;
                for index in indices {
                    assert!(!open.kept.contains(&index), "run for nothing");
                    assert!(open.own.insert(index), "run twice");
                }
            }
            JobCommand::Keep { job, share, part: indices, result: outcomes } => {
                let open = self.open.as_mut().expect("kept while nothing is open");
                assert_eq!(open.job, job, "kept for another job");
                let is_same_share = |unit: &&Unit| (unit.id.job, unit.id.share) == (job, share);
                let unit = self.units.iter().find(is_same_share).expect("outcomes of a unit");
                assert_eq!(outcomes, digest(unit), "outcomes of another unit");
                assert_eq!(
                    (unit.id.fence.term, unit.id.fence.height),
                    (self.term, self.height + 1)
                );
                assert_eq!(unit.work.transaction_count(), indices.len());
                for index in indices {
                    assert!(index < open.count && !open.own.contains(&index));
                    assert!(open.kept.insert(index), "kept twice");
                }
            }
            JobCommand::Discard { .. } | JobCommand::Alarm(_) => {
                panic!("nobody lies here")
            }
            JobCommand::Wake { at } => self.wake = Some(at),
            JobCommand::Close { job } => {
                let open = self.open.take().expect("closed what is open");
                assert_eq!(open.job, job);
                let idle_us = open.idle_since.map_or(0, |since| self.now.since(since));
                assert!(idle_us <= OPEN_US_MAX, "a stall");
                self.wake = None;
            }
        }
    }

    fn pass(&mut self, micros: u64) {
        let end = self.now.after(micros);
        while let Some(at) = self.wake.filter(|at| *at <= end) {
            self.now = self.now.max(at);
            self.wake = None;
            self.event(JobEvent::Timer);
        }
        self.now = end;
    }

    /// Reports the leader's next share as finished, for the job `jobs_ago` before the current one.
    fn own_run(&mut self, jobs_ago: u64, elapsed_us: u64) {
        let Some(open) = &mut self.open else { return };
        let Some(job) = open.job.0.checked_sub(jobs_ago) else { return };
        let share = if jobs_ago > 0 { Some(0) } else { open.at_work.pop_front() };
        if open.at_work.is_empty() {
            open.idle_since.get_or_insert(self.now);
        }
        if let Some(share) = share {
            self.event(JobEvent::OwnDone { job: job_id(job), share, took_us: elapsed_us });
        }
    }

    /// Finishes the leader's own shares, then waits for missing results until the job's deadline.
    fn end(&mut self) {
        while self.open.as_ref().is_some_and(|open| !open.at_work.is_empty()) {
            self.pass(1_000);
            self.own_run(0, 1_000);
        }
        self.pass(OPEN_US_MAX);
        assert!(self.open.is_none(), "open for ever");
    }

    fn build(&mut self, laggards: &[NodeId]) {
        // One block at a time: this job ends first.
        self.end();
        self.height += 1;
        for (node, executor) in &mut self.executors {
            if !laggards.contains(node) {
                executor.height = self.height;
            }
        }
        let work = work(self.term, self.height + 1, 600);
        for command in self.tracker.begin(self.now, work) {
            self.carry_out(command);
        }
    }

    fn deliver(&mut self, message: Message) {
        match message {
            Message::Reply(event) => self.event(event),
            Message::Order { to, unit } => {
                let response = self.execute(to, &unit);
                self.network.push(Message::Reply(response));
            }
        }
    }

    fn execute(&mut self, node: NodeId, unit: &Unit) -> JobEvent {
        let executor = self.executors.get_mut(&node).expect("a member");
        let position = ExecutorPosition {
            cluster: CLUSTER,
            term: 0,
            leader: None,
            height: executor.height,
            head: hash_at(executor.height),
            applied: 100,
        };
        let refuse = |refusal| {
            JobEvent::Refused(UnitRefusalReply { echo: unit.id, executor: node, refusal })
        };
        match executor.guard.check(unit, &position) {
            UnitDecision::Refuse(refusal) => refuse(refusal),
            UnitDecision::Wait => refuse(position.lag_refusal()),
            UnitDecision::Run => {
                assert_eq!(unit.id.fence.height, executor.height + 1);
                assert_eq!(unit.id.fence.parent, hash_at(executor.height), "ran on another state");
                JobEvent::Answered(UnitAnswer {
                    echo: unit.id,
                    executor: node,
                    run_us: 1_000,
                    result: digest(unit),
                })
            }
        }
    }

    fn run(&mut self, step: Step) {
        match step {
            Step::Build { laggards } => self.build(&laggards),
            Step::OwnRun { late: jobs_ago, took_us: elapsed_us } => {
                self.own_run(jobs_ago, elapsed_us)
            }
            Step::Applied => self.event(JobEvent::Applied { height: self.height }),
            Step::Pass(micros) => self.pass(micros),
            Step::Deliver { which: message_index, repeated: is_duplicated }
                if !self.network.is_empty() =>
            {
                let at = message_index.index(self.network.len());
                let message =
                    if is_duplicated { self.network[at].clone() } else { self.network.remove(at) };
                self.deliver(message);
            }
            Step::Lose { which: message_index, told: is_reported } if !self.network.is_empty() => {
                let message = self.network.remove(message_index.index(self.network.len()));
                if is_reported && let Message::Order { to, unit } = message {
                    self.event(JobEvent::Lost { to, unit: unit.id });
                }
            }
            Step::Deliver { .. } | Step::Lose { .. } => {}
            Step::Election => {
                let others = OTHERS.to_vec();
                self.event(JobEvent::Role { leading: None, others });
                assert!(self.open.is_none(), "a deposed leader waits");
                self.term += 2;
                self.event(role_event(self.term, &OTHERS));
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    #[test]
    fn distributed_execution_scheduler_never_accepts_stale_results_or_stalls(steps in prop::collection::vec(step(), 1..120)) {
        let mut world = World::new();
        for step in steps {
            world.run(step);
        }
        world.end();
    }
}
