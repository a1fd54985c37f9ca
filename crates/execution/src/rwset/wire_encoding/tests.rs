//! Round-trip tests of the outcome encoding.

use super::*;
use crate::rwset::{
    BalanceDelta, StateRead, TxWriteSet,
    packed::{ReadWriteSetPacker, TxGasReservation},
    tx_outcome::UnpackedTxOutcome,
};
use alloy_primitives::{Address, LogData, U256, bytes};
use blockraft_primitives::{Account, AccountChange, AccountDiff, SlotChange};

fn outcomes(reversed: bool) -> Vec<(usize, SpeculativeTxOutcome)> {
    outcomes_with(reversed, GasUsed::before_amsterdam(30_000))
}

/// Returns sample outcomes. `reversed` reverses the writes, because revm's maps return them in
/// arbitrary order.
fn outcomes_with(reversed: bool, gas_used: GasUsed) -> Vec<(usize, SpeculativeTxOutcome)> {
    let address = Address::repeat_byte;
    let account = Account { nonce: 3, balance: U256::from(1_000), ..Default::default() };
    let code = bytes!("6001");
    let code_hash = keccak256(&code);
    let log = Log {
        address: address(0xc0),
        data: LogData::new_unchecked(vec![keccak256("topic")], bytes!("0102")),
    };
    let reads = [
        StateRead::Account(address(1), Some(account)),
        StateRead::Slot(address(1), U256::from(5), U256::from(6)),
        StateRead::Slot(address(1), U256::from(1), U256::from(6)),
        StateRead::Account(address(2), None),
        StateRead::Codeless(address(3), None),
        StateRead::Codeless(address(8), Some(account)),
        StateRead::HasStorage(address(5), true),
        StateRead::HasStorage(address(6), false),
        StateRead::CodeAndMinBalance(address(7), code_hash, U256::from(8)),
    ];
    let slot = |slot, value| SlotChange { slot: U256::from(slot), value: U256::from(value) };
    let created = AccountDiff {
        address: address(1),
        change: AccountChange::Set(Account { code_hash, ..account }),
        storage_wiped: true,
        storage: vec![slot(5, 7), slot(1, 2)],
    };
    let change = AccountChange::Deleted;
    let deleted = AccountDiff { address: address(2), change, storage: vec![], ..created };
    let wei = |address, wei| BalanceDelta { address, wei };
    let mut writes = TxWriteSet {
        accounts: vec![created, deleted],
        balance_deltas: vec![
            wei(address(9), U256::from(21_000)),
            wei(address(7), U256::from(5).wrapping_neg()),
        ],
        codes: vec![
            (code_hash, analyze_bytecode(code)),
            (keccak256([1]), analyze_bytecode(bytes!("01"))),
        ],
    };
    if reversed {
        writes.accounts.reverse();
        writes.accounts.iter_mut().for_each(|account| account.storage.reverse());
        writes.balance_deltas.reverse();
        writes.codes.reverse();
    }
    writes.balance_deltas.push(wei(address(0xfe), U256::from(700)));
    let mut packer = ReadWriteSetPacker::new(address(0xfe));
    let result = TxReceiptData { success: true, gas_used, logs: vec![log] };
    let reads = reads.to_vec();
    let intra_block_reads = vec![0, 3, 4];
    let gas_reservation = TxGasReservation { gas_limit: 50_000, blob_gas: 1 << 17 };
    let call = UnpackedTxOutcome {
        result: Some(result),
        gas_reservation,
        reads,
        intra_block_reads,
        writes,
    }
    .pack(&mut packer);
    let gas_used = GasUsed::before_amsterdam(21_000);
    let result = TxReceiptData { success: false, gas_used, logs: vec![] };
    let reverted = UnpackedTxOutcome { result: Some(result), ..UnpackedTxOutcome::default() }
        .pack(&mut packer);
    vec![(4, call.unwrap()), (700, reverted.unwrap())]
}

