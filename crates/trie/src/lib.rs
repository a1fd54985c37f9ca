//! Ethereum's state trie, in memory and updated in parallel.
//!
//! **Door**: [`StateTrie`] takes a [`StateDiff`](blockraft_primitives::StateDiff) by
//! [`update`](StateTrie::update), any number of times, and yields the root by [`root`](StateTrie::root);
//! [`prove`](StateTrie::prove) answers `eth_getProof`, [`WitnessKeys`] `debug_executionWitness`;
//! [`BuiltSubtrie::load`] and [`StateTrie::open`] make one over a [`TrieSource`], of which only a part is in memory.
//!
//! **Invariants**: the root equals what a from-scratch computation over the flat state gives, whatever
//! the order and size of updates and the number of threads; applying a diff twice changes nothing; the
//! inverse of a diff restores the root. Nothing here reads a clock, a file or randomness.
//!
//! **Terms**: a *subtrie* holds the keys of one first byte (two nibbles); a *part* is a subtrie of a trie
//! that is split so (`parallel.rs`); the *top* of a part is its root node, not yet tied to where it
//! starts; a node's *reference* is what its parent keeps of it, hash or short RLP; *dirty* references
//! wait to be taken again. A *stub* stands for a node that is not in memory (`cold.rs`); a *record* is a *heavy* branch
//! in the table on disk (`record.rs`); a key is *stale* if it changed after the table was written.

mod arena;
mod builder;
mod cold;
mod encode;
mod error;
mod leaf;
mod load;
mod memory;
mod ownership;
mod parallel;
mod proof;
mod raw;
mod record;
mod source;
mod state_trie;
mod storage_trie;
mod stream;
mod subtrie;
mod witness;

pub use builder::{BuiltSubtrie, SubtrieBuilder};
pub use error::TrieError;
pub use load::{MemoryBudget, RecordSink};
pub use memory::{EvictionStep, Tick};
pub use ownership::{SubtrieRoot, assemble_root};
pub use raw::{RawTrie, plain_root};
pub use record::RecordUpdate;
pub use source::{TriePath, TrieSource};
pub use state_trie::StateTrie;
pub use stream::RootStream;
pub use witness::{TrieKey, WitnessKeys};
