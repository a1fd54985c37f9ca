//! Tests the assignment of transactions to workers.

use super::*;
use crate::evm::testing::tx_with_dummy_signature;
use alloy_consensus::TxEip1559;
use alloy_primitives::{Bytes, TxKind, U256};

const TOKEN: Address = Address::repeat_byte(0xee);

fn tx(sender: u8, to: Address, value: u64, input: Vec<u8>) -> Transaction {
    let to = TxKind::Call(to);
    let value = U256::from(value);
    let input = Bytes::from(input);
    tx_with_dummy_signature(
        Address::repeat_byte(sender),
        TxEip1559 { to, value, input, ..TxEip1559::default() },
    )
}

fn pay(sender: u8, receiver: u8) -> Transaction {
    tx(sender, Address::repeat_byte(receiver), 1, Vec::new())
}

fn pay_tokens(token: Address, sender: u8, receiver: u8) -> Transaction {
    let selector = [0xa9, 0x05, 0x9c, 0xbb];
    let holder = Address::repeat_byte(receiver).into_word();
    tx(sender, token, 0, [&selector[..], holder.as_slice(), &[0; 32]].concat())
}

/// Returns the transactions assigned to two workers that request work alternately.
fn assigned(transactions: &[Transaction]) -> [Vec<usize>; 2] {
    let mut assigner = TxWorkerAssigner::new(transactions, (0..transactions.len()).collect(), 2);
    let mut assigned = [Vec::new(), Vec::new()];
    while assigned.iter().map(Vec::len).sum::<usize>() < transactions.len() {
        for (worker, indices) in assigned.iter_mut().enumerate() {
            let mut batch = Vec::new();
            assigner.take_batch(worker, &mut batch, &mut Vec::new());
            indices.extend(batch);
        }
    }
    assigned
}

#[test]
fn independent_transactions_are_assigned_round_robin() {
    let transactions: Vec<_> = (0..6).map(|n| pay_tokens(TOKEN, 2 * n + 1, 2 * n + 2)).collect();
    assert_eq!(assigned(&transactions), [vec![0, 2, 4], vec![1, 3, 5]]);
}

#[test]
fn transactions_that_share_a_token_holder_go_to_one_worker() {
    // The third sender has received tokens, and the fourth pays a known holder.
    let transactions =
        [(3, 5), (9, 8), (5, 6), (7, 6)].map(|(from, to)| pay_tokens(TOKEN, from, to));
    assert_eq!(assigned(&transactions), [vec![0, 2, 3], vec![1]]);
}

#[test]
fn payments_of_one_sender_and_of_its_recipients_are_spread_over_workers() {
    let transactions = [pay(1, 2), pay(1, 3), pay(3, 4), pay(2, 1)];
    assert_eq!(assigned(&transactions), [vec![0, 2], vec![1, 3]]);
}

#[test]
fn creations_of_one_sender_go_to_one_worker() {
    let transactions = [1, 2, 1, 1]
        .map(|sender| tx_with_dummy_signature(Address::repeat_byte(sender), TxEip1559::default()));
    assert_eq!(assigned(&transactions), [vec![0, 2, 3], vec![1]]);
}

#[test]
fn calls_of_one_relayer_are_spread_over_workers() {
    let count = 4 * HINTED_QUEUE_LEN_MAX;
    let wallets = (0..count).map(|n| Address::repeat_byte(0x20 + n as u8));
    let transactions: Vec<_> = wallets.map(|wallet| tx(1, wallet, 0, vec![0; 4])).collect();
    let shares = assigned(&transactions).map(|share| share.len());
    assert!(shares.into_iter().all(|share| share >= count / 4), "{shares:?}");
}

#[test]
fn different_tokens_of_one_holder_are_scheduled_independently() {
    let other = Address::repeat_byte(0xdd);
    let transactions = [pay_tokens(TOKEN, 1, 6), pay_tokens(other, 2, 6), pay_tokens(TOKEN, 3, 6)];
    assert_eq!(assigned(&transactions), [vec![0, 2], vec![1]]);
}

