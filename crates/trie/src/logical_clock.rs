//! The logical clock that orders a trie's changes relative to writes to disk.

/// A logical timestamp within one trie. Every branch stores the tick of the last change below it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct TrieLogicalTime(pub u32);

impl TrieLogicalTime {
    /// The logical time of trie nodes that were reloaded after their eviction.
    pub(crate) const ZERO: Self = Self(0);
    /// The logical time of the nodes that a trie is opened with.
    pub const INITIAL: Self = Self(1);
}
