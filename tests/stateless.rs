//! A client without state, for tests: it executes a block on its witness alone and computes the state root with alloy's trie.
//! It panics where the witness lacks a node, a code or a header.

use alloy_consensus::Header;
use alloy_primitives::{Address, B256, Bytes, U256, keccak256};
use alloy_rlp::decode_exact;
use alloy_trie::{
    EMPTY_ROOT_HASH, HashBuilder, Nibbles, TrieAccount,
    nodes::{RlpNode, TrieNode},
};
use blockraft_execution::execute_block;
use blockraft_primitives::{
    Account, AccountChange, ChainSpec, SealedBlock, StateDiff, StateError, StateReader,
};
use blockraft_rpc::ExecutionWitness;
use std::collections::BTreeMap;

/// The state root after `block`.
pub(crate) fn state_root(
    spec: &ChainSpec,
    block: &SealedBlock,
    witness: &ExecutionWitness,
) -> B256 {
    let SealedBlock { header, transactions, ommers, withdrawals, .. } = block;
    let withdrawals = withdrawals.as_ref().map_or(&[][..], |list| list.as_slice());
    let state = WitnessState::new(witness, header.parent_hash);
    let executed = execute_block(spec, &state, header, transactions, ommers, withdrawals).unwrap();
    state.root_after(&executed.diff)
}

type Preimages = BTreeMap<B256, Bytes>;

struct WitnessState {
    preimages: Preimages,
    accounts: PartialTrie,
    block_hashes: BTreeMap<u64, B256>,
}

impl WitnessState {
    fn new(witness: &ExecutionWitness, mut hash: B256) -> Self {
        let mut block_hashes = BTreeMap::new();
        for rlp in witness.headers.iter().rev() {
            assert_eq!(keccak256(rlp), hash, "the headers are the block's ancestors");
            let header: Header = decode_exact(rlp).unwrap();
            block_hashes.insert(header.number, hash);
            hash = header.parent_hash;
        }
        let parent: Header = decode_exact(witness.headers.last().unwrap()).unwrap();
        let preimages = witness.state.iter().chain(&witness.codes);
        let preimages = preimages.map(|bytes| (keccak256(bytes), bytes.clone())).collect();
        Self { accounts: PartialTrie::new(&preimages, parent.state_root), preimages, block_hashes }
    }

    fn leaf(&self, address: Address) -> Option<TrieAccount> {
        self.accounts.get(keccak256(address)).map(|rlp| decode_exact(rlp).unwrap())
    }

    fn root_after(mut self, diff: &StateDiff) -> B256 {
        for account in &diff.accounts {
            let mut leaf = self.leaf(account.address).unwrap_or_default();
            if let AccountChange::Set(Account { nonce, balance, code_hash }) = account.change {
                leaf = TrieAccount { nonce, balance, code_hash, ..leaf };
            }
            if account.storage_wiped {
                leaf.storage_root = EMPTY_ROOT_HASH;
            }
            if !account.storage.is_empty() {
                let mut storage = PartialTrie::new(&self.preimages, leaf.storage_root);
                for write in &account.storage {
                    let value = (!write.value.is_zero()).then(|| alloy_rlp::encode(write.value));
                    storage.set(keccak256(B256::from(write.slot)), value);
                }
                leaf.storage_root = storage.root();
            }
            let value = (account.change != AccountChange::Deleted).then(|| alloy_rlp::encode(leaf));
            self.accounts.set(keccak256(account.address), value);
        }
        self.accounts.root()
    }
}

impl StateReader for WitnessState {
    fn account(&self, address: Address) -> Result<Option<Account>, StateError> {
        let account =
            |TrieAccount { nonce, balance, code_hash, .. }| Account { nonce, balance, code_hash };
        Ok(self.leaf(address).map(account))
    }

    fn storage(&self, address: Address, slot: U256) -> Result<U256, StateError> {
        let root = self.leaf(address).unwrap_or_default().storage_root;
        let storage = PartialTrie::new(&self.preimages, root);
        let value = storage.get(keccak256(B256::from(slot)));
        Ok(value.map_or(U256::ZERO, |rlp| decode_exact(rlp).unwrap()))
    }

    fn has_storage(&self, address: Address) -> Result<bool, StateError> {
        Ok(self.leaf(address).is_some_and(|leaf| leaf.storage_root != EMPTY_ROOT_HASH))
    }

    fn code(&self, code_hash: B256) -> Result<Bytes, StateError> {
        Ok(self.preimages[&code_hash].clone())
    }

    fn block_hash(&self, number: u64) -> Result<B256, StateError> {
        Ok(self.block_hashes[&number])
    }
}

/// The leaves that a witness reveals, and the hashes of the nodes that it leaves out, by position.
struct PartialTrie(BTreeMap<Nibbles, Item>);

enum Item {
    Value(Vec<u8>),
    Hash(B256),
}

impl PartialTrie {
    fn new(preimages: &Preimages, root: B256) -> Self {
        let mut trie = Self(BTreeMap::new());
        if root != EMPTY_ROOT_HASH {
            trie.reveal(preimages, Nibbles::new(), &RlpNode::word_rlp(&root));
        }
        trie
    }

    fn reveal(&mut self, preimages: &Preimages, position: Nibbles, node: &RlpNode) {
        let rlp: &[u8] = match node.as_hash() {
            None => node,
            Some(hash) if preimages.contains_key(&hash) => &preimages[&hash],
            Some(hash) => {
                self.0.insert(position, Item::Hash(hash));
                return;
            }
        };
        match decode_exact(rlp).unwrap() {
            TrieNode::EmptyRoot => {}
            TrieNode::Leaf(leaf) => {
                self.0.insert(position.join(&leaf.key), Item::Value(leaf.value));
            }
            TrieNode::Extension(node) => {
                self.reveal(preimages, position.join(&node.key), &node.child)
            }
            TrieNode::Branch(branch) => {
                let digits = (0..16).filter(|digit| branch.state_mask.is_bit_set(*digit));
                for (digit, child) in digits.zip(&branch.stack) {
                    self.reveal(preimages, position.join(&Nibbles::from_nibbles([digit])), child);
                }
            }
        }
    }

    fn get(&self, key: B256) -> Option<&[u8]> {
        let path = Nibbles::unpack(key);
        match self
            .0
            .range(..=path)
            .next_back()
            .filter(|(position, _)| path.starts_with(position))?
        {
            (_, Item::Value(value)) => Some(value),
            (_, Item::Hash(hash)) => panic!("the witness lacks node {hash} on the path to {key}"),
        }
    }

    fn set(&mut self, key: B256, value: Option<Vec<u8>>) {
        if self.get(key).is_some() {
            self.0.remove(&Nibbles::unpack(key));
        }
        self.0.extend(value.map(|value| (Nibbles::unpack(key), Item::Value(value))));
    }

    /// A node that was left out counts as a branch, so the root is wrong where a missing leaf had to move up.
    fn root(&self) -> B256 {
        let mut builder = HashBuilder::default();
        for (position, item) in &self.0 {
            match item {
                Item::Value(value) => builder.add_leaf(*position, value),
                Item::Hash(hash) => builder.add_branch(*position, *hash, false),
            }
        }
        builder.root()
    }
}
