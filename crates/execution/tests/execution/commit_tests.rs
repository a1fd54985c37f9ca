//! Tests the commit of remote outcomes when a transaction or a state read fails.

use crate::{
    build_tests::{TRAPPED, Trap},
    chain::{Chain, GWEI, call, from, osaka, user},
    contracts::{CONTRACTS, COUNTER, PAYER, deploy},
    parallel_tests::{dealt, share, with_outcomes},
};
use alloy_consensus::{Header, TxEip1559};
use alloy_primitives::{Address, B256, Bytes, U256, bytes};
use blockraft_execution::{
    BlockInput, BuildInput, Outcome, build, build_block, execute, execute_block, next_header,
};
use blockraft_primitives::{
    Account, DropReason, MemoryState, StateError, StateReader, Transaction,
};
use std::sync::atomic::{AtomicUsize, Ordering};

/// Returns the address of the contract that adds one to the caller's slot.
fn own_counter() -> Address {
    CONTRACTS[COUNTER + 1].0
}

/// Returns non-conflicting calls by `count` different users.
fn independent(count: u64) -> Vec<Transaction> {
    (1..=count).map(|n| from(user(n), call(0, own_counter(), 0))).collect()
}

/// Outcomes of two members, of which one ran the first transactions.
fn outcomes<S: StateReader>(
    input: &BlockInput<'_>,
    state: &S,
    first: usize,
) -> Vec<(usize, Outcome)> {
    let count = input.transactions.len();
    let shares = [(0..first).collect::<Vec<_>>(), (first..count).collect()];
    shares.into_iter().flat_map(|indices| share(input, state, &indices)).collect()
}

/// Builds a block from outcomes and compares it with a serial build. Returns the skipped and the
/// dropped candidates.
fn check_build<S: StateReader>(
    chain: &Chain,
    state: &S,
    candidates: &[Transaction],
    first: usize,
    kept: usize,
) -> (Vec<usize>, Vec<(usize, DropReason)>) {
    let spec = &chain.spec;
    let parent = &chain.head;
    let attributes = &chain.attributes();
    let expected = build_block(spec, state, parent, attributes, candidates).unwrap();
    let header = next_header(spec, parent, attributes);
    let input = given(chain, &header, candidates);
    for threads in [1, 2] {
        let options = with_outcomes(threads, outcomes(&input, state, first));
        let to_build = BuildInput { spec, parent, attributes, candidates };
        let result = build(&to_build, state, options).unwrap();
        assert_eq!(result.block, expected, "{threads} threads");
        assert_eq!(result.remote_outcomes_kept, kept, "{threads} threads");
    }
    (expected.skipped, expected.dropped)
}

/// Runs a given block on outcomes and compares the error with that of running it serially.
fn check_error(chain: &Chain, header: &Header, transactions: &[Transaction], first: usize) {
    let expected = execute_block(&chain.spec, &chain.state, header, transactions, &[], &[]);
    let expected = expected.unwrap_err().to_string();
    let input = given(chain, header, transactions);
    for (threads, is_shared) in [(1, true), (2, true), (2, false)] {
        let outcomes = if is_shared { outcomes(&input, &chain.state, first) } else { Vec::new() };
        let options = with_outcomes(threads, outcomes);
        let error = execute(&input, &chain.state, options).unwrap_err().to_string();
        assert_eq!(error, expected, "{threads} threads, shared: {is_shared}");
    }
}

fn given<'a>(
    chain: &'a Chain,
    header: &'a Header,
    transactions: &'a [Transaction],
) -> BlockInput<'a> {
    BlockInput { spec: &chain.spec, header, transactions, ommers: &[], withdrawals: &[] }
}

#[test]
fn panicking_transaction_is_dropped_during_parallel_commit() {
    let mut chain = Chain::new(osaka());
    deploy(&mut chain);
    let trapping = user(99);
    let code = [&bytes!("5f5f5f5f5f73")[..], TRAPPED.as_slice(), &bytes!("5af100")].concat();
    chain.deploy(trapping, code);
    let mut candidates = independent(60);
    candidates.insert(10, from(user(90), call(0, trapping, 0)));
    candidates.insert(20, from(user(90), call(1, own_counter(), 0)));
    let trap = Trap(chain.state.clone());
    let left_out = check_build(&chain, &trap, &candidates, 30, 60);
    assert_eq!(left_out, (vec![20], vec![(10, DropReason::Poison)]));
}

