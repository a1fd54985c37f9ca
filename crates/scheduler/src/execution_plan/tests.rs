mod workloads;

use super::*;
use alloy_consensus::{TxEip1559, transaction::Recovered};
use alloy_primitives::{B256, TxKind, keccak256};
use blockraft_test_support::{test_sender_address, unsigned_transaction};
use std::sync::Arc;

pub(super) const CONTRACT: Address = Address::repeat_byte(0xc0);
/// Gas of a call that is predicted to take 100 microseconds.
const HEAVY_GAS: u64 = 400_000;

fn holder(id: u64) -> Address {
    Address::from_word(keccak256(id.to_be_bytes()))
}

pub(super) fn number(value: u64) -> B256 {
    U256::from(value).into()
}

fn sent_by(from: u64, tx: TxEip1559) -> Transaction {
    let envelope = unsigned_transaction(from, tx).inner().clone();
    Arc::new(Recovered::new_unchecked(envelope, holder(from)))
}

fn call_of(selector: u8, from: u64, words: &[B256]) -> Transaction {
    let input = [selector; 4].into_iter().chain(words.iter().flat_map(|word| word.0)).collect();
    let to = TxKind::Call(CONTRACT);
    sent_by(from, TxEip1559 { gas_limit: HEAVY_GAS, to, input, ..TxEip1559::default() })
}

pub(super) fn call(from: u64, words: &[B256]) -> Transaction {
    call_of(7, from, words)
}

fn calls(count: u64) -> Vec<Transaction> {
    (0..count).map(|from| call(from, &[number(from)])).collect()
}

fn payment(from: u64, to: Address) -> Transaction {
    let to = TxKind::Call(to);
    let value = U256::from(1);
    sent_by(from, TxEip1559 { to, value, gas_limit: 21_000, ..TxEip1559::default() })
}

fn payments(count: u64) -> Vec<Transaction> {
    (0..count).map(|from| payment(from, test_sender_address(from))).collect()
}

fn workers(count: u64, overhead_ns: u64) -> Vec<AvailableExecutorNode> {
    let others = (2..=count).map(|node| AvailableExecutorNode { overhead_ns, node });
    std::iter::once(AvailableExecutorNode::without_round_trip(1)).chain(others).collect()
}

pub(super) const fn unthrottled(wall_ns: u64) -> ExecutionTime {
    ExecutionTime { wall_ns, cpu_permille: 1000 }
}

/// Returns a planner that has measured one transaction.
fn planner_after_measuring(tx: Transaction, gas: u64, time: ExecutionTime) -> ExecutionPlanner {
    let mut planner = ExecutionPlanner::default();
    let gas_used = vec![(0, gas)];
    let local_run_times = vec![(vec![0], time)];
    planner.update_predictions(
        &[tx],
        &BlockExecutionFeedback { gas_used, local_run_times, ..BlockExecutionFeedback::default() },
    );
    planner
}

fn heavy_planner() -> ExecutionPlanner {
    planner_after_measuring(call(0, &[]), HEAVY_GAS, unthrottled(100_000))
}

fn map_of(workers: &[AvailableExecutorNode]) -> PartitionOwnerMap {
    PartitionOwnerMap::split_evenly(&Vec::from_iter(workers.iter().map(|worker| worker.node)))
}

fn plan(
    planner: &ExecutionPlanner,
    transactions: &[Transaction],
    workers: &[AvailableExecutorNode],
    tx_placement: TxPlacementMode,
    threads: usize,
) -> Result<DistributedExecutionPlan, LocalExecutionReason> {
    let options = ExecutionPlannerOptions {
        partition_map: &map_of(workers),
        workers,
        threads,
        tx_placement,
        is_pool_block: false,
    };
    planner.plan(transactions, options)
}

fn count_on(plan: &DistributedExecutionPlan, node: NodeId) -> usize {
    plan.tx_assignments
        .iter()
        .filter(|share| share.node == node)
        .map(|share| share.tx_indices.len())
        .sum()
}

