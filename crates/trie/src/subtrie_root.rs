//! Operations on individual subtries: computing their roots, and assembling the state root from
//! all 256.

use crate::{
    StateTrie, TrieError,
    partitioned_trie::{SUBTRIE_COUNT, root_from_tops},
    subtrie::SubtrieTopNode,
};
use alloy_primitives::B256;
use std::collections::BTreeSet;

/// The root node of one partition of the state trie. The state root is computed from all 256.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SubtrieRoot {
    prefix: u8,
    top: SubtrieTopNode,
}

impl SubtrieRoot {
    pub(crate) const fn new(prefix: u8, top: SubtrieTopNode) -> Self {
        Self { prefix, top }
    }

    /// Returns the first byte of the hashed addresses in this subtrie.
    pub const fn prefix(&self) -> u8 {
        self.prefix
    }
}

/// Computes the state root from the roots of all 256 subtries, given in any order.
///
/// # Errors
/// Fails if a subtrie is missing or duplicated.
pub fn assemble_state_root(roots: &[SubtrieRoot]) -> Result<B256, TrieError> {
    let prefixes: BTreeSet<u8> = roots.iter().map(SubtrieRoot::prefix).collect();
    if roots.len() != SUBTRIE_COUNT || prefixes.len() != SUBTRIE_COUNT {
        return Err(TrieError::IncompleteSubtrieRoots { got: prefixes.len(), given: roots.len() });
    }
    let mut tops = vec![SubtrieTopNode::Empty; SUBTRIE_COUNT];
    for root in roots {
        tops[usize::from(root.prefix)] = root.top.clone();
    }
    Ok(root_from_tops(&tops))
}

impl StateTrie {
    /// Hashes pending changes and returns the roots of all subtries, in prefix order.
    pub fn subtrie_roots(&mut self) -> Vec<SubtrieRoot> {
        self.root();
        (0..=u8::MAX).map(|p| SubtrieRoot::new(p, self.accounts.subtrie_top(p).clone())).collect()
    }
}
