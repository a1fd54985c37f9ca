//! The in-memory state of the table that caches trie nodes: its lock and its queued flushes.

use crate::TrieTableWrite;
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::atomic::AtomicU64};

/// The lock, flush queue and read counter of a database's table of stored trie nodes.
#[derive(Debug, Default)]
pub(crate) struct TrieTableState {
    /// Number of writes to the table of stored trie nodes. Its mutex serves as the table's lock.
    pub(super) version: Mutex<AtomicU64>,
    pub(super) flush_queue: Mutex<TrieFlushQueue>,
    /// The number of accounts, slots and trie records that the trie has read. See
    /// [`crate::TrieStore::read_count`].
    pub(super) read_count: AtomicU64,
}

/// Flushes of trie nodes that wait until their block is persisted.
#[derive(Debug, Default)]
pub(super) struct TrieFlushQueue {
    /// The queued write of trie nodes for each state partition that has one.
    pub(super) pending: BTreeMap<u8, QueuedTrieFlush>,
    /// The caller-chosen tag of each state partition's last completed write of trie nodes.
    pub(super) written_tags: BTreeMap<u8, u32>,
}

/// A queued write of one partition's trie nodes.
#[derive(Debug)]
pub(super) struct QueuedTrieFlush {
    pub(super) write: TrieTableWrite,
    /// The block whose state the nodes represent.
    pub(super) block_number: u64,
    /// A value chosen by the caller, by which it recognises that this flush was written.
    pub(super) tag: u32,
}
