//! The tracker's second round of a block.

use super::*;

const TX_COUNT: u64 = 600;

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
                if !unit.id.job.is_probe() {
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
