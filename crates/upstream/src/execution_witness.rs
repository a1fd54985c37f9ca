//! The state that an execution witness reveals, and the state root after a block on it. It uses
//! alloy's trie, so it also cross-checks this project's trie.

use alloy_consensus::Header;
use alloy_primitives::{
    Address, B256, Bytes, U256, keccak256,
    map::{B256Map, U256Set},
};
use alloy_rlp::{Decodable, decode_exact};
use alloy_trie::{
    EMPTY_ROOT_HASH, HashBuilder, Nibbles, TrieAccount,
    nodes::{RlpNode, TrieNode},
};
use blockraft_primitives::{
    Account, AccountChange, ChainSpec, StateDiff, StateReadError, StateReader,
};
use std::collections::BTreeMap;

/// The number of nibbles in a hashed trie key.
const HASHED_KEY_NIBBLE_COUNT: usize = 64;

/// The part of a block's parent state that an execution witness holds. A read of anything else is
/// an error.
#[derive(Debug)]
pub struct ExecutionWitnessState {
    /// Trie nodes and codes by their hashes.
    preimages: B256Map<Bytes>,
    root: B256,
    block_hashes: BTreeMap<u64, B256>,
}

/// The leaves and the hashes of unresolved nodes of a trie, by position.
type PartialTrie = BTreeMap<Nibbles, PartialTrieEntry>;

enum PartialTrieEntry {
    Leaf(Vec<u8>),
    UnresolvedNode(RlpNode),
}

fn missing_from_witness(what: impl std::fmt::Display) -> StateReadError {
    StateReadError::Remote(format!("the witness lacks {what}"))
}

fn decode_witness_rlp<T: Decodable>(rlp: &[u8]) -> Result<T, StateReadError> {
    decode_exact(rlp)
        .map_err(|error| StateReadError::Remote(format!("the witness is malformed: {error}")))
}

impl ExecutionWitnessState {
    /// Reads a witness of the block after `parent_hash`: its trie nodes and codes, and its headers
    /// in any order.
    pub fn new<'a>(
        spec: &ChainSpec,
        preimages: impl Iterator<Item = &'a Bytes>,
        headers: &[Bytes],
        parent_hash: B256,
    ) -> Result<Self, StateReadError> {
        let by_hash =
            |rlp: &Bytes| decode_witness_rlp(rlp).map(|header| (spec.hash_header(&header), header));
        let headers: B256Map<Header> = headers.iter().map(by_hash).collect::<Result<_, _>>()?;
        let mut root = None;
        let mut block_hashes = BTreeMap::new();
        let mut hash = parent_hash;
        while let Some(header) = headers.get(&hash) {
            root.get_or_insert(header.state_root);
            block_hashes.insert(header.number, hash);
            hash = header.parent_hash;
        }
        let preimages = preimages.map(|bytes| (keccak256(bytes), bytes.clone())).collect();
        Ok(Self {
            preimages,
            root: root.ok_or_else(|| missing_from_witness("the parent's header"))?,
            block_hashes,
        })
    }

    /// Returns the state root after a block's changes.
    pub fn state_root_after(&self, diff: &StateDiff) -> Result<B256, StateReadError> {
        let mut leaves = Vec::new();
        for account in &diff.accounts {
            let mut leaf = self.account_leaf(account.address)?.unwrap_or_default();
            if let AccountChange::Set(Account { nonce, balance, code_hash }) = account.change {
                leaf = TrieAccount { nonce, balance, code_hash, ..leaf };
            }
            let slots = account.storage.iter().map(|write| {
                let value = (!write.value.is_zero()).then(|| alloy_rlp::encode(write.value));
                (keccak256(B256::from(write.slot)), value)
            });
            let before = if account.storage_wiped { EMPTY_ROOT_HASH } else { leaf.storage_root };
            leaf.storage_root = self.root_after_writes(before, slots.collect())?;
            let value = (account.change != AccountChange::Deleted).then(|| alloy_rlp::encode(leaf));
            leaves.push((keccak256(account.address), value));
        }
        self.root_after_writes(self.root, leaves)
    }

    fn account_leaf(&self, address: Address) -> Result<Option<TrieAccount>, StateReadError> {
        self.get_leaf_value(self.root, keccak256(address))?
            .as_deref()
            .map(decode_witness_rlp)
            .transpose()
    }

    fn get_leaf_value(&self, root: B256, key: B256) -> Result<Option<Vec<u8>>, StateReadError> {
        let mut trie = unresolved_trie(root);
        let path = Nibbles::unpack(key);
        self.resolve_path(&mut trie, path)?;
        Ok(match trie.remove(&path) {
            Some(PartialTrieEntry::Leaf(value)) => Some(value),
            _ => None,
        })
    }

    /// Returns the root of a witness's partial trie after keys are set or removed.
    fn root_after_writes(
        &self,
        root: B256,
        writes: Vec<(B256, Option<Vec<u8>>)>,
    ) -> Result<B256, StateReadError> {
        if writes.is_empty() {
            return Ok(root);
        }
        let mut trie = unresolved_trie(root);
        for (key, value) in writes {
            let path = Nibbles::unpack(key);
            self.resolve_path(&mut trie, path)?;
            match value {
                Some(value) => trie.insert(path, PartialTrieEntry::Leaf(value)),
                None => trie.remove(&path),
            };
        }
        // The builder assumes that an unresolved node is a branch. A leaf or extension that has
        // lost its siblings moves up, so the witness holds it, and it is resolved here. If the
        // witness lacks it, the root is wrong.
        let mut builder = HashBuilder::default();
        while let Some((position, item)) = trie.pop_first() {
            match item {
                PartialTrieEntry::Leaf(value) => builder.add_leaf(position, &value),
                PartialTrieEntry::UnresolvedNode(node) => {
                    match (node.as_hash(), self.resolve_node(&node)) {
                        (Some(hash), Err(_) | Ok(TrieNode::Branch(_))) => {
                            builder.add_branch(position, hash, false)
                        }
                        (_, node) => insert_children(&mut trie, position, node?)?,
                    }
                }
            }
        }
        Ok(builder.root())
    }

    /// Resolves the trie nodes on the path to a key from the execution witness.
    fn resolve_path(&self, trie: &mut PartialTrie, path: Nibbles) -> Result<(), StateReadError> {
        while let Some((&position, PartialTrieEntry::UnresolvedNode(node))) =
            trie.range(..=path).next_back().filter(|(position, _)| path.starts_with(position))
        {
            let node = self.resolve_node(node)?;
            trie.remove(&position);
            insert_children(trie, position, node)?;
        }
        Ok(())
    }

    fn resolve_node(&self, reference: &RlpNode) -> Result<TrieNode, StateReadError> {
        match reference.as_hash() {
            None => decode_witness_rlp(reference),
            Some(hash) => decode_witness_rlp(
                self.preimages
                    .get(&hash)
                    .ok_or_else(|| missing_from_witness(format_args!("trie node {hash}")))?,
            ),
        }
    }
}

