//! Builds a whole trie in memory from accounts that are sorted by hash, partition by partition.

use crate::{
    StateTrie, SubtrieRoot, TrieError, TrieNodeSource,
    account_leaf::{AccountLeaf, AccountSideTable},
    leaf::SlotLeaf,
    logical_clock::TrieLogicalTime,
    node_loader::{LoadedSubtrie, TrieBranchSink, TrieLoader, TrieMemoryBudget},
    node_source::KeyPrefixRange,
    state_trie::refresh_storage_roots,
    storage_trie::StorageTrie,
    stored_branch_node::TrieBranchTableUpdate,
    subtrie::{Subtrie, SubtrieTopNode, TrieHashingBuffers},
};
use alloy_primitives::{B256, U256};
use blockraft_primitives::Account;
use rayon::prelude::*;

/// Builds one partition of the state trie: the accounts whose hashed addresses share their first
/// byte.
#[derive(Debug)]
pub struct SubtrieBuilder {
    prefix: u8,
    leaves: Vec<AccountLeaf>,
    side_table: AccountSideTable,
}

/// One hashed partition of the state trie, ready to be inserted into a [`StateTrie`].
#[derive(Clone, Debug)]
pub struct BuiltSubtrie {
    pub(crate) prefix: u8,
    pub(crate) subtrie: Subtrie<AccountLeaf>,
    pub(crate) top: SubtrieTopNode,
}

impl SubtrieBuilder {
    /// Creates a builder for the accounts whose hashed address starts with `prefix`.
    pub fn new(prefix: u8) -> Self {
        Self { prefix, leaves: Vec::new(), side_table: AccountSideTable::default() }
    }

    /// Adds an account. Accounts come in the order of their hashed addresses, slots in the order of
    /// their hashes; slots that are zero are skipped.
    ///
    /// # Errors
    /// Fails if the keys are out of order, or if the hashed address has another prefix.
    pub fn add_account(
        &mut self,
        hashed_address: B256,
        account: &Account,
        storage: impl IntoIterator<Item = (B256, U256)>,
    ) -> Result<(), TrieError> {
        let error = |key| TrieError::LeafOutOfOrder { prefix: self.prefix, key };
        let in_order = self.leaves.last().is_none_or(|last| last.key < hashed_address);
        if !in_order || hashed_address.0[0] != self.prefix {
            return Err(error(hashed_address));
        }
        let mut slots: Vec<SlotLeaf> = Vec::new();
        for (key, value) in storage {
            if slots.last().is_some_and(|last| last.key >= key) {
                return Err(error(key));
            }
            if !value.is_zero() {
                slots.push(SlotLeaf { key, value });
            }
        }
        let mut leaf = AccountLeaf::new(hashed_address);
        leaf.set_account(account, &mut self.side_table);
        if !slots.is_empty() {
            slots.shrink_to_fit();
            *leaf.storage_mut(&mut self.side_table) = StorageTrie::build(slots);
        }
        self.leaves.push(leaf);
        Ok(())
    }

    /// Builds and hashes the subtrie.
    pub fn finish(self) -> BuiltSubtrie {
        let mut leaves = self.leaves;
        leaves.shrink_to_fit();
        let mut subtrie = Subtrie::build(leaves, self.side_table, TrieLogicalTime::ZERO);
        refresh_storage_roots(&mut [&mut subtrie]);
        let mut tops = Subtrie::hash_group(&mut [&mut subtrie], &mut TrieHashingBuffers::new());
        let top = tops.pop().expect("one top for one subtrie");
        BuiltSubtrie { prefix: self.prefix, subtrie, top }
    }
}

impl BuiltSubtrie {
    /// Loads a partition of the state trie from disk on the rayon pool of the caller. The branch
    /// table is up to date once the updates passed to `sink`, and then the result of
    /// [`Self::branch_records`], have been written.
    ///
    /// # Errors
    /// Fails if the source or the sink fails, or if the flat state is out of order.
    pub fn load(
        prefix: u8,
        source: &dyn TrieNodeSource,
        budget: &TrieMemoryBudget,
        sink: Option<&TrieBranchSink<'_>>,
    ) -> Result<Self, TrieError> {
        let loader = TrieLoader { source, budget, sink, tick: TrieLogicalTime::INITIAL };
        let LoadedSubtrie { trie, top, .. } =
            loader.load(&KeyPrefixRange::partition(prefix), true)?;
        Ok(Self { prefix, subtrie: trie, top })
    }

    /// Returns the on-disk form of the trie partition's in-memory branches.
    pub fn branch_records(&mut self) -> TrieBranchTableUpdate {
        let mut update = TrieBranchTableUpdate::new(&KeyPrefixRange::partition(self.prefix));
        self.subtrie.collect_records(None, TrieLogicalTime::ZERO, &mut update);
        update
    }

    /// Returns the subtrie's root.
    pub fn root(&self) -> SubtrieRoot {
        SubtrieRoot::new(self.prefix, self.top.clone())
    }
}

impl StateTrie {
    /// Builds the whole trie on the rayon pool of the caller: `fill` is called once for each
    /// prefix, with the builder of that prefix.
    ///
    /// # Errors
    /// Returns the first error of `fill`.
    pub fn build<E: Send>(
        fill: impl Fn(u8, &mut SubtrieBuilder) -> Result<(), E> + Sync,
    ) -> Result<Self, E> {
        let built = (0..=u8::MAX).into_par_iter().map(|prefix| {
            let mut builder = SubtrieBuilder::new(prefix);
            fill(prefix, &mut builder)?;
            Ok(builder.finish())
        });
        Ok(Self::from_subtries(built.collect::<Result<Vec<_>, E>>()?))
    }

    /// Assembles a trie from subtries. Missing ones are empty.
    pub fn from_subtries(built: impl IntoIterator<Item = BuiltSubtrie>) -> Self {
        let mut trie = Self::default();
        for partition in built {
            trie.replace_subtrie(partition);
        }
        trie
    }

    /// Returns a snapshot of one subtrie, which [`Self::replace_subtrie`] can restore.
    pub fn copy_subtrie(&mut self, prefix: u8) -> BuiltSubtrie {
        self.accounts.hash_subtries(|p| p == prefix, refresh_storage_roots);
        let top = self.accounts.subtrie_top(prefix).clone();
        BuiltSubtrie { prefix, subtrie: self.accounts.subtries()[usize::from(prefix)].clone(), top }
    }

    /// Replaces the subtrie that has the prefix of `built`.
    pub fn replace_subtrie(&mut self, built: BuiltSubtrie) {
        self.accounts.replace_subtrie(built.prefix, built.subtrie, built.top);
    }
}
