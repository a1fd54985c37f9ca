//! A slow reference implementation of the trie root, which is the oracle of the other tests.

use alloy_primitives::{B256, keccak256};
use alloy_rlp::Header;
use alloy_trie::EMPTY_ROOT_HASH;
use std::collections::BTreeMap;

/// Computes the root of a trie with keys of any length directly from the definition (yellow paper,
/// appendix D), serially and from scratch.
pub(crate) fn reference_root(values: &BTreeMap<Vec<u8>, Vec<u8>>) -> B256 {
    let entries: Vec<(Vec<u8>, &[u8])> = values
        .iter()
        .filter(|(_, value)| !value.is_empty())
        .map(|(key, value)| (key.iter().flat_map(|b| [b >> 4, b & 15]).collect(), &value[..]))
        .collect();
    if entries.is_empty() { EMPTY_ROOT_HASH } else { keccak256(encode_node(&entries, 0)) }
}

fn encode_node(entries: &[(Vec<u8>, &[u8])], start: usize) -> Vec<u8> {
    let first = &entries[0].0;
    let last = &entries[entries.len() - 1].0;
    if entries.len() == 1 {
        return encode_list(&[
            encode_string(&hex_prefix(&first[start..], true)),
            encode_string(entries[0].1),
        ]);
    }
    let shared = first[start..].iter().zip(&last[start..]).take_while(|(a, b)| a == b).count();
    if shared > 0 {
        return encode_list(&[
            encode_string(&hex_prefix(&first[start..start + shared], false)),
            encode_reference(encode_node(entries, start + shared)),
        ]);
    }
    let mut items: Vec<Vec<u8>> = (0..16)
        .map(|digit| {
            let from =
                entries.partition_point(|(key, _)| key.get(start).is_none_or(|d| *d < digit));
            let to = entries.partition_point(|(key, _)| key.get(start).is_none_or(|d| *d <= digit));
            if from == to {
                encode_string(&[])
            } else {
                encode_reference(encode_node(&entries[from..to], start + 1))
            }
        })
        .collect();
    items.push(encode_string(if first.len() == start { entries[0].1 } else { &[] }));
    encode_list(&items)
}

fn encode_reference(node: Vec<u8>) -> Vec<u8> {
    if node.len() < 32 { node } else { encode_string(keccak256(node).as_slice()) }
}

fn encode_list(items: &[Vec<u8>]) -> Vec<u8> {
    let payload = items.concat();
    let mut out = Vec::with_capacity(payload.len() + 4);
    Header { list: true, payload_length: payload.len() }.encode(&mut out);
    out.extend(payload);
    out
}

fn encode_string(bytes: &[u8]) -> Vec<u8> {
    alloy_rlp::encode(bytes)
}

fn hex_prefix(nibbles: &[u8], is_leaf: bool) -> Vec<u8> {
    let flag = if is_leaf { 2 } else { 0 };
    let mut padded = Vec::with_capacity(nibbles.len() + 2);
    if nibbles.len() % 2 == 1 {
        padded.push(flag | 1);
    } else {
        padded.extend([flag, 0]);
    }
    padded.extend(nibbles);
    padded.chunks(2).map(|pair| pair[0] << 4 | pair[1]).collect()
}
