//! The storage encoding of transactions and receipts, written without intermediate copies.

use crate::{Receipt, Transaction};
use alloy_consensus::Eip658Value;
use alloy_eips::eip2718::Encodable2718;
use alloy_rlp::{BufMut, Encodable, Header};

/// Spare capacity of an encoded list, as a divisor of its length. The storage appends a few bytes
/// to the list, which would otherwise copy it into a buffer of twice the size.
const SPARE_CAPACITY_DIVISOR: usize = 32;

/// Encodes transactions as an RLP list whose only item is the list of transactions.
pub(super) fn encode_transaction_list(transactions: &[Transaction]) -> Vec<u8> {
    let transactions: Vec<_> = transactions.iter().map(StoredTransactionEncoder::new).collect();
    let header = Header { list: true, payload_length: transactions.length() };
    let mut out = buffer_for(header.length() + header.payload_length);
    header.encode(&mut out);
    transactions.encode(&mut out);
    out
}

/// Encodes receipts as an RLP list.
pub(super) fn encode_receipt_list(receipts: &[Receipt]) -> Vec<u8> {
    let receipts: Vec<_> = receipts.iter().map(StoredReceiptEncoder::new).collect();
    let mut out = buffer_for(receipts.length());
    receipts.encode(&mut out);
    out
}

fn buffer_for(length: usize) -> Vec<u8> {
    Vec::with_capacity(length + length / SPARE_CAPACITY_DIVISOR)
}

/// Encodes a borrowed transaction in the format of
/// [`RlpTransactionWithSender`](super::RlpTransactionWithSender), without copying it.
struct StoredTransactionEncoder<'a> {
    transaction: &'a Transaction,
    raw_length: usize,
}

impl<'a> StoredTransactionEncoder<'a> {
    fn new(transaction: &'a Transaction) -> Self {
        Self { transaction, raw_length: transaction.encode_2718_len() }
    }

    fn raw_header(&self) -> Header {
        Header { list: false, payload_length: self.raw_length }
    }

    fn header(&self) -> Header {
        let raw_length = self.raw_header().length() + self.raw_length;
        let payload_length = self.transaction.signer_ref().length() + raw_length;
        Header { list: true, payload_length }
    }
}

impl Encodable for StoredTransactionEncoder<'_> {
    fn encode(&self, out: &mut dyn BufMut) {
        self.header().encode(out);
        self.transaction.signer_ref().encode(out);
        self.raw_header().encode(out);
        self.transaction.encode_2718(out);
    }

    fn length(&self) -> usize {
        let header = self.header();
        header.length() + header.payload_length
    }
}

/// Encodes a borrowed receipt in the format of [`RlpReceipt`](super::RlpReceipt), without copying
/// its logs.
struct StoredReceiptEncoder<'a> {
    receipt: &'a Receipt,
    payload_length: usize,
}

impl<'a> StoredReceiptEncoder<'a> {
    fn new(receipt: &'a Receipt) -> Self {
        let status = match receipt.status {
            Eip658Value::Eip658(_) => 1,
            Eip658Value::PostState(root) => root.length(),
        };
        let payload_length = status + receipt.cumulative_gas_used.length() + receipt.logs.length();
        Self { receipt, payload_length }
    }

    fn header(&self) -> Header {
        Header { list: true, payload_length: self.payload_length }
    }
}

impl Encodable for StoredReceiptEncoder<'_> {
    fn encode(&self, out: &mut dyn BufMut) {
        self.header().encode(out);
        match &self.receipt.status {
            // In RLP, a byte below 0x80 encodes itself.
            Eip658Value::Eip658(succeeded) => out.put_u8(u8::from(*succeeded)),
            Eip658Value::PostState(root) => root.encode(out),
        }
        self.receipt.cumulative_gas_used.encode(out);
        self.receipt.logs.encode(out);
    }

    fn length(&self) -> usize {
        self.header().length() + self.payload_length
    }
}

#[cfg(test)]
mod tests {
    use crate::{
        Receipt, Transaction, decode_stored_receipts, decode_stored_transactions,
        encode_stored_receipts, encode_stored_transactions,
        log_entry::{RlpReceipt, RlpTransactionList, RlpTransactionWithSender},
    };
    use alloy_consensus::{Eip658Value, Signed, TxEnvelope, TxLegacy, transaction::Recovered};
    use alloy_primitives::{Address, B256, Bytes, Log, LogData, Signature};
    use std::sync::Arc;

    fn transaction(input: usize) -> Transaction {
        let tx = TxLegacy { input: vec![7; input].into(), ..TxLegacy::default() };
        let signed = Signed::new_unhashed(tx, Signature::test_signature());
        Arc::new(Recovered::new_unchecked(TxEnvelope::Legacy(signed), Address::repeat_byte(3)))
    }

    fn receipt(status: Eip658Value, cumulative_gas_used: u64, logs: usize) -> Receipt {
        let data = LogData::new_unchecked(vec![B256::repeat_byte(1)], Bytes::from(vec![9; logs]));
        let log = Log { address: Address::repeat_byte(2), data };
        Receipt { status, cumulative_gas_used, logs: vec![log; logs] }
    }

    #[test]
    fn stored_transactions_and_receipts_match_the_wire_encoding_and_round_trip() {
        for count in [0, 1, 3, 300] {
            let transactions: Vec<_> = (0..count).map(|at| transaction(at % 70)).collect();
            let rlp = transactions.iter().map(RlpTransactionWithSender::from).collect();
            let bytes = encode_stored_transactions(&transactions);
            assert_eq!(bytes, alloy_rlp::encode(RlpTransactionList { transactions: rlp }));
            assert_eq!(decode_stored_transactions(&mut &*bytes).unwrap(), transactions);
        }
        let receipts = [
            receipt(Eip658Value::Eip658(false), 0, 0),
            receipt(Eip658Value::Eip658(true), 21_000, 1),
            receipt(Eip658Value::PostState(B256::repeat_byte(4)), u64::MAX, 60),
        ];
        let rlp: Vec<_> = receipts.iter().map(RlpReceipt::from).collect();
        let bytes = encode_stored_receipts(&receipts);
        assert_eq!(bytes, alloy_rlp::encode(rlp));
        assert_eq!(decode_stored_receipts(&bytes).unwrap(), receipts);
    }
}