#[test]
fn independent_calls_are_split_evenly() {
    let workers = workers(3, 500_000);
    let even = plan(&heavy_planner(), &calls(300), &workers, TxPlacementMode::IfFaster, 1).unwrap();
    assert!((1..=3).all(|node| (80..=120).contains(&count_on(&even, node))));
    assert!(
        even.conflict_group_by_tx.iter().filter(|group| group.anchor_partition.is_some()).count()
            > 250
    );
}

#[test]
fn block_runs_on_the_leader_when_distribution_would_not_be_faster() {
    let light_planner = planner_after_measuring(call(0, &[]), 35_000, unthrottled(8_000));
    let rows = [
        (heavy_planner(), calls(300), workers(1, 0), 1, LocalExecutionReason::NoPeerAvailable),
        (heavy_planner(), calls(5), workers(3, 0), 1, LocalExecutionReason::TooLittleWork),
        (heavy_planner(), calls(300), workers(3, 60_000_000), 1, LocalExecutionReason::NoSpeedup),
        (heavy_planner(), calls(300), workers(3, 500_000), 32, LocalExecutionReason::NoSpeedup),
        (light_planner, calls(2_000), workers(3, 0), 1, LocalExecutionReason::NoSpeedup),
    ];
    for (planner, block, workers, threads, reason) in rows {
        assert_eq!(
            plan(&planner, &block, &workers, TxPlacementMode::IfFaster, threads),
            Err(reason)
        );
    }
}

#[test]
fn plain_transfers_run_on_the_leader_even_if_it_is_slow() {
    let block = payments(2_000);
    let plan_after = |gas, run_ns| {
        let planner = planner_after_measuring(block[0].clone(), gas, unthrottled(run_ns));
        plan(&planner, &block, &workers(3, 500_000), TxPlacementMode::IfFaster, 1)
    };
    for run_ns in [1_500, 15_000, 150_000] {
        assert_eq!(plan_after(21_000, run_ns), Err(LocalExecutionReason::NoSpeedup), "{run_ns} ns");
    }
    assert!(plan_after(HEAVY_GAS, 150_000).is_ok(), "these receivers run code");
}

#[test]
fn cpu_throttling_does_not_change_work_distribution_decisions() {
    let block = calls(500);
    for (cpu_ns, is_heavy) in [(8_000, false), (100_000, true)] {
        for cpu_permille in [1000, 250, 50] {
            let time = ExecutionTime { wall_ns: cpu_ns * 1000 / cpu_permille, cpu_permille };
            let mut planner = planner_after_measuring(call(0, &[]), 35_000, time);
            let shared = plan(&planner, &block, &workers(3, 500_000), TxPlacementMode::IfFaster, 1);
            let local = planner.plan_local(&block, ExecutionDistributionPolicy::Auto, 1);
            assert_eq!([shared.is_ok(), local.record_writes], [is_heavy; 2], "{time:?}");
        }
    }
}

#[test]
fn balanced_scheduling_splits_transactions_evenly_regardless_of_network_latency() {
    let workers = workers(3, 60_000_000);
    let plan =
        plan(&ExecutionPlanner::default(), &payments(6), &workers, TxPlacementMode::Balanced, 1)
            .unwrap();
    assert_eq!([1, 2, 3].map(|node| count_on(&plan, node)), [2, 2, 2]);
}

#[test]
fn scheduler_gives_a_worker_one_task_per_thread_plus_spares_if_work_can_be_rebalanced() {
    let rows = [
        (TxPlacementMode::ByPartition, 30, 4, 1),
        (TxPlacementMode::ByPartition, 3_000, 4, 4),
        (TxPlacementMode::Balanced, 300, 2, 2),
        (TxPlacementMode::Balanced, 3_000, 1, 8),
    ];
    for (mode, count, threads, expected) in rows {
        let plan = plan(&heavy_planner(), &calls(count), &workers(3, 0), mode, threads).unwrap();
        assert_eq!(plan.tx_assignments.len(), 3 * expected, "{mode:?}, {count} calls");
    }
}

