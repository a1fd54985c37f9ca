//! A Merkle-Patricia trie over the keys of one prefix, in one arena, hashed on demand.
//!
//! It is stored as a radix tree: a branch records the nibble at which its children differ, leaves
//! hold whole keys, and extension nodes exist only in the encoding. Insertion and removal therefore
//! touch one branch, and collapsing extensions needs no code. A node's reference (hash or RLP) is
//! stored in its parent. Changed paths are marked dirty up to the root and rehashed by
//! [`Subtrie::hash_group`].

mod branch_persistence;
mod evicted_nodes;
mod hashing;

pub(crate) use evicted_nodes::{InMemorySubtrieContext, SubtrieUpdateContext, TrieEvictionBounds};
pub(crate) use hashing::TrieHashingBuffers;

use crate::{
    arena::{TrieNodeArena, TrieNodeHandle, TrieNodeKind},
    error::TrieError,
    leaf::TrieLeaf,
    logical_clock::TrieLogicalTime,
    node_rlp::{self, KEY_NIBBLES, TrieNodeRef, common_prefix_len, nibble_at},
};
use alloy_primitives::{B256, keccak256};
use alloy_trie::EMPTY_ROOT_HASH;

/// The panic message for reaching an evicted trie node where the caller must have reloaded it.
pub(crate) const STUB_NOT_RELOADED: &str = "what is needed was read before";

/// A Merkle-Patricia trie over the keys of one prefix.
#[derive(Clone, Debug)]
pub(crate) struct Subtrie<L: TrieLeaf> {
    pub(crate) arena: TrieNodeArena<L>,
    pub(crate) root: TrieNodeHandle,
    pub(crate) root_dirty: bool,
    /// Approximate number of nodes that need hashing.
    dirty_estimate: u32,
    pub(crate) side_table: L::SideTable,
}

/// The root node of a subtrie, without its starting depth: it is the child of a branch if there are
/// other subtries, and may be the root of the whole trie if not.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SubtrieTopNode {
    Empty,
    Leaf {
        key: B256,
        value: Vec<u8>,
    },
    /// A branch node at `depth` under the first `depth` nibbles of `key`.
    Branch {
        key: B256,
        depth: usize,
        node: TrieNodeRef,
    },
}

impl SubtrieTopNode {
    /// Returns a key below this node. For a branch, only its first `depth` nibbles are significant.
    pub(crate) const fn key(&self) -> Option<&B256> {
        match self {
            Self::Empty => None,
            Self::Leaf { key, .. } | Self::Branch { key, .. } => Some(key),
        }
    }

    /// Returns the hash or inline RLP that a parent holds if this node starts at nibble `start`;
    /// `None` if the subtrie is empty.
    pub(crate) fn node_ref(&self, start: usize, rlp: &mut Vec<u8>) -> Option<TrieNodeRef> {
        match self {
            Self::Empty => None,
            Self::Leaf { key, value } => {
                node_rlp::encode_leaf(key, start, value, rlp);
                Some(TrieNodeRef::from_rlp(rlp))
            }
            Self::Branch { depth, node, .. } if *depth == start => Some(*node),
            Self::Branch { key, depth, node } => {
                node_rlp::encode_extension(key, start, *depth, node, rlp);
                Some(TrieNodeRef::from_rlp(rlp))
            }
        }
    }

    /// Returns the hash that this node has as the root of a whole trie.
    pub(crate) fn root_hash(&self) -> B256 {
        let mut rlp = Vec::new();
        match self {
            // A root is hashed even if its RLP is short.
            Self::Leaf { key, value } => {
                node_rlp::encode_leaf(key, 0, value, &mut rlp);
                keccak256(&rlp)
            }
            _ => self.node_ref(0, &mut rlp).map_or(EMPTY_ROOT_HASH, |node| node.root_hash()),
        }
    }
}

/// The result of following a key from a trie's root: the branches passed, and the node where the
/// walk ended.
pub(crate) struct TrieWalk {
    branches: [u32; KEY_NIBBLES],
    len: usize,
    pub(crate) end_node: TrieNodeKind,
}

impl TrieWalk {
    pub(crate) fn path(&self) -> &[u32] {
        &self.branches[..self.len]
    }
}

