//! Ethereum's state trie, in memory and updated in parallel.
//!
//! **Public API**: [`StateTrie`] applies any number of
//! [`StateDiff`](blockraft_primitives::StateDiff)s with [`update`](StateTrie::update), and returns
//! the state root from [`root`](StateTrie::root). [`prove`](StateTrie::prove) serves
//! `eth_getProof`, and [`WitnessKeys`] serves `debug_executionWitness`. [`BuiltSubtrie::load`] and
//! [`StateTrie::open`] create a trie over a [`TrieSource`], with only some of its nodes in memory.
//!
//! **Invariants**: the root equals what a from-scratch computation over the flat state gives,
//! whatever the order and size of updates and the number of threads; applying a diff twice changes
//! nothing; the inverse of a diff restores the root. Nothing here reads a clock, a file or
//! randomness.
//!
//! **Terms**: a *subtrie* holds the keys of one first byte (two nibbles); a *part* is a subtrie of
//! a trie that is split so (`parallel.rs`); the *top* of a part is its root node, not yet tied to
//! where it starts; a node's *reference* is its hash or short RLP, as stored in its parent; *dirty*
//! references must be recomputed. A *stub* stands for a node that is not in memory (`cold.rs`); a
//! *record* is a *heavy* branch in the table on disk (`record.rs`); a key is *stale* if it changed
//! after the table was written.

mod arena;
mod builder;
mod cold;
mod encode;
mod error;
mod leaf;
mod load;
mod memory;
mod parallel;
mod proof;
mod raw;
mod record;
mod source;
mod state_trie;
mod storage_trie;
mod stream;
mod subtrie;
mod subtrie_root;
mod witness;

pub use builder::{BuiltSubtrie, SubtrieBuilder};
pub use error::TrieError;
pub use load::{MemoryBudget, RecordSink};
pub use memory::{EvictionStep, Tick};
pub use raw::{RawTrie, plain_root};
pub use record::RecordUpdate;
pub use source::{TriePath, TrieSource};
pub use state_trie::StateTrie;
pub use stream::RootStream;
pub use subtrie_root::{SubtrieRoot, assemble_root};
pub use witness::{TrieKey, WitnessKeys};
