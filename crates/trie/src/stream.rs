//! Computes a partition's root from a stream of accounts and slots in key order, in constant memory, for readers that cannot seek.

use crate::{
    SubtrieRoot, TrieError,
    encode::{common_prefix, nibble},
    leaf::{Leaf, SlotLeaf, encode_account},
    parallel::join,
    subtrie::SubtrieTop,
};
use alloy_primitives::{B256, U256};
use blockraft_primitives::Account;

/// Computes the root of one partition. The slots of an account come before the account.
#[derive(Debug)]
pub struct RootStream {
    prefix: u8,
    accounts: OpenBranches,
    slots: OpenBranches,
}

/// The right edge of a trie whose leaves come in order.
#[derive(Debug, Default)]
struct OpenBranches {
    /// The depth and the finished children of each branch above the last leaf.
    branches: Vec<(usize, [SubtrieTop; 16])>,
    last: Option<(B256, Vec<u8>)>,
}

impl RootStream {
    /// Starts the partition whose hashed addresses begin with `prefix`.
    pub fn new(prefix: u8) -> Self {
        Self { prefix, accounts: OpenBranches::default(), slots: OpenBranches::default() }
    }

    /// Adds a non-zero slot of the next account.
    ///
    /// # Errors
    /// Fails if `key` is not above the previous slot's.
    pub fn add_slot(&mut self, key: B256, value: U256) -> Result<(), TrieError> {
        let mut encoded = Vec::new();
        SlotLeaf { key, value }.encode_value(&(), &mut encoded);
        self.slots.add(key, encoded).ok_or(TrieError::LeafOrder { prefix: self.prefix, key })
    }

    /// Adds an account, whose storage is the slots added since the previous account.
    ///
    /// # Errors
    /// Fails if `key` is not above the previous account's, or belongs to another partition.
    pub fn add_account(&mut self, key: B256, account: &Account) -> Result<(), TrieError> {
        let mut encoded = Vec::with_capacity(112);
        encode_account(account, &self.slots.close(0).root_hash(), &mut encoded);
        let added = (key[0] == self.prefix).then(|| self.accounts.add(key, encoded));
        added.flatten().ok_or(TrieError::LeafOrder { prefix: self.prefix, key })
    }

    /// The root of the accounts so far.
    pub fn finish(mut self) -> SubtrieRoot {
        SubtrieRoot::new(self.prefix, self.accounts.close(0))
    }
}

impl OpenBranches {
    /// Adds a leaf. Returns `None` if the key is out of order.
    fn add(&mut self, key: B256, value: Vec<u8>) -> Option<()> {
        if let Some(&(last, _)) = self.last.as_ref() {
            let depth = (last < key).then(|| common_prefix(&last, &key))?;
            let finished = self.close(depth + 1);
            if self.branches.last().is_none_or(|(open, _)| *open < depth) {
                self.branches.push((depth, [const { SubtrieTop::Empty }; 16]));
            }
            self.branches.last_mut()?.1[nibble(&last, depth)] = finished;
        }
        self.last = Some((key, value));
        Some(())
    }

    /// Finishes the last leaf and the branches above it from `depth` down, and returns the highest of these nodes.
    fn close(&mut self, depth: usize) -> SubtrieTop {
        let Some((key, value)) = self.last.take() else { return SubtrieTop::Empty };
        let mut top = SubtrieTop::Leaf { key, value };
        while let Some((open, mut children)) = self.branches.pop_if(|(open, _)| *open >= depth) {
            children[nibble(&key, open)] = top;
            top = join(&children, open);
        }
        top
    }
}
