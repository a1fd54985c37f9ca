//! Tests which balances a transaction is recorded as depending on.

use super::*;
use alloy_primitives::B256;
use blockraft_primitives::Account;
use revm::state::AccountInfo;

const POOL: Address = Address::repeat_byte(1);
const CODE: B256 = B256::repeat_byte(2);

/// Relaxes the read of a pool account whose balance went from 100 wei to `final_balance`. Returns
/// the resulting reads and balance deltas.
fn relax_pool_read(
    balances: &BalanceReadTracker,
    final_balance: u64,
) -> (Vec<StateRead>, Vec<BalanceDelta>) {
    let seen = Account { nonce: 1, balance: U256::from(100), code_hash: CODE };
    let mut reads = vec![StateRead::Account(POOL, Some(seen))];
    let mut info = AccountInfo { nonce: 1, balance: seen.balance, ..Default::default() };
    info.code_hash = CODE;
    let mut account = EvmAccount::from(info);
    account.info.balance = U256::from(final_balance);
    account.mark_touch();
    let mut state = EvmState::from_iter([(POOL, account)]);
    let mut deltas = Vec::new();
    balances.relax_unread_balances(Address::ZERO, &mut reads, &mut state, &mut deltas);
    assert!(deltas.is_empty() || !state[&POOL].is_changed());
    (reads, deltas)
}

fn empty_tracker() -> BalanceReadTracker {
    let mut balances = BalanceReadTracker::default();
    balances.clear();
    balances
}

#[test]
fn received_ether_is_recorded_as_a_balance_delta() {
    let (reads, deltas) = relax_pool_read(&empty_tracker(), 130);
    assert_eq!(reads, [StateRead::CodeAndMinBalance(POOL, CODE, U256::ZERO)]);
    assert_eq!(deltas, [BalanceDelta { address: POOL, wei: U256::from(30) }]);
}

#[test]
fn sent_ether_records_a_minimum_balance_requirement() {
    let mut balances = empty_tracker();
    // The pool receives 20 and pays 50. The second payment of 60 raises the required starting
    // balance to 90.
    balances.record_payment(POOL, U256::from(50), U256::from(120));
    balances.record_payment(POOL, U256::from(60), U256::from(70));
    let (reads, deltas) = relax_pool_read(&balances, 10);
    assert_eq!(reads, [StateRead::CodeAndMinBalance(POOL, CODE, U256::from(90))]);
    assert_eq!(deltas[0].wei, U256::from(90).wrapping_neg());
}

#[test]
fn account_that_may_cause_a_create_collision_stays_in_the_read_set() {
    let mut balances = empty_tracker();
    balances.record_creation(Address::ZERO);
    let (reads, deltas) = relax_pool_read(&balances, 130);
    assert_eq!((reads.len(), deltas.len()), (1, 1), "a contract prevents it by its code");
    let seen = Account { nonce: 1, balance: U256::from(100), ..Account::default() };
    let mut reads = vec![StateRead::Account(POOL, Some(seen))];
    let info = AccountInfo { nonce: 1, balance: seen.balance, ..Default::default() };
    let mut state = EvmState::from_iter([(POOL, EvmAccount::from(info))]);
    balances.relax_unread_balances(Address::ZERO, &mut reads, &mut state, &mut Vec::new());
    assert_eq!(reads, [StateRead::Account(POOL, Some(seen))]);
}

#[test]
fn balance_underflow_does_not_wrap() {
    let wrapped_balance = U256::from(100).wrapping_neg();
    let mut balances = empty_tracker();
    balances.record_payment(POOL, U256::from(400), wrapped_balance + U256::from(3));
    assert_eq!(balances.required_starting_balance(POOL, wrapped_balance), U256::from(397));
    balances.record_payment(POOL, U256::from(150), U256::from(200));
    assert!(balances.required_starting_balance(POOL, wrapped_balance) > U256::from(1_000));
}

#[test]
fn explicitly_read_balance_stays_in_the_read_set() {
    let mut read = empty_tracker();
    read.record_read(POOL);
    let mut insufficient = empty_tracker();
    insufficient.record_payment(POOL, U256::from(101), U256::from(100));
    for balances in [read, insufficient] {
        let (reads, deltas) = relax_pool_read(&balances, 130);
        assert!(matches!(reads[..], [StateRead::Account(_, Some(_))]));
        assert!(deltas.is_empty());
    }
}
