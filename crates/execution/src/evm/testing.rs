//! Helpers for the crate's unit tests.

use alloy_consensus::{SignableTransaction, TxEip1559, TxEnvelope, transaction::Recovered};
use alloy_primitives::{Address, Signature};
use blockraft_primitives::Transaction;
use std::sync::Arc;

/// Returns a transaction from `sender` with a dummy signature.
pub(crate) fn tx_with_dummy_signature(sender: Address, tx: TxEip1559) -> Transaction {
    let signed = TxEnvelope::from(tx.into_signed(Signature::test_signature()));
    Arc::new(Recovered::new_unchecked(signed, sender))
}
