//! Execution options: watchdog and remote outcomes.

use crate::{
    build_tests::{PANICKING_ADDRESS, PanickingStateReader},
    chain::{InMemoryTestChain, call, osaka, sent_by, user},
    contracts::deploy_test_contracts,
    parallel_tests::{options_with_outcomes, remote_outcomes_for},
};
use alloy_consensus::TxEip1559;
use alloy_primitives::{Address, B256, Bytes, U256, address, bytes, map::U256Set};
use blockraft_execution::{
    BlockBuildInput, ExecutionDeadline, ExecutionError, ExecutionOptions, TxTimeoutWatchdog,
    build_block, build_block_parallel, execute_block_parallel,
};
use blockraft_primitives::{
    Account, MemoryState, StateReadError, StateReader, Transaction, TransactionDropReason,
};
use std::sync::atomic::{AtomicUsize, Ordering};

/// Adds one to the caller's slot.
const COUNTER: Address = address!("0000000000000000000000000000000000c00002");
const ENDLESS_LOOP: Address = address!("0000000000000000000000000000000000d00001");
/// Code that reads the grandparent's block hash in an endless loop.
const ENDLESS_LOOP_CODE: Bytes = bytes!("5b6002430340505f56");

/// Returns a block of many calls to the counter, with `special` among them.
fn block_around(special: Transaction) -> Vec<Transaction> {
    let input = bytes!("01");
    let count = |n| sent_by(user(n), TxEip1559 { input: input.clone(), ..call(0, COUNTER, 0) });
    let mut txs: Vec<_> = (1..40).map(count).collect();
    txs.insert(20, special);
    txs
}

/// A state in which time passes with each read of an old block's hash.
struct WatchdogTickingState<'a> {
    state: MemoryState,
    watchdog: &'a TxTimeoutWatchdog,
}

impl StateReader for WatchdogTickingState<'_> {
    fn account(&self, address: Address) -> Result<Option<Account>, StateReadError> {
        self.state.account(address)
    }
    fn storage(&self, address: Address, slot: U256) -> Result<U256, StateReadError> {
        self.state.storage(address, slot)
    }
    fn has_storage_except(
        &self,
        address: Address,
        cleared: &U256Set,
    ) -> Result<bool, StateReadError> {
        self.state.has_storage_except(address, cleared)
    }
    fn code(&self, code_hash: B256) -> Result<Bytes, StateReadError> {
        self.state.code(code_hash)
    }
    fn block_hash(&self, number: u64) -> Result<B256, StateReadError> {
        self.watchdog.tick();
        self.state.block_hash(number)
    }
}

#[test]
fn panic_while_executing_a_transaction_batch_loses_only_that_transactions_result() {
    let mut chain = InMemoryTestChain::new(osaka());
    deploy_test_contracts(&mut chain);
    chain.fund(PANICKING_ADDRESS, 1_000_000_000_000_000_000);
    let parent = chain.state.clone();
    let block = chain.build(&block_around(sent_by(PANICKING_ADDRESS, call(0, COUNTER, 0))));
    let input = chain.input(&block);
    let all: Vec<usize> = (0..input.transactions.len()).collect();
    let outcomes = remote_outcomes_for(&input, PanickingStateReader(parent), &all);
    let ran: Vec<usize> = outcomes.iter().map(|(index, _)| *index).collect();
    let expected: Vec<usize> = all.into_iter().filter(|index| *index != 20).collect();
    assert_eq!(ran, expected);
}

/// A chain with a contract that never ends, and a block with a call to it.
fn chain_with_endless_call() -> (InMemoryTestChain, Vec<Transaction>) {
    let mut chain = InMemoryTestChain::new(osaka());
    deploy_test_contracts(&mut chain);
    chain.deploy(ENDLESS_LOOP, ENDLESS_LOOP_CODE);
    for _ in 0..3 {
        chain.build(&[]);
    }
    let call = TxEip1559 { gas_limit: 10_000_000, ..call(0, ENDLESS_LOOP, 1) };
    let txs = block_around(sent_by(user(50), call));
    (chain, txs)
}

