//! Round-trip tests of packed read and write sets.

use super::*;
use crate::rwset::{BalanceDelta, StateRead, TxWriteSet};
use alloy_primitives::{Address, U256, keccak256};
use blockraft_primitives::{Account, AccountChange, AccountDiff, SlotChange};

const ALICE: Address = Address::repeat_byte(1);
const TOKEN: Address = Address::repeat_byte(2);
const BOB: Address = Address::repeat_byte(3);
const MINER: Address = Address::repeat_byte(4);

fn slot(slot: u64, value: u64) -> SlotChange {
    SlotChange { slot: U256::from(slot), value: U256::from(value) }
}

fn diff(address: Address, change: AccountChange, storage: Vec<SlotChange>) -> AccountDiff {
    AccountDiff { address, change, storage_wiped: false, storage }
}

#[test]
fn packed_read_write_set_stores_each_write_with_the_read_of_the_same_account_or_slot() {
    let account = Account { nonce: 1, balance: U256::MAX, code_hash: keccak256("code") };
    let reads = [
        StateRead::Account(ALICE, Some(account)),
        StateRead::CodeAndMinBalance(TOKEN, account.code_hash, U256::from(7)),
        StateRead::Slot(TOKEN, U256::from(5), U256::from(50)),
        StateRead::Codeless(BOB, Some(Account { balance: U256::from(9), ..Account::default() })),
        StateRead::Slot(TOKEN, U256::from(4), U256::ZERO),
    ];
    let now = Account { nonce: 2, ..account };
    let wei = |address, wei| BalanceDelta { address, wei };
    let mut writes = TxWriteSet {
        accounts: vec![
            diff(TOKEN, AccountChange::Unchanged, vec![slot(5, 51), slot(4, 41)]),
            diff(ALICE, AccountChange::Set(now), vec![]),
        ],
        balance_deltas: vec![
            wei(BOB, U256::from(3)),
            wei(Address::ZERO, U256::from(8)),
            wei(BOB, U256::from(5).wrapping_neg()),
            wei(MINER, U256::from(6)),
        ],
        codes: Vec::new(),
    };
    let reservation = TxGasReservation { gas_limit: 7, blob_gas: 8 };
    let rwset = ReadWriteSetPacker::new(MINER).pack(reservation, &reads, &[2], &mut writes);
    let decoded = rwset.records().map(|record| match record {
        PackedStateAccess::Account(account) => {
            let account_write = (account.change(), account.balance_delta());
            (*account.address(), account.read(), account.is_intra_block_read(), Ok(account_write))
        }
        PackedStateAccess::Slot(slot) => {
            let read = StateRead::Slot(TOKEN, slot.slot(), slot.old_value());
            (TOKEN, Some(read), slot.is_intra_block_read(), Err(slot.new_value()))
        }
    });
    let account_write = |change, wei: u64| Ok((change, (wei > 0).then(|| U256::from(wei))));
    let slot = |value: u64| Err(Some(U256::from(value)));
    let same = AccountChange::Unchanged;
    let taken = Ok((same, Some(U256::from(2).wrapping_neg())));
    let expected = [
        (ALICE, Some(reads[0]), false, account_write(AccountChange::Set(now), 0)),
        (TOKEN, Some(reads[1]), false, account_write(same, 0)),
        (TOKEN, Some(reads[2]), true, slot(51)),
        (BOB, Some(reads[3]), false, taken),
        (TOKEN, None, false, account_write(same, 0)),
        (TOKEN, Some(reads[4]), false, slot(41)),
        (Address::ZERO, None, false, account_write(same, 8)),
    ];
    assert_eq!(decoded.collect::<Vec<_>>(), expected);
    assert_eq!((rwset.gas_reservation(), rwset.tip()), (reservation, 6));
}

#[test]
fn packed_read_write_set_is_independent_of_write_order() {
    // Short and long lists, with and without cleared storage.
    for (count, storage_wiped) in [(3, false), (3, true), (12, false), (12, true)] {
        let address = |number: u64| Address::with_last_byte(number as u8);
        let slots = |owner: u64| (0..count).map(move |number| slot(number, owner + number + 1));
        let reads_of = |owner: u64| {
            let slots = slots(owner)
                .map(move |slot| StateRead::Slot(address(owner), slot.slot, U256::ZERO));
            std::iter::once(StateRead::Account(address(owner), None)).chain(slots)
        };
        let reads: Vec<StateRead> = (0..count).flat_map(reads_of).collect();
        let mut accounts: Vec<AccountDiff> = (0..count)
            .map(|owner| AccountDiff {
                storage_wiped,
                ..diff(address(owner), AccountChange::Deleted, slots(owner).collect())
            })
            .collect();
        let pack = |accounts: &[AccountDiff]| {
            let mut writes = TxWriteSet { accounts: accounts.to_vec(), ..TxWriteSet::default() };
            ReadWriteSetPacker::new(MINER).pack(
                TxGasReservation::default(),
                &reads,
                &[],
                &mut writes,
            )
        };
        let rwset = pack(&accounts);
        let is_written = |record: PackedStateAccess<'_>| matches!(record, PackedStateAccess::Slot(slot) if slot.new_value().is_some());
        let written = rwset.records().filter(|record| is_written(*record)).count() as u64;
        assert_eq!(written, count * count);
        accounts.reverse();
        accounts.iter_mut().for_each(|account| account.storage.reverse());
        assert_eq!(pack(&accounts), rwset);
    }
}

#[test]
fn truncated_read_write_set_is_rejected() {
    let reads = [StateRead::Account(ALICE, None), StateRead::Slot(ALICE, U256::MAX, U256::MAX)];
    let rwset = ReadWriteSetPacker::new(MINER).pack(
        TxGasReservation::default(),
        &reads,
        &[],
        &mut TxWriteSet::default(),
    );
    let bytes = rwset.as_bytes();
    let decodable_lens: Vec<usize> = (0..=bytes.len())
        .filter(|end| PackedReadWriteSet::decode(&bytes[..*end]).is_some())
        .collect();
    let head = 32;
    let first = 3 + 20;
    assert_eq!(decodable_lens, [head, head + first, bytes.len()]);
}

#[test]
fn storage_write_without_an_account_change_is_rejected() {
    let reads = [StateRead::Account(ALICE, None), StateRead::Slot(ALICE, U256::ZERO, U256::ZERO)];
    let accounts = vec![diff(ALICE, AccountChange::Unchanged, vec![slot(0, 1)])];
    let mut writes = TxWriteSet { accounts, ..TxWriteSet::default() };
    let rwset =
        ReadWriteSetPacker::new(MINER).pack(TxGasReservation::default(), &reads, &[], &mut writes);
    let mut bytes = rwset.as_bytes().to_vec();
    assert_eq!(PackedReadWriteSet::decode(&bytes), Some(rwset));
    // The number of slots that were written.
    bytes[32 + 2] = 0;
    assert_eq!(PackedReadWriteSet::decode(&bytes), None);
}
