//! The trie's interface to the disk: the flat state, and the branch table, which holds a record for
//! each heavy branch.

use crate::{
    TrieError,
    node_rlp::{self, KEY_NIBBLES, nibble_at},
};
use alloy_primitives::{B256, U256};
use blockraft_primitives::{Account, StateDiff};
use std::fmt::Debug;

/// Reads the flat state and the stored trie branches, from which trie nodes that are not in memory
/// are loaded. Ranges are inclusive, and visited in key order until the visitor returns `false`.
pub trait TrieNodeSource: Debug + Send + Sync {
    /// Visits the accounts in a range of hashed addresses within one partition; the flag says
    /// whether the account has storage.
    ///
    /// # Errors
    /// [`TrieError::SourceFailed`].
    fn visit_accounts(
        &self,
        from: B256,
        to: B256,
        visit: &mut dyn FnMut(B256, Account, bool) -> bool,
    ) -> Result<(), TrieError>;

    /// Visits the non-zero slots of an account in a range of hashed slots.
    ///
    /// # Errors
    /// [`TrieError::SourceFailed`].
    fn visit_slots(
        &self,
        account: B256,
        from: B256,
        to: B256,
        visit: &mut dyn FnMut(B256, U256) -> bool,
    ) -> Result<(), TrieError>;

    /// Returns the path and value of the first trie branch on disk whose path starts with
    /// `prefix`, which has two nibbles or more.
    ///
    /// # Errors
    /// [`TrieError::SourceFailed`].
    fn first_branch_record(&self, prefix: &[u8]) -> Result<Option<(TriePath, Vec<u8>)>, TrieError>;

    /// Returns whether any key in a range has changed in the flat state since the trie's branches
    /// were written to disk. With `account`, the range covers that account's slots; without, it
    /// covers accounts, including their slots.
    fn has_stale_keys(&self, account: Option<B256>, from: B256, to: B256) -> bool;

    /// Announces that the trie is about to apply `diff`, and may reload the nodes above its keys.
    fn prefetch(&self, _diff: &StateDiff) {}
}

/// The path of a trie node, with one nibble per byte. In a storage trie it starts with the 64
/// nibbles of the hashed address.
pub type TriePath = Vec<u8>;

/// The range of all keys in one trie that share a prefix of nibbles.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KeyPrefixRange {
    /// The hashed address of the account whose storage trie this is; `None` in the account trie.
    pub(crate) account: Option<B256>,
    /// The lowest key in the range: the shared prefix, padded with zeros.
    pub(crate) first_key: B256,
    /// The number of leading nibbles that all keys in the range share.
    pub(crate) depth: usize,
}

impl KeyPrefixRange {
    pub(crate) fn new(account: Option<B256>, key: &B256, depth: usize) -> Self {
        Self { account, first_key: node_rlp::truncate_key(key, depth), depth }
    }

    /// Returns the key range of all accounts whose hashed address starts with the byte `prefix`.
    pub(crate) fn partition(prefix: u8) -> Self {
        Self::new(None, &B256::right_padding_from(&[prefix]), 2)
    }

    /// Returns the range of all storage slots of an account.
    pub(crate) fn storage(account: B256) -> Self {
        Self::new(Some(account), &B256::ZERO, 0)
    }

    /// Returns the subrange whose next nibble after the shared prefix is `digit`.
    pub(crate) fn child(&self, digit: usize) -> Self {
        let mut first_key = self.first_key;
        first_key.0[self.depth / 2] |=
            (digit as u8) << if self.depth.is_multiple_of(2) { 4 } else { 0 };
        Self { first_key, depth: self.depth + 1, ..*self }
    }

    /// Returns the highest key in the range.
    pub(crate) fn last_key(&self) -> B256 {
        let mut last = self.first_key;
        last.0[self.depth.div_ceil(2)..].fill(0xff);
        if !self.depth.is_multiple_of(2) {
            last.0[self.depth / 2] |= 0x0f;
        }
        last
    }

    pub(crate) fn path(&self) -> TriePath {
        let owner =
            self.account.iter().flat_map(|key| (0..KEY_NIBBLES).map(|index| nibble_at(key, index)));
        let prefix = (0..self.depth).map(|index| nibble_at(&self.first_key, index));
        owner.chain(prefix).map(|digit| digit as u8).collect()
    }
}
