//! A trie of raw byte values under 32-byte keys, built on the state trie's implementation.

use crate::{
    leaf::TrieLeaf,
    logical_clock::TrieLogicalTime,
    subtrie::{InMemorySubtrieContext, Subtrie, TrieHashingBuffers},
};
use alloy_primitives::{B256, Bytes};
use std::collections::BTreeMap;

/// The `expect` message for trie operations that could fail only when reloading an evicted node.
const NEVER_EVICTED: &str = "its nodes are never evicted";

/// An in-memory Merkle-Patricia trie of arbitrary byte values under 32-byte keys.
#[derive(Clone, Debug, Default)]
pub struct RawValueTrie {
    trie: Subtrie<RawValueLeaf>,
}

#[derive(Clone, Debug, Default)]
struct RawValueLeaf {
    key: B256,
    value: Bytes,
}

impl TrieLeaf for RawValueLeaf {
    type SideTable = ();

    fn key(&self) -> &B256 {
        &self.key
    }

    fn encode_value(&self, _side_table: &(), out: &mut Vec<u8>) {
        out.clear();
        out.extend_from_slice(&self.value);
    }
}

impl RawValueTrie {
    /// Builds a trie from all its values at once.
    pub fn build(values: &BTreeMap<B256, Bytes>) -> Self {
        let leaf = |(key, value): (&B256, &Bytes)| RawValueLeaf { key: *key, value: value.clone() };
        let leaves = values.iter().filter(|(_, value)| !value.is_empty()).map(leaf).collect();
        Self { trie: Subtrie::build(leaves, (), TrieLogicalTime::ZERO) }
    }

    /// Sets the value of `key`; an empty one removes it.
    pub fn set(&mut self, key: B256, value: Bytes) {
        if value.is_empty() {
            self.trie.remove(&key, &InMemorySubtrieContext).expect(NEVER_EVICTED);
            return;
        }
        let upserted = self.trie.upsert(
            &key,
            &InMemorySubtrieContext,
            |()| Some(RawValueLeaf { key, value: value.clone() }),
            |leaf, ()| Ok(std::mem::replace(&mut leaf.value, value.clone()) != value),
        );
        upserted.expect(NEVER_EVICTED);
    }

    /// Hashes pending changes and returns the root hash.
    pub fn root(&mut self) -> B256 {
        Subtrie::hash_group(&mut [&mut self.trie], &mut TrieHashingBuffers::new())[0].root_hash()
    }

    /// Returns the RLP-encoded proof nodes for `key`. Hashes pending changes first.
    pub fn prove(&mut self, key: &B256) -> Vec<Bytes> {
        self.root();
        let mut nodes = Vec::new();
        self.trie.append_proof(key, 0, &mut nodes);
        nodes
    }
}
