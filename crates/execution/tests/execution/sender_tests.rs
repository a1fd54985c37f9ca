//! Which outcomes are kept when transactions share a sender, a recipient or a precompile.

use crate::{
    block_generator::{authorization, call_with_address, signer, sponsored_delegation},
    chain::{
        CHAIN_ID, ETHER, FEE_RECIPIENT, GWEI, InMemoryTestChain, call, hardfork_spec, osaka,
        sent_by, user,
    },
    contracts::{
        BALANCE_READER, CONTRACTS, COUNTER, FACTORY, FORWARDER, OWN_BALANCE_READER, PAYER,
        REVERTER, deploy_test_contracts,
    },
    parallel_tests::{options_with_outcomes, remote_outcomes_for, round_robin_outcomes},
};
use alloy_consensus::{TxEip1559, TxEip4844};
use alloy_eips::eip4844::DATA_GAS_PER_BLOB;
use alloy_primitives::{Address, B256, TxKind, U256};
use blockraft_execution::{
    BlockBuildInput, BlockExecutionInput, ExecutionDeadline, ExecutionOptions, build_block,
    build_block_parallel, execute_block, execute_block_parallel, execute_tx_subset,
    next_block_header,
};
use blockraft_primitives::{Account, Transaction};

const HARDFORKS: [&str; 3] = ["London", "Osaka", "Amsterdam"];
const HARDFORKS_WITH_DELEGATION: [&str; 2] = ["Prague", "Amsterdam"];
const IDENTITY_PRECOMPILE: Address = Address::with_last_byte(4);

fn chain_at_hardfork(hardfork: &str) -> InMemoryTestChain {
    let mut chain = InMemoryTestChain::new(hardfork_spec(hardfork));
    deploy_test_contracts(&mut chain);
    chain.fund(signer(0).address(), ETHER);
    chain
}

/// Returns a sender's transactions with consecutive nonces, and enough gas for Amsterdam.
fn nonce_sequence<const N: usize>(
    sender: Address,
    first: u64,
    txs: [TxEip1559; N],
) -> Vec<Transaction> {
    let numbered = (first..).zip(txs);
    numbered
        .map(|(nonce, tx)| sent_by(sender, TxEip1559 { nonce, gas_limit: 900_000, ..tx }))
        .collect()
}

fn pay(to: Address) -> TxEip1559 {
    call(0, to, 7)
}

/// Runs each candidate on a member of its own, and returns the indices of the outcomes that are
/// kept.
fn accepted_outcomes(chain: &InMemoryTestChain, candidates: &[Transaction]) -> Vec<usize> {
    accepted_outcomes_with_members(chain, candidates, candidates.len())
}

/// Assigns the candidates to members round-robin, and compares with serial execution: as a block
/// that is built, and as a payload, which may be invalid. Returns the indices of the outcomes that
/// are kept.
fn accepted_outcomes_with_members(
    chain: &InMemoryTestChain,
    candidate_transactions: &[Transaction],
    members: usize,
) -> Vec<usize> {
    let spec = &chain.spec;
    let state = &chain.state;
    let attributes = &chain.attributes();
    let expected =
        build_block(spec, state, &chain.head, attributes, candidate_transactions).unwrap();
    let input =
        BlockExecutionInput { transactions: candidate_transactions, ..chain.input(&expected) };
    let options = || options_with_outcomes(1, round_robin_outcomes(&input, state, members));
    let payload = execute_block_parallel(&input, state, options()).map(|result| result.block);
    let serial = execute_block(spec, state, input.header, candidate_transactions, &[], &[]);
    assert_eq!(payload.map_err(|it| it.to_string()), serial.map_err(|it| it.to_string()));
    let to_build =
        BlockBuildInput { spec, parent: &chain.head, attributes, candidate_transactions };
    let built = build_block_parallel(&to_build, state, options()).unwrap();
    assert_eq!(built.block, expected);
    built.valid_remote_indices
}

#[test]
fn transactions_that_share_only_their_sender_are_all_kept() {
    for hardfork in HARDFORKS {
        for sender in [user(1), FEE_RECIPIENT] {
            let [counter, reverter, payer] = [COUNTER, REVERTER, PAYER].map(|it| CONTRACTS[it].0);
            let txs = [pay(user(2)), pay(counter), pay(reverter), pay(sender), pay(payer)];
            assert_eq!(
                accepted_outcomes(&chain_at_hardfork(hardfork), &nonce_sequence(sender, 0, txs)),
                [0, 1, 2, 3, 4],
                "{hardfork}"
            );
        }
    }
}