#[test]
fn timed_out_transaction_is_dropped_during_block_building() {
    let (chain, txs) = chain_with_endless_call();
    let without: Vec<_> = txs.iter().filter(|tx| tx.signer() != user(50)).cloned().collect();
    let attributes = chain.attributes();
    let expected =
        build_block(&chain.spec, &chain.state, &chain.head, &attributes, &without).unwrap();
    for threads in [1, 2, 4] {
        let watchdog = TxTimeoutWatchdog::new(100);
        let state = WatchdogTickingState { state: chain.state.clone(), watchdog: &watchdog };
        let input = BlockBuildInput {
            spec: &chain.spec,
            parent: &chain.head,
            attributes: &attributes,
            candidate_transactions: &txs,
        };
        let options = ExecutionOptions {
            watchdog: Some(watchdog.clone()),
            ..ExecutionOptions::with_threads(threads)
        };
        let built = build_block_parallel(&input, &state, options).unwrap().block;
        assert_eq!(built.dropped_transactions, [(20, TransactionDropReason::Poison)]);
        assert_eq!((built.header, built.diff), (expected.header.clone(), expected.diff.clone()));
    }
}

#[test]
fn timed_out_transaction_closes_an_overdue_block_and_counts_as_progress() {
    let (chain, mut txs) = chain_with_endless_call();
    let endless =
        |n| sent_by(user(n), TxEip1559 { gas_limit: 500_000, ..call(0, ENDLESS_LOOP, 1) });
    txs.splice(..0, [endless(51), endless(52)]);
    let attributes = chain.attributes();
    let input = BlockBuildInput {
        spec: &chain.spec,
        parent: &chain.head,
        attributes: &attributes,
        candidate_transactions: &txs,
    };

    for (is_overdue, dropped) in [(true, &[0][..]), (false, &[0, 1, 22])] {
        for threads in [1, 2, 4] {
            let watchdog = TxTimeoutWatchdog::new(100);
            let unused = watchdog.with_separate_progress();
            let state = WatchdogTickingState { state: chain.state.clone(), watchdog: &watchdog };
            let options = ExecutionOptions {
                watchdog: Some(watchdog.clone()),
                deadline: Some(ExecutionDeadline::new(move || is_overdue)),
                ..ExecutionOptions::with_threads(threads)
            };
            let built = build_block_parallel(&input, &state, options).unwrap().block;

            let found: Vec<_> = built.dropped_transactions.iter().map(|(at, _)| *at).collect();
            assert_eq!(found, dropped, "{threads} threads");
            assert_eq!(built.transactions.len(), if is_overdue { 0 } else { 39 });
            if !is_overdue {
                assert!(watchdog.last_start_tick() > 300, "{threads} threads");
            }
            assert_eq!(unused.last_start_tick(), 0);
        }
    }
}

#[test]
fn timed_out_transaction_is_reported_during_block_validation() {
    let (mut chain, txs) = chain_with_endless_call();
    let parent = chain.state.clone();
    let block = chain.build(&txs);
    let input = chain.input(&block);
    for threads in [1, 2, 4] {
        let watchdog = TxTimeoutWatchdog::new(100);
        let state = WatchdogTickingState { state: parent.clone(), watchdog: &watchdog };
        let options = ExecutionOptions {
            watchdog: Some(watchdog.clone()),
            ..ExecutionOptions::with_threads(threads)
        };
        match execute_block_parallel(&input, &state, options) {
            Err(ExecutionError::EvmFailure { index: 20, reason, .. }) => {
                assert_eq!(reason, "the transaction exceeded its execution time limit");
            }
            other => panic!("{threads} threads: {other:?}"),
        }
    }
}

#[test]
fn execution_timeout_that_does_not_expire_leaves_results_unchanged() {
    let (mut chain, txs) = chain_with_endless_call();
    let parent = chain.state.clone();
    let block = chain.build(&txs);
    let input = chain.input(&block);
    for threads in [1, 2] {
        let options = ExecutionOptions {
            watchdog: Some(TxTimeoutWatchdog::new(0)),
            ..ExecutionOptions::with_threads(threads)
        };
        assert_eq!(
            execute_block_parallel(&input, &parent, options).unwrap().block.diff,
            block.diff
        );
    }
}

