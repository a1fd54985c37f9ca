//! What can go wrong at the door.

use alloy_primitives::B256;

/// A trie that is not what it should be, or cannot be made from what was given.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TrieError {
    /// The state is not the one of the header.
    #[error("state root mismatch: got {got}, expected {expected}")]
    RootMismatch {
        /// Of the trie.
        got: B256,
        /// Of the header.
        expected: B256,
    },
    /// Leaves came out of order, twice, or under another prefix.
    #[error("leaf {key} is out of order in subtrie {prefix:#04x}")]
    LeafOrder {
        /// The subtrie that was being built.
        prefix: u8,
        /// The hashed address or slot.
        key: B256,
    },
    /// The source or the sink failed. A trie that was being changed is of no use any more.
    #[error("{0}")]
    Source(String),
    /// The flat state below a stub does not hash to its reference. The trie is of no use any more.
    #[error("flat state below the first {nibbles} nibbles of {key} is not the trie's")]
    FlatStateDiffers {
        /// A hashed address or slot.
        key: B256,
        /// How much of it counts.
        nibbles: usize,
    },
    /// A state root needs the roots of all subtries.
    #[error("state root from {got} different subtries ({given} given), expected 256")]
    IncompleteRoots {
        /// Different prefixes.
        got: usize,
        /// Roots given.
        given: usize,
    },
}
