//! Recomputes the dirty references of subtries bottom-up, hashing each layer of nodes in batches.

use super::{Subtrie, SubtrieTop};
use crate::{
    arena::{Kind, Node},
    encode::{self, NodeRef},
    leaf::Leaf,
};
use blockraft_keccak::HashBatch;

/// Number of nodes that are prefetched together. They must stay in the CPU cache until they are
/// encoded.
const WARM_NODES: usize = 64;

/// Reusable buffers for [`Subtrie::hash_group`].
#[derive(Debug)]
pub(crate) struct HashBuffers {
    batch: HashBatch,
    leaves: Vec<StaleNode>,
    branches: Vec<StaleNode>,
    message: Vec<u8>,
    value: Vec<u8>,
}

impl HashBuffers {
    pub(crate) fn new() -> Self {
        Self {
            batch: HashBatch::default(),
            leaves: Vec::new(),
            branches: Vec::new(),
            message: Vec::with_capacity(600),
            value: Vec::with_capacity(128),
        }
    }
}

/// A node whose reference must be recomputed.
#[derive(Clone, Copy, Debug)]
struct StaleNode {
    /// Index of the node's subtrie in the group being hashed.
    part: u32,
    node: u32,
    /// Index of the parent branch, which stores the reference.
    parent: u32,
    /// The nibble that selects this node in its parent.
    nibble: u8,
    /// The number of key nibbles that the node's ancestors consume.
    start: u8,
    /// The node's position in the arena's vectors of children and references.
    place: u32,
}

impl<L: Leaf> Subtrie<L> {
    /// Recomputes all dirty references of these subtries bottom-up, and returns their tops. They
    /// are hashed together because four messages of the same length cost little more than two.
    pub(crate) fn hash_group(
        subtries: &mut [&mut Self],
        buffers: &mut HashBuffers,
    ) -> Vec<SubtrieTop> {
        let HashBuffers { batch, leaves, branches, message: rlp, value } = buffers;
        let layers = collect_layers(subtries, leaves, branches);
        for (tag, dirty_node) in leaves.iter().enumerate() {
            if tag.is_multiple_of(WARM_NODES) {
                warm_leaves(subtries, &leaves[tag..leaves.len().min(tag + WARM_NODES)]);
            }
            let subtrie = &mut subtries[dirty_node.part as usize];
            let leaf = &subtrie.arena.leaves[dirty_node.node as usize];
            leaf.encode_value(&subtrie.side, value);
            encode::leaf(leaf.key(), usize::from(dirty_node.start), value, rlp);
            if rlp.len() < 32 {
                subtrie.store(dirty_node, &NodeRef::inline(rlp));
            } else {
                batch.push(tag as u32, rlp, |tag, hash| {
                    let dirty_node = &leaves[tag as usize];
                    subtries[dirty_node.part as usize].store(dirty_node, &NodeRef::hash(hash));
                });
            }
        }
        batch.flush(|tag, hash| {
            let dirty_node = &leaves[tag as usize];
            subtries[dirty_node.part as usize].store(dirty_node, &NodeRef::hash(hash));
        });
        for layer in layers.windows(2).rev() {
            let layer = &branches[layer[0]..layer[1]];
            let mut store = |subtries: &mut [&mut Self], tag: usize, node| {
                let dirty_node: &StaleNode = &layer[tag];
                subtries[dirty_node.part as usize].store_branch(dirty_node, node, value);
            };
            for (tag, dirty_node) in layer.iter().enumerate() {
                if tag.is_multiple_of(WARM_NODES) {
                    warm_refs(subtries, &layer[tag..layer.len().min(tag + WARM_NODES)]);
                }
                subtries[dirty_node.part as usize].encode_branch(dirty_node.node, rlp);
                if rlp.len() < 32 {
                    store(subtries, tag, NodeRef::inline(rlp));
                } else {
                    batch.push(tag as u32, rlp, |tag, hash| {
                        store(subtries, tag as usize, NodeRef::hash(hash));
                    });
                }
            }
            batch.flush(|tag, hash| store(subtries, tag as usize, NodeRef::hash(hash)));
        }
        Self::hash_roots(subtries, batch, rlp)
    }

