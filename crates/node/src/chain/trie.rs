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

pub(crate) use head::{HeadTrie, TrieUpdate};
pub(crate) use maintenance::TrieMaintenance;
pub(crate) use open::{build_table, default_memory_bytes, open};
pub(crate) use past::check_past_root;
pub(crate) use undo::values_at;
