//! Encodes receipts for their trie (EIP-2718), with the same bytes as alloy's encoder. alloy's
//! makes a dynamic call for every few bytes and computes the length of each log several times,
//! which takes a tenth of the time of the receipts root.

use super::OrderedTrieValue;
use alloy_primitives::{Bloom, Log};
use alloy_rlp::{Encodable, Header};
use blockraft_primitives::Receipt;

/// A receipt prepared for RLP encoding, with its precomputed payload lengths.
pub(super) struct ReceiptEncoder<'a> {
    receipt: &'a Receipt,
    /// The transaction type. Zero means a legacy transaction, whose type is not written.
    tx_type: u8,
    bloom: &'a Bloom,
    logs_len: usize,
    fields_len: usize,
}

/// RLP lengths of an address and of a word.
const RLP_ADDRESS_LEN: usize = 1 + 20;
const RLP_WORD_LEN: usize = 1 + 32;

impl<'a> ReceiptEncoder<'a> {
    pub(super) fn new(receipt: &'a Receipt, tx_type: u8, bloom: &'a Bloom) -> Self {
        let logs_len = receipt.logs.iter().map(|log| len_with_header(log_payload_len(log))).sum();
        let fields_len = receipt.status.length()
            + receipt.cumulative_gas_used.length()
            + bloom.length()
            + len_with_header(logs_len);
        Self { receipt, tx_type, bloom, logs_len, fields_len }
    }
}

impl OrderedTrieValue for ReceiptEncoder<'_> {
    fn len(&self) -> usize {
        usize::from(self.tx_type != 0) + len_with_header(self.fields_len)
    }

    fn write(&self, out: &mut Vec<u8>) {
        if self.tx_type != 0 {
            out.push(self.tx_type);
        }
        encode_header(RLP_LIST_BASE, self.fields_len, out);
        self.receipt.status.encode(out);
        self.receipt.cumulative_gas_used.encode(out);
        self.bloom.encode(out);
        encode_header(RLP_LIST_BASE, self.logs_len, out);
        self.receipt.logs.iter().for_each(|log| encode_log(log, out));
    }
}

fn log_payload_len(log: &Log) -> usize {
    RLP_ADDRESS_LEN
        + len_with_header(log.topics().len() * RLP_WORD_LEN)
        + encoded_data_len(&log.data.data)
}

fn encode_log(log: &Log, out: &mut Vec<u8>) {
    encode_header(RLP_LIST_BASE, log_payload_len(log), out);
    encode_header(RLP_STRING_BASE, 20, out);
    out.extend_from_slice(log.address.as_slice());
    encode_header(RLP_LIST_BASE, log.topics().len() * RLP_WORD_LEN, out);
    for topic in log.topics() {
        encode_header(RLP_STRING_BASE, 32, out);
        out.extend_from_slice(topic.as_slice());
    }
    let data = &log.data.data;
    if !is_single_byte_rlp(data) {
        encode_header(RLP_STRING_BASE, data.len(), out);
    }
    out.extend_from_slice(data);
}

fn encoded_data_len(data: &[u8]) -> usize {
    if is_single_byte_rlp(data) { 1 } else { len_with_header(data.len()) }
}

fn is_single_byte_rlp(data: &[u8]) -> bool {
    matches!(data, [byte] if *byte < RLP_STRING_BASE)
}

/// First RLP bytes of an empty string and of an empty list.
const RLP_STRING_BASE: u8 = alloy_rlp::EMPTY_STRING_CODE;
const RLP_LIST_BASE: u8 = alloy_rlp::EMPTY_LIST_CODE;

/// RLP payloads up to this length have a header of one byte.
const RLP_SHORT_PAYLOAD_MAX: usize = 55;

/// Returns the length of an RLP payload including its header.
fn len_with_header(len: usize) -> usize {
    Header { list: true, payload_length: len }.length_with_payload()
}

#[inline]
fn encode_header(empty: u8, len: usize, out: &mut Vec<u8>) {
    if len <= RLP_SHORT_PAYLOAD_MAX {
        return out.push(empty + len as u8);
    }
    let bytes = len.to_be_bytes();
    let digits = &bytes[len.leading_zeros() as usize / 8..];
    out.push(empty + RLP_SHORT_PAYLOAD_MAX as u8 + digits.len() as u8);
    out.extend_from_slice(digits);
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloy_consensus::{Eip658Value, RlpEncodableReceipt};
    use alloy_primitives::{Address, B256, LogData};

    #[test]
    fn receipt_encoding_matches_alloy() {
        let log = |topics: usize, data: Vec<u8>| Log {
            address: Address::repeat_byte(1),
            data: LogData::new_unchecked(vec![B256::repeat_byte(2); topics], data.into()),
        };
        let data =
            [vec![], vec![0], vec![0x7f], vec![0x80], vec![3; 55], vec![4; 56], vec![5; 70_000]];
        let each: Vec<Log> =
            data.into_iter().zip([0, 1, 2, 3, 4, 0, 1]).map(|(d, t)| log(t, d)).collect();
        let bloom = Bloom::repeat_byte(7);
        for logs in [vec![], each[..1].to_vec(), vec![each[1].clone(); 3], each] {
            for status in [false.into(), true.into(), Eip658Value::PostState(B256::repeat_byte(9))]
            {
                let receipt =
                    Receipt { status, cumulative_gas_used: 21_000 * 300, logs: logs.clone() };
                for tx_type in [0, 3] {
                    let mut expected = if tx_type == 0 { vec![] } else { vec![tx_type] };
                    receipt.rlp_encode_with_bloom(&bloom, &mut expected);
                    let encoded = ReceiptEncoder::new(&receipt, tx_type, &bloom);
                    let mut bytes = Vec::new();
                    encoded.write(&mut bytes);
                    assert_eq!(bytes, expected);
                    assert_eq!(encoded.len(), expected.len());
                }
            }
        }
    }
}
