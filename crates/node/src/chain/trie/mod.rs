//! The state trie of this node: at the head, at earlier blocks, and on disk (decision 0010).

mod check;
mod head;
mod lag;
mod open;
mod past;
mod proofs;
mod source;
#[cfg(test)]
mod tests;
mod upkeep;

pub(crate) use head::{HeadTrie, TrieLease, TrieUpdate, values_at};
pub(crate) use lag::{BlockChanges, SubtrieRoots};
pub(crate) use open::{build_table, default_memory_bytes, open};
pub(crate) use upkeep::TrieUpkeep;