    /// Hashes the root nodes and returns the tops. All other references must be up to date.
    fn hash_roots(
        subtries: &mut [&mut Self],
        batch: &mut HashBatch,
        rlp: &mut Vec<u8>,
    ) -> Vec<SubtrieTop> {
        let mut tops = vec![SubtrieTop::Empty; subtries.len()];
        let set_node = |top: &mut SubtrieTop, hash| {
            if let SubtrieTop::Branch { node, .. } = top {
                *node = NodeRef::hash(hash);
            }
        };
        for (index, subtrie) in subtries.iter_mut().enumerate() {
            subtrie.root_dirty = false;
            subtrie.marks = 0;
            match subtrie.root.kind() {
                Kind::Empty => {}
                Kind::Leaf(leaf) => {
                    let leaf = &subtrie.arena.leaves[leaf as usize];
                    let mut value = Vec::new();
                    leaf.encode_value(&subtrie.side, &mut value);
                    tops[index] = SubtrieTop::Leaf { key: *leaf.key(), value };
                }
                Kind::Stub(_) => unreachable!("a root is not evicted"),
                Kind::Branch(root) => {
                    subtrie.encode_branch(root, rlp);
                    let depth = usize::from(subtrie.arena.branches[root as usize].depth);
                    let key = encode::truncate_key(subtrie.any_key(Kind::Branch(root)), depth);
                    // A placeholder, unless the root is short.
                    let node = NodeRef::inline(&rlp[..rlp.len().min(31)]);
                    tops[index] = SubtrieTop::Branch { key, depth, node };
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

    fn collect_children(
        &mut self,
        subtrie_index: u32,
        parent: u32,
        leaves: &mut Vec<StaleNode>,
        branches: &mut Vec<StaleNode>,
    ) {
        let branch = &mut self.arena.branches[parent as usize];
        let mut dirty = std::mem::take(&mut branch.dirty);
        while dirty != 0 {
            let digit = dirty.trailing_zeros() as usize;
            dirty &= dirty - 1;
            let position = branch.place(digit);
            let dirty_node = |node| StaleNode {
                part: subtrie_index,
                node,
                parent,
                nibble: digit as u8,
                start: branch.depth + 1,
                place: position as u32,
            };
            match self.arena.children[position].kind() {
                Kind::Leaf(index) => leaves.push(dirty_node(index)),
                Kind::Branch(index) => branches.push(dirty_node(index)),
                Kind::Stub(_) => unreachable!("a stub is not changed and does not move"),
                Kind::Empty => unreachable!("a bit of the mask is a child"),
            }
        }
    }

    fn store(&mut self, dirty_node: &StaleNode, node: &NodeRef) {
        self.arena.refs[dirty_node.place as usize] = *node.bytes();
        let inline = &mut self.arena.branches[dirty_node.parent as usize].inline;
        if node.is_inline() {
            *inline |= 1 << dirty_node.nibble;
        } else {
            *inline &= !(1 << dirty_node.nibble);
        }
    }

    /// Stores the reference to a branch, or to the extension that leads to it.
    fn store_branch(&mut self, dirty_node: &StaleNode, node: NodeRef, rlp: &mut Vec<u8>) {
        let depth = usize::from(self.arena.branches[dirty_node.node as usize].depth);
        let start = usize::from(dirty_node.start);
        if depth == start {
            self.store(dirty_node, &node);
        } else {
            let key = self.any_key(Kind::Branch(dirty_node.node));
            encode::extension(key, start, depth, &node, rlp);
            self.store(dirty_node, &NodeRef::to(rlp));
        }
    }

    pub(crate) fn encode_branch(&self, index: u32, rlp: &mut Vec<u8>) {
        let branch = &self.arena.branches[index as usize];
        let refs = &self.arena.refs[branch.run as usize..][..branch.child_count()];
        if branch.inline == 0 {
            encode::hashed_branch(branch.mask, refs, rlp);
            return;
        }
        let child = |digit| branch.has(digit).then(|| self.arena.child_ref(branch, digit));
        encode::branch(child, rlp);
    }
}

/// Collects the dirty nodes below the roots of `parts` and clears their marks. Branches are grouped
/// in layers, with each layer's children in the next. Returns the layer boundaries.
fn collect_layers<L: Leaf>(
    subtries: &mut [&mut Subtrie<L>],
    leaves: &mut Vec<StaleNode>,
    branches: &mut Vec<StaleNode>,
) -> Vec<usize> {
    leaves.clear();
    branches.clear();
    for (index, subtrie) in subtries.iter_mut().enumerate() {
        if let Kind::Branch(root) = subtrie.root.kind() {
            subtrie.collect_children(index as u32, root, leaves, branches);
        }
    }
    let mut layers = vec![0];
    let mut next = 0;
    while next < branches.len() {
        layers.push(branches.len());
        warm_children(subtries, &branches[next..]);
        while next < layers[layers.len() - 1] {
            let dirty_node = branches[next];
            let subtrie = &mut subtries[dirty_node.part as usize];
            subtrie.collect_children(dirty_node.part, dirty_node.node, leaves, branches);
            next += 1;
        }
    }
    layers
}

/// Prefetches leaves into the CPU cache, like [`Subtrie::warm`].
fn warm_leaves<L: Leaf>(subtries: &[&mut Subtrie<L>], leaves: &[StaleNode]) {
    let touch = |seen, dirty_node: &StaleNode| {
        let arena = &subtries[dirty_node.part as usize].arena;
        seen ^ arena.leaves[dirty_node.node as usize].key().0[31]
    };
    std::hint::black_box(leaves.iter().fold(0, touch));
}

/// Prefetches the child handles of branches into the CPU cache, like [`Subtrie::warm`].
fn warm_children<L: Leaf>(subtries: &[&mut Subtrie<L>], branches: &[StaleNode]) {
    let touch = |seen, dirty_node: &StaleNode| {
        let arena = &subtries[dirty_node.part as usize].arena;
        let branch = &arena.branches[dirty_node.node as usize];
        let child = arena.children[branch.run as usize + branch.child_count() / 2];
        seen ^ u8::from(child == Node::EMPTY)
    };
    std::hint::black_box(branches.iter().fold(0, touch));
}

/// Prefetches the child references of branches into the CPU cache, like [`Subtrie::warm`].
fn warm_refs<L: Leaf>(subtries: &[&mut Subtrie<L>], branches: &[StaleNode]) {
    let mut seen = 0;
    for dirty_node in branches {
        let arena = &subtries[dirty_node.part as usize].arena;
        let branch = &arena.branches[dirty_node.node as usize];
        let refs = &arena.refs[branch.run as usize..][..branch.child_count()];
        // Two references are one cache line.
        for pair in refs.chunks(2) {
            seen ^= pair[0][0];
        }
    }
    std::hint::black_box(seen);
}
