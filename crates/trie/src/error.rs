//! Errors of the trie's public API.

use alloy_primitives::B256;

/// An error in building, updating or verifying a trie.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TrieError {
    /// The state root differs from the header's.
    #[error("state root mismatch: got {got}, expected {expected}")]
    RootMismatch {
        /// The trie's root.
        got: B256,
        /// The header's state root.
        expected: B256,
    },
    /// A leaf was supplied out of key order, twice, or to the wrong subtrie.
    #[error("the state is corrupt: key {key} is out of order in trie partition {prefix:#04x}")]
    LeafOutOfOrder {
        /// The first key byte of the subtrie that was being built.
        prefix: u8,
        /// The hashed address or slot.
        key: B256,
    },
    /// Reading trie data from disk or writing trie branches to it failed. If this happened during
    /// an update, the trie must be discarded.
    #[error("{0}")]
    SourceFailed(String),
    /// The accounts or slots on disk below an evicted trie node do not hash to that node's
    /// reference. The trie must be discarded.
    #[error(
        "the stored accounts or slots under the first {nibbles} nibbles of key {key} do not match \
         the state trie: stop the node and run `blockraft db scrub`"
    )]
    FlatStateMismatch {
        /// A hashed address or slot whose leading nibbles are the path of the mismatching trie
        /// node.
        key: B256,
        /// The number of significant nibbles in `key`.
        nibbles: usize,
    },
    /// Some subtrie roots are missing or duplicated.
    #[error(
        "cannot compute the state root: expected the roots of 256 subtries, got {got} distinct \
         ones of {given}"
    )]
    IncompleteSubtrieRoots {
        /// Number of distinct subtrie prefixes among the given roots.
        got: usize,
        /// Number of subtrie roots given, including duplicates.
        given: usize,
    },
}
