//! Merkle proofs of inclusion and exclusion for accounts and storage slots (EIP-1186).

use crate::{
    StateTrie, TrieError,
    account_leaf::{AccountLeaf, AccountSideTable},
    arena::TrieNodeKind,
    leaf::TrieLeaf,
    node_rlp::{self, TrieNodeRef, common_prefix_len, nibble_at},
    storage_trie::{StorageTrie, hash_slot},
    subtrie::{STUB_NOT_RELOADED, Subtrie},
    update_context::StateTrieUpdateContext,
};
use alloy_primitives::{Address, B256, Bytes, U256, keccak256};
use alloy_trie::EMPTY_ROOT_HASH;
use blockraft_primitives::{Account, AccountProof, SlotProof};

impl StateTrie {
    /// Returns the Merkle proofs of an account and some of its slots against [`Self::root`]. Hashes
    /// pending changes first.
    ///
    /// # Errors
    /// Fails if an evicted node cannot be reloaded.
    pub fn prove(&mut self, address: Address, slots: &[U256]) -> Result<AccountProof, TrieError> {
        self.root();
        let key = keccak256(address);
        self.reload_paths(&key, &slots.iter().copied().map(hash_slot).collect::<Vec<_>>())?;
        let storage_root = self.storage_root(address).unwrap_or(EMPTY_ROOT_HASH);
        let storage = self.storage_trie(&key);
        Ok(AccountProof {
            account: self.account(address),
            storage_root,
            nodes: self.accounts.prove(&key),
            slots: slots.iter().map(|slot| prove_slot(storage, *slot)).collect(),
        })
    }

    /// Returns the account as of the last update, reloading evicted nodes as needed.
    ///
    /// # Errors
    /// Fails if an evicted node cannot be reloaded.
    pub fn read_account(&mut self, address: Address) -> Result<Option<Account>, TrieError> {
        self.reload_paths(&keccak256(address), &[])?;
        Ok(self.account(address))
    }

    /// Reloads the evicted trie nodes on the paths to an account and to the given hashed slots.
    pub(crate) fn reload_paths(&mut self, key: &B256, slots: &[B256]) -> Result<(), TrieError> {
        self.touched_key_count += 1 + slots.len() as u64;
        let context = StateTrieUpdateContext {
            source: self.source.as_deref(),
            account: None,
            clock: self.clock,
            keeps_only_paths: false,
        };
        let reveal_slots = |leaf: &mut AccountLeaf, side_table: &mut AccountSideTable| {
            if let Some(storage) = leaf.clean_storage_mut(side_table) {
                let context = context.for_storage(*key);
                slots.iter().try_for_each(|slot| storage.reload_path(slot, &context))?;
            }
            Ok(false)
        };
        self.accounts.subtrie_mut(key.0[0]).upsert(key, &context, |_| None, reveal_slots)
    }
}

fn prove_slot(storage: Option<&StorageTrie>, slot: U256) -> SlotProof {
    let key = hash_slot(slot);
    SlotProof {
        slot,
        value: storage.map_or(U256::ZERO, |storage| storage.get(&key)),
        nodes: storage.map_or_else(Vec::new, |storage| storage.prove(&key)),
    }
}

impl<L: TrieLeaf> Subtrie<L> {
    /// Appends the proof nodes on the path from the root towards `key`. The trie must be hashed.
    /// Nodes that are inlined in their parents are not repeated.
    pub(crate) fn append_proof(&self, key: &B256, mut start: usize, nodes: &mut Vec<Bytes>) {
        assert!(!self.root_dirty, "a proof is taken from a hashed trie");
        let mut rlp = Vec::new();
        let mut value = Vec::new();
        let mut node = self.root.kind();
        let mut is_root = start == 0;
        loop {
            match node {
                TrieNodeKind::Empty => return,
                TrieNodeKind::Stub(_) => unreachable!("{STUB_NOT_RELOADED}"),
                TrieNodeKind::Leaf(index) => {
                    let leaf = &self.arena.leaves[index as usize];
                    leaf.encode_value(&self.side_table, &mut value);
                    node_rlp::encode_leaf(leaf.key(), start, &value, &mut rlp);
                    nodes.push(node_rlp::copy_node(&rlp));
                    return;
                }
                TrieNodeKind::Branch(index) => {
                    let branch = &self.arena.branches[index as usize];
                    let depth = usize::from(branch.depth);
                    self.encode_branch(index, &mut rlp);
                    let branch_rlp = node_rlp::copy_node(&rlp);
                    if depth > start {
                        let existing_key = self.any_key_below(node);
                        let branch_ref = TrieNodeRef::from_rlp(&rlp);
                        node_rlp::encode_extension(
                            existing_key,
                            start,
                            depth,
                            &branch_ref,
                            &mut rlp,
                        );
                        nodes.push(node_rlp::copy_node(&rlp));
                        if common_prefix_len(key, existing_key) < depth || branch_ref.is_inline() {
                            return;
                        }
                        nodes.push(branch_rlp);
                    } else if is_root || branch_rlp.len() >= 32 {
                        nodes.push(branch_rlp);
                    }
                    let digit = nibble_at(key, depth);
                    if !branch.has_child(digit) || branch.inline_mask & (1 << digit) != 0 {
                        return;
                    }
                    node = self.arena.children[branch.child_position(digit)].kind();
                    start = depth + 1;
                    is_root = false;
                }
            }
        }
    }
}