impl<L: TrieLeaf> Default for Subtrie<L> {
    fn default() -> Self {
        Self {
            arena: TrieNodeArena::default(),
            root: TrieNodeHandle::EMPTY,
            root_dirty: true,
            dirty_estimate: 0,
            side_table: L::SideTable::default(),
        }
    }
}

impl<L: TrieLeaf> Subtrie<L> {
    /// Builds a trie from leaves that are sorted by key. Nothing is hashed yet.
    pub(crate) fn build(leaves: Vec<L>, side_table: L::SideTable, clock: TrieLogicalTime) -> Self {
        assert!(
            leaves.is_sorted_by(|a, b| a.key() < b.key()),
            "leaves to build from are sorted and unique"
        );
        let mut trie = Self { side_table, ..Self::default() };
        let (branches, entries) = count_branches_and_entries(&leaves);
        trie.arena.leaves = leaves;
        trie.arena.clock = clock;
        trie.arena.reserve_exact(branches, entries);
        trie.root = trie.build_range(0, trie.arena.leaves.len());
        trie.dirty_estimate = trie.arena.leaves.len() as u32;
        trie
    }

    fn build_range(&mut self, from: usize, to: usize) -> TrieNodeHandle {
        match to - from {
            0 => return TrieNodeHandle::EMPTY,
            1 => return TrieNodeHandle::leaf(from as u32),
            _ => {}
        }
        let leaves = &self.arena.leaves;
        let depth = common_prefix_len(leaves[from].key(), leaves[to - 1].key());
        let mut mask = 0;
        let mut count = 0;
        let mut ends = [0; 16];
        let mut next = from;
        while next < to {
            let digit = nibble_at(leaves[next].key(), depth);
            next += leaves[next..to].partition_point(|l| nibble_at(l.key(), depth) == digit);
            mask |= 1 << digit;
            ends[count] = next;
            count += 1;
        }
        let mut children = [TrieNodeHandle::EMPTY; 16];
        let mut start = from;
        for (child, end) in children.iter_mut().zip(&ends[..count]) {
            *child = self.build_range(start, *end);
            start = *end;
        }
        self.arena.insert_branch(depth, mask, &children[..count])
    }

    pub(crate) const fn is_empty(&self) -> bool {
        matches!(self.root.kind(), TrieNodeKind::Empty)
    }

    /// Returns whether the subtrie has changed since it was last hashed.
    pub(crate) const fn is_dirty(&self) -> bool {
        self.root_dirty
    }

    /// Returns the approximate number of nodes that need hashing.
    pub(crate) const fn dirty_estimate(&self) -> usize {
        self.dirty_estimate as usize
    }

    /// Returns the number of leaves in memory.
    pub(crate) const fn leaf_count(&self) -> usize {
        self.arena.leaf_count()
    }

    pub(crate) fn get(&self, key: &B256) -> Option<&L> {
        let walk = self.walk(key);
        assert!(!matches!(walk.end_node, TrieNodeKind::Stub(_)), "{STUB_NOT_RELOADED}");
        self.matching_leaf(&walk, key).map(|index| &self.arena.leaves[index as usize])
    }

