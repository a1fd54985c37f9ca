//! The cached hash of a decoded transaction, and the memory that transactions occupy.

use crate::{Receipt, Transaction};
use alloy_consensus::{Signed, Transaction as _, TxEnvelope};
use alloy_eips::eip2930::AccessList;
use alloy_primitives::{B256, Log};

/// The estimated memory use of a transaction and its receipt without their variable parts,
/// including allocator and index overhead.
const TX_MEMORY_BYTES: usize = size_of::<TxEnvelope>() + size_of::<Receipt>() + 192;

/// Caches the hash of a transaction, so that it is not encoded again to compute it. `raw_hash` is
/// the keccak256 of its canonical EIP-2718 encoding. A blob transaction is returned unchanged,
/// because its hash does not cover the sidecar.
pub fn with_cached_tx_hash(tx: TxEnvelope, raw_hash: B256) -> TxEnvelope {
    fn with_hash<T>(signed: Signed<T>, hash: B256) -> Signed<T> {
        let signature = *signed.signature();
        Signed::new_unchecked(signed.strip_signature(), signature, hash)
    }
    match tx {
        TxEnvelope::Legacy(signed) => TxEnvelope::Legacy(with_hash(signed, raw_hash)),
        TxEnvelope::Eip2930(signed) => TxEnvelope::Eip2930(with_hash(signed, raw_hash)),
        TxEnvelope::Eip1559(signed) => TxEnvelope::Eip1559(with_hash(signed, raw_hash)),
        TxEnvelope::Eip7702(signed) => TxEnvelope::Eip7702(with_hash(signed, raw_hash)),
        TxEnvelope::Eip4844(_) => tx,
    }
}

/// Estimates the memory of a block's decoded transactions and receipts, in bytes.
pub fn block_body_memory_bytes(transactions: &[Transaction], receipts: &[Receipt]) -> usize {
    let tx_bytes = |tx: &Transaction| {
        let authorizations = tx.authorization_list().map_or(0, size_of_val);
        let access_list = tx.access_list().map_or(0, AccessList::size);
        TX_MEMORY_BYTES + tx.input().len() + access_list + authorizations
    };
    let logs = receipts.iter().flat_map(|receipt| &receipt.logs);
    transactions.iter().map(tx_bytes).chain(logs.map(event_log_memory_bytes)).sum()
}

/// Estimates the memory of a log, in bytes.
pub fn event_log_memory_bytes(log: &Log) -> usize {
    size_of::<Log>() + size_of_val(log.topics()) + log.data.data.len()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::TxAdmissionBatch;
    use alloy_consensus::{
        SignableTransaction, TxEip1559, TxEip2930, TxEip4844, TxEip4844Variant, TxEip7702,
        TxLegacy, transaction::Recovered,
    };
    use alloy_primitives::{Address, Signature};
    use std::sync::Arc;

    #[test]
    fn a_decoded_batch_has_the_hashes_of_its_transactions() {
        let signature = Signature::test_signature();
        let transaction = |n: u64| {
            let nonce = n;
            let input = vec![7; n as usize % 300].into();
            let tx: TxEnvelope = match n % 5 {
                0 => TxLegacy { nonce, input, ..Default::default() }.into_signed(signature).into(),
                1 => TxEip2930 { nonce, input, ..Default::default() }.into_signed(signature).into(),
                2 => TxEip1559 { nonce, input, ..Default::default() }.into_signed(signature).into(),
                3 => TxEip7702 { nonce, input, ..Default::default() }.into_signed(signature).into(),
                _ => {
                    let tx = TxEip4844Variant::TxEip4844(TxEip4844 { nonce, ..Default::default() });
                    TxEnvelope::Eip4844(tx.into_signed(signature))
                }
            };
            Arc::new(Recovered::new_unchecked(tx, Address::ZERO))
        };
        let hashes = |batch: &TxAdmissionBatch| -> Vec<B256> {
            batch.transactions.iter().map(|tx| *tx.tx_hash()).collect()
        };
        for count in [1, 5, 1100] {
            let batch = TxAdmissionBatch { transactions: (0..count).map(transaction).collect() };
            assert_eq!(hashes(&TxAdmissionBatch::decode(&batch.encode()).unwrap()), hashes(&batch));
        }
    }
}
