use super::*;
use crate::{
    jobs::{JobEvent, JobId},
    units::{Fence, Unit, UnitAnswer, UnitId, UnitRefusal, UnitRefusalReply},
};
use JobCommand::{Alarm, Close, Discard, Keep, RunAlone, RunOwn, Send, Wake};
use blockraft_primitives::limits;
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};

const CLUSTER: B256 = B256::repeat_byte(1);

fn work(term: u64, height: u64, keys: u32) -> RootWork {
    let parent = B256::with_last_byte(height as u8);
    RootWork { term, height, parent, keys: vec![keys; PARTITION_COUNT] }
}

fn role_event(term: u64, others: &[NodeId]) -> JobEvent {
    JobEvent::Role { leading: Some(term), others: others.to_vec() }
}

fn tracker(distribution: Distribution, others: &[NodeId]) -> JobTracker<Hashing> {
    let mut tracker = JobTracker::<Hashing>::new(1, CLUSTER, 1, distribution);
    assert_eq!(tracker.step(Micros(0), role_event(4, others)), []);
    assert_eq!(tracker.step(Micros(0), JobEvent::Applied { height: 20 }), []);
    tracker
}

fn begin(
    tracker: &mut JobTracker<Hashing>,
    now: Micros,
    work: &RootWork,
) -> Vec<JobCommand<PartitionSet>> {
    tracker.begin(now, work, |partitions| format!("{partitions:?}").into_bytes().into())
}

/// The id and the partitions of a unit, which carries the changes in these partitions.
fn content(unit: Unit) -> (UnitId, PartitionSet) {
    let UnitWork::Subtries(SubtrieWork { partitions, changes }) = unit.work else {
        panic!("{unit:?}")
    };
    assert_eq!(changes, format!("{partitions:?}").into_bytes());
    (unit.id, partitions)
}

type Units = BTreeMap<NodeId, (UnitId, PartitionSet)>;

/// Units by member, the leader's own partitions, and when the timer is to come.
fn split_commands(
    commands: Vec<JobCommand<PartitionSet>>,
) -> (Units, PartitionSet, Option<Micros>) {
    let (mut units, mut own, mut wake) = (Units::new(), PartitionSet::NONE, None);
    for command in commands {
        match command {
            Send { to, unit } => assert_eq!(units.insert(to, content(unit)), None),
            Wake { at } => wake = Some(at),
            RunOwn { part: partitions, .. } => own = partitions,
            other => panic!("{other:?}"),
        }
    }
    (units, own, wake)
}

fn open(
    tracker: &mut JobTracker<Hashing>,
    now: Micros,
    height: u64,
) -> (Units, PartitionSet, Micros) {
    let (units, own, wake) = split_commands(begin(tracker, now, &work(4, height, 100)));
    (units, own, wake.expect("a timer"))
}

fn answer(unit: UnitId, owner: NodeId, roots: &'static [u8]) -> JobEvent {
    let roots = Bytes::from_static(roots);
    JobEvent::Answered(UnitAnswer { echo: unit, executor: owner, run_us: 900, result: roots })
}

fn unit_count(tracker: &JobTracker<Hashing>, name: &str) -> u64 {
    tracker.counters().units.get(name).copied().unwrap_or(0)
}

#[test]
fn every_partition_is_hashed_by_its_owner_and_the_roots_are_kept() {
    let mut tracker = tracker(Distribution::Auto, &[2, 3]);
    let (units, own, _) = open(&mut tracker, Micros(10), 9);
    let all = units.values().fold(own, |all, (_, partitions)| {
        assert!(all.and(partitions).is_empty(), "nothing is hashed twice");
        all.or(partitions)
    });
    assert_eq!(all, PartitionSet::ALL);
    let parent = B256::with_last_byte(9);
    let expected = Fence { cluster: CLUSTER, term: 4, leader: 1, height: 9, parent, epoch: 1 };
    assert_eq!(units[&2].0.fence, expected);

    let (two, three) = (units[&2], units[&3]);
    let first = tracker.step(Micros(2_000), answer(three.0, 3, b"x"));
    assert!(
        matches!(first[..], [Keep { part: partitions, .. }, Wake { .. }] if partitions == three.1)
    );
    let second = tracker.step(Micros(2_500), answer(two.0, 2, b"y"));
    let [Keep { job, part: partitions, result: roots, .. }, Close { job: closed }] = &second[..]
    else {
        panic!("{second:?}")
    };
    assert_eq!((job, *partitions, &roots[..]), (closed, two.1, &b"y"[..]));
}

