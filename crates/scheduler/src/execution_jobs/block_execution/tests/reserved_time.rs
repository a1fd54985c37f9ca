//! The time that a leader of a large cluster keeps for its other duties.

use super::*;
use crate::execution_plan::ExecutionTime;

const TX_COUNT: u64 = 4_000;
/// The CPU time of each call. The leader's duties take 40 µs.
const CALL_US: u64 = 100;
const DUTY_US: u64 = 40 * TX_COUNT;

/// A job in which the leader's shares take no time, and followers respond only on request.
struct Job {
    tracker: ExecutionJobTracker,
    outstanding: VecDeque<(NodeId, WorkUnit)>,
    local_tx_count: u64,
    timer_at: Option<MonotonicMicros>,
    is_closed: bool,
}

impl Job {
    /// Starts a block on members that get `cpu_permille` of a core.
    fn start(peers: &[NodeId], work: BlockToExecute, cpu_permille: u64) -> Self {
        let mut tracker = tracker(peers);
        let all: Vec<_> = (0..work.transactions.len()).collect();
        let wall_ns = TX_COUNT * CALL_US * 1000 * 1000 / cpu_permille;
        let feedback = BlockExecutionFeedback {
            gas_used: all.iter().map(|index| (*index, 150_000)).collect(),
            local_run_times: vec![(all, ExecutionTime { wall_ns, cpu_permille })],
            ..BlockExecutionFeedback::default()
        };
        tracker.update_predictions(&work.transactions, &feedback);

        let commands = tracker.start_block(MonotonicMicros(0), work);
        let outstanding = VecDeque::new();
        let mut job =
            Self { tracker, outstanding, local_tx_count: 0, timer_at: None, is_closed: false };
        job.perform(MonotonicMicros(0), commands);
        job
    }

    fn step(&mut self, now: MonotonicMicros, event: ExecutionJobEvent) {
        let commands = self.tracker.step(now, event);
        self.perform(now, commands);
    }

    fn perform(&mut self, now: MonotonicMicros, commands: Vec<ExecutionJobCommand>) {
        let mut commands = VecDeque::from(commands);
        while let Some(command) = commands.pop_front() {
            match command {
                SendWorkUnit { to, unit } => self.outstanding.push_back((to, unit)),
                RunLocalShare { job, share, indices } => {
                    self.local_tx_count += indices.len() as u64;
                    let done = ExecutionJobEvent::LocalShareDone { job, share, elapsed_us: 0 };
                    commands.extend(self.tracker.step(now, done));
                }
                SetTimer { at } => self.timer_at = Some(at),
                CloseJob { .. } => self.is_closed = true,
                StoreResult { .. } => {}
                other => panic!("{other:?}"),
            }
        }
    }

    /// Returns whether the leader has run everything that was not sent to a follower.
    fn has_taken_over(&self) -> bool {
        let sent = self.outstanding.iter().map(|(_, unit)| unit.task.transaction_count() as u64);
        self.local_tx_count + sent.sum::<u64>() == TX_COUNT
    }
}

#[test]
fn only_a_leader_with_three_followers_reserves_time_and_only_for_a_pool_block() {
    for peer_count in 1..=6 {
        let peers = Vec::from_iter(2..2 + peer_count);
        for (work, is_pool_block) in
            [(work(4, 9, TX_COUNT), true), (payload_work(9, TX_COUNT), false)]
        {
            let job = Job::start(&peers, work, 1000);
            let reserves = is_pool_block && peer_count >= 3;
            assert_eq!(job.has_taken_over(), !reserves, "{peer_count}, {is_pool_block}");
        }
    }
}

#[test]
fn leader_runs_only_a_sample_while_its_followers_respond() {
    let mut job = Job::start(&[2, 3, 4, 5], work(4, 9, TX_COUNT), 1000);
    while let Some((to, unit)) = job.outstanding.pop_front() {
        job.step(MonotonicMicros(1_000), result_event(&unit, to, b"x"));
    }
    assert!(job.is_closed);
    assert!((1..TX_COUNT / 16).contains(&job.local_tx_count), "{}", job.local_tx_count);
}

#[test]
fn leader_takes_over_from_silent_followers_after_a_time_that_grows_with_throttling() {
    for (cpu_permille, expected_us) in
        [(1000, DUTY_US), (200, 5 * DUTY_US), (50, limits::WORK_UNIT_ESTIMATE_US_MAX)]
    {
        let mut job = Job::start(&[2, 3, 4, 5], work(4, 9, TX_COUNT), cpu_permille);
        assert_eq!(job.timer_at, Some(MonotonicMicros(expected_us)), "{cpu_permille}");
        job.step(MonotonicMicros(expected_us - 1), ExecutionJobEvent::Timer);
        assert!(!job.has_taken_over(), "{cpu_permille}");

        let planned_count = job.local_tx_count;
        job.step(MonotonicMicros(expected_us), ExecutionJobEvent::Timer);
        assert!(job.local_tx_count > planned_count + TX_COUNT / 2, "{cpu_permille}");
    }
}

#[test]
fn leader_takes_over_at_once_when_every_follower_has_failed() {
    let mut job = Job::start(&[2, 3, 4, 5], work(4, 9, TX_COUNT), 1000);
    while let Some((to, unit)) = job.outstanding.pop_front() {
        assert!(!job.is_closed);
        job.step(MonotonicMicros(1_000), ExecutionJobEvent::WorkUnitLost { to, unit: unit.id });
    }
    assert!(job.is_closed);
}
