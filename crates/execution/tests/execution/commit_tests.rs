//! Tests the commit of remote outcomes when a transaction or a state read fails.

use crate::{
    build_tests::{PANICKING_ADDRESS, PanickingStateReader},
    chain::{GWEI, InMemoryTestChain, call, osaka, sent_by, user},
    contracts::{CONTRACTS, COUNTER, PAYER, deploy_test_contracts},
    parallel_tests::{options_with_outcomes, remote_outcomes_for, round_robin_outcomes},
};
use alloy_consensus::{Header, TxEip1559};
use alloy_primitives::{Address, B256, Bytes, U256, bytes, map::U256Set};
use blockraft_execution::{
    BlockBuildInput, BlockExecutionInput, SpeculativeTxOutcome, build_block, build_block_parallel,
    execute_block, execute_block_parallel, next_block_header,
};
use blockraft_primitives::{
    Account, MemoryState, StateReadError, StateReader, Transaction, TransactionDropReason,
};
use std::sync::atomic::{AtomicUsize, Ordering};

/// Returns the address of the contract that adds one to the caller's slot.
fn per_caller_counter() -> Address {
    CONTRACTS[COUNTER + 1].0
}

/// Returns non-conflicting calls by `count` different users.
fn independent_calls(count: u64) -> Vec<Transaction> {
    (1..=count).map(|n| sent_by(user(n), call(0, per_caller_counter(), 0))).collect()
}

/// Outcomes of two members, of which one ran the first transactions.
fn two_member_outcomes<S: StateReader>(
    input: &BlockExecutionInput<'_>,
    state: &S,
    first: usize,
) -> Vec<(usize, SpeculativeTxOutcome)> {
    let count = input.transactions.len();
    let shares = [(0..first).collect::<Vec<_>>(), (first..count).collect()];
    shares.into_iter().flat_map(|indices| remote_outcomes_for(input, state, &indices)).collect()
}

/// Builds a block from outcomes and compares it with a serial build. Returns the skipped and the
/// dropped candidates.
fn check_build<S: StateReader>(
    chain: &InMemoryTestChain,
    state: &S,
    candidate_transactions: &[Transaction],
    first: usize,
    kept: usize,
) -> (Vec<usize>, Vec<(usize, TransactionDropReason)>) {
    let spec = &chain.spec;
    let parent = &chain.head;
    let attributes = &chain.attributes();
    let expected = build_block(spec, state, parent, attributes, candidate_transactions).unwrap();
    let header = next_block_header(spec, parent, attributes);
    let input = block_input(chain, &header, candidate_transactions);
    for threads in [1, 2] {
        let options = options_with_outcomes(threads, two_member_outcomes(&input, state, first));
        let to_build = BlockBuildInput { spec, parent, attributes, candidate_transactions };
        let result = build_block_parallel(&to_build, state, options).unwrap();
        assert_eq!(result.block, expected, "{threads} threads");
        assert_eq!(result.valid_remote_outcome_count, kept, "{threads} threads");
    }
    (expected.skipped_indices, expected.dropped_transactions)
}

/// Runs a given block on outcomes and compares the error with that of running it serially.
fn check_error(
    chain: &InMemoryTestChain,
    header: &Header,
    transactions: &[Transaction],
    first: usize,
) {
    let expected = execute_block(&chain.spec, &chain.state, header, transactions, &[], &[]);
    let expected = expected.unwrap_err().to_string();
    let input = block_input(chain, header, transactions);
    for (threads, is_shared) in [(1, true), (2, true), (2, false)] {
        let outcomes =
            if is_shared { two_member_outcomes(&input, &chain.state, first) } else { Vec::new() };
        let options = options_with_outcomes(threads, outcomes);
        let error = execute_block_parallel(&input, &chain.state, options).unwrap_err().to_string();
        assert_eq!(error, expected, "{threads} threads, shared: {is_shared}");
    }
}

fn block_input<'a>(
    chain: &'a InMemoryTestChain,
    header: &'a Header,
    transactions: &'a [Transaction],
) -> BlockExecutionInput<'a> {
    BlockExecutionInput { spec: &chain.spec, header, transactions, ommers: &[], withdrawals: &[] }
}

#[test]
fn panicking_transaction_is_dropped_during_parallel_commit() {
    let mut chain = InMemoryTestChain::new(osaka());
    deploy_test_contracts(&mut chain);
    let trapping = user(99);
    let code =
        [&bytes!("5f5f5f5f5f73")[..], PANICKING_ADDRESS.as_slice(), &bytes!("5af100")].concat();
    chain.deploy(trapping, code);
    let mut candidates = independent_calls(60);
    candidates.insert(10, sent_by(user(90), call(0, trapping, 0)));
    candidates.insert(20, sent_by(user(90), call(1, per_caller_counter(), 0)));
    let trap = PanickingStateReader(chain.state.clone());
    let left_out = check_build(&chain, &trap, &candidates, 30, 60);
    assert_eq!(left_out, (vec![20], vec![(10, TransactionDropReason::Poison)]));
}