#[test]
fn why_hashing_is_not_shared_out_is_counted() {
    let alone = |mut tracker: JobTracker<Hashing>, work: RootWork, reason: LocalReason| {
        let commands = begin(&mut tracker, Micros(0), &work);
        assert_eq!(commands, [RunAlone { reason }]);
        assert_eq!(tracker.counters().decisions[reason.name()], 1);
    };
    use Distribution::{Always, Auto, Off};
    alone(JobTracker::<Hashing>::new(1, CLUSTER, 1, Off), work(4, 9, 100), LocalReason::Off);
    alone(tracker(Auto, &[]), work(4, 9, 100), LocalReason::Alone);
    alone(tracker(Auto, &[2]), work(5, 9, 100), LocalReason::Deposed);
    alone(tracker(Auto, &[2]), work(4, 9, 1), LocalReason::Light);
    // All of it in one partition, as of one contract: sharing it out would not make it shorter.
    let mut hot = work(4, 9, 0);
    hot.keys[255] = 10_000;
    alone(tracker(Auto, &[2]), hot, LocalReason::NoGain);
    let few = begin(&mut tracker(Always, &[2]), Micros(0), &work(4, 9, 1));
    assert_eq!(split_commands(few).0.len(), 1);
}

#[test]
fn a_member_without_changed_partitions_is_not_asked() {
    let mut tracker = tracker(Distribution::Always, &[2, 3]);
    let mut work = work(4, 9, 0);
    work.keys[255] = 5;
    let (units, own, _) = split_commands(begin(&mut tracker, Micros(0), &work));
    assert_eq!(units.keys().copied().collect::<Vec<_>>(), [3]);
    assert!(units[&3].1.contains(255) && !own.contains(255));
}

#[test]
fn a_dead_owners_subtries_go_to_another_once_then_to_the_leader_and_stay_away() {
    let mut tracker = tracker(Distribution::Auto, &[2, 3]);
    let (before, own, _) = open(&mut tracker, Micros(0), 9);
    let (unit, partitions) = before[&2];
    tracker.step(Micros(100), answer(before[&3].0, 3, b"x"));
    let again = tracker.step(Micros(200), JobEvent::Lost { to: 2, unit });
    let [Send { to: 3, unit: second }, Wake { .. }] = &again[..] else { panic!("{again:?}") };
    let (second, same) = content(second.clone());
    assert_eq!((same, second.attempt), (partitions, 2));
    let end = tracker.step(Micros(300), JobEvent::Lost { to: 3, unit: second });
    assert_eq!(end, [Close { job: unit.job }]);
    assert_eq!((unit_count(&tracker, "hedged"), unit_count(&tracker, "given_up")), (1, 1));

    // Both are left alone for a while; after that the first is, which failed more often.
    let alone = begin(&mut tracker, Micros(400), &work(4, 10, 100));
    assert_eq!(alone, [RunAlone { reason: LocalReason::Alone }]);
    let (after, _, _) = open(&mut tracker, Micros(300_000), 11);
    assert_eq!(after.keys().copied().collect::<Vec<_>>(), [2, 3]);
    // Partitions move only when necessary.
    assert_eq!(after[&2].1.or(&after[&3].1), before[&2].1.or(&before[&3].1));
    assert!(own.and(&after[&2].1).is_empty());
}

#[test]
fn only_partitions_of_a_former_member_move() {
    let mut tracker = tracker(Distribution::Auto, &[2, 3]);
    let (before, own, _) = open(&mut tracker, Micros(0), 9);
    assert_eq!(tracker.step(Micros(1), role_event(4, &[3])), []);
    let commands = begin(&mut tracker, Micros(2), &work(4, 10, 100));
    let commands = commands.into_iter().filter(|c| !matches!(c, Close { .. })).collect();
    let (after, own_after, _) = split_commands(commands);
    assert!(after[&3].1.contains_all(&before[&3].1) && own_after.contains_all(&own));
    assert_eq!(after[&3].1.or(&own_after), PartitionSet::ALL);
    assert_eq!(after[&3].0.fence.epoch, 2);
}