#[test]
fn swaps_of_the_same_token_pair_go_to_one_worker() {
    let [ether, token, other] = [0xee, 0xdd, 0xcc].map(Address::repeat_byte);
    let swap = |sender, exchange, path: &[Address]| {
        let numbers = [U256::from(9), U256::from(64)].map(|number| number.to_be_bytes::<32>());
        let path = path.iter().flat_map(|token| token.into_word().0);
        let input = [0; 4].into_iter().chain(numbers.into_iter().flatten()).chain(path);
        tx(sender, Address::repeat_byte(exchange), 0, input.collect())
    };
    // A swap, its reverse on another exchange, an unrelated pair, and a swap that continues from
    // it.
    let transactions = [
        swap(1, 0x70, &[ether, token]),
        swap(2, 0x80, &[token, ether]),
        swap(3, 0x70, &[ether, other]),
        swap(4, 0x70, &[other, ether, token]),
    ];
    assert_eq!(assigned(&transactions), [vec![0, 1], vec![2, 3]]);
}

#[test]
fn calls_without_address_arguments_share_a_worker_unless_it_is_overloaded() {
    let call = |sender, contract: u8, number: u64| {
        let input = [&[0; 4][..], &U256::from(number).to_be_bytes::<32>()].concat();
        tx(sender, Address::repeat_byte(contract), 0, input)
    };
    let transactions = [call(1, 0x90, 7), call(2, 0x90, 6), call(3, 0x80, 7)];
    assert_eq!(assigned(&transactions), [vec![0, 1], vec![2]]);
    let count = 4 * HINTED_QUEUE_LEN_MAX;
    let transactions: Vec<_> = (0..count).map(|n| call(n as u8, 0x90, 7)).collect();
    let shares = assigned(&transactions).map(|share| share.len());
    assert!(shares.into_iter().all(|share| share >= count / 4), "{shares:?}");
}

#[test]
fn calls_to_a_contended_contract_run_serially_on_the_committing_thread() {
    let transactions = [0x90, 0x80, 0x90, 0x80, 0x80, 0x90]
        .map(|to| tx(1, Address::repeat_byte(to), 0, vec![0; 4]));
    let mut assigner = TxWorkerAssigner::new(&transactions, (0..6).collect(), 2);
    let mut taken = Vec::new();
    let mut hot = Vec::new();
    for round in 0..6 {
        let mut batch = Vec::new();
        assigner.take_batch(0, &mut batch, &mut hot);
        taken.extend(batch);
        if round == 0 {
            assigner.add_hot_contracts(vec![Address::repeat_byte(0x90)]);
        }
    }
    assert_eq!((taken, hot), (vec![0, 1, 3, 4], vec![2, 5]));
}

#[test]
fn long_transactions_start_first_unless_they_share_an_account() {
    let call = |sender: u8, to: u8, gas_limit: u64| {
        let to = TxKind::Call(Address::repeat_byte(to));
        tx_with_dummy_signature(
            Address::repeat_byte(sender),
            TxEip1559 { to, gas_limit, ..TxEip1559::default() },
        )
    };
    // After a short one: a known sender, a known recipient, a sender that was paid, and two
    // independent ones.
    let rows = [(1, 9, 0), (1, 20, 4), (2, 9, 4), (9, 21, 4), (3, 22, 3), (4, 23, 5)];
    let transactions = rows.map(|(sender, to, mgas)| call(sender, to, 21_000 + mgas * 1_000_000));
    let mut indices = Vec::from_iter(0..rows.len());
    assert_eq!(
        (take_long_transactions(&transactions, &mut indices), indices),
        (vec![5, 4], vec![0, 1, 2, 3])
    );
}

#[test]
fn idle_worker_steals_a_transaction_unless_another_worker_already_has_its_sender() {
    for (senders, stolen) in [([1, 2, 3], vec![2]), ([1, 2, 2], vec![])] {
        let transactions = senders.map(|sender| tx(sender, TOKEN, 0, vec![0; 4]));
        let mut assigner = TxWorkerAssigner::new(&transactions, (0..3).collect(), 2);
        let taken = [0, 1].map(|worker| {
            let mut batch = Vec::new();
            assigner.take_batch(worker, &mut batch, &mut Vec::new());
            batch
        });
        assert_eq!(taken, [vec![0], stolen]);
    }
}
