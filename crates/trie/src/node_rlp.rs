//! RLP encoding of trie nodes. Paths are written directly from 32-byte keys, without unpacking them
//! into nibbles.
//!
//! A node's *start* is the number of nibbles that its ancestors consumed. A leaf or branch is
//! encoded differently depending on its start, and extension nodes arise only from this: a branch
//! at depth `d` that starts at `s < d` is wrapped in an extension over the key nibbles `s..d`.

use alloy_primitives::{B256, Bytes, keccak256};

/// Number of nibbles in a trie key.
pub(crate) const KEY_NIBBLES: usize = 64;
/// RLP of the empty string, which encodes an absent child or value.
const RLP_EMPTY_STRING: u8 = 0x80;

/// Returns nibble `index` of `key`, counting from the most significant.
#[inline]
pub(crate) fn nibble_at(key: &B256, index: usize) -> usize {
    let byte = key.0[index / 2];
    usize::from(if index.is_multiple_of(2) { byte >> 4 } else { byte & 0x0f })
}

/// Returns the number of leading nibbles that `a` and `b` share; [`KEY_NIBBLES`] if they are equal.
#[inline]
pub(crate) fn common_prefix_len(a: &B256, b: &B256) -> usize {
    for (index, (x, y)) in a.0.iter().zip(&b.0).enumerate() {
        let differing = x ^ y;
        if differing != 0 {
            return 2 * index + usize::from(differing < 0x10);
        }
    }
    KEY_NIBBLES
}

/// Returns `key` with all but its first `nibbles` nibbles set to zero.
pub(crate) fn truncate_key(key: &B256, nibbles: usize) -> B256 {
    let mut out = B256::ZERO;
    out.0[..nibbles.div_ceil(2)].copy_from_slice(&key.0[..nibbles.div_ceil(2)]);
    if !nibbles.is_multiple_of(2) {
        out.0[nibbles / 2] &= 0xf0;
    }
    out
}

/// A trie node's reference to a child: its hash, or its RLP if that is shorter than 32 bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TrieNodeRef {
    bytes: [u8; 32],
    /// Length of the trie node reference in bytes: 32 for a hash, less for inline RLP. RLP of 32
    /// bytes or more is always hashed.
    len: u8,
}

impl TrieNodeRef {
    pub(crate) const fn from_hash(hash: B256) -> Self {
        Self { bytes: hash.0, len: 32 }
    }

    /// Creates the reference to an RLP-encoded node, hashing it unless it is short enough to
    /// inline.
    pub(crate) fn from_rlp(rlp: &[u8]) -> Self {
        if rlp.len() >= 32 { Self::from_hash(keccak256(rlp)) } else { Self::from_inline_rlp(rlp) }
    }

    /// Creates an inline reference from a node's RLP, which must be shorter than 32 bytes.
    pub(crate) fn from_inline_rlp(rlp: &[u8]) -> Self {
        let mut bytes = [0; 32];
        bytes[..rlp.len()].copy_from_slice(rlp);
        Self { bytes, len: rlp.len() as u8 }
    }

    /// Creates a trie node reference from the form that a parent stores: 32 bytes, and whether they
    /// hold inline RLP.
    pub(crate) fn from_stored(bytes: &[u8; 32], inline: bool) -> Self {
        // A node shorter than 32 bytes is a list with a one-byte header.
        let len = if inline { bytes[0] - 0xc0 + 1 } else { 32 };
        Self { bytes: *bytes, len }
    }

    pub(crate) const fn is_inline(&self) -> bool {
        self.len < 32
    }

    pub(crate) const fn bytes(&self) -> &[u8; 32] {
        &self.bytes
    }

    /// Returns the node's hash for use as a trie root. A root is hashed even if its RLP is short.
    pub(crate) fn root_hash(&self) -> B256 {
        if self.is_inline() {
            keccak256(&self.bytes[..usize::from(self.len)])
        } else {
            B256::new(self.bytes)
        }
    }

    fn encoded_len(&self) -> usize {
        if self.is_inline() { usize::from(self.len) } else { 33 }
    }

    fn encode(&self, out: &mut Vec<u8>) {
        if self.is_inline() {
            out.extend_from_slice(&self.bytes[..usize::from(self.len)]);
        } else {
            out.push(RLP_EMPTY_STRING + 32);
            out.extend_from_slice(&self.bytes);
        }
    }
}

/// Encodes a leaf node whose path is `key` from nibble `start` on, overwriting `out`.
pub(crate) fn encode_leaf(key: &B256, start: usize, value: &[u8], out: &mut Vec<u8>) {
    out.clear();
    let path_len = path_encoded_len(KEY_NIBBLES - start);
    encode_list_header(path_len + encoded_string_len(value), out);
    encode_path(key, start, KEY_NIBBLES, true, out);
    encode_string(value, out);
}

