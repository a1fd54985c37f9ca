//! The state trie: applies state diffs and computes state roots.

use crate::{
    TrieNodeSource,
    account_leaf::{AccountLeaf, AccountSideTable},
    error::TrieError,
    logical_clock::TrieLogicalTime,
    partitioned_trie::PartitionedTrie,
    storage_trie::{self, StorageTrie, hash_slot},
    subtrie::Subtrie,
    update_context::StateTrieUpdateContext,
};
use alloy_primitives::{Address, B256, U256, keccak256};
use alloy_trie::EMPTY_ROOT_HASH;
use blockraft_keccak::keccak256_batch;
use blockraft_primitives::{Account, AccountChange, AccountDiff, StateDiff};
use std::sync::Arc;

/// Ethereum's state trie in memory: accounts under keccak256 of their address, each with its
/// storage under keccak256 of the slot.
///
/// Updates are cheap. Hashing is deferred until [`Self::root`], covers only changed nodes, and runs
/// on the caller's rayon pool. Results do not depend on the number of threads.
#[derive(Clone, Debug, Default)]
pub struct StateTrie {
    pub(crate) accounts: PartitionedTrie<AccountLeaf>,
    /// The source of evicted nodes; `None` if the whole trie is in memory.
    pub(crate) source: Option<Arc<dyn TrieNodeSource>>,
    /// The logical time that new changes of the trie get.
    pub(crate) clock: TrieLogicalTime,
    pub(crate) eviction_cursor: TrieEvictionCursor,
    /// Whether the trie has outgrown its memory. Until then it keeps all nodes that it reloads, so
    /// that a small state is read only once.
    pub(crate) has_evicted: bool,
    pub(crate) touched_key_count: u64,
}

/// The position at which evicting trie nodes from memory continues: an account partition, and one
/// of the 16 first nibbles of its large storage tries.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct TrieEvictionCursor {
    pub(crate) prefix: u8,
    pub(crate) row: usize,
}

impl StateTrie {
    /// Creates an empty trie.
    pub fn new() -> Self {
        Self::default()
    }

    /// Applies `diff` to a trie that is entirely in memory. See [`Self::try_update`].
    ///
    /// # Panics
    /// Panics if an evicted node cannot be reloaded.
    pub fn update(&mut self, diff: &StateDiff) {
        self.try_update(diff).expect("a trie without a source reads nothing");
    }

    /// Applies `diff` without hashing. It may be called many times before [`Self::root`], for
    /// example as write sets become final while a block is still executing; later values win.
    /// Storage writes to an account that does not exist, and that the same diff does not create,
    /// are ignored.
    ///
    /// # Errors
    /// Fails if an evicted node cannot be reloaded, after which the trie must be discarded.
    pub fn try_update(&mut self, diff: &StateDiff) -> Result<(), TrieError> {
        if let Some(source) = &self.source {
            source.prefetch(diff);
        }

        let keys = keccak256_batch(&diff.accounts, |account_diff, out| {
            out.extend_from_slice(account_diff.address.as_slice());
        });
        self.touched_key_count += diff.key_count() as u64;

        let context = StateTrieUpdateContext {
            source: self.source.as_deref(),
            account: None,
            clock: self.clock,
            keeps_only_paths: self.has_evicted,
        };
        self.accounts.update_keys(&keys, |subtrie, key, index| {
            apply_account_diff(subtrie, key, &diff.accounts[index], &context)
        })
    }

    /// Hashes pending changes and returns the state root.
    pub fn root(&mut self) -> B256 {
        self.accounts.compute_root(refresh_storage_roots)
    }

    /// Returns the account as of the last update. The trie must be entirely in memory.
    pub fn account(&self, address: Address) -> Option<Account> {
        let (key, subtrie) = self.key_and_subtrie(address);
        subtrie.get(&key).map(|leaf| leaf.account(&subtrie.side_table))
    }

    /// Returns a storage slot as of the last update, or zero if it is unset. The trie must be
    /// entirely in memory.
    pub fn storage(&self, address: Address, slot: U256) -> U256 {
        let storage = self.storage_trie(&keccak256(address));
        storage.map_or(U256::ZERO, |storage| storage.get(&hash_slot(slot)))
    }

    /// Returns an account's storage root, or `None` if the account does not exist. Hashes pending
    /// changes first.
    pub fn storage_root(&mut self, address: Address) -> Option<B256> {
        let key = keccak256(address);
        let subtrie = self.accounts.subtrie_mut(key.0[0]);
        refresh_storage_roots(&mut [subtrie]);
        let subtrie = self.accounts.subtrie_for_key(&key);
        let leaf = subtrie.get(&key)?;
        Some(
            leaf.extra_fields(&subtrie.side_table)
                .map_or(EMPTY_ROOT_HASH, |extra| extra.storage_root),
        )
    }

    /// Returns the number of accounts in memory.
    pub fn account_count(&self) -> usize {
        self.accounts.leaf_count()
    }

