//! The tracker under `auto`, once it has measured blocks.

use super::*;
use crate::execution_plan::MeasuredBlockTime;

const TX_COUNT: u64 = 600;

/// Reports a distributed block without stale outcomes.
fn report_block(tracker: &mut ExecutionJobTracker, elapsed_ns: u64, other_work_ns: u64) {
    let feedback = BlockExecutionFeedback {
        speculation_results: (0..TX_COUNT as usize).map(|index| (index, true)).collect(),
        block_time: Some(MeasuredBlockTime { elapsed_ns, other_work_ns, gas_used: 1_000_000 }),
        ..BlockExecutionFeedback::default()
    };
    tracker.update_predictions(&work(4, 9, TX_COUNT).transactions, &feedback);
}

/// Responds to every work unit at once, and returns the members that got one, except for probes.
fn finish_block(
    tracker: &mut ExecutionJobTracker,
    commands: Vec<ExecutionJobCommand>,
) -> BTreeSet<NodeId> {
    let mut members = BTreeSet::new();
    let mut commands = VecDeque::from(commands);
    while let Some(command) = commands.pop_front() {
        let event = match command {
            SendWorkUnit { to, unit } => {
                if !unit.id.job.is_measurement_only() {
                    members.insert(to);
                }
                result_event(&unit, to, b"outcomes")
            }
            RunLocalShare { job, share, .. } => {
                ExecutionJobEvent::LocalShareDone { job, share, elapsed_us: 900 }
            }
            _ => continue,
        };
        commands.extend(tracker.step(MonotonicMicros(0), event));
    }
    members
}

#[test]
fn blocks_are_shared_with_as_many_members_as_was_measured_to_be_fastest() {
    // The time of a block in milliseconds with no, two and four other members.
    for (times_ms, expected) in [([30, 20, 10], 4), ([60, 40, 90], 2), ([30, 60, 90], 0)] {
        let mut tracker = tracker(&[2, 3, 4, 5]);
        let mut run_block = |_| {
            let commands = tracker.start_block(MonotonicMicros(0), work(4, 9, TX_COUNT));
            let count = finish_block(&mut tracker, commands).len();
            report_block(&mut tracker, times_ms[count / 2] * 1_000_000, 0);
            count
        };
        let counts = Vec::from_iter((0..20).map(&mut run_block));
        assert_eq!(counts[..10], [4; 10], "{times_ms:?}");
        assert_eq!(counts[16..], [expected; 4], "{times_ms:?}");
    }
}

#[test]
fn busy_leader_takes_over_waiting_shares_only_after_the_time_for_its_other_work() {
    // The block has 90 ms of work, and the leader 40 ms of other duties: it gets one small share.
    let mut tracker = tracker(&[2, 3]);
    report_block(&mut tracker, 1, 10_000_000);
    let mut commands = tracker.start_block(MonotonicMicros(0), work(4, 9, 4 * TX_COUNT));
    let take_local_share = |commands: &[ExecutionJobCommand]| {
        commands.iter().find_map(|command| match command {
            RunLocalShare { job, share, .. } => Some((*job, *share)),
            _ => None,
        })
    };

    let (job, share) = take_local_share(&commands).expect("its own share");
    let done = ExecutionJobEvent::LocalShareDone { job, share, elapsed_us: 1_000 };
    commands = tracker.step(MonotonicMicros(1_000), done);
    assert_eq!(take_local_share(&commands), None);

    // No member responds, so the leader takes over when its time is free, or a member is late.
    let Some(&SetTimer { at }) = commands.last() else { panic!("{commands:?}") };
    assert!(at <= MonotonicMicros(41_000), "{at:?}");
    commands = tracker.step(MonotonicMicros(41_000), ExecutionJobEvent::Timer);
    assert!(take_local_share(&commands).is_some(), "{commands:?}");
}

#[test]
fn second_round_sends_each_transaction_with_its_predicted_slots() {
    let mut tracker = tracker(&[2, 3]);
    let mut round = work(4, 9, TX_COUNT);
    let slots_of = |id: &PoolAdmissionId| Bytes::from(id.0.to_be_bytes());
    let ExecutionJobBlockSource::Pool(params) = &mut round.source else { unreachable!() };
    params.predicted_slots = params.admission_ids.iter().map(slots_of).collect();

    let commands = tracker.start_second_round(MonotonicMicros(0), round);
    for command in &commands {
        if let SendWorkUnit { unit, .. } = command {
            let task = pool_work(unit);
            assert_eq!(
                task.predicted_slots,
                Vec::from_iter(task.transactions.iter().map(slots_of))
            );
        }
    }
    assert_eq!(finish_block(&mut tracker, commands), BTreeSet::from([2, 3]));
    assert_eq!(tracker.counters().distribution_decisions, BTreeMap::new());
}