/// Returns the size of each transaction's group.
fn group_sizes(block: &[Transaction]) -> Vec<u32> {
    group_sizes_by(&ExecutionPlanner::default(), block)
}

fn group_sizes_by(planner: &ExecutionPlanner, block: &[Transaction]) -> Vec<u32> {
    // With this many other transactions, no group is cut.
    let others = (100..200).map(|from| payment(from, test_sender_address(from)));
    let all = Vec::from_iter(block.iter().cloned().chain(others));
    let workers = &workers(2, 0);
    let partition_map = &map_of(workers);
    let options = ExecutionPlannerOptions {
        partition_map,
        workers,
        threads: 1,
        tx_placement: TxPlacementMode::ByPartition,
        is_pool_block: true,
    };
    let plan = planner.plan(&all, options).unwrap();
    plan.conflict_group_by_tx[..block.len()].iter().map(|group| group.tx_count).collect()
}

#[test]
fn senders_and_payments_to_them_form_no_group() {
    let pairs = [(1, 2), (2, 9), (3, 9), (7, 3), (4, 7), (5, 8), (5, 9)];
    let block = pairs.map(|(from, to)| payment(from, holder(to)));
    assert_eq!(group_sizes(&block), [1; 7]);
}

#[test]
fn sender_that_is_observed_forms_a_group_with_the_payments_to_it() {
    for to in [TxKind::Create, TxKind::Call(holder(1))] {
        let input = vec![1, 2, 3, 4].into();
        let observer = sent_by(1, TxEip1559 { to, input, gas_limit: 60_000, ..Default::default() });
        let block = [payment(2, holder(1)), payment(1, holder(3)), observer, payment(2, holder(3))];
        assert_eq!(group_sizes(&block), [3, 3, 3, 1], "{to:?}");
    }
}

#[test]
fn calls_that_name_one_address_form_a_group_wherever_it_is_in_their_input() {
    let passing = |from: u64, offset: usize, word: B256| {
        let input = [&[7; 4], &vec![0; offset][..], &word.0, &[0; 32]].concat().into();
        let to = TxKind::Call(CONTRACT);
        sent_by(from, TxEip1559 { gas_limit: 60_000, to, input, ..TxEip1559::default() })
    };
    let shared = holder(50).into_word();
    for offset in [0, 4, 11 * 32, 12 * 32, 20 * 32 + 8, 4_000] {
        let block = [passing(1, 32, shared), passing(2, offset, shared)];
        assert_eq!(group_sizes(&block), [2, 2], "offset {offset}");
    }
    // An amount with the padding after it is not an address.
    let with_amount =
        |from: u64| call(from, &[holder(from).into_word(), number(u64::MAX), B256::ZERO]);
    assert_eq!(group_sizes(&[1, 2].map(with_amount)), [1, 1]);
}

#[test]
fn nested_addresses_are_assumed_to_conflict_only_after_their_kind_was_observed() {
    let batch = |from: u64, nested: u64| {
        let mut words = [B256::ZERO; 14];
        words[0] = holder(from).into_word();
        words[13] = holder(nested).into_word();
        call(from, &words)
    };
    let block = [batch(1, 50), batch(2, 50), batch(3, 51), batch(4, 51)];
    let mut planner = ExecutionPlanner::default();
    assert_eq!(group_sizes_by(&planner, &block), [1; 4]);
    // Calls that name 51 turn out to be independent; 50 has not been seen.
    let observed = [5, 6, 7].map(|from| batch(from, 51));
    let writes = (0..3).map(|index| (index, CONTRACT, Some(U256::from(index)))).collect();
    planner.update_predictions(
        &observed,
        &BlockExecutionFeedback { writes, ..BlockExecutionFeedback::default() },
    );
    assert_eq!(group_sizes_by(&planner, &block), [2, 2, 1, 1]);
}