    /// Prefetches the paths to `keys`, level by level, so that the memory accesses for many keys
    /// overlap. Otherwise each step down would stall on memory.
    pub(crate) fn prefetch_paths<'a>(&self, keys: impl Iterator<Item = &'a B256> + Clone) {
        let mut nodes: Vec<TrieNodeHandle> = keys.clone().map(|_| self.root).collect();
        loop {
            let mut descended = false;
            for (node, key) in nodes.iter_mut().zip(keys.clone()) {
                if let TrieNodeKind::Branch(index) = node.kind() {
                    let branch = &self.arena.branches[index as usize];
                    let digit = nibble_at(key, usize::from(branch.depth));
                    *node = if branch.has_child(digit) {
                        self.arena.children[branch.child_position(digit)]
                    } else {
                        TrieNodeHandle::EMPTY
                    };
                    descended = true;
                }
            }
            if !descended {
                break;
            }
        }
        let mut seen = 0;
        for node in nodes {
            if let TrieNodeKind::Leaf(index) = node.kind() {
                seen ^= self.arena.leaves[index as usize].key().0[31];
            }
        }
        std::hint::black_box(seen);
    }

    /// Updates the leaf of `key` with `change` or, if there is none, inserts the leaf that `insert`
    /// returns. `change` returns whether the encoded value may have changed. Reloads evicted nodes
    /// as needed.
    pub(crate) fn upsert(
        &mut self,
        key: &B256,
        context: &impl SubtrieUpdateContext<L>,
        insert: impl FnOnce(&mut L::SideTable) -> Option<L>,
        change: impl FnOnce(&mut L, &mut L::SideTable) -> Result<bool, TrieError>,
    ) -> Result<(), TrieError> {
        self.arena.clock = context.clock();
        let walk = self.reload_path(key, context)?;
        if let Some(index) = self.matching_leaf(&walk, key) {
            if change(&mut self.arena.leaves[index as usize], &mut self.side_table)? {
                self.mark_path_dirty(walk.path(), key);
            }
        } else if let Some(leaf) = insert(&mut self.side_table) {
            let leaf = self.arena.insert_leaf(leaf);
            self.attach_leaf(&walk, key, leaf);
        }
        Ok(())
    }

    /// Removes the leaf of `key`, if there is one. Reloads evicted nodes as needed.
    pub(crate) fn remove(
        &mut self,
        key: &B256,
        context: &impl SubtrieUpdateContext<L>,
    ) -> Result<Option<L>, TrieError> {
        self.arena.clock = context.clock();
        let walk = self.reload_path(key, context)?;
        let Some(index) = self.matching_leaf(&walk, key) else { return Ok(None) };
        self.reload_only_sibling(&walk, key, context)?;
        self.detach_leaf(walk.path(), key);
        Ok(Some(self.arena.remove_leaf(index)))
    }

    /// Returns all leaves in key order. The subtrie must be entirely in memory.
    pub(crate) fn leaves(&self) -> Vec<&L> {
        let mut out = Vec::with_capacity(self.leaf_count());
        let mut stack = vec![self.root];
        while let Some(node) = stack.pop() {
            match node.kind() {
                TrieNodeKind::Empty => {}
                TrieNodeKind::Leaf(index) => out.push(&self.arena.leaves[index as usize]),
                TrieNodeKind::Branch(index) => stack.extend(self.children_of(index).iter().rev()),
                TrieNodeKind::Stub(_) => unreachable!("{STUB_NOT_RELOADED}"),
            }
        }
        out
    }

    /// Returns the memory usage in bytes, excluding the side table.
    pub(crate) fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.arena.memory_bytes()
    }

    pub(crate) fn children_of(&self, index: u32) -> &[TrieNodeHandle] {
        let branch = &self.arena.branches[index as usize];
        &self.arena.children[branch.run_start as usize..][..branch.child_count()]
    }

    /// Follows `key` down the trie to where it ends: its leaf, another leaf, or a branch without
    /// such a child.
    pub(crate) fn walk(&self, key: &B256) -> TrieWalk {
        let mut walk = TrieWalk { branches: [0; KEY_NIBBLES], len: 0, end_node: self.root.kind() };
        while let TrieNodeKind::Branch(index) = walk.end_node {
            walk.branches[walk.len] = index;
            walk.len += 1;
            let branch = &self.arena.branches[index as usize];
            let digit = nibble_at(key, usize::from(branch.depth));
            if !branch.has_child(digit) {
                break;
            }
            walk.end_node = self.arena.children[branch.child_position(digit)].kind();
        }
        walk
    }

    fn matching_leaf(&self, walk: &TrieWalk, key: &B256) -> Option<u32> {
        match walk.end_node {
            TrieNodeKind::Leaf(index) if self.arena.leaves[index as usize].key() == key => {
                Some(index)
            }
            _ => None,
        }
    }

    /// Returns any key below `node`. All keys there share its leading nibbles.
    pub(crate) fn any_key_below(&self, mut node: TrieNodeKind) -> &B256 {
        loop {
            match node {
                TrieNodeKind::Leaf(index) => return self.arena.leaves[index as usize].key(),
                TrieNodeKind::Branch(index) => node = self.children_of(index)[0].kind(),
                TrieNodeKind::Stub(index) => return &self.arena.stubs[index as usize].key,
                TrieNodeKind::Empty => unreachable!("only a root can be empty"),
            }
        }
    }

    /// Marks the branches in `path` as dirty in the direction of `key`.
    fn mark_path_dirty(&mut self, path: &[u32], key: &B256) {
        self.dirty_estimate = self.dirty_estimate.saturating_add(1);
        for index in path.iter().rev() {
            let branch = &mut self.arena.branches[*index as usize];
            let bit = 1 << nibble_at(key, usize::from(branch.depth));
            if branch.dirty_mask & bit != 0 {
                return; // Its ancestors are already dirty too.
            }
            branch.dirty_mask |= bit;
            branch.record_change(self.arena.clock);
        }
        self.root_dirty = true;
    }

    fn attach_leaf(&mut self, walk: &TrieWalk, key: &B256, leaf: TrieNodeHandle) {
        if walk.end_node == TrieNodeKind::Empty {
            self.root = leaf;
            self.root_dirty = true;
            return;
        }
        let existing_key = *self.any_key_below(walk.end_node);
        let depth = common_prefix_len(key, &existing_key);
        // Find the first branch at or below the nibble where `key` diverges from the existing keys.
        let above = walk
            .path()
            .iter()
            .position(|i| usize::from(self.arena.branches[*i as usize].depth) >= depth)
            .unwrap_or(walk.len);
        let path = &walk.path()[..above];
        let digit = nibble_at(key, depth);
        match walk.path().get(above) {
            Some(index) if usize::from(self.arena.branches[*index as usize].depth) == depth => {
                self.arena.add_child(*index, digit, leaf);
            }
            _ => {
                let below = self.child(path, key);
                let existing_digit = nibble_at(&existing_key, depth);
                let children = if digit < existing_digit { [leaf, below] } else { [below, leaf] };
                let branch =
                    self.arena.insert_branch(depth, 1 << digit | 1 << existing_digit, &children);
                self.set_child(path, key, branch);
            }
        }
        self.mark_path_dirty(path, key);
    }

    /// Removes the leaf of `key` under the last branch of `path` (or under the root).
    fn detach_leaf(&mut self, path: &[u32], key: &B256) {
        let Some((index, above)) = path.split_last() else {
            self.root = TrieNodeHandle::EMPTY;
            self.root_dirty = true;
            return;
        };
        let branch = self.arena.branches[*index as usize];
        let digit = nibble_at(key, usize::from(branch.depth));
        if branch.child_count() > 2 {
            self.arena.remove_child(*index, digit);
            self.mark_path_dirty(above, key);
            return;
        }
        let sibling = (branch.child_mask & !(1 << digit)).trailing_zeros() as usize;
        let remaining = self.arena.children[branch.child_position(sibling)];
        self.arena.remove_branch(*index);
        self.set_child(above, key, remaining);
        self.mark_path_dirty(above, key);
    }

    /// Returns the child towards `key` of the last branch in `path`, or the root if `path` is
    /// empty.
    fn child(&self, path: &[u32], key: &B256) -> TrieNodeHandle {
        path.last().map_or(self.root, |index| {
            let branch = &self.arena.branches[*index as usize];
            self.arena.children[branch.child_position(nibble_at(key, usize::from(branch.depth)))]
        })
    }

    pub(crate) fn set_child(&mut self, path: &[u32], key: &B256, node: TrieNodeHandle) {
        match path.last() {
            None => self.root = node,
            Some(index) => {
                let branch = &self.arena.branches[*index as usize];
                let position = branch.child_position(nibble_at(key, usize::from(branch.depth)));
                self.arena.children[position] = node;
            }
        }
    }
}

/// Counts the branches and child slots that a trie of these sorted leaves needs, from their common
/// prefixes.
fn count_branches_and_entries<L: TrieLeaf>(leaves: &[L]) -> (usize, usize) {
    // Each leaf after the first adds an entry to the branch at its common prefix with the previous
    // leaf, and creates that branch unless it is already on the path.
    let mut open: Vec<usize> = Vec::with_capacity(KEY_NIBBLES);
    let mut branches = 0;
    for pair in leaves.windows(2) {
        let depth = common_prefix_len(pair[0].key(), pair[1].key());
        while open.last().is_some_and(|d| *d > depth) {
            open.pop();
        }
        if open.last() != Some(&depth) {
            open.push(depth);
            branches += 1;
        }
    }
    let entries = if branches == 0 { 0 } else { leaves.len() + branches - 1 };
    (branches, entries)
}