    /// Counts the non-zero slots by visiting every account. The trie must be entirely in memory.
    pub fn slot_count(&self) -> usize {
        self.accounts
            .subtries()
            .iter()
            .map(|subtrie| {
                subtrie
                    .leaves()
                    .iter()
                    .filter_map(|leaf| leaf.extra_fields(&subtrie.side_table)?.storage.as_deref())
                    .map(StorageTrie::slot_count)
                    .sum::<usize>()
            })
            .sum()
    }

    /// Returns the trie's memory usage in bytes, including unused vector capacity.
    pub fn memory_bytes(&self) -> usize {
        self.accounts.memory_bytes()
            + self
                .accounts
                .subtries()
                .iter()
                .map(|subtrie| subtrie.side_table.memory_bytes())
                .sum::<usize>()
    }

    /// Checks that the state root equals `expected`.
    ///
    /// # Errors
    /// Fails if the roots differ.
    pub fn verify_root(&mut self, expected: B256) -> Result<(), TrieError> {
        let got = self.root();
        if got == expected { Ok(()) } else { Err(TrieError::RootMismatch { got, expected }) }
    }

    pub(crate) fn storage_trie(&self, key: &B256) -> Option<&StorageTrie> {
        let subtrie = self.accounts.subtrie_for_key(key);
        subtrie.get(key)?.extra_fields(&subtrie.side_table)?.storage.as_deref()
    }

    fn key_and_subtrie(&self, address: Address) -> (B256, &Subtrie<AccountLeaf>) {
        let key = keccak256(address);
        (key, self.accounts.subtrie_for_key(&key))
    }
}

/// Applies the change of one account to its subtrie.
fn apply_account_diff(
    subtrie: &mut Subtrie<AccountLeaf>,
    key: &B256,
    diff: &AccountDiff,
    context: &StateTrieUpdateContext<'_>,
) -> Result<(), TrieError> {
    if diff.change == AccountChange::Deleted {
        if let Some(mut leaf) = subtrie.remove(key, context)? {
            leaf.free_extra_fields(&mut subtrie.side_table);
        }
        return Ok(());
    }

    let insert = |side_table: &mut AccountSideTable| {
        let AccountChange::Set(account) = &diff.change else { return None };
        let mut leaf = AccountLeaf::new(*key);
        leaf.set_account(account, side_table);
        write_storage(&mut leaf, diff, side_table, context)
            .expect("a new account has nothing to read");
        leaf.record_change(side_table, context.clock);
        Some(leaf)
    };

    subtrie.upsert(key, context, insert, |leaf, side_table| {
        let mut changed = false;
        if let AccountChange::Set(account) = &diff.change
            && leaf.account(side_table) != *account
        {
            leaf.set_account(account, side_table);
            changed = true;
        }
        changed |= write_storage(leaf, diff, side_table, context)?;
        if changed {
            leaf.record_change(side_table, context.clock);
        }
        Ok(changed)
    })
}

/// Applies the storage part of an account's change. Returns whether anything was written or
/// cleared.
fn write_storage(
    leaf: &mut AccountLeaf,
    diff: &AccountDiff,
    side_table: &mut AccountSideTable,
    context: &StateTrieUpdateContext<'_>,
) -> Result<bool, TrieError> {
    let wiped = diff.storage_wiped && leaf.wipe_storage(side_table);
    // Writing zeros to an account without storage changes nothing.
    if diff.storage.is_empty()
        || !leaf.has_storage(side_table) && diff.storage.iter().all(|slot| slot.value.is_zero())
    {
        return Ok(wiped);
    }

    let context = context.for_storage(leaf.key);
    leaf.storage_mut(side_table).update(&diff.storage, &context)?;
    Ok(true)
}

/// Recomputes the dirty storage roots of the accounts in these subtries.
pub(crate) fn refresh_storage_roots(subtries: &mut [&mut Subtrie<AccountLeaf>]) {
    // Move the storage tries out of the side tables, so that they can be distributed over threads.
    let mut taken = Vec::new();
    for (subtrie_index, subtrie) in subtries.iter_mut().enumerate() {
        let side_table = &mut subtrie.side_table;
        let mut dirty = std::mem::take(&mut side_table.dirty_indices);
        for index in dirty.drain(..) {
            let extra = side_table.get_mut(index).expect("only extras that exist are marked");
            if std::mem::take(&mut extra.storage_dirty) {
                extra.storage_root = EMPTY_ROOT_HASH;
                if let Some(storage) = extra.storage.take() {
                    taken.push((subtrie_index, index, storage));
                }
            }
        }
        side_table.dirty_indices = dirty;
    }
    if taken.is_empty() {
        return;
    }

    let mut storage_tries: Vec<&mut StorageTrie> =
        taken.iter_mut().map(|(_, _, storage)| storage.as_mut()).collect();
    let roots = storage_trie::compute_storage_roots(&mut storage_tries);

    for ((subtrie_index, index, storage), root) in taken.into_iter().zip(roots) {
        let extra = subtries[subtrie_index]
            .side_table
            .get_mut(index)
            .expect("only extras that exist are marked");
        extra.storage_root = root;
        if !storage.is_empty() {
            extra.storage = Some(storage);
        }
    }
}
