//! Computes a partition's root from a stream of accounts and slots in key order, in constant
//! memory, for readers that cannot seek.

use crate::{
    SubtrieRoot, TrieError,
    account_leaf::encode_account,
    leaf::{SlotLeaf, TrieLeaf},
    logical_clock::TrieLogicalTime,
    node_rlp::{common_prefix_len, nibble_at},
    partitioned_trie::join_siblings,
    subtrie::{Subtrie, SubtrieTopNode, TrieHashingBuffers},
};
use alloy_primitives::{B256, U256};
use blockraft_primitives::Account;

/// Maximum number of trie leaves that are buffered, so that their nodes are hashed in SIMD lanes.
const BUFFERED_LEAVES_MAX: usize = 2048;
/// Minimum number of trie leaves for batched hashing. A smaller subtrie is hashed node by node.
const BATCHED_LEAVES_MIN: usize = 8;

/// Computes the root of one state trie partition from accounts and slots that arrive in key order.
/// An account's slots come before the account.
#[derive(Debug)]
pub struct StreamingSubtrieHasher {
    prefix: u8,
    accounts: SortedLeafHasher,
    slots: SortedLeafHasher,
}

/// Hashes a trie whose leaves arrive in key order, in bounded memory.
#[derive(Debug, Default)]
struct SortedLeafHasher {
    /// The most recent trie leaves, which are not hashed yet.
    leaves: Vec<EncodedLeaf>,
    right_edge: UnfinishedTrieBranches,
}

/// A trie leaf whose value is already RLP-encoded.
#[derive(Clone, Debug, Default)]
struct EncodedLeaf {
    key: B256,
    value: Vec<u8>,
}

/// The unfinished branches on the right edge of a trie whose subtries arrive in key order.
#[derive(Debug, Default)]
struct UnfinishedTrieBranches {
    /// The depth and the finished children of each branch above the last subtrie.
    branches: Vec<(usize, [SubtrieTopNode; 16])>,
    /// The root node of the most recently added subtrie, and one of its keys.
    last_subtrie: Option<(B256, SubtrieTopNode)>,
}

impl StreamingSubtrieHasher {
    /// Creates a builder for the root of the accounts whose hashed addresses begin with the byte
    /// `prefix`.
    pub fn new(prefix: u8) -> Self {
        Self { prefix, accounts: SortedLeafHasher::default(), slots: SortedLeafHasher::default() }
    }

    /// Adds a non-zero slot of the next account.
    ///
    /// # Errors
    /// Fails if `key` is not above the previous slot's.
    pub fn add_slot(&mut self, key: B256, value: U256) -> Result<(), TrieError> {
        let mut encoded = Vec::new();
        SlotLeaf { key, value }.encode_value(&(), &mut encoded);
        self.slots.add(key, encoded).ok_or(TrieError::LeafOutOfOrder { prefix: self.prefix, key })
    }

    /// Adds an account, whose storage is the slots added since the previous account.
    ///
    /// # Errors
    /// Fails if `key` is not above the previous account's, or belongs to another partition.
    pub fn add_account(&mut self, key: B256, account: &Account) -> Result<(), TrieError> {
        let mut encoded = Vec::with_capacity(112);
        encode_account(account, &self.slots.finish().root_hash(), &mut encoded);
        let added = (key[0] == self.prefix).then(|| self.accounts.add(key, encoded));
        added.flatten().ok_or(TrieError::LeafOutOfOrder { prefix: self.prefix, key })
    }

    /// Returns the root of the state trie partition that holds the added accounts.
    pub fn finish(mut self) -> SubtrieRoot {
        SubtrieRoot::new(self.prefix, self.accounts.finish())
    }
}

impl SortedLeafHasher {
    /// Adds the trie's next leaf. Returns `None` if the key is out of order.
    fn add(&mut self, key: B256, value: Vec<u8>) -> Option<()> {
        self.leaves.last().is_none_or(|last| last.key < key).then_some(())?;
        self.leaves.push(EncodedLeaf { key, value });
        if self.leaves.len() == BUFFERED_LEAVES_MAX {
            self.hash_subtries(false);
        }
        Some(())
    }

    /// Returns the trie's root node, and resets the hasher.
    fn finish(&mut self) -> SubtrieTopNode {
        self.hash_subtries(true);
        self.right_edge.finish_from_depth(0)
    }

    /// Hashes the complete subtries among the buffered leaves, and adds them to the unfinished
    /// branches on the trie's right edge. Unless the trie is complete, stops once the buffer is
    /// half empty, and keeps the last leaf.
    fn hash_subtries(&mut self, is_complete: bool) {
        let retained = if is_complete { 0 } else { BUFFERED_LEAVES_MAX / 2 };
        while self.leaves.len() > retained {
            // The first leaf's largest subtrie that contains neither an earlier leaf nor one that
            // is yet to come.
            let first = self.leaves[0].key;
            let before = self.right_edge.last_subtrie.as_ref().map(|(key, _)| key);
            let after = self.leaves.last().filter(|_| !is_complete).map(|leaf| &leaf.key);
            let outside = before.into_iter().chain(after);
            let depth = outside.map(|key| common_prefix_len(&first, key) + 1).max().unwrap_or(0);
            let len =
                self.leaves.partition_point(|leaf| common_prefix_len(&first, &leaf.key) >= depth);
            let leaves = self.leaves.drain(..len);
            if len < BATCHED_LEAVES_MIN {
                for EncodedLeaf { key, value } in leaves {
                    self.right_edge.add(key, SubtrieTopNode::Leaf { key, value });
                }
            } else {
                let mut trie = Subtrie::build(leaves.collect(), (), TrieLogicalTime::ZERO);
                let mut tops =
                    Subtrie::hash_group(&mut [&mut trie], &mut TrieHashingBuffers::new());
                self.right_edge.add(first, tops.pop().expect("one top for one subtrie"));
            }
        }
    }
}

impl TrieLeaf for EncodedLeaf {
    type SideTable = ();

    fn key(&self) -> &B256 {
        &self.key
    }

    fn encode_value(&self, _side_table: &(), out: &mut Vec<u8>) {
        out.clone_from(&self.value);
    }
}

impl UnfinishedTrieBranches {
    /// Adds the complete subtrie that contains `key` to the unfinished branches on the trie's right
    /// edge.
    fn add(&mut self, key: B256, top: SubtrieTopNode) {
        if let Some(&(last, _)) = self.last_subtrie.as_ref() {
            let depth = common_prefix_len(&last, &key);
            let finished = self.finish_from_depth(depth + 1);
            let open = self.branches.pop_if(|(open, _)| *open == depth);
            let mut children = open.map_or([const { SubtrieTopNode::Empty }; 16], |open| open.1);
            children[nibble_at(&last, depth)] = finished;
            self.branches.push((depth, children));
        }
        self.last_subtrie = Some((key, top));
    }

    /// Finishes the branches above the last subtrie from `depth` down, and returns the highest
    /// node.
    fn finish_from_depth(&mut self, depth: usize) -> SubtrieTopNode {
        let Some((key, mut top)) = self.last_subtrie.take() else { return SubtrieTopNode::Empty };
        while let Some((open, mut children)) = self.branches.pop_if(|(open, _)| *open >= depth) {
            children[nibble_at(&key, open)] = top;
            top = join_siblings(&children, open);
        }
        top
    }
}