#[test]
fn two_different_answers_are_kept_as_evidence_and_neither_is_used() {
    let mut tracker = tracker(Distribution::Auto, &[2, 3, 4]);
    let (units, _, _) = open(&mut tracker, Micros(0), 9);
    tracker.step(Micros(100), answer(units[&3].0, 3, b"three"));
    let lost = tracker.step(Micros(200), JobEvent::Lost { to: 2, unit: units[&2].0 });
    let again = lost.iter().find_map(|command| match command {
        Send { to: 3, unit } if unit.id.share == units[&2].0.share => Some(unit.id),
        _ => None,
    });
    let again = again.expect("it goes to who is idle");
    let kept = tracker.step(Micros(300), answer(again, 3, b"two"));
    assert!(matches!(kept[0], Keep { .. }), "{kept:?}");
    let differs = tracker.step(Micros(400), answer(units[&2].0, 2, b"TWO"));
    let expected = Discard { job: again.job, share: again.share };
    assert!(differs.contains(&expected), "{differs:?}");
    assert!(differs.iter().any(|command| matches!(command, Alarm(_))));
    let evidence: Vec<_> = tracker.evidence().map(|e| e.answers.clone()).collect();
    assert_eq!(evidence, [[(3, Bytes::from_static(b"two")), (2, Bytes::from_static(b"TWO"))]]);
}

#[test]
fn answers_to_a_deposed_leader_count_nothing() {
    let mut tracker = tracker(Distribution::Auto, &[2]);
    let (units, _, _) = open(&mut tracker, Micros(0), 9);
    let unit = units[&2].0;
    let deposed = tracker.step(Micros(1), JobEvent::Role { leading: None, others: vec![2] });
    assert_eq!(deposed, [Close { job: unit.job }]);
    assert_eq!(tracker.step(Micros(2), answer(unit, 2, b"x")), []);
    tracker.step(Micros(3), role_event(6, &[2]));
    assert_eq!(tracker.step(Micros(4), answer(unit, 2, b"x")), []);
    assert_eq!(unit_count(&tracker, "stray"), 2);
}

/// No job is open longer.
const OPEN_US_MAX: u64 =
    2 * (limits::HEDGE_US_MAX + limits::UNIT_RUN_US_MAX + limits::UNIT_PARENT_WAIT_MS * 1000);

/// One step of a property test.
#[derive(Clone, Debug)]
enum Action {
    Block {
        always_same_parent: bool,
        keys: u32,
    },
    /// A unit that was sent, by age; the right answer comes from its member or from another one.
    Answer {
        back: usize,
        by_another: bool,
        wrong: bool,
    },
    /// The leader has hashed its own part, or says so again, or of a job that is over.
    Own {
        late: u64,
        took_us: u64,
    },
    /// The leader has applied all blocks but the last ones, this number.
    Applied {
        below: u64,
    },
    Refuse {
        back: usize,
    },
    Lose {
        back: usize,
    },
    Timer,
    Depose,
    Elect {
        others: Vec<NodeId>,
    },
    Pass {
        us: u64,
    },
}

fn actions() -> impl Strategy<Value = Vec<Action>> {
    let back = 0..6usize;
    let act = prop_oneof![
        3 => (any::<bool>(), 1..200u32)
            .prop_map(|(always_same_parent, keys)| Action::Block { always_same_parent, keys }),
        6 => (back.clone(), prop::bool::weighted(0.1), prop::bool::weighted(0.1))
            .prop_map(|(back, by_another, wrong)| Action::Answer { back, by_another, wrong }),
        2 => (0..3u64, 0..2_000_000u64).prop_map(|(late, took_us)| Action::Own { late, took_us }),
        2 => (0..3u64).prop_map(|below| Action::Applied { below }),
        1 => back.clone().prop_map(|back| Action::Refuse { back }),
        1 => back.prop_map(|back| Action::Lose { back }),
        3 => Just(Action::Timer),
        1 => Just(Action::Depose),
        2 => prop::collection::vec(2..7u64, 0..5).prop_map(|others| Action::Elect { others }),
        3 => (0..400_000u64).prop_map(|us| Action::Pass { us }),
    ];
    prop::collection::vec(act, 1..120)
}

/// A model of the tracker's caller, which checks the tracker's commands against the invariants.
#[derive(Default)]
struct Shell {
    term: u64,
    leads: bool,
    sent: Vec<(NodeId, UnitId, PartitionSet)>,
    open: Option<SharedJob>,
    wake: Option<Micros>,
}

struct SharedJob {
    job: JobId,
    since: Micros,
    covered: PartitionSet,
    kept: BTreeSet<u32>,
}

