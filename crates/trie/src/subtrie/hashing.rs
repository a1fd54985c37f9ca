//! Recomputes the dirty references of subtries bottom-up, hashing each layer of nodes in batches.

use super::{Subtrie, SubtrieTopNode};
use crate::{
    arena::{TrieNodeHandle, TrieNodeKind},
    leaf::TrieLeaf,
    node_rlp::{self, TrieNodeRef},
};
use blockraft_keccak::KeccakBatcher;

/// Number of trie nodes that are prefetched together. They must stay in the CPU cache until they
/// are encoded.
const PREFETCH_BATCH_NODES: usize = 64;

/// Reusable buffers for hashing trie nodes in [`Subtrie::hash_group`].
#[derive(Debug)]
pub(crate) struct TrieHashingBuffers {
    batch: KeccakBatcher,
    leaves: Vec<DirtyTrieNode>,
    branches: Vec<DirtyTrieNode>,
    rlp: Vec<u8>,
    value: Vec<u8>,
}

impl TrieHashingBuffers {
    pub(crate) fn new() -> Self {
        Self {
            batch: KeccakBatcher::default(),
            leaves: Vec::new(),
            branches: Vec::new(),
            rlp: Vec::with_capacity(600),
            value: Vec::with_capacity(128),
        }
    }
}

/// A trie node whose hash or inline RLP must be recomputed.
#[derive(Clone, Copy, Debug)]
struct DirtyTrieNode {
    /// Index of the node's subtrie in the group being hashed.
    subtrie_index: u32,
    node: u32,
    /// Index of the parent branch, which stores the trie node's hash or inline RLP.
    parent: u32,
    /// The nibble that selects this node in its parent.
    nibble: u8,
    /// The number of key nibbles that the node's ancestors consume.
    start: u8,
    /// The node's position in the arena's vectors of children and references.
    position: u32,
}

impl<L: TrieLeaf> Subtrie<L> {
    /// Rehashes all changed nodes of these subtries bottom-up, and returns their root nodes. They
    /// are hashed together because four messages of the same length cost little more than two.
    pub(crate) fn hash_group(
        subtries: &mut [&mut Self],
        buffers: &mut TrieHashingBuffers,
    ) -> Vec<SubtrieTopNode> {
        let TrieHashingBuffers { batch, leaves, branches, rlp, value } = buffers;
        let layers = collect_dirty_layers(subtries, leaves, branches);
        for (tag, dirty_node) in leaves.iter().enumerate() {
            if tag.is_multiple_of(PREFETCH_BATCH_NODES) {
                prefetch_leaves(
                    subtries,
                    &leaves[tag..leaves.len().min(tag + PREFETCH_BATCH_NODES)],
                );
            }
            let subtrie = &mut subtries[dirty_node.subtrie_index as usize];
            let leaf = &subtrie.arena.leaves[dirty_node.node as usize];
            leaf.encode_value(&subtrie.side_table, value);
            node_rlp::encode_leaf(leaf.key(), usize::from(dirty_node.start), value, rlp);
            if rlp.len() < 32 {
                subtrie.store_ref(dirty_node, &TrieNodeRef::from_inline_rlp(rlp));
            } else {
                batch.push(tag as u32, rlp, |tag, hash| {
                    let dirty_node = &leaves[tag as usize];
                    subtries[dirty_node.subtrie_index as usize]
                        .store_ref(dirty_node, &TrieNodeRef::from_hash(hash));
                });
            }
        }
        batch.flush(|tag, hash| {
            let dirty_node = &leaves[tag as usize];
            subtries[dirty_node.subtrie_index as usize]
                .store_ref(dirty_node, &TrieNodeRef::from_hash(hash));
        });
        for layer in layers.windows(2).rev() {
            let layer = &branches[layer[0]..layer[1]];
            let mut store = |subtries: &mut [&mut Self], tag: usize, node| {
                let dirty_node: &DirtyTrieNode = &layer[tag];
                subtries[dirty_node.subtrie_index as usize]
                    .store_branch_ref(dirty_node, node, value);
            };
            for (tag, dirty_node) in layer.iter().enumerate() {
                if tag.is_multiple_of(PREFETCH_BATCH_NODES) {
                    prefetch_child_refs(
                        subtries,
                        &layer[tag..layer.len().min(tag + PREFETCH_BATCH_NODES)],
                    );
                }
                subtries[dirty_node.subtrie_index as usize].encode_branch(dirty_node.node, rlp);
                if rlp.len() < 32 {
                    store(subtries, tag, TrieNodeRef::from_inline_rlp(rlp));
                } else {
                    batch.push(tag as u32, rlp, |tag, hash| {
                        store(subtries, tag as usize, TrieNodeRef::from_hash(hash));
                    });
                }
            }
            batch.flush(|tag, hash| store(subtries, tag as usize, TrieNodeRef::from_hash(hash)));
        }
        Self::hash_roots(subtries, batch, rlp)
    }