#[test]
fn payments_to_a_sender_commute_with_its_transactions_and_may_fund_them() {
    for hardfork in HARDFORKS {
        let unfunded = user(200);
        let txs = [
            nonce_sequence(user(1), 0, [pay(user(2)), call(0, unfunded, ETHER)]),
            nonce_sequence(
                user(2),
                0,
                [pay(user(1)), call_with_address(CONTRACTS[FORWARDER].0, user(1), 3)],
            ),
            nonce_sequence(unfunded, 0, [pay(user(1)), pay(user(2))]),
        ];
        assert_eq!(
            accepted_outcomes(&chain_at_hardfork(hardfork), &txs.concat()),
            [0, 1, 2, 3, 4, 5],
            "{hardfork}"
        );
    }
}

#[test]
fn payments_to_a_new_recipient_conflict_where_they_pay_for_its_creation() {
    let txs = nonce_sequence(user(1), 0, [pay(user(200)), pay(user(200))]);
    assert_eq!(accepted_outcomes(&chain_at_hardfork("Osaka"), &txs), [0, 1]);
    assert_eq!(accepted_outcomes(&chain_at_hardfork("Amsterdam"), &txs), [0]);
}

#[test]
fn nonce_gaps_and_repeated_nonces_are_refused_as_in_serial_execution() {
    let rows: [(&[u64], &[usize]); 4] =
        [(&[1], &[]), (&[0, 2], &[0]), (&[0, 0, 1], &[0, 2]), (&[0, 1, 1, 2], &[0, 1, 3])];
    for hardfork in HARDFORKS {
        for (nonces, expected) in rows {
            // The first takes the fast path for value transfers.
            for wei in [7, 0] {
                let tx = |nonce: &u64| sent_by(user(1), call(*nonce, user(2), wei));
                let txs: Vec<_> = nonces.iter().map(tx).collect();
                assert_eq!(
                    accepted_outcomes(&chain_at_hardfork(hardfork), &txs),
                    expected,
                    "{hardfork}, {nonces:?}"
                );
            }
        }
    }
}

#[test]
fn sender_must_afford_its_value_gas_and_blob_gas_at_their_fee_caps() {
    for hardfork in HARDFORKS_WITH_DELEGATION {
        let chain = chain_at_hardfork(hardfork);
        let first = sent_by(user(1), call(0, user(2), ETHER));
        let mut after = chain.clone();
        after.build(std::slice::from_ref(&first));
        let fees = U256::from(100_000 * 10 * GWEI + u128::from(DATA_GAS_PER_BLOB) * GWEI);
        for (excess, expected) in [(0, &[0, 1][..]), (1, &[0])] {
            let second = TxEip4844 {
                chain_id: CHAIN_ID,
                nonce: 1,
                gas_limit: 100_000,
                max_fee_per_gas: 10 * GWEI,
                to: user(3),
                value: after.account(user(1)).balance - fees + U256::from(excess),
                blob_versioned_hashes: vec![B256::repeat_byte(1)],
                max_fee_per_blob_gas: GWEI,
                ..Default::default()
            };
            assert_eq!(
                accepted_outcomes(&chain, &[first.clone(), sent_by(user(1), second)]),
                expected,
                "{hardfork}"
            );
        }
        for sender in [user(1), user(200)] {
            assert_eq!(
                accepted_outcomes(&chain, &[sent_by(sender, call(0, user(2), 2_000 * ETHER))]),
                [0; 0]
            );
        }
    }
}

#[test]
fn credit_by_a_transaction_that_is_left_out_does_not_reach_the_block() {
    let txs = [sent_by(user(1), call(1, user(2), 7)), sent_by(user(2), pay(user(3)))];
    for hardfork in HARDFORKS {
        assert_eq!(
            accepted_outcomes_with_members(&chain_at_hardfork(hardfork), &txs, 1),
            [1],
            "{hardfork}"
        );
    }
}

#[test]
fn assumed_funds_cannot_overflow_the_balance_of_a_recipient() {
    let counter = CONTRACTS[COUNTER].0;
    let value = U256::MAX - U256::from(ETHER);
    let txs = [
        sent_by(user(1), TxEip1559 { value, ..pay(counter) }),
        sent_by(user(2), call(0, counter, 2 * ETHER)),
    ];
    assert_eq!(accepted_outcomes_with_members(&chain_at_hardfork("Osaka"), &txs, 1), [1]);
}

#[test]
fn reading_the_senders_balance_or_creating_a_contract_makes_its_read_exact() {
    let reads = call_with_address(CONTRACTS[BALANCE_READER].0, user(1), 0);
    let creates = TxEip1559 { to: TxKind::Create, ..pay(user(1)) };
    for hardfork in HARDFORKS {
        for observer in [&reads, &creates] {
            let txs = nonce_sequence(user(1), 0, [pay(user(2)), observer.clone(), pay(user(2))]);
            assert_eq!(accepted_outcomes(&chain_at_hardfork(hardfork), &txs), [0, 2], "{hardfork}");
        }
    }
}

