//! Tests roots and blooms against alloy's.

use super::*;
use alloy_consensus::{
    Eip658Value, SignableTransaction, TxEip1559, TxEnvelope, TxLegacy,
    proofs::ordered_trie_root_with_encoder, transaction::Recovered,
};
use alloy_primitives::{Address, Bytes, Signature};
use std::sync::Arc;

impl OrderedTrieValue for &[u8] {
    fn len(&self) -> usize {
        <[u8]>::len(self)
    }

    fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(self);
    }
}

#[test]
fn ordered_root_matches_a_trie_built_leaf_by_leaf() {
    let counts = (0..300).chain([511, 512, 513, 4_095, 4_097, 66_000]);
    for count in counts {
        // Some longer than four blocks of keccak.
        let value = |index: usize| vec![index as u8 | 1; 32 + index % 700];
        let items: Vec<Vec<u8>> = (0..count).map(value).collect();
        let expected = ordered_trie_root_with_encoder(&items, |item, out| out.put_slice(item));
        let indices: Vec<usize> = (0..count).collect();
        let leaf = |index: &usize, out: &mut Vec<u8>| {
            encode_leaf(*index, &items[*index].as_slice(), out);
        };
        let hashes = hash_in_chunks(&indices, leaf);
        let root = ordered_trie_root(&hashes, |index, out| out.put_slice(&items[index]));
        assert_eq!(root, expected, "{count}");
    }
}

#[test]
fn hashing_some_receipts_early_yields_the_same_root() {
    let tx = |index: usize| {
        let nonce = index as u64;
        let signature = Signature::test_signature();
        let signed = match index % 2 {
            0 => TxEnvelope::from(TxLegacy { nonce, ..Default::default() }.into_signed(signature)),
            _ => TxEnvelope::from(TxEip1559 { nonce, ..Default::default() }.into_signed(signature)),
        };
        Arc::new(Recovered::new_unchecked(signed, Address::ZERO))
    };
    let receipt = |index: usize| Receipt {
        status: Eip658Value::Eip658(true),
        cumulative_gas_used: 21_000 * index as u64,
        logs: vec![Log::new_unchecked(Address::with_last_byte(index as u8), vec![], Bytes::new())],
    };
    let transactions: Vec<Transaction> = (0..40).map(tx).collect();
    let receipts: Vec<Receipt> = (0..40).map(receipt).collect();
    let expected = receipts_root_and_bloom(&transactions, &receipts);
    for ends in [vec![1], vec![5, 17, 40], vec![33]] {
        let mut hashed = ReceiptsRootPrefix::default();
        let mut first = 0;
        for end in ends {
            let tx_types: Vec<u8> = transactions[first..end].iter().map(|tx| tx.ty()).collect();
            let next = ReceiptsRootPrefix::new(&tx_types, first, &receipts[first..end]);
            hashed = hashed.concat(next);
            first = end;
        }
        assert_eq!(hashed.root_and_bloom(&transactions, &receipts), expected);
    }
}

#[test]
fn blooms_cover_all_logs_of_their_receipts() {
    let log = |n: usize| {
        // Repeat values both consecutively and at a distance.
        let topics = (0..n % 5).map(|topic| B256::with_last_byte((n / 7 * topic) as u8));
        Log::new_unchecked(Address::with_last_byte((n / 3) as u8), topics.collect(), Bytes::new())
    };
    let counts = [0, 1, 3, BLOOM_CHUNK_LOGS, 0, BLOOM_CHUNK_LOGS + 1, 40 * BLOOM_CHUNK_LOGS, 2];
    let receipt = |count: usize| Receipt {
        status: Eip658Value::Eip658(true),
        cumulative_gas_used: 0,
        logs: (count..2 * count).map(log).collect(),
    };
    let receipts: Vec<Receipt> = counts.into_iter().map(receipt).collect();
    let expected: Vec<Bloom> = receipts.iter().map(|receipt| receipt.bloom_slow()).collect();
    assert_eq!(receipt_blooms(&receipts), expected);
}
