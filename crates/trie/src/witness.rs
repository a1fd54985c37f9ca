//! Execution witnesses: the trie nodes that a stateless client needs to execute a block and compute
//! its state root.
//!
//! These are the nodes on the paths to all keys that the block reads or writes, and some siblings:
//! when removals leave a branch with one child, that child takes the branch's place, and the
//! resulting node depends on its content.

use crate::{StateTrie, TrieError, node_rlp::nibble_at, storage_trie::hash_slot};
use alloy_primitives::{Address, B256, Bytes, U256, keccak256};
use alloy_rlp::Decodable;
use alloy_trie::{Nibbles, nodes::TrieNode};
use blockraft_primitives::{AccountChange, StateDiff};
use std::collections::{BTreeMap, BTreeSet};

/// The hashed addresses and slots that a block reads or writes, from which its execution witness is
/// built.
#[derive(Debug)]
pub struct WitnessKeys(BTreeMap<B256, AccountWitnessKeys>);

/// The slots of one account that a block accesses, and whether the block deletes the account.
#[derive(Debug, Default)]
struct AccountWitnessKeys {
    is_removed: bool,
    /// For each slot, whether the block removes it.
    slots: BTreeMap<B256, bool>,
}

/// A hashed key in the account trie or in a storage trie.
#[derive(Clone, Copy, Debug)]
pub struct TrieLeafKey {
    /// The hashed address.
    pub account: B256,
    /// The hashed slot; `None` for the account itself.
    pub slot: Option<B256>,
}

impl WitnessKeys {
    /// Collects the hashed keys of a block's reads and of its state diff.
    pub fn new(reads: &BTreeMap<Address, BTreeSet<U256>>, changes: &StateDiff) -> Self {
        let mut accounts = BTreeMap::<B256, AccountWitnessKeys>::new();
        for (address, slots) in reads {
            let keys = accounts.entry(keccak256(address)).or_default();
            keys.slots.extend(slots.iter().map(|slot| (hash_slot(*slot), false)));
        }
        for account in &changes.accounts {
            let keys = accounts.entry(keccak256(account.address)).or_default();
            keys.is_removed = account.change == AccountChange::Deleted;
            let writes = account.storage.iter();
            keys.slots.extend(writes.map(|write| (hash_slot(write.slot), write.value.is_zero())));
        }
        Self(accounts)
    }

    /// Collects the trie nodes of a block's execution witness. `path_to` is
    /// [`StateTrie::proof_nodes`] on the parent's state; it is called in two passes, each in the
    /// order of the accounts' keys.
    ///
    /// # Errors
    /// Returns the first error of `path_to`.
    pub fn collect_nodes<E>(
        &self,
        mut path_to: impl FnMut(TrieLeafKey) -> Result<Vec<Bytes>, E>,
    ) -> Result<BTreeSet<Bytes>, E> {
        let mut nodes = BTreeSet::new();
        let mut account_removals = TrieKeyRemovalTracker::default();
        for (&account, keys) in &self.0 {
            let path = path_to(TrieLeafKey { account, slot: None })?;
            if keys.is_removed {
                account_removals.add(&account, &path);
            }
            nodes.extend(path);
            let mut slot_removals = TrieKeyRemovalTracker::default();
            for (&slot, &is_removed) in &keys.slots {
                let path = path_to(TrieLeafKey { account, slot: Some(slot) })?;
                if is_removed {
                    slot_removals.add(&slot, &path);
                }
                nodes.extend(path);
            }
            for slot in slot_removals.sibling_keys() {
                nodes.extend(path_to(TrieLeafKey { account, slot: Some(slot) })?);
            }
        }
        for account in account_removals.sibling_keys() {
            nodes.extend(path_to(TrieLeafKey { account, slot: None })?);
        }
        Ok(nodes)
    }
}

impl StateTrie {
    /// Returns the proof nodes of a key in the account trie or in a storage trie. Hashes pending
    /// changes first.
    ///
    /// # Errors
    /// Fails if an evicted node cannot be reloaded.
    pub fn proof_nodes(&mut self, key: TrieLeafKey) -> Result<Vec<Bytes>, TrieError> {
        let TrieLeafKey { account, slot } = key;
        self.root();
        self.reload_paths(&account, slot.as_slice())?;
        Ok(match slot {
            None => self.accounts.prove(&account),
            Some(slot) => self.storage_trie(&account).map_or_else(Vec::new, |s| s.prove(&slot)),
        })
    }
}

/// The branches above the removed keys of one trie, by position. Each has the mask of its children
/// without a removed key.
#[derive(Default)]
struct TrieKeyRemovalTracker(BTreeMap<Nibbles, u16>);

impl TrieKeyRemovalTracker {
    fn add(&mut self, key: &B256, path: &[Bytes]) {
        let mut depth = 0;
        for node in path {
            match TrieNode::decode(&mut node.as_ref()).expect("the trie encoded this node") {
                TrieNode::Branch(branch) => {
                    let position = Nibbles::unpack(key).slice(..depth);
                    let all = *branch.state_mask;
                    *self.0.entry(position).or_insert(all) &= !(1 << nibble_at(key, depth));
                    depth += 1;
                }
                TrieNode::Extension(extension) => depth += extension.key.len(),
                TrieNode::Leaf(_) | TrieNode::EmptyRoot => {}
            }
        }
    }

    /// Returns a key below each sibling that the removals may leave as its branch's only child, in
    /// whatever order a client applies the changes.
    fn sibling_keys(self) -> BTreeSet<B256> {
        let key = |(mut position, children): (Nibbles, u16)| {
            position.push(children.trailing_zeros() as u8);
            B256::right_padding_from(&position.pack())
        };
        self.0.into_iter().filter(|(_, children)| children.is_power_of_two()).map(key).collect()
    }
}
