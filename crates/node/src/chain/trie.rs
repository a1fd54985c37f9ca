//! The state trie of this node: at the head, at earlier blocks, and on disk (decision 0010).

mod check;
mod head;
mod historical_reads;
mod lazy_thread_pool;
mod maintenance;
mod open;
mod past;
mod proofs;
mod source;
#[cfg(test)]
mod tests;
mod undo;

pub(crate) use head::{HeadStateTrie, TrieBlockUpdate};
pub(crate) use maintenance::TrieMaintenance;
pub(crate) use open::{build_trie_table, default_trie_memory_bytes, open_state_trie};
pub(crate) use past::verify_historical_state_root;
pub(crate) use undo::compute_undo_diff;
