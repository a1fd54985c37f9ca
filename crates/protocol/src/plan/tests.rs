use super::*;
use crate::testing::{sender, unsigned_transaction};
use alloy_consensus::TxEip1559;
use alloy_primitives::{B256, Bytes, TxKind, U256, address};

const POOL: Address = address!("5fbdb2315678afecb367f032d93f642f64180aa3");

fn workers(count: u64, overhead_ns: u64) -> Vec<Worker> {
    let worker = |node| Worker {
        node,
        slowness_permille: 1000,
        overhead_ns: if node == 1 { 0 } else { overhead_ns },
    };
    (1..=count).map(worker).collect()
}

fn call(from: u64, to: Address, argument: u64) -> Transaction {
    let mut input = vec![7; 4];
    input.extend_from_slice(B256::from(U256::from(argument)).as_slice());
    unsigned_transaction(
        from,
        TxEip1559 {
            gas_limit: 150_000,
            to: TxKind::Call(to),
            input: Bytes::from(input),
            ..TxEip1559::default()
        },
    )
}

fn calls(count: u64) -> Vec<Transaction> {
    (0..count).map(|from| call(from, POOL, from)).collect()
}

fn transfers(count: u64) -> Vec<Transaction> {
    let transfer = |from| {
        let to = TxKind::Call(Address::repeat_byte(from as u8));
        unsigned_transaction(from, TxEip1559 { to, gas_limit: 21_000, ..TxEip1559::default() })
    };
    (0..count).map(transfer).collect()
}

/// A planner that knows calls of the pool to take 100 microseconds and to write one slot by argument,
/// or one slot for all.
fn trained_planner(hot: bool) -> Planner {
    let mut planner = Planner::default();
    let tx = call(1, POOL, 1);
    let mut bytes = [0; 64];
    bytes[31] = 1;
    let slot = if hot { U256::from(3) } else { alloy_primitives::keccak256(bytes).into() };
    let writes = WriteSet {
        locations: vec![WriteLocation::Account(sender(1)), WriteLocation::Slot(POOL, slot)],
    };
    planner.learn(&tx, 400_000, Some(&writes));
    planner
}

fn plan(planner: &Planner, transactions: &[Transaction], workers: &[Worker]) -> Plan {
    let members: Vec<NodeId> = (1..=workers.len().max(1) as u64).collect();
    planner.plan(
        transactions,
        &PartitionMap::split_evenly(&members),
        workers,
        (Distribution::Auto, 1),
    )
}

#[test]
fn heavy_independent_calls_are_shared_out_evenly() {
    let planner = trained_planner(false);
    let transactions = calls(300);
    let Plan::Shares(shares) = plan(&planner, &transactions, &workers(3, 500_000)) else {
        panic!("not shared")
    };
    assert_eq!(shares.len(), 3);
    let mut all: Vec<usize> = shares.iter().flat_map(|share| share.indices.clone()).collect();
    assert!(shares.iter().all(|share| share.indices.is_sorted()));
    all.sort_unstable();
    assert_eq!(all, (0..300).collect::<Vec<_>>());
    for share in &shares {
        assert!((80..=120).contains(&share.indices.len()), "{:?}", share.indices.len());
    }
}

#[test]
fn calls_that_write_one_slot_stay_together() {
    let planner = trained_planner(true);
    match plan(&planner, &calls(300), &workers(3, 500_000)) {
        Plan::Local(LocalReason::NoGain) => {}
        Plan::Shares(shares) => assert_eq!(shares.len(), 1),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_block_that_would_not_gain_stays_with_the_leader() {
    let planner = trained_planner(false);
    let rows = [
        (calls(300), workers(1, 0), LocalReason::Alone),
        (calls(5), workers(3, 0), LocalReason::Light),
        (calls(300), workers(3, 60_000_000), LocalReason::NoGain),
        (transfers(2_000), workers(3, 500_000), LocalReason::NoGain),
    ];
    for (transactions, workers, reason) in rows {
        assert_eq!(plan(&planner, &transactions, &workers), Plan::Local(reason));
    }
}

#[test]
fn plain_transfers_stay_with_a_leader_however_slow_it_is() {
    let transactions = transfers(2_000);
    let plan_after = |gas_used, each_ns: u64| {
        let mut planner = Planner::default();
        planner.learn(&transactions[0], gas_used, None);
        planner.calibrate(transactions.iter(), transactions.len() as u64 * each_ns);
        plan(&planner, &transactions, &workers(3, 500_000))
    };
    for each_ns in [1_500, 15_000, 150_000] {
        assert_eq!(plan_after(21_000, each_ns), Plan::Local(LocalReason::NoGain), "{each_ns} ns");
    }
    assert!(matches!(plan_after(400_000, 150_000), Plan::Shares(_)), "these receivers run code");
}

#[test]
fn threads_of_the_leader_are_not_left_idle_for_one_of_each_member() {
    let planner = trained_planner(false);
    let (map, workers) = (PartitionMap::split_evenly(&[1, 2, 3]), workers(3, 500_000));
    let plan = |threads| planner.plan(&calls(300), &map, &workers, (Distribution::Auto, threads));
    assert!(matches!(plan(1), Plan::Shares(_)));
    assert_eq!(plan(16), Plan::Local(LocalReason::NoGain));
}

#[test]
fn on_demand_everything_is_shared_out() {
    let members = [1, 2, 3];
    let (map, workers) = (PartitionMap::split_evenly(&members), workers(3, 60_000_000));
    let planner = Planner::default();
    let always = |transactions: &[Transaction], workers: &[Worker]| {
        planner.plan(transactions, &map, workers, (Distribution::Always, 1))
    };
    let transfers = transfers(6);
    let Plan::Shares(shares) = always(&transfers, &workers) else { panic!("not shared") };
    assert_eq!(shares.iter().map(|share| share.indices.len()).collect::<Vec<_>>(), [2, 2, 2]);
    assert_eq!(always(&transfers, &workers[..1]), Plan::Local(LocalReason::Alone));
    assert_eq!(always(&[], &workers), Plan::Local(LocalReason::Light));
}

#[test]
fn planning_is_deterministic() {
    let planner = trained_planner(false);
    let transactions: Vec<Transaction> =
        (0..400).map(|i| call(i % 37, POOL, i * 7919 % 101)).collect();
    let first = plan(&planner, &transactions, &workers(4, 1_000));
    for _ in 0..3 {
        assert_eq!(plan(&planner, &transactions, &workers(4, 1_000)), first);
    }
}

#[test]
fn the_main_account_is_the_called_contract_or_the_sender() {
    assert_eq!(main_account(&call(3, POOL, 0)), POOL);
    let to = TxKind::Call(POOL);
    assert_eq!(
        main_account(&unsigned_transaction(3, TxEip1559 { to, ..Default::default() })),
        sender(3)
    );
    let to = TxKind::Create;
    assert_eq!(
        main_account(&unsigned_transaction(3, TxEip1559 { to, ..Default::default() })),
        sender(3)
    );
}

#[test]
fn partition_costs_are_recorded_and_decay() {
    let mut planner = trained_planner(false);
    planner.record_partitions(&calls(10));
    let at = usize::from(PartitionId::of(POOL).0);
    assert_eq!(planner.partition_costs()[at], 10 * planner.cost_ns(&call(1, POOL, 1)));
    (0..200).for_each(|_| planner.record_partitions(&[]));
    assert!(planner.partition_costs()[at] <= COST_MEMORY);
}