/// Encodes an extension node over the nibbles `start..end` of `key`, overwriting `out`.
pub(crate) fn encode_extension(
    key: &B256,
    start: usize,
    end: usize,
    child: &TrieNodeRef,
    out: &mut Vec<u8>,
) {
    out.clear();
    encode_list_header(path_encoded_len(end - start) + child.encoded_len(), out);
    encode_path(key, start, end, false, out);
    child.encode(out);
}

/// Encodes a branch node, overwriting `out`. `child` returns the reference for each nibble.
pub(crate) fn encode_branch(child: impl Fn(usize) -> Option<TrieNodeRef>, out: &mut Vec<u8>) {
    out.clear();
    let children: [Option<TrieNodeRef>; 16] = std::array::from_fn(child);
    let payload =
        1 + children.iter().map(|c| c.as_ref().map_or(1, TrieNodeRef::encoded_len)).sum::<usize>();
    encode_list_header(payload, out);
    for child in &children {
        match child {
            Some(child) => child.encode(out),
            None => out.push(RLP_EMPTY_STRING),
        }
    }
    out.push(RLP_EMPTY_STRING);
}

/// Encodes a branch node without inline children, overwriting `out`. Nearly all branches have this
/// form.
pub(crate) fn encode_hashed_branch(mask: u16, hashes: &[[u8; 32]], out: &mut Vec<u8>) {
    out.clear();
    let payload = 17 + 32 * hashes.len();
    encode_list_header(payload, out);
    let mut offset = out.len();
    out.resize(offset + payload, RLP_EMPTY_STRING);
    let mut hashes = hashes.iter();
    for index in 0..16 {
        if mask & (1 << index) == 0 {
            offset += 1;
        } else {
            out[offset] = RLP_EMPTY_STRING + 32;
            let hash = hashes.next().expect("one hash for each bit of the mask");
            out[offset + 1..offset + 33].copy_from_slice(hash);
            offset += 33;
        }
    }
}

/// Appends `value` as an RLP string.
pub(crate) fn encode_string(value: &[u8], out: &mut Vec<u8>) {
    match value {
        [byte] if *byte < RLP_EMPTY_STRING => out.push(*byte),
        _ if value.len() < 56 => {
            out.push(RLP_EMPTY_STRING + value.len() as u8);
            out.extend_from_slice(value);
        }
        _ => {
            encode_long_header(0xb7, value.len(), out);
            out.extend_from_slice(value);
        }
    }
}

/// Copies an encoded node out of a reusable buffer.
pub(crate) fn copy_node(rlp: &[u8]) -> Bytes {
    Bytes::copy_from_slice(rlp)
}

fn encoded_string_len(value: &[u8]) -> usize {
    match value {
        [byte] if *byte < RLP_EMPTY_STRING => 1,
        _ if value.len() < 56 => 1 + value.len(),
        _ => 1 + length_of_length(value.len()) + value.len(),
    }
}

fn encode_list_header(payload: usize, out: &mut Vec<u8>) {
    if payload < 56 {
        out.push(0xc0 + payload as u8);
    } else {
        encode_long_header(0xf7, payload, out);
    }
}

fn encode_long_header(offset: u8, len: usize, out: &mut Vec<u8>) {
    let bytes = length_of_length(len);
    out.push(offset + bytes as u8);
    out.extend_from_slice(&len.to_be_bytes()[size_of::<usize>() - bytes..]);
}

const fn length_of_length(len: usize) -> usize {
    size_of::<usize>() - len.leading_zeros() as usize / 8
}

/// Length of a hex-prefix path as an RLP string. A path of one byte is below 0x80 and its own RLP.
const fn path_encoded_len(nibbles: usize) -> usize {
    let bytes = nibbles / 2 + 1;
    if bytes == 1 { 1 } else { 1 + bytes }
}

/// Hex-prefix encoding of the nibbles `start..end` (yellow paper, appendix C).
fn encode_path(key: &B256, start: usize, end: usize, is_leaf: bool, out: &mut Vec<u8>) {
    let nibbles = end - start;
    let bytes = nibbles / 2 + 1;
    if bytes > 1 {
        out.push(RLP_EMPTY_STRING + bytes as u8);
    }
    let flag = if is_leaf { 0x20 } else { 0 };
    let mut next = start;
    if nibbles.is_multiple_of(2) {
        out.push(flag);
    } else {
        out.push(flag | 0x10 | nibble_at(key, start) as u8);
        next += 1;
    }
    if next.is_multiple_of(2) {
        out.extend_from_slice(&key.0[next / 2..end / 2]);
    } else {
        out.extend(
            (next..end).step_by(2).map(|i| (nibble_at(key, i) << 4 | nibble_at(key, i + 1)) as u8),
        );
    }
}