#[test]
fn remote_execution_result_that_assumed_too_high_a_sender_balance_is_invalidated() {
    let mut chain = Chain::new(osaka());
    deploy(&mut chain);
    let payer = CONTRACTS[PAYER].0;
    let late = user(70);
    let early = user(71);
    chain.fund(payer, 400);
    let claim = |sender| from(sender, call(0, payer, 0));
    // The late sender's whole balance, assuming that it receives the 400 wei.
    let mut late_only = chain.clone();
    late_only.build(&[claim(late)]);
    let fee = 21_000 * 10 * GWEI;
    let wei = late_only.account(late).balance.to::<u128>() - fee;
    let spends = TxEip1559 { gas_limit: 21_000, ..call(1, user(80), wei) };
    let mut candidates = vec![claim(early), claim(late), from(late, spends)];
    candidates.extend(independent(60));
    // The second caller's outcome was computed on the state after the first.
    assert_eq!(check_build(&chain, &chain.state, &candidates, 1, 61), (vec![2], vec![]));

    let parent = chain.clone();
    let without = [&candidates[..2], &candidates[3..]].concat();
    let header = chain.build(&without).header;
    check_error(&parent, &header, &candidates, 1);
}

#[test]
fn remotely_executed_transaction_exceeding_block_gas_is_reported() {
    let mut chain = Chain::new(osaka());
    deploy(&mut chain);
    let parent = chain.clone();
    let transactions = independent(60);
    let header = chain.build(&transactions).header;
    let small = Header { gas_limit: header.gas_used + 20_000, ..header };
    check_error(&parent, &small, &transactions, 30);
}

/// A state in which exactly one read, chosen by its index, fails.
struct FailsOnce<'a> {
    state: &'a MemoryState,
    reads: AtomicUsize,
    failing: usize,
}

impl FailsOnce<'_> {
    fn read<T>(
        &self,
        read: impl FnOnce(&MemoryState) -> Result<T, StateError>,
    ) -> Result<T, StateError> {
        if self.reads.fetch_add(1, Ordering::Relaxed) == self.failing {
            return Err(StateError::Database("busy".to_owned()));
        }
        read(self.state)
    }
}

impl StateReader for FailsOnce<'_> {
    fn account(&self, address: Address) -> Result<Option<Account>, StateError> {
        self.read(|state| state.account(address))
    }
    fn storage(&self, address: Address, slot: U256) -> Result<U256, StateError> {
        self.read(|state| state.storage(address, slot))
    }
    fn has_storage(&self, address: Address) -> Result<bool, StateError> {
        self.read(|state| state.has_storage(address))
    }
    fn code(&self, code_hash: B256) -> Result<Bytes, StateError> {
        self.read(|state| state.code(code_hash))
    }
    fn block_hash(&self, number: u64) -> Result<B256, StateError> {
        self.read(|state| state.block_hash(number))
    }
}

#[test]
fn transient_state_read_failure_never_yields_an_incorrect_block() {
    let mut chain = Chain::new(osaka());
    deploy(&mut chain);
    let parent = chain.state.clone();
    // A third of the transactions increment a shared counter, and another third pay the same
    // account.
    let called = |n: u64| match n % 3 {
        0 => call(0, CONTRACTS[COUNTER].0, 0),
        1 => call(0, user(80), 5),
        _ => call(0, own_counter(), 0),
    };
    let transactions: Vec<_> = (1..=36).map(|n| from(user(n), called(n))).collect();
    let block = chain.build(&transactions);
    let input = chain.input(&block);
    for threads in [1, 2] {
        let outcomes = dealt(&input, &parent, 2);
        let run = |failing| {
            let state = FailsOnce { state: &parent, reads: AtomicUsize::new(0), failing };
            let result = execute(&input, &state, with_outcomes(threads, outcomes.clone()));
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