#[test]
fn payments_of_one_sender_are_anchored_at_their_recipients() {
    let block = Vec::from_iter((100..400).map(|to| payment(1, holder(to))));
    let plan =
        plan(&ExecutionPlanner::default(), &block, &workers(3, 0), TxPlacementMode::ByPartition, 1)
            .unwrap();
    assert!((1..=3).all(|node| (70..=130).contains(&count_on(&plan, node))));
}

#[test]
fn conflict_prediction_is_skipped_for_local_blocks_of_cheap_or_unrelated_calls() {
    let diverse = (0..200).map(|from| call_of(from as u8, from % 20, &[])).collect();
    let rows = [
        (ExecutionPlanner::default(), payments(2_000), (ExecutionDistributionPolicy::Auto, 2)),
        (
            planner_after_measuring(call(0, &[]), 35_000, unthrottled(8_000)),
            calls(2_000),
            (ExecutionDistributionPolicy::Auto, 2),
        ),
        (heavy_planner(), diverse, (ExecutionDistributionPolicy::Off, 2)),
        (heavy_planner(), calls(300), (ExecutionDistributionPolicy::Off, 1)),
    ];
    for (mut planner, block, (distribution, threads)) in rows {
        assert_eq!(
            planner.plan_local(&block, distribution, threads),
            LocalExecutionPlan::default()
        );
    }
}

/// Reports a distributed block of 300 calls, of which `stale_count` stayed stale.
fn report_distributed_block(
    planner: &mut ExecutionPlanner,
    stale_count: usize,
    second_round_results: Vec<bool>,
) {
    let feedback = BlockExecutionFeedback {
        gas_used: vec![(0, HEAVY_GAS)],
        speculation_results: (0..300).map(|index| (index, index >= stale_count)).collect(),
        second_round_results,
        ..BlockExecutionFeedback::default()
    };
    planner.update_predictions(&calls(300), &feedback);
}

#[test]
fn planner_learns_from_every_block_only_until_its_predictions_hold() {
    let mut planner = heavy_planner();
    let mut needs_writes_after = |stale_count| {
        report_distributed_block(&mut planner, stale_count, Vec::new());
        planner.needs_writes()
    };
    let expected = [true, true, true, true, false, false, false, true, false];
    assert_eq!([0; 9].map(&mut needs_writes_after), expected);
    assert!(needs_writes_after(30));
}

#[test]
fn second_round_is_expected_only_while_it_replaces_stale_outcomes() {
    let mut planner = heavy_planner();
    assert!(planner.expects_second_round());
    let rows = [(0, vec![], false), (60, vec![], true), (0, vec![true; 60], true)];
    for (stale_count, second_round_results, expected) in rows {
        report_distributed_block(&mut planner, stale_count, second_round_results);
        assert_eq!(planner.expects_second_round(), expected, "{stale_count}");
    }

    report_distributed_block(&mut planner, 60, vec![false; 60]);
    for _ in 0..SECOND_ROUND_BACKOFF_BLOCKS / 2 {
        assert!(!planner.expects_second_round());
        report_distributed_block(&mut planner, 60, Vec::new());
        // Local blocks count too.
        planner.update_predictions(&calls(300), &BlockExecutionFeedback::default());
    }
    assert!(planner.expects_second_round());
}

#[test]
fn second_round_is_distributed_only_if_that_is_faster() {
    let rows = [(5, 0, None), (90, 0, Some(3)), (90, 20_000_000, None)];
    for (count, overhead_ns, share_count) in rows {
        let plan = heavy_planner().plan_second_round(&calls(count), &workers(3, overhead_ns), 1);
        let found = plan.map(|plan| plan.tx_assignments.len());
        assert_eq!(found, share_count, "{count} calls, {overhead_ns} ns");
    }
}