#[test]
fn delegated_sender_is_read_exactly_if_its_code_observes_the_account() {
    let sender = signer(0).address();
    let rows: [(usize, &[usize]); 4] =
        [(COUNTER, &[0, 1]), (OWN_BALANCE_READER, &[0]), (FORWARDER, &[0]), (FACTORY, &[0])];
    for hardfork in HARDFORKS_WITH_DELEGATION {
        for (delegate, expected) in rows {
            let mut chain = chain_at_hardfork(hardfork);
            chain.build(&[sent_by(
                user(5),
                sponsored_delegation(0, authorization(0, CONTRACTS[delegate].0, 0)),
            )]);
            let txs =
                nonce_sequence(sender, 1, [pay(user(2)), call_with_address(sender, user(3), 5)]);
            assert_eq!(
                accepted_outcomes(&chain, &txs),
                expected,
                "{hardfork}, contract {delegate}"
            );
        }
    }
}

#[test]
fn authorization_that_supplies_the_assumed_nonce_invalidates_the_outcome_by_its_code() {
    let sender = signer(0).address();
    for hardfork in HARDFORKS_WITH_DELEGATION {
        let mut txs = vec![sent_by(
            user(5),
            sponsored_delegation(0, authorization(0, CONTRACTS[COUNTER].0, 0)),
        )];
        txs.extend(nonce_sequence(
            sender,
            1,
            [call_with_address(CONTRACTS[FORWARDER].0, sender, 3)],
        ));
        assert_eq!(accepted_outcomes(&chain_at_hardfork(hardfork), &txs), [0], "{hardfork}");
    }
}

#[test]
fn authorities_are_read_exactly_and_their_sponsor_is_not() {
    let authority = signer(0).address();
    let counter = CONTRACTS[COUNTER].0;
    // The authority's own transaction has used nonce 0, so only an authorization with 1 is valid.
    let rows: [(Address, u8, u64, &[usize]); 3] =
        [(authority, 1, 0, &[0, 1]), (authority, 0, 2, &[0]), (user(5), 0, 1, &[0])];
    for hardfork in HARDFORKS_WITH_DELEGATION {
        for (sponsor, index, nonce, expected) in rows {
            let tx = sponsored_delegation(
                u64::from(sponsor == authority),
                authorization(index, counter, nonce),
            );
            let txs = [sent_by(authority, pay(user(6))), sent_by(sponsor, tx)];
            assert_eq!(
                accepted_outcomes(&chain_at_hardfork(hardfork), &txs),
                expected,
                "{hardfork}, {sponsor}, {nonce}"
            );
        }
    }
}

#[test]
fn call_of_a_precompile_only_reads_its_absent_account() {
    for hardfork in HARDFORKS {
        let chain = chain_at_hardfork(hardfork);
        let txs =
            nonce_sequence(user(1), 0, [0, 0, 1, 0].map(|wei| call(0, IDENTITY_PRECOMPILE, wei)));
        assert_eq!(accepted_outcomes(&chain, &txs), [0, 1, 2], "{hardfork}");
        let block = chain.clone().build(&txs[..1]);
        let input = chain.input(&block);
        let outcomes = remote_outcomes_for(&input, &chain.state, &[0]);
        assert_eq!(
            Vec::from_iter(outcomes[0].1.written_locations()),
            [(user(1), None)],
            "{hardfork}"
        );
        let options = ExecutionOptions { record_writes: true, ..ExecutionOptions::with_threads(1) };
        assert_eq!(
            execute_block_parallel(&input, &chain.state, options).unwrap().written_locations,
            [(0, user(1), None)]
        );
    }
}

#[test]
fn deletion_of_an_empty_account_that_exists_is_a_write() {
    let mut chain = chain_at_hardfork("Osaka");
    chain.state.accounts.insert(IDENTITY_PRECOMPILE, Account::default());
    let txs = nonce_sequence(user(1), 0, [call(0, IDENTITY_PRECOMPILE, 0)]);
    let block = chain.clone().build(&txs);
    let outcomes = remote_outcomes_for(&chain.input(&block), &chain.state, &[0]);
    assert!(outcomes[0].1.written_locations().any(|write| write == (IDENTITY_PRECOMPILE, None)));
    assert_eq!(accepted_outcomes(&chain, &txs), [0; 0], "such a block runs serially");
}

#[test]
fn share_ends_at_its_deadline() {
    let chain = InMemoryTestChain::new(osaka());
    let header = &next_block_header(&chain.spec, &chain.head, &chain.attributes());
    let transactions = &nonce_sequence(user(1), 0, [pay(user(2))]);
    let input = BlockExecutionInput {
        spec: &chain.spec,
        header,
        transactions,
        ommers: &[],
        withdrawals: &[],
    };
    for has_passed in [false, true] {
        let deadline = Some(ExecutionDeadline::new(move || has_passed));
        let options = ExecutionOptions { deadline, ..ExecutionOptions::default() };
        let outcomes = execute_tx_subset(&input, &chain.state, &[0], options).unwrap();
        assert_eq!(outcomes.is_empty(), has_passed);
    }
}