    /// Hashes the root node of each subtrie, and returns those nodes. All other references must be
    /// up to date.
    fn hash_roots(
        subtries: &mut [&mut Self],
        batch: &mut KeccakBatcher,
        rlp: &mut Vec<u8>,
    ) -> Vec<SubtrieTopNode> {
        let mut tops = vec![SubtrieTopNode::Empty; subtries.len()];
        let set_node = |top: &mut SubtrieTopNode, hash| {
            if let SubtrieTopNode::Branch { node, .. } = top {
                *node = TrieNodeRef::from_hash(hash);
            }
        };
        for (index, subtrie) in subtries.iter_mut().enumerate() {
            subtrie.root_dirty = false;
            subtrie.dirty_estimate = 0;
            match subtrie.root.kind() {
                TrieNodeKind::Empty => {}
                TrieNodeKind::Leaf(leaf) => {
                    let leaf = &subtrie.arena.leaves[leaf as usize];
                    let mut value = Vec::new();
                    leaf.encode_value(&subtrie.side_table, &mut value);
                    tops[index] = SubtrieTopNode::Leaf { key: *leaf.key(), value };
                }
                TrieNodeKind::Stub(_) => unreachable!("a root is not evicted"),
                TrieNodeKind::Branch(root) => {
                    subtrie.encode_branch(root, rlp);
                    let depth = usize::from(subtrie.arena.branches[root as usize].depth);
                    let key = node_rlp::truncate_key(
                        subtrie.any_key_below(TrieNodeKind::Branch(root)),
                        depth,
                    );
                    // A placeholder, unless the root is short.
                    let node = TrieNodeRef::from_inline_rlp(&rlp[..rlp.len().min(31)]);
                    tops[index] = SubtrieTopNode::Branch { key, depth, node };
                    if rlp.len() >= 32 {
                        batch.push(index as u32, rlp, |tag, hash| {
                            set_node(&mut tops[tag as usize], hash);
                        });
                    }
                }
            }
        }
        batch.flush(|tag, hash| set_node(&mut tops[tag as usize], hash));
        tops
    }

    fn collect_dirty_children(
        &mut self,
        subtrie_index: u32,
        parent: u32,
        leaves: &mut Vec<DirtyTrieNode>,
        branches: &mut Vec<DirtyTrieNode>,
    ) {
        let branch = &mut self.arena.branches[parent as usize];
        let mut dirty = std::mem::take(&mut branch.dirty_mask);
        while dirty != 0 {
            let digit = dirty.trailing_zeros() as usize;
            dirty &= dirty - 1;
            let position = branch.child_position(digit);
            let dirty_node = |node| DirtyTrieNode {
                subtrie_index,
                node,
                parent,
                nibble: digit as u8,
                start: branch.depth + 1,
                position: position as u32,
            };
            match self.arena.children[position].kind() {
                TrieNodeKind::Leaf(index) => leaves.push(dirty_node(index)),
                TrieNodeKind::Branch(index) => branches.push(dirty_node(index)),
                TrieNodeKind::Stub(_) => unreachable!("a stub is not changed and does not move"),
                TrieNodeKind::Empty => unreachable!("a bit of the mask is a child"),
            }
        }
    }

    fn store_ref(&mut self, dirty_node: &DirtyTrieNode, node: &TrieNodeRef) {
        self.arena.child_refs[dirty_node.position as usize] = *node.bytes();
        let inline = &mut self.arena.branches[dirty_node.parent as usize].inline_mask;
        if node.is_inline() {
            *inline |= 1 << dirty_node.nibble;
        } else {
            *inline &= !(1 << dirty_node.nibble);
        }
    }

