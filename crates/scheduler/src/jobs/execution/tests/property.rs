//! A leader and its executors with a network that delays, reorders, repeats and loses, on a chain
//! that moves, under leaders that change.

use super::{super::*, CLUSTER, OPEN_US_MAX, job_id, pool_work, role_event, work};
use crate::{
    jobs::{JobEvent, JobId},
    units::{ExecutorPosition, Unit, UnitAnswer, UnitDecision, UnitGuard, UnitRefusalReply},
};
use alloy_primitives::Bytes;
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

const OTHERS: [NodeId; 3] = [2, 3, 4];

#[derive(Clone, Debug)]
enum Step {
    /// The leader builds the next block; the last one is applied everywhere but on these.
    Build { laggards: Vec<NodeId> },
    /// The leader has run a share of this job, or says so of an earlier one.
    OwnRun { late: u64, took_us: u64 },
    /// The leader notices that it has applied the block before.
    Applied,
    /// This number of microseconds passes.
    Pass(u64),
    /// A message in flight arrives; it may stay in flight too.
    Deliver { which: prop::sample::Index, repeated: bool },
    /// A message in flight is lost, and the sender may hear of that.
    Lose { which: prop::sample::Index, told: bool },
    /// The leader is deposed, and elected in a later term.
    Election,
}

fn step() -> impl Strategy<Value = Step> {
    let laggards = prop::collection::vec(prop::sample::select(OTHERS.to_vec()), 0..2);
    let which = || any::<prop::sample::Index>();
    prop_oneof![
        2 => laggards.prop_map(|laggards| Step::Build { laggards }),
        2 => (0..2u64, 0..2_000_000u64).prop_map(|(late, took_us)| Step::OwnRun { late, took_us }),
        2 => Just(Step::Applied),
        4 => (0..80_000u64).prop_map(Step::Pass),
        8 => (which(), prop::bool::weighted(0.2))
            .prop_map(|(which, repeated)| Step::Deliver { which, repeated }),
        2 => (which(), any::<bool>()).prop_map(|(which, told)| Step::Lose { which, told }),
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
    /// The leader's shares that it has not told of, and since when there are none.
    at_work: VecDeque<u32>,
    idle_since: Option<Micros>,
}

fn hash_at(height: u64) -> B256 {
    // As `work` names the parent of the block after it.
    B256::with_last_byte((height + 1) as u8)
}

/// Returns the deterministic result of running a unit on any member.
fn digest(unit: &Unit) -> Bytes {
    let of =
        (unit.id.fence.parent, pool_work(unit).transactions.iter().map(|id| id.0).sum::<u64>());
    [of.0.as_slice(), &of.1.to_be_bytes()].concat().into()
}

impl World {
    fn new() -> Self {
        let mut tracker = JobTracker::new(1, CLUSTER, 1, Distribution::Auto);
        tracker.step(Micros(0), role_event(1, &OTHERS));
        // So heavy that each has several shares of a block.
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
                let name = |unit: &&Unit| (unit.id.job, unit.id.share) == (job, share);
                let unit = self.units.iter().find(name).expect("outcomes of a unit");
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

    /// The leader has run the first of its shares of an earlier job; 0 is the current one.
    fn own_run(&mut self, late: u64, took_us: u64) {
        let Some(open) = &mut self.open else { return };
        let Some(job) = open.job.0.checked_sub(late) else { return };
        let share = if late > 0 { Some(0) } else { open.at_work.pop_front() };
        if open.at_work.is_empty() {
            open.idle_since.get_or_insert(self.now);
        }
        if let Some(share) = share {
            self.event(JobEvent::OwnDone { job: job_id(job), share, took_us });
        }
    }

    /// Finishes the leader's own shares, then waits for missing answers until the job's deadline.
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
                let reply = self.execute(to, &unit);
                self.network.push(Message::Reply(reply));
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
            Step::OwnRun { late, took_us } => self.own_run(late, took_us),
            Step::Applied => self.event(JobEvent::Applied { height: self.height }),
            Step::Pass(micros) => self.pass(micros),
            Step::Deliver { which, repeated } if !self.network.is_empty() => {
                let at = which.index(self.network.len());
                let message =
                    if repeated { self.network[at].clone() } else { self.network.remove(at) };
                self.deliver(message);
            }
            Step::Lose { which, told } if !self.network.is_empty() => {
                let message = self.network.remove(which.index(self.network.len()));
                if let (Message::Order { to, unit }, true) = (message, told) {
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
