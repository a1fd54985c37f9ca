//! The update context of the state trie, which reloads stubs from a [`TrieNodeSource`].

use crate::{
    TrieError, TrieNodeSource,
    arena::EvictedTrieNodeStub,
    logical_clock::TrieLogicalTime,
    node_loader::{FlatStateLeaf, TrieLoader, TrieMemoryBudget},
    node_rlp::{self, TrieNodeRef},
    node_source::KeyPrefixRange,
    subtrie::{Subtrie, SubtrieUpdateContext},
};
use alloy_primitives::B256;

/// The current logical time and the on-disk source of evicted nodes for an update of the account
/// trie or of a storage trie.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StateTrieUpdateContext<'a> {
    /// The source of evicted nodes; `None` in a trie that is entirely in memory.
    pub(crate) source: Option<&'a dyn TrieNodeSource>,
    /// The hashed address of the account whose storage trie this is; `None` in the account trie.
    pub(crate) account: Option<B256>,
    pub(crate) clock: TrieLogicalTime,
    /// Whether a reload keeps only the path to its key.
    pub(crate) keeps_only_paths: bool,
}

impl StateTrieUpdateContext<'_> {
    /// Returns the context for updating an account's storage trie.
    pub(crate) const fn for_storage(&self, account: B256) -> Self {
        Self { account: Some(account), ..*self }
    }
}

impl<L: FlatStateLeaf> SubtrieUpdateContext<L> for StateTrieUpdateContext<'_> {
    fn clock(&self) -> TrieLogicalTime {
        self.clock
    }

    fn keeps_only_paths(&self) -> bool {
        self.keeps_only_paths
    }

    fn load_stub(
        &self,
        stub: &EvictedTrieNodeStub,
        start: usize,
        expected: TrieNodeRef,
    ) -> Result<Subtrie<L>, TrieError> {
        let source = self.source.expect("a trie with stubs has a source");
        let loader = TrieLoader {
            source,
            budget: &TrieMemoryBudget::new(0),
            sink: None,
            tick: TrieLogicalTime::ZERO,
        };
        let span = KeyPrefixRange::new(self.account, &stub.key, stub.depth.into());
        // The table is only a cache: if its record is wrong, retry from the flat state.
        let attempts: &[bool] = if stub.weight.is_heavy() { &[true, false] } else { &[false] };
        for has_records in attempts {
            let loaded = loader.load::<L>(&span, *has_records)?;
            if loaded.top.node_ref(start, &mut Vec::new()) == Some(expected) {
                return Ok(loaded.trie);
            }
        }
        Err(match self.account {
            Some(key) => TrieError::FlatStateMismatch { key, nibbles: node_rlp::KEY_NIBBLES },
            None => TrieError::FlatStateMismatch { key: span.first_key, nibbles: span.depth },
        })
    }
}