fn unresolved_trie(root: B256) -> PartialTrie {
    let root = (root != EMPTY_ROOT_HASH)
        .then(|| (Nibbles::new(), PartialTrieEntry::UnresolvedNode(RlpNode::word_rlp(&root))));
    root.into_iter().collect()
}

/// Inserts the children or the value of a resolved node into a partial trie.
fn insert_children(
    trie: &mut PartialTrie,
    position: Nibbles,
    node: TrieNode,
) -> Result<(), StateReadError> {
    let mut add = |below: Nibbles, item: PartialTrieEntry| {
        let len = position.len() + below.len();
        let fits = match item {
            PartialTrieEntry::Leaf(_) => len == HASHED_KEY_NIBBLE_COUNT,
            PartialTrieEntry::UnresolvedNode(_) => {
                !below.is_empty() && len <= HASHED_KEY_NIBBLE_COUNT
            }
        };
        let added = fits.then(|| drop(trie.insert(position.join(&below), item)));
        added.ok_or_else(|| {
            StateReadError::Remote(
                "the witness has a trie key that is not 32 bytes long".to_owned(),
            )
        })
    };
    match node {
        TrieNode::EmptyRoot => Ok(()),
        TrieNode::Leaf(leaf) => add(leaf.key, PartialTrieEntry::Leaf(leaf.value)),
        TrieNode::Extension(node) => add(node.key, PartialTrieEntry::UnresolvedNode(node.child)),
        TrieNode::Branch(branch) => {
            let digits = (0..16).filter(|digit| branch.state_mask.is_bit_set(*digit));
            digits.zip(&branch.stack).try_for_each(|(digit, child)| {
                add(Nibbles::from_nibbles([digit]), PartialTrieEntry::UnresolvedNode(child.clone()))
            })
        }
    }
}

impl StateReader for ExecutionWitnessState {
    fn account(&self, address: Address) -> Result<Option<Account>, StateReadError> {
        let account =
            |TrieAccount { nonce, balance, code_hash, .. }| Account { nonce, balance, code_hash };
        Ok(self.account_leaf(address)?.map(account))
    }

    fn storage(&self, address: Address, slot: U256) -> Result<U256, StateReadError> {
        let root = self.account_leaf(address)?.unwrap_or_default().storage_root;
        self.get_leaf_value(root, keccak256(B256::from(slot)))?
            .as_deref()
            .map_or(Ok(U256::ZERO), decode_witness_rlp)
    }

    /// A witness cannot list slots. Outside development chains, only accounts with code clear any.
    fn has_storage_except(&self, address: Address, _: &U256Set) -> Result<bool, StateReadError> {
        Ok(self.account_leaf(address)?.is_some_and(|leaf| leaf.storage_root != EMPTY_ROOT_HASH))
    }

    fn code(&self, code_hash: B256) -> Result<Bytes, StateReadError> {
        self.preimages
            .get(&code_hash)
            .cloned()
            .ok_or_else(|| missing_from_witness(format_args!("code {code_hash}")))
    }

    fn block_hash(&self, number: u64) -> Result<B256, StateReadError> {
        self.block_hashes
            .get(&number)
            .copied()
            .ok_or_else(|| missing_from_witness(format_args!("header {number}")))
    }
}
