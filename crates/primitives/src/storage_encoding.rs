//! The storage encoding of transactions and receipts, written without intermediate copies.

use crate::{LogEntryDecodeError, Receipt, Transaction, impersonation::with_saved_hash};
use alloy_consensus::{Eip658Value, TxEnvelope, transaction::Recovered};
use alloy_eips::eip2718::{Decodable2718, Encodable2718};
use alloy_primitives::{Address, B256, Bytes, Log};
use alloy_rlp::{BufMut, Decodable, Encodable, Header, RlpDecodable, RlpEncodable};
use std::sync::Arc;

/// Spare capacity of an encoded list, as a divisor of its length. The storage appends a few bytes
/// to the list, which would otherwise copy it into a buffer of twice the size.
const SPARE_CAPACITY_DIVISOR: usize = 32;

/// Encodes a block's transactions and their senders for storage, as an RLP list whose only item is
/// the list of transactions.
pub fn encode_stored_transactions(transactions: &[Transaction]) -> Vec<u8> {
    let transactions: Vec<_> = transactions.iter().map(StoredTransactionEncoder::new).collect();
    let header = Header { list: true, payload_length: transactions.length() };
    let mut out = buffer_for(header.length() + header.payload_length);
    header.encode(&mut out);
    transactions.encode(&mut out);
    out
}

/// Encodes a block's receipts as RLP without blooms, for storage.
pub fn encode_stored_receipts(receipts: &[Receipt]) -> Vec<u8> {
    let receipts: Vec<_> = receipts.iter().map(StoredReceiptEncoder::new).collect();
    let mut out = buffer_for(receipts.length());
    receipts.encode(&mut out);
    out
}

/// Decodes the output of [`encode_stored_transactions`] from the front of `bytes`.
pub fn decode_stored_transactions(
    bytes: &mut &[u8],
) -> Result<Vec<Transaction>, LogEntryDecodeError> {
    let rlp = RlpTransactionList::decode(bytes)?;
    rlp.transactions.into_iter().map(decode_transaction).collect()
}

/// Decodes the output of [`encode_stored_receipts`].
pub fn decode_stored_receipts(mut bytes: &[u8]) -> Result<Vec<Receipt>, LogEntryDecodeError> {
    let rlp = Vec::<RlpReceipt>::decode(&mut bytes)?;
    Ok(rlp.into_iter().map(Receipt::try_from).collect::<Result<_, _>>()?)
}

/// Decodes one item of the list that [`encode_stored_transactions`] writes.
pub fn decode_stored_transaction(item: &[u8]) -> Result<Transaction, LogEntryDecodeError> {
    decode_transaction(alloy_rlp::decode_exact(item)?)
}

/// Decodes one item of the list that [`encode_stored_receipts`] writes.
pub fn decode_stored_receipt(item: &[u8]) -> Result<Receipt, LogEntryDecodeError> {
    Ok(alloy_rlp::decode_exact::<RlpReceipt>(item)?.try_into()?)
}

pub(crate) fn decode_transaction(
    rlp: RlpTransactionWithSender,
) -> Result<Transaction, LogEntryDecodeError> {
    Ok(Arc::new(Recovered::new_unchecked(with_saved_hash(decode_envelope(&rlp.raw)?), rlp.sender)))
}

pub(crate) fn decode_envelope(mut raw: &[u8]) -> Result<TxEnvelope, LogEntryDecodeError> {
    let tx = TxEnvelope::decode_2718(&mut raw)
        .map_err(|error| LogEntryDecodeError::MalformedTransaction(error.to_string()))?;
    if !raw.is_empty() {
        return Err(LogEntryDecodeError::MalformedTransaction(
            "unexpected trailing bytes".to_owned(),
        ));
    }
    Ok(tx)
}

#[derive(RlpEncodable, RlpDecodable)]
struct RlpTransactionList {
    transactions: Vec<RlpTransactionWithSender>,
}

#[derive(RlpEncodable, RlpDecodable)]
pub(crate) struct RlpTransactionWithSender {
    pub(crate) sender: Address,
    pub(crate) raw: Bytes,
}

impl From<&Transaction> for RlpTransactionWithSender {
    fn from(tx: &Transaction) -> Self {
        Self { sender: tx.signer(), raw: tx.encoded_2718().into() }
    }
}

/// The RLP form of a receipt. `status` is one byte (0 or 1, EIP-658) or, before Byzantium, a state
/// root.
#[derive(RlpEncodable, RlpDecodable)]
pub(crate) struct RlpReceipt {
    status: Bytes,
    cumulative_gas_used: u64,
    logs: Vec<Log>,
}

impl From<&Receipt> for RlpReceipt {
    fn from(receipt: &Receipt) -> Self {
        let status = match receipt.status {
            Eip658Value::Eip658(ok) => Bytes::copy_from_slice(&[u8::from(ok)]),
            Eip658Value::PostState(root) => Bytes::copy_from_slice(root.as_slice()),
        };
        Self {
            status,
            cumulative_gas_used: receipt.cumulative_gas_used,
            logs: receipt.logs.clone(),
        }
    }
}

impl TryFrom<RlpReceipt> for Receipt {
    type Error = alloy_rlp::Error;

    fn try_from(rlp: RlpReceipt) -> alloy_rlp::Result<Self> {
        let status = match rlp.status.as_ref() {
            [0] => Eip658Value::Eip658(false),
            [1] => Eip658Value::Eip658(true),
            root if root.len() == 32 => Eip658Value::PostState(B256::from_slice(root)),
            _ => return Err(alloy_rlp::Error::Custom("invalid receipt status")),
        };
        Ok(Self { status, cumulative_gas_used: rlp.cumulative_gas_used, logs: rlp.logs })
    }
}

fn buffer_for(length: usize) -> Vec<u8> {
    Vec::with_capacity(length + length / SPARE_CAPACITY_DIVISOR)
}

/// Encodes a borrowed transaction in the format of [`RlpTransactionWithSender`], without copying
/// it.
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

/// Encodes a borrowed receipt in the format of [`RlpReceipt`], without copying its logs.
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
    use super::{RlpReceipt, RlpTransactionList, RlpTransactionWithSender};
    use crate::{
        Receipt, Transaction, decode_stored_receipts, decode_stored_transactions,
        encode_stored_receipts, encode_stored_transactions,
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