    /// Stores in its parent the hash or inline RLP of a trie branch, or of the extension that leads
    /// to it.
    fn store_branch_ref(
        &mut self,
        dirty_node: &DirtyTrieNode,
        node: TrieNodeRef,
        rlp: &mut Vec<u8>,
    ) {
        let depth = usize::from(self.arena.branches[dirty_node.node as usize].depth);
        let start = usize::from(dirty_node.start);
        if depth == start {
            self.store_ref(dirty_node, &node);
        } else {
            let key = self.any_key_below(TrieNodeKind::Branch(dirty_node.node));
            node_rlp::encode_extension(key, start, depth, &node, rlp);
            self.store_ref(dirty_node, &TrieNodeRef::from_rlp(rlp));
        }
    }

    pub(crate) fn encode_branch(&self, index: u32, rlp: &mut Vec<u8>) {
        let branch = &self.arena.branches[index as usize];
        let refs = &self.arena.child_refs[branch.run_start as usize..][..branch.child_count()];
        if branch.inline_mask == 0 {
            node_rlp::encode_hashed_branch(branch.child_mask, refs, rlp);
            return;
        }
        let child = |digit| branch.has_child(digit).then(|| self.arena.child_ref(branch, digit));
        node_rlp::encode_branch(child, rlp);
    }
}

/// Collects the nodes that need rehashing below the roots of the subtries and clears their marks.
/// Branches are grouped in layers, with each layer's children in the next. Returns the layer
/// boundaries.
fn collect_dirty_layers<L: TrieLeaf>(
    subtries: &mut [&mut Subtrie<L>],
    leaves: &mut Vec<DirtyTrieNode>,
    branches: &mut Vec<DirtyTrieNode>,
) -> Vec<usize> {
    leaves.clear();
    branches.clear();
    for (index, subtrie) in subtries.iter_mut().enumerate() {
        if let TrieNodeKind::Branch(root) = subtrie.root.kind() {
            subtrie.collect_dirty_children(index as u32, root, leaves, branches);
        }
    }
    let mut layers = vec![0];
    let mut next = 0;
    while next < branches.len() {
        layers.push(branches.len());
        prefetch_children(subtries, &branches[next..]);
        while next < layers[layers.len() - 1] {
            let dirty_node = branches[next];
            let subtrie = &mut subtries[dirty_node.subtrie_index as usize];
            subtrie.collect_dirty_children(
                dirty_node.subtrie_index,
                dirty_node.node,
                leaves,
                branches,
            );
            next += 1;
        }
    }
    layers
}

/// Prefetches leaves into the CPU cache, like [`Subtrie::prefetch_paths`].
fn prefetch_leaves<L: TrieLeaf>(subtries: &[&mut Subtrie<L>], leaves: &[DirtyTrieNode]) {
    let touch = |seen, dirty_node: &DirtyTrieNode| {
        let arena = &subtries[dirty_node.subtrie_index as usize].arena;
        seen ^ arena.leaves[dirty_node.node as usize].key().0[31]
    };
    std::hint::black_box(leaves.iter().fold(0, touch));
}

/// Prefetches the child handles of branches into the CPU cache, like [`Subtrie::prefetch_paths`].
fn prefetch_children<L: TrieLeaf>(subtries: &[&mut Subtrie<L>], branches: &[DirtyTrieNode]) {
    let touch = |seen, dirty_node: &DirtyTrieNode| {
        let arena = &subtries[dirty_node.subtrie_index as usize].arena;
        let branch = &arena.branches[dirty_node.node as usize];
        let child = arena.children[branch.run_start as usize + branch.child_count() / 2];
        seen ^ u8::from(child == TrieNodeHandle::EMPTY)
    };
    std::hint::black_box(branches.iter().fold(0, touch));
}

/// Prefetches the child references of branches into the CPU cache, like
/// [`Subtrie::prefetch_paths`].
fn prefetch_child_refs<L: TrieLeaf>(subtries: &[&mut Subtrie<L>], branches: &[DirtyTrieNode]) {
    let mut seen = 0;
    for dirty_node in branches {
        let arena = &subtries[dirty_node.subtrie_index as usize].arena;
        let branch = &arena.branches[dirty_node.node as usize];
        let refs = &arena.child_refs[branch.run_start as usize..][..branch.child_count()];
        // Two references are one cache line.
        for pair in refs.chunks(2) {
            seen ^= pair[0][0];
        }
    }
    std::hint::black_box(seen);
}