#[test]
fn execution_timeout_excludes_time_elapsed_before_the_block_started() {
    let (chain, txs) = chain_with_endless_call();
    let attributes = chain.attributes();
    let candidates: Vec<_> = txs.into_iter().filter(|tx| tx.signer() != user(50)).collect();
    let spec = &chain.spec;
    let parent = &chain.head;
    let expected = build_block(spec, &chain.state, parent, &attributes, &candidates).unwrap();
    let input = BlockBuildInput {
        spec,
        parent,
        attributes: &attributes,
        candidate_transactions: &candidates,
    };
    for threads in [1, 2] {
        let watchdog = TxTimeoutWatchdog::new(3);
        (0..100).for_each(|_| watchdog.tick());
        let options = ExecutionOptions {
            watchdog: Some(watchdog),
            ..ExecutionOptions::with_threads(threads)
        };
        assert_eq!(build_block_parallel(&input, &chain.state, options).unwrap().block, expected);
    }
}

/// A state that counts reads of slots.
struct ReadCountingState {
    state: MemoryState,
    slot_reads: AtomicUsize,
}

impl StateReader for ReadCountingState {
    fn account(&self, address: Address) -> Result<Option<Account>, StateReadError> {
        self.state.account(address)
    }
    fn storage(&self, address: Address, slot: U256) -> Result<U256, StateReadError> {
        if address == COUNTER {
            self.slot_reads.fetch_add(1, Ordering::Relaxed);
        }
        self.state.storage(address, slot)
    }
    fn has_storage_except(
        &self,
        address: Address,
        cleared: &U256Set,
    ) -> Result<bool, StateReadError> {
        self.state.has_storage_except(address, cleared)
    }
    fn code(&self, code_hash: B256) -> Result<Bytes, StateReadError> {
        self.state.code(code_hash)
    }
    fn block_hash(&self, number: u64) -> Result<B256, StateReadError> {
        self.state.block_hash(number)
    }
}

#[test]
fn parent_state_values_read_by_remote_workers_are_not_reread() {
    let mut chain = InMemoryTestChain::new(osaka());
    deploy_test_contracts(&mut chain);
    let state = ReadCountingState { state: chain.state.clone(), slot_reads: AtomicUsize::new(0) };
    let block = chain.build(&block_around(sent_by(user(50), call(0, COUNTER, 0))));
    let input = chain.input(&block);
    let shares = [0..15, 15..40].map(|indices| indices.collect::<Vec<usize>>());
    let outcomes =
        shares.map(|indices| remote_outcomes_for(&input, &state.state, &indices)).concat();
    let result =
        execute_block_parallel(&input, &state, options_with_outcomes(2, outcomes)).unwrap();
    assert_eq!((result.block.diff, result.valid_remote_outcome_count), (block.diff.clone(), 40));
    assert_eq!(state.slot_reads.into_inner(), 0);
}

/// Builds on one thread and on four, and returns the number of included candidates, which are the
/// first.
fn included_count(
    chain: &InMemoryTestChain,
    candidate_transactions: &[Transaction],
    deadline: Option<&ExecutionDeadline>,
) -> usize {
    let attributes = chain.attributes();
    let spec = &chain.spec;
    let parent = &chain.head;
    let input = BlockBuildInput { spec, parent, attributes: &attributes, candidate_transactions };
    let [serial, parallel] = [1, 4].map(|threads| {
        let deadline = deadline.cloned();
        let options = ExecutionOptions { deadline, ..ExecutionOptions::with_threads(threads) };
        build_block_parallel(&input, &chain.state, options).unwrap().block
    });
    assert_eq!(serial, parallel);
    let count = serial.included_indices.len();
    assert_eq!(serial.skipped_indices, (count..candidate_transactions.len()).collect::<Vec<_>>());
    let plain =
        build_block(spec, &chain.state, parent, &attributes, &candidate_transactions[..count])
            .unwrap();
    assert_eq!(serial.header, plain.header);
    count
}

#[test]
fn block_building_stops_at_the_deadline_and_keeps_executed_transactions() {
    let mut chain = InMemoryTestChain::new(osaka());
    deploy_test_contracts(&mut chain);
    let count = |n| sent_by(user(n), TxEip1559 { input: bytes!("01"), ..call(0, COUNTER, 0) });
    let candidates: Vec<_> = (1..40).map(count).collect();
    assert_eq!(included_count(&chain, &candidates, Some(&ExecutionDeadline::new(|| false))), 39);
    let in_time = included_count(&chain, &candidates, Some(&ExecutionDeadline::new(|| true)));
    assert!((1..39).contains(&in_time), "{in_time}");
}
