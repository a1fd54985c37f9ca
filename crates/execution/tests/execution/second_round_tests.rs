//! Transactions with stale outcomes run a second time, on predicted slots.

use crate::{
    chain::{InMemoryTestChain, call, osaka, sent_by, user},
    contracts::{CONTRACTS, COUNTER},
    parallel_tests::{options_with_outcomes, remote_outcomes_for, round_robin_outcomes},
};
use alloy_consensus::TxEip1559;
use alloy_primitives::{Bytes, bytes};
use blockraft_execution::{
    BlockExecutionInput, ExecutedBlock, ExecutionOptions, SpeculativeTxOutcome,
    execute_block_parallel, execute_on_predicted_slots, predict_stale_outcomes,
};
use blockraft_primitives::MemoryState;

type Outcomes = Vec<(usize, SpeculativeTxOutcome)>;

/// Replaces the outcomes that are predicted to be stale by those of a second round on two members.
/// `distort` may change the predicted slots. Returns how many transactions ran again.
fn run_second_round(
    input: &BlockExecutionInput<'_>,
    parent: &MemoryState,
    outcomes: &mut Outcomes,
    distort: fn(&mut Vec<Bytes>),
) -> usize {
    let mut slots = vec![Bytes::new(); input.transactions.len()];
    let mut stale = Vec::new();
    for (index, predicted) in predict_stale_outcomes(outcomes) {
        slots[index] = predicted;
        stale.push(index);
    }
    distort(&mut slots);

    outcomes.retain(|(index, _)| !stale.contains(index));
    for member in 0..2 {
        let indices = Vec::from_iter(stale.iter().copied().skip(member).step_by(2));
        let options = ExecutionOptions::default();
        outcomes
            .extend(execute_on_predicted_slots(input, parent, &indices, &slots, options).unwrap());
    }
    stale.len()
}

/// Compares execution with the oracle after second rounds on right, misplaced, wrong and truncated
/// predictions.
pub(crate) fn check_second_round(
    input: &BlockExecutionInput<'_>,
    parent: &MemoryState,
    expected: &ExecutedBlock,
) {
    let distortions: [fn(&mut Vec<Bytes>); 4] = [
        |_| {},
        |slots| slots.reverse(),
        |slots| {
            for bytes in slots {
                let flip = |(at, byte): (usize, &u8)| byte ^ u8::from(at % 84 == 83);
                *bytes = bytes.iter().enumerate().map(flip).collect();
            }
        },
        |slots| {
            for bytes in slots {
                *bytes = bytes.slice(..bytes.len() * 2 / 3);
            }
        },
    ];
    let first_round = round_robin_outcomes(input, parent, 3);
    for (number, distort) in distortions.into_iter().enumerate() {
        let mut outcomes = first_round.clone();
        if run_second_round(input, parent, &mut outcomes, distort) == 0 {
            return;
        }
        let result = execute_block_parallel(input, parent, options_with_outcomes(1, outcomes));
        assert_eq!(&result.unwrap().block, expected, "distortion {number}");
    }
}

#[test]
fn calls_that_only_read_a_changing_slot_are_all_kept_after_a_second_round() {
    // With input, the contract stores the caller as the price. Without, it copies the price to the
    // caller's slot.
    let code = bytes!("366009575f543355005b335f5500");
    let mut chain = InMemoryTestChain::new(osaka());
    let oracle = user(200);
    chain.deploy(oracle, code);
    let parent = chain.state.clone();
    let is_update = |index: &usize| index.is_multiple_of(3);
    let tx = |index: usize| {
        let input = if is_update(&index) { bytes!("01") } else { Bytes::new() };
        sent_by(user(1 + index as u64), TxEip1559 { input, ..call(0, oracle, 0) })
    };
    let block = chain.build(&Vec::from_iter((0..30).map(tx)));
    let input = chain.input(&block);

    let (updates, reads): (Vec<usize>, Vec<usize>) = (0..30).partition(is_update);
    let mut outcomes = remote_outcomes_for(&input, &parent, &updates);
    outcomes.extend(remote_outcomes_for(&input, &parent, &reads));
    assert_eq!(run_second_round(&input, &parent, &mut outcomes, |_| {}), 20);

    let result =
        execute_block_parallel(&input, &parent, options_with_outcomes(1, outcomes)).unwrap();
    assert_eq!((result.valid_remote_outcome_count, result.reexecuted_tx_count), (30, 0));
    assert_eq!((result.block.receipts, result.block.diff), (block.receipts, block.diff));
}

#[test]
fn chain_of_updates_of_one_slot_gets_no_second_round_beyond_its_first_stale_call() {
    let mut chain = InMemoryTestChain::new(osaka());
    let counter = user(200);
    chain.deploy(counter, CONTRACTS[COUNTER].1.clone());
    let parent = chain.state.clone();
    let block =
        chain.build(&Vec::from_iter((1..=30).map(|n| sent_by(user(n), call(0, counter, 0)))));

    let outcomes = round_robin_outcomes(&chain.input(&block), &parent, 3);
    let stale = predict_stale_outcomes(&outcomes);
    assert_eq!(Vec::from_iter(stale.iter().map(|(index, _)| *index)), [1]);
}
