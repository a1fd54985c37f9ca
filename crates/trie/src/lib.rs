//! Ethereum's state trie, in memory and updated in parallel.
//!
//! **Public API**: [`StateTrie`] applies any number of
//! [`StateDiff`](blockraft_primitives::StateDiff)s with [`update`](StateTrie::update), and returns
//! the state root from [`root`](StateTrie::root). [`prove`](StateTrie::prove) serves
//! `eth_getProof`, and [`WitnessKeys`] serves `debug_executionWitness`. [`BuiltSubtrie::load`] and
//! [`StateTrie::open`] create a trie over a [`TrieNodeSource`], with only some of its nodes in
//! memory.
//!
//! **Invariants**: the root equals what a from-scratch computation over the flat state gives,
//! whatever the order and size of updates and the number of threads; applying a diff twice changes
//! nothing; the inverse of a diff restores the root. Nothing here reads a clock, a file or
//! randomness.
//!
//! **Terms**: a large trie is split into 256 *subtries* by the first byte of the key
//! (`partitioned_trie.rs`), and a *partition* is a subtrie of the account trie; the *top* of a
//! subtrie is its root node, independent of the depth at which it starts; a node's *reference* is
//! its hash or short RLP, as stored in its parent; *dirty* references must be recomputed. A *stub*
//! stands for a node that is not in memory (`subtrie/evicted_nodes.rs`); a *record* is a *heavy*
//! branch in the *branch table* on disk (`stored_branch_node.rs`); a key is *stale* if it changed
//! after the table was written.

mod account_leaf;
mod arena;
mod builder;
mod error;
mod eviction;
mod leaf;
mod logical_clock;
mod node_loader;
mod node_rlp;
mod node_source;
mod partitioned_trie;
mod proof;
mod raw_value_trie;
mod state_trie;
mod storage_trie;
mod stored_branch_node;
mod streaming_root;
mod subtrie;
mod subtrie_root;
mod update_context;
mod witness;

pub use builder::{BuiltSubtrie, SubtrieBuilder};
pub use error::TrieError;
pub use eviction::TrieEvictionResult;
pub use logical_clock::TrieLogicalTime;
pub use node_loader::{TrieBranchSink, TrieMemoryBudget};
pub use node_source::{TrieNodeSource, TriePath};
pub use raw_value_trie::RawValueTrie;
pub use state_trie::StateTrie;
pub use stored_branch_node::TrieBranchTableUpdate;
pub use streaming_root::StreamingSubtrieHasher;
pub use subtrie_root::{SubtrieRoot, assemble_state_root};
pub use witness::{TrieLeafKey, WitnessKeys};
