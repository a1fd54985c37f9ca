//! Operations on individual subtries: computing their roots, and assembling the state root from
//! all 256.

use crate::{
    StateTrie, TrieError,
    builder::BuiltSubtrie,
    parallel::{PARTS, assemble},
    state_trie::hash_storages,
    subtrie::SubtrieTop,
};
use alloy_primitives::B256;
use std::collections::BTreeSet;

/// The root node of a subtrie. The state root follows from all 256.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SubtrieRoot {
    prefix: u8,
    top: SubtrieTop,
}

impl SubtrieRoot {
    pub(crate) const fn new(prefix: u8, top: SubtrieTop) -> Self {
        Self { prefix, top }
    }

    /// First byte of the hashed addresses below.
    pub const fn prefix(&self) -> u8 {
        self.prefix
    }

    /// Returns whether the subtrie has no accounts.
    pub fn is_empty(&self) -> bool {
        self.top == SubtrieTop::Empty
    }
}

/// The state root from the roots of all subtries, in any order.
///
/// # Errors
/// Fails if a subtrie is missing or duplicated.
pub fn assemble_root(roots: &[SubtrieRoot]) -> Result<B256, TrieError> {
    let prefixes: BTreeSet<u8> = roots.iter().map(SubtrieRoot::prefix).collect();
    if roots.len() != PARTS || prefixes.len() != PARTS {
        return Err(TrieError::IncompleteRoots { got: prefixes.len(), given: roots.len() });
    }
    let mut tops = vec![SubtrieTop::Empty; PARTS];
    for root in roots {
        tops[usize::from(root.prefix)] = root.top.clone();
    }
    Ok(assemble(&tops))
}

impl StateTrie {
    /// Hashes pending changes and returns the roots of all subtries, in prefix order.
    pub fn subtrie_roots(&mut self) -> Vec<SubtrieRoot> {
        self.root();
        (0..=u8::MAX).map(|p| SubtrieRoot::new(p, self.accounts.top(p).clone())).collect()
    }

    /// Returns a snapshot of one subtrie, which [`Self::replace_subtrie`] can restore.
    pub fn copy_subtrie(&mut self, prefix: u8) -> BuiltSubtrie {
        self.accounts.hash_parts(|p| p == prefix, hash_storages);
        let top = self.accounts.top(prefix).clone();
        BuiltSubtrie { prefix, part: self.accounts.parts()[usize::from(prefix)].clone(), top }
    }

    /// Replaces the subtrie that has the prefix of `built`.
    pub fn replace_subtrie(&mut self, built: BuiltSubtrie) {
        self.accounts.replace_part(built.prefix, built.part, built.top);
    }
}
