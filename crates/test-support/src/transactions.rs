//! Transactions with dummy signatures, for tests that do not recover senders.

use alloy_consensus::{SignableTransaction, TxEip1559, TxEnvelope, transaction::Recovered};
use alloy_primitives::{Address, Signature, TxKind, U256};
use std::sync::Arc;

/// The chain id of every [`unsigned_value_transfer`].
pub const TEST_CHAIN_ID: u64 = 1337;

/// Returns the address of the test sender with this number.
pub fn test_sender_address(number: u64) -> Address {
    Address::left_padding_from(&(0xa11c_e000 + number).to_be_bytes())
}

/// Returns an unsigned zero-value transfer that costs at most `21_000 * fee` wei.
pub fn unsigned_value_transfer(from: u64, nonce: u64, fee: u128) -> Arc<Recovered<TxEnvelope>> {
    let tx = TxEip1559 {
        chain_id: TEST_CHAIN_ID,
        nonce,
        gas_limit: 21_000,
        max_fee_per_gas: fee,
        max_priority_fee_per_gas: fee,
        to: TxKind::Call(Address::ZERO),
        ..TxEip1559::default()
    };
    unsigned_transaction(from, tx)
}

/// Wraps `tx` with a dummy signature, which only makes the hashes of different senders differ.
pub fn unsigned_transaction(from: u64, tx: TxEip1559) -> Arc<Recovered<TxEnvelope>> {
    let signature = Signature::new(U256::from(from + 1), U256::from(1), false);
    let envelope = TxEnvelope::Eip1559(tx.into_signed(signature));
    Arc::new(Recovered::new_unchecked(envelope, test_sender_address(from)))
}