/// Returns sample outcomes with Amsterdam's separate execution gas and state gas.
fn outcomes_of_amsterdam() -> Vec<(usize, SpeculativeTxOutcome)> {
    outcomes_with(false, GasUsed { paid_gas: 30_000, execution_gas: 27_000, state_gas: 9_000 })
}

/// Appends the outcome of a delegated sender whose nonce and balance were assumed.
fn with_sender_read(
    mut outcomes: Vec<(usize, SpeculativeTxOutcome)>,
) -> Vec<(usize, SpeculativeTxOutcome)> {
    let address = Address::repeat_byte(1);
    let code_hash = keccak256("delegation");
    let seen = Account { nonce: 4, balance: U256::from(90_000), code_hash };
    let change = AccountChange::Set(Account { nonce: 5, balance: U256::from(69_000), code_hash });
    let accounts = vec![AccountDiff { address, change, storage_wiped: false, storage: vec![] }];
    let gas_used = GasUsed::before_amsterdam(21_000);
    let mut output = UnpackedTxOutcome {
        result: Some(TxReceiptData { success: true, gas_used, logs: vec![] }),
        reads: vec![StateRead::Sender(address, seen, U256::from(50_000))],
        intra_block_reads: vec![0],
        writes: TxWriteSet { accounts, ..TxWriteSet::default() },
        ..UnpackedTxOutcome::default()
    };
    let outcome = output.pack(&mut ReadWriteSetPacker::new(Address::ZERO)).unwrap();
    assert_eq!(outcome.rwset.records().next_account().unwrap().read(), Some(output.reads[0]));
    outcomes.push((701, outcome));
    outcomes
}

#[test]
fn read_write_set_wire_format_is_stable() {
    let hex = |outcomes: &[_]| alloy_primitives::hex::encode(encode_tx_outcomes(outcomes));
    let current =
        [outcomes(false), outcomes_of_amsterdam()].map(|sample| hex(&with_sender_read(sample)));
    let golden = [
        include_str!("../../../testdata/outcomes-v12.hex").trim(),
        include_str!("../../../testdata/outcomes-v13.hex").trim(),
    ];
    assert_eq!(current, golden);
}

#[test]
fn read_write_set_encoding_round_trips() {
    let samples = [outcomes(false), outcomes_of_amsterdam()];
    for outcomes in samples.clone().map(with_sender_read).into_iter().chain(samples) {
        let bytes = encode_tx_outcomes(&outcomes);
        let decoded = decode_tx_outcomes(&bytes).unwrap();
        assert_eq!(format!("{decoded:?}"), format!("{outcomes:?}"));
        assert_eq!(encode_tx_outcomes(&decoded), bytes);
    }
}

#[test]
fn read_write_set_wire_encoding_is_independent_of_write_order() {
    assert_eq!(encode_tx_outcomes(&outcomes(false)), encode_tx_outcomes(&outcomes(true)));
}

#[test]
fn malformed_read_write_set_is_rejected() {
    let version = |got| TxOutcomeDecodeError::Version { got };
    assert_eq!(decode_tx_outcomes(&[]).unwrap_err(), version(None));
    assert_eq!(decode_tx_outcomes(&[11, 0xc0]).unwrap_err(), version(Some(11)));
    let bytes = encode_tx_outcomes(&outcomes(false));
    for end in 1..bytes.len() {
        assert!(decode_tx_outcomes(&bytes[..end]).is_err(), "cut at {end}");
    }
    let long = [&*bytes, &[0]].concat();
    assert!(decode_tx_outcomes(&long).is_err());
}

#[test]
fn sender_read_without_a_final_account_is_rejected() {
    let reads = [StateRead::Sender(Address::ZERO, Account::default(), U256::ZERO)];
    let mut packer = ReadWriteSetPacker::new(Address::ZERO);
    let rwset = packer.pack(TxGasReservation::default(), &reads, &[], &mut TxWriteSet::default());
    assert_eq!(PackedReadWriteSet::decode(rwset.as_bytes()), None);
}