impl Shell {
    fn carry_out(&mut self, now: Micros, term: u64, commands: Vec<JobCommand<PartitionSet>>) {
        for command in commands {
            match command {
                RunAlone { .. } => assert!(self.open.is_none(), "a job is closed first"),
                Send { to, unit } => {
                    let (unit, partitions) = content(unit);
                    assert_eq!((unit.fence.term, unit.fence.leader, self.leads), (term, 1, true));
                    assert_ne!(to, 1, "the leader sends itself nothing");
                    self.sent.push((to, unit, partitions));
                }
                RunOwn { job, part: partitions, .. } => {
                    let sent = self.sent.iter().filter(|(_, unit, _)| unit.job == job);
                    let covered = sent.fold(partitions, |all, (_, _, partitions)| {
                        assert!(all.and(partitions).is_empty(), "one owner a partition");
                        all.or(partitions)
                    });
                    assert_eq!(covered, PartitionSet::ALL, "all change in these blocks");
                    let kept = BTreeSet::new();
                    self.open = Some(SharedJob { job, since: now, covered, kept });
                }
                Keep { job, share, part: partitions, .. } => {
                    let open = self.open.as_mut().expect("only while it is open");
                    assert_eq!(open.job, job);
                    assert!(open.kept.insert(share), "one answer a share");
                    assert!(open.covered.contains_all(&partitions));
                }
                Discard { job, share } => {
                    let open = self.open.as_mut().expect("only while it is open");
                    assert_eq!(open.job, job);
                    assert!(open.kept.remove(&share), "what is discarded was kept");
                }
                Wake { at } => self.wake = Some(at),
                Close { job } => {
                    let open = self.open.take().expect("one that is open");
                    assert_eq!(open.job, job);
                    self.wake = None;
                }
                Alarm(evidence) => assert_ne!(evidence.answers[0].1, evidence.answers[1].1),
            }
        }
        if let Some(open) = &self.open {
            let wake = self.wake.expect("an open job has a timer");
            let latest = open.since.after(OPEN_US_MAX);
            assert!(wake <= latest, "it would stay open beyond {latest:?}: {wake:?}");
        }
    }
}

proptest! {
    #[test]
    fn whatever_comes_when_the_leader_gets_roots_it_may_count_in_time(actions in actions()) {
        let mut tracker = JobTracker::<Hashing>::new(1, CLUSTER, 2, Distribution::Always);
        let (mut shell, mut now, mut height) = (Shell::default(), Micros(0), 0);
        for act in actions {
            let sent = |back: usize| {
                let len = shell.sent.len();
                (back < len).then(|| shell.sent[len - 1 - back])
            };
            let event = match act {
                Action::Block { always_same_parent, keys } => {
                    height += u64::from(!always_same_parent);
                    let commands = begin(&mut tracker, now, &work(shell.term, height, keys));
                    let term = shell.term;
                    shell.carry_out(now, term, commands);
                    None
                }
                Action::Answer { back, by_another, wrong } => sent(back).map(|(to, unit, _)| {
                    let owner = if by_another { to + 1 } else { to };
                    answer(unit, owner, if wrong { b"wrong" } else { b"right" })
                }),
                Action::Own { late, took_us } => shell.open.as_ref().map(|open| {
                    JobEvent::OwnDone { job: JobId(open.job.0.saturating_sub(late)), share: 0, took_us }
                }),
                Action::Applied { below } => {
                    Some(JobEvent::Applied { height: height.saturating_sub(below) })
                }
                Action::Refuse { back } => sent(back).map(|(to, unit, _)| {
                    let refusal = UnitRefusal::Busy;
                    JobEvent::Refused(UnitRefusalReply { echo: unit, executor: to, refusal })
                }),
                Action::Lose { back } => {
                    sent(back).map(|(to, unit, _)| JobEvent::Lost { to, unit })
                }
                Action::Timer => shell.wake.map(|at| {
                    now = now.max(at);
                    JobEvent::Timer
                }),
                Action::Depose => {
                    shell.leads = false;
                    Some(JobEvent::Role { leading: None, others: vec![2, 3] })
                }
                Action::Elect { others } => {
                    shell.term += 1;
                    shell.leads = true;
                    Some(JobEvent::Role { leading: Some(shell.term), others })
                }
                // The timer is kept to.
                Action::Pass { us } => {
                    let then = now.after(us);
                    now = shell.wake.map_or(then, |wake| then.min(wake));
                    None
                }
            };
            let answered = match &event {
                Some(JobEvent::Answered(answer)) => Some((answer.echo, answer.executor)),
                _ => None,
            };
            let Some(event) = event else { continue };
            let commands = tracker.step(now, event);
            if let Some(keep) = commands.iter().find(|command| matches!(command, Keep { .. })) {
                let (echo, owner) = answered.expect("roots are kept when they come");
                let right = shell.sent.iter().any(|(to, unit, _)| (*to, *unit) == (owner, echo));
                prop_assert!(right && echo.fence.term == shell.term && shell.leads, "{keep:?}");
            }
            let term = shell.term;
            shell.carry_out(now, term, commands);
        }
    }
}
