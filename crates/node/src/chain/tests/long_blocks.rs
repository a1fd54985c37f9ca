//! Blocks that are truncated by the limits on entry size, receipt size and execution time.

use super::*;
use crate::{
    chain::capacity::BlockCapacity, observe::dispatch::Dispatch, sharing::distributor::CostSamples,
};
use blockraft_api::LocalReason;
use blockraft_execution::{BlockAttributes, BlockInput, BuildInput};
use blockraft_replica::{BlockPlan, Cut};
use std::time::Duration;

#[test]
fn block_is_truncated_to_the_log_entry_size_limit() {
    let dir = tempfile::tempdir().unwrap();
    let mut world = World::new(&dir.path().join("data"), &[("shanghai", 0)], 5);
    let empty = world.build().entry.len();
    while world.chain.pool.read().status().0 < 20 {
        world.admit_some();
    }
    let whole = world.build();
    let all = whole.content.transactions.len();
    let limit = usize::midpoint(empty, whole.entry.len());
    Arc::get_mut(&mut world.builder).unwrap().limits.entry_bytes_max = limit;
    let cut = world.build();
    assert!(cut.entry.len() <= limit);
    assert!((1..all).contains(&cut.content.transactions.len()));
    world.apply_block(&cut.entry);

    // No transaction fits: each leaves the pool with a block of its own, and the chain keeps
    // advancing.
    Arc::get_mut(&mut world.builder).unwrap().limits.entry_bytes_max = empty;
    while world.chain.pool.read().status().0 > 0 {
        let proposal = world.build();
        assert_eq!((proposal.content.transactions.len(), proposal.content.dropped.len()), (0, 1));
        assert_eq!(proposal.block.dropped.len(), 1);
        world.apply_block(&proposal.entry);
    }
}

#[test]
fn block_is_truncated_to_the_receipts_size_limit_but_keeps_one_transaction() {
    let dir = tempfile::tempdir().unwrap();
    let mut world = World::new(&dir.path().join("data"), &[("shanghai", 0)], 5);
    while world.chain.pool.read().status().0 < 20 {
        world.admit_some();
    }
    for (limit, counts) in [(12_000, 2..=10), (0, 1..=1)] {
        Arc::get_mut(&mut world.builder).unwrap().limits.receipts_bytes_max = limit;
        let count = world.build().content.transactions.len();
        assert!(counts.contains(&count), "{count} within {limit} bytes");
    }
}

#[test]
fn only_a_distributed_block_that_is_limited_by_time_ends_with_the_shared_transactions() {
    // No deadline passes during the test.
    const HOUR: Duration = Duration::from_secs(3_600);
    let dir = tempfile::tempdir().unwrap();
    let mut world = World::new(&dir.path().join("data"), &[("shanghai", 0)], 5);
    // Each has a gas limit of 300,000, and uses 21,000.
    let candidates: Vec<_> = (0..20).map(|n| world.sign(bystander(n), 1, Vec::new())).collect();
    let order = order_on(&world.chain, &[], 1);
    let plan = BlockPlan::new(&*world.chain, &order, Cut::WHOLE).unwrap();
    for (gas_limit, time_max, local_reason, shared_count, included_count) in [
        (60_000_000, Some(HOUR), None, 6, 6),
        (60_000_000, Some(HOUR), Some(LocalReason::NoGain), 6, 20),
        (60_000_000, None, None, 20, 20),
        (1_000_000, Some(HOUR), None, 3, 20),
    ] {
        *world.builder.capacity.lock() = BlockCapacity::default();
        world.builder.capacity.lock().record_time(6 * 300_000, Some(HOUR));
        let attributes = &BlockAttributes {
            gas_limit,
            exact_gas_limit: true,
            ..plan.input().attributes.clone()
        };
        let input = BuildInput { attributes, candidates: &candidates, ..plan.input() };
        let row = format!("{gas_limit} gas, {time_max:?}, {local_reason:?}");
        let distribute = |block: &BlockInput<'_>| {
            assert_eq!(block.transactions.len(), shared_count, "{row}");
            (Vec::new(), CostSamples::default(), Dispatch { local_reason, ..Dispatch::default() })
        };
        let built = world.builder.run_candidates(&input, distribute, time_max, &world.oracle);
        assert_eq!(built.unwrap().included, Vec::from_iter(0..included_count), "{row}");
    }
}
