//! Sender recovery for the transactions of blocks that are not stored in the chain.

use alloy_consensus::{TxEnvelope, transaction::Recovered};
use alloy_primitives::{Address, B256};
use blockraft_ecrecover::{SignatureRecoverer, SignedHash};
use blockraft_primitives::Transaction;
use std::sync::{Arc, LazyLock};

static RECOVERER: LazyLock<SignatureRecoverer> =
    LazyLock::new(|| SignatureRecoverer::new(B256::random()));

/// Recovers the sender of each transaction, without applying any hardfork's signature rules. An
/// entry is `None` if its signature yields no sender.
pub(crate) fn recover_senders(transactions: &[TxEnvelope]) -> Vec<Option<Address>> {
    let signed = transactions.iter().map(|tx| SignedHash::new(tx.signature(), tx.signature_hash()));
    RECOVERER.recover_addresses(&signed.collect::<Vec<_>>())
}

/// Pairs each transaction with its sender, without verifying the signatures.
pub(crate) fn attach_senders(
    transactions: &[TxEnvelope],
    senders: impl IntoIterator<Item = Address>,
) -> Vec<Transaction> {
    let pairs = transactions.iter().cloned().zip(senders);
    pairs.map(|(tx, sender)| Arc::new(Recovered::new_unchecked(tx, sender))).collect()
}
