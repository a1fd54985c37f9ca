//! The state trie of this node: at the head, at earlier blocks, and on disk (decision 0010).

mod head_trie;
mod historical_reads;
mod historical_trie;
mod lazy_thread_pool;
mod maintenance;
mod open;
mod proofs;
mod scrub;
mod stored_source;
#[cfg(test)]
mod tests;
mod undo;

pub(crate) use head_trie::{HeadStateTrie, TrieBlockUpdate};
pub(crate) use historical_trie::verify_historical_state_root;
pub(crate) use maintenance::TrieMaintenance;
pub(crate) use open::{build_trie_table, default_trie_memory_bytes, open_state_trie};
pub(crate) use undo::compute_undo_diff;
