//! The public blockchain tests through `execute_block`, with a state root from scratch after each
//! block. Only valid blocks are run: what makes the others invalid is mostly the header, which is
//! not looked at here.

use crate::{
    chain::state_root,
    fixtures::{decode_test_block, fixture_spec, genesis_state, read_blockchain_tests},
    parallel_tests::{self, options_with_outcomes, round_robin_outcomes},
};
use blockraft_execution::{
    BlockExecutionInput, ExecutedBlock, execute_block, execute_block_parallel,
};
use blockraft_fixtures::BlockchainTestFixture;
use blockraft_primitives::{AccountChange, MemoryState, StateDiff, StateReader};
use rand::{SeedableRng, rngs::SmallRng};
use rayon::iter::{ParallelBridge, ParallelIterator};
use std::collections::BTreeMap;

/// Another execution path, to compare with the oracle's result for a block.
type ExecutionPathCheck =
    fn(&BlockExecutionInput<'_>, &MemoryState, &ExecutedBlock) -> Result<(), String>;

/// Runs a test's valid blocks, each on its parent; returns how many there were.
fn run_valid_blocks(
    test: &BlockchainTestFixture,
    engine: ExecutionPathCheck,
) -> Result<usize, String> {
    let spec = fixture_spec(test);
    let genesis = genesis_state(test);
    let mut states = BTreeMap::from([(test.genesis_block_header.hash, genesis)]);
    let mut count = 0;
    for block in test.blocks.iter().filter(|block| block.expect_exception.is_none()) {
        let (block, transactions) = decode_test_block(block).ok_or("block does not decode")?;
        let header = &block.header;
        let parent = states.get(&header.parent_hash).ok_or("parent unknown")?;
        let withdrawals = block.body.withdrawals.unwrap_or_default();
        let executed =
            execute_block(&spec, parent, header, &transactions, &block.body.ommers, &withdrawals)
                .map_err(|error| format!("block {}: {error}", header.number))?;
        assert_minimal_diff(parent, &executed.diff);
        let input = BlockExecutionInput {
            spec: &spec,
            header,
            transactions: &transactions,
            ommers: &block.body.ommers,
            withdrawals: &withdrawals,
        };
        engine(&input, parent, &executed)?;
        let mut state = parent.clone();
        state.apply(&executed.diff);
        let root = state_root(&state);
        if root != header.state_root {
            return Err(format!("block {}: state root {root}", header.number));
        }
        let hash = header.hash_slow();
        state.block_hashes.insert(header.number, hash);
        states.insert(hash, state);
        count += 1;
    }
    Ok(count)
}

/// Asserts that a diff is sorted and contains only actual changes.
fn assert_minimal_diff(parent: &MemoryState, diff: &StateDiff) {
    diff.assert_sorted();
    for account in &diff.accounts {
        let before = parent.accounts.get(&account.address).copied();
        match account.change {
            AccountChange::Unchanged => {
                assert!(account.storage_wiped || !account.storage.is_empty(), "{account:?}");
            }
            AccountChange::Deleted => assert!(before.is_some(), "{account:?}"),
            AccountChange::Set(now) => assert_ne!(before, Some(now), "{account:?}"),
        }
        for change in &account.storage {
            let before = parent.storage(account.address, change.slot).unwrap();
            assert!(account.storage_wiped || before != change.value, "{account:?} {change:?}");
        }
    }
}

fn check_suite(pack: &str, at_least: usize, engine: ExecutionPathCheck) {
    let Some(tests) = read_blockchain_tests(pack) else { return };
    let results: Vec<(String, Result<usize, String>)> = tests
        .par_bridge()
        .map(|(name, test)| {
            let result = std::panic::catch_unwind(|| run_valid_blocks(&test, engine));
            (name, result.unwrap_or_else(|_| Err("panic".to_owned())))
        })
        .collect();
    let blocks: usize = results.iter().filter_map(|(_, result)| result.as_ref().ok()).sum();
    let failures: Vec<_> =
        results.iter().filter_map(|(name, r)| Some((name, r.as_ref().err()?))).collect();
    println!("{pack}: {} tests, {blocks} valid blocks, {} failed", results.len(), failures.len());
    assert!(failures.is_empty(), "{:#?}", &failures[..failures.len().min(20)]);
    assert!(blocks >= at_least, "only {blocks} blocks were run");
}

#[test]
fn conflict_heavy_blocks_produce_the_expected_state_roots() {
    check_suite("conflict-blocks.tar.zst", 47, |input, parent, expected| {
        parallel_tests::check_parallel_execution(&mut SmallRng::seed_from_u64(1), input, parent);
        for (members, threads) in [(0, 1), (0, 2), (0, 4), (4, 1), (4, 2), (4, 4)] {
            compare_with_serial(input, parent, expected, members, threads)?;
        }
        Ok(())
    });
}

#[test]
fn execution_spec_tests_produce_the_expected_state_roots() {
    check_suite("eest-blockchain.tar.zst", 16_000, |input, parent, expected| {
        // Most blocks are too short for threads, but not for outcomes of other members.
        for members in [0, 1, 2] {
            compare_with_serial(input, parent, expected, members, 2)?;
        }
        Ok(())
    });
}

/// Runs a block with outcomes from members that were assigned its transactions round-robin.
fn compare_with_serial(
    input: &BlockExecutionInput<'_>,
    parent: &MemoryState,
    expected: &ExecutedBlock,
    members: usize,
    threads: usize,
) -> Result<(), String> {
    let outcomes =
        if members == 0 { Vec::new() } else { round_robin_outcomes(input, parent, members) };
    let result = execute_block_parallel(input, parent, options_with_outcomes(threads, outcomes));
    let is_same = result.map_err(|error| error.to_string())?.block == *expected;
    let error = || format!("{members} members, {threads} threads: another result");
    is_same.then_some(()).ok_or_else(error)
}
