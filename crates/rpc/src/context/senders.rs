//! The senders of blocks that are not in the chain.

use alloy_consensus::{TxEnvelope, transaction::Recovered};
use alloy_primitives::{Address, B256};
use blockraft_ecrecover::{Recoverer, SignedHash};
use blockraft_primitives::Transaction;
use std::sync::{Arc, LazyLock};

static RECOVERER: LazyLock<Recoverer> = LazyLock::new(|| Recoverer::new(B256::random()));

/// The sender of each transaction, by no fork's rules; `None` where the signature has none.
pub(crate) fn recover(transactions: &[TxEnvelope]) -> Vec<Option<Address>> {
    let signed = transactions.iter().map(|tx| SignedHash::new(tx.signature(), tx.signature_hash()));
    RECOVERER.addresses(&signed.collect::<Vec<_>>())
}

/// The transactions with these senders.
pub(crate) fn attach(
    transactions: &[TxEnvelope],
    senders: impl IntoIterator<Item = Address>,
) -> Vec<Transaction> {
    let pairs = transactions.iter().cloned().zip(senders);
    pairs.map(|(tx, sender)| Arc::new(Recovered::new_unchecked(tx, sender))).collect()
}