#[test]
fn remote_execution_result_that_assumed_too_high_a_sender_balance_is_invalidated() {
    let mut chain = InMemoryTestChain::new(osaka());
    deploy_test_contracts(&mut chain);
    let payer = CONTRACTS[PAYER].0;
    let late = user(70);
    let early = user(71);
    chain.fund(payer, 400);
    let claim = |sender| sent_by(sender, call(0, payer, 0));
    // The late sender's whole balance, assuming that it receives the 400 wei.
    let mut late_only = chain.clone();
    late_only.build(&[claim(late)]);
    let fee = 21_000 * 10 * GWEI;
    let wei = late_only.account(late).balance.to::<u128>() - fee;
    let spends = TxEip1559 { gas_limit: 21_000, ..call(1, user(80), wei) };
    let mut candidates = vec![claim(early), claim(late), sent_by(late, spends)];
    candidates.extend(independent_calls(60));
    // The second caller's outcome was computed on the state after the first.
    assert_eq!(check_build(&chain, &chain.state, &candidates, 1, 61), (vec![2], vec![]));

    let parent = chain.clone();
    let without = [&candidates[..2], &candidates[3..]].concat();
    let header = chain.build(&without).header;
    check_error(&parent, &header, &candidates, 1);
}

#[test]
fn remotely_executed_transaction_exceeding_block_gas_is_reported() {
    let mut chain = InMemoryTestChain::new(osaka());
    deploy_test_contracts(&mut chain);
    let parent = chain.clone();
    let transactions = independent_calls(60);
    let header = chain.build(&transactions).header;
    let small = Header { gas_limit: header.gas_used + 20_000, ..header };
    check_error(&parent, &small, &transactions, 30);
}

/// A state in which exactly one read, chosen by its index, fails.
struct FailOnceStateReader<'a> {
    state: &'a MemoryState,
    reads: AtomicUsize,
    failing: usize,
}

impl FailOnceStateReader<'_> {
    fn read<T>(
        &self,
        read: impl FnOnce(&MemoryState) -> Result<T, StateReadError>,
    ) -> Result<T, StateReadError> {
        if self.reads.fetch_add(1, Ordering::Relaxed) == self.failing {
            return Err(StateReadError::Database("busy".to_owned()));
        }
        read(self.state)
    }
}

impl StateReader for FailOnceStateReader<'_> {
    fn account(&self, address: Address) -> Result<Option<Account>, StateReadError> {
        self.read(|state| state.account(address))
    }
    fn storage(&self, address: Address, slot: U256) -> Result<U256, StateReadError> {
        self.read(|state| state.storage(address, slot))
    }
    fn has_storage_except(
        &self,
        address: Address,
        cleared: &U256Set,
    ) -> Result<bool, StateReadError> {
        self.read(|state| state.has_storage_except(address, cleared))
    }
    fn code(&self, code_hash: B256) -> Result<Bytes, StateReadError> {
        self.read(|state| state.code(code_hash))
    }
    fn block_hash(&self, number: u64) -> Result<B256, StateReadError> {
        self.read(|state| state.block_hash(number))
    }
}

#[test]
fn transient_state_read_failure_never_yields_an_incorrect_block() {
    let mut chain = InMemoryTestChain::new(osaka());
    deploy_test_contracts(&mut chain);
    let parent = chain.state.clone();
    // A third of the transactions increment a shared counter, and another third pay the same
    // account.
    let called = |n: u64| match n % 3 {
        0 => call(0, CONTRACTS[COUNTER].0, 0),
        1 => call(0, user(80), 5),
        _ => call(0, per_caller_counter(), 0),
    };
    let transactions: Vec<_> = (1..=36).map(|n| sent_by(user(n), called(n))).collect();
    let block = chain.build(&transactions);
    let input = chain.input(&block);
    for threads in [1, 2] {
        let outcomes = round_robin_outcomes(&input, &parent, 2);
        let run = |failing| {
            let state = FailOnceStateReader { state: &parent, reads: AtomicUsize::new(0), failing };
            let result = execute_block_parallel(
                &input,
                &state,
                options_with_outcomes(threads, outcomes.clone()),
            );
            (result.map(|result| result.block.diff), state.reads.into_inner())
        };
        let (whole, reads) = run(usize::MAX);
        assert_eq!(whole.unwrap(), block.diff);
        for failing in 0..reads {
            if let Ok(diff) = run(failing).0 {
                assert_eq!(diff, block.diff, "read {failing} of {reads}, {threads} threads");
            }
        }
    }
}
