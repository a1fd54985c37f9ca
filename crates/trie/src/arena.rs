//! The arena that stores the nodes of one subtrie: vectors, and indices into them.
//!
//! A branch is a header plus a *run*: a contiguous range with one entry per child in two parallel
//! vectors. One holds child nodes (4 bytes each, so a traversal touches little memory), and the
//! other child references (32 bytes each, so hashing a branch reads one range instead of sixteen
//! nodes). Freed runs are kept in one free list per length.

use crate::{
    leaf::TrieLeaf, logical_clock::TrieLogicalTime, node_rlp::TrieNodeRef,
    stored_branch_node::SubtrieLeafCount,
};
use alloy_primitives::B256;

/// A handle to a trie node in an arena: empty, a leaf, a branch, or a stub for an evicted node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TrieNodeHandle(u32);

/// The kind and arena index of a trie node, decoded from its [`TrieNodeHandle`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TrieNodeKind {
    Empty,
    Leaf(u32),
    Branch(u32),
    /// A trie node that was evicted from memory, including all its descendants.
    Stub(u32),
}

impl TrieNodeHandle {
    pub(crate) const EMPTY: Self = Self(u32::MAX);
    const LEAF_BIT: u32 = 1 << 31;
    /// The bit of a trie node handle that marks the node as evicted from memory.
    const STUB_BIT: u32 = 1 << 30;

    pub(crate) const fn leaf(index: u32) -> Self {
        Self(index | Self::LEAF_BIT)
    }

    pub(crate) const fn branch(index: u32) -> Self {
        Self(index)
    }

    pub(crate) const fn stub(index: u32) -> Self {
        Self(index | Self::STUB_BIT)
    }

    #[inline]
    pub(crate) const fn kind(self) -> TrieNodeKind {
        if self.0 == Self::EMPTY.0 {
            TrieNodeKind::Empty
        } else if self.0 & Self::LEAF_BIT != 0 {
            TrieNodeKind::Leaf(self.0 & !Self::LEAF_BIT)
        } else if self.0 & Self::STUB_BIT != 0 {
            TrieNodeKind::Stub(self.0 & !Self::STUB_BIT)
        } else {
            TrieNodeKind::Branch(self.0)
        }
    }
}

/// The fixed-size part of a trie branch node; its children are in a contiguous range (run) of the
/// arena. Each mask has one bit per nibble.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct TrieBranchHeader {
    /// The arena position of the branch's first child. In a freed header, the index of the next
    /// freed header.
    pub(crate) run_start: u32,
    /// Bit mask, by nibble, of the trie branch's children, of which there are at least two.
    pub(crate) child_mask: u16,
    /// Bit mask of the trie branch's children whose hash or inline RLP must be recomputed. If a bit
    /// is set here, the bits on the path to this branch are set in all ancestors.
    pub(crate) dirty_mask: u16,
    /// Bit mask of the trie branch's children that are referenced by their inline RLP instead of a
    /// hash.
    pub(crate) inline_mask: u16,
    /// Index of the key nibble that selects among the trie branch's children.
    pub(crate) depth: u8,
    /// The cached number of accounts and slots below the branch. Zero until it is computed, and
    /// reset by a change.
    pub(crate) weight: SubtrieLeafCount,
    /// The logical time of the last change below this trie branch.
    pub(crate) changed_at: TrieLogicalTime,
}

impl TrieBranchHeader {
    /// Records a change below this trie branch, and invalidates its cached count of accounts and
    /// slots.
    #[inline]
    pub(crate) const fn record_change(&mut self, clock: TrieLogicalTime) {
        self.weight = SubtrieLeafCount::ZERO;
        self.changed_at = clock;
    }

    #[inline]
    pub(crate) const fn has_child(&self, nibble: usize) -> bool {
        self.child_mask & (1 << nibble) != 0
    }

    pub(crate) const fn child_count(&self) -> usize {
        self.child_mask.count_ones() as usize
    }

    /// Returns the arena position that the child at `nibble` has, or would have if it existed.
    #[inline]
    pub(crate) const fn child_position(&self, nibble: usize) -> usize {
        self.run_start as usize + (self.child_mask & ((1 << nibble) - 1)).count_ones() as usize
    }
}

/// A placeholder for a trie node that was evicted from memory. It covers all keys that start with
/// the first `depth` nibbles of `key`.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct EvictedTrieNodeStub {
    pub(crate) key: B256,
    pub(crate) depth: u8,
    pub(crate) weight: SubtrieLeafCount,
}

const FREE_LIST_END: u32 = u32::MAX;

/// Storage for the nodes of one subtrie, with free lists for reuse.
#[derive(Clone, Debug)]
pub(crate) struct TrieNodeArena<L: TrieLeaf> {
    pub(crate) branches: Vec<TrieBranchHeader>,
    pub(crate) children: Vec<TrieNodeHandle>,
    pub(crate) child_refs: Vec<[u8; 32]>,
    pub(crate) leaves: Vec<L>,
    pub(crate) stubs: Vec<EvictedTrieNodeStub>,
    /// The logical time of the trie change that is being made.
    pub(crate) clock: TrieLogicalTime,
    free_stubs: Vec<u32>,
    free_leaves: Vec<u32>,
    free_branch: u32,
    /// Heads of the free lists of runs, the contiguous ranges that hold a branch's 2 to 16
    /// children, by length. The first child of a freed run links to the next run.
    free_runs: [u32; 15],
}

impl<L: TrieLeaf> Default for TrieNodeArena<L> {
    fn default() -> Self {
        Self {
            branches: Vec::new(),
            children: Vec::new(),
            child_refs: Vec::new(),
            leaves: Vec::new(),
            stubs: Vec::new(),
            clock: TrieLogicalTime::ZERO,
            free_stubs: Vec::new(),
            free_leaves: Vec::new(),
            free_branch: FREE_LIST_END,
            free_runs: [FREE_LIST_END; 15],
        }
    }
}

impl<L: TrieLeaf> TrieNodeArena<L> {
    pub(crate) const fn leaf_count(&self) -> usize {
        self.leaves.len() - self.free_leaves.len()
    }

    pub(crate) fn insert_stub(&mut self, stub: EvictedTrieNodeStub) -> TrieNodeHandle {
        if let Some(index) = self.free_stubs.pop() {
            self.stubs[index as usize] = stub;
            return TrieNodeHandle::stub(index);
        }
        reserve_by_eighth(&mut self.stubs, 1);
        self.stubs.push(stub);
        TrieNodeHandle::stub(self.stubs.len() as u32 - 1)
    }

    pub(crate) fn remove_stub(&mut self, index: u32) {
        self.free_stubs.push(index);
    }

    pub(crate) fn insert_leaf(&mut self, leaf: L) -> TrieNodeHandle {
        if let Some(index) = self.free_leaves.pop() {
            self.leaves[index as usize] = leaf;
            return TrieNodeHandle::leaf(index);
        }
        reserve_by_eighth(&mut self.leaves, 1);
        self.leaves.push(leaf);
        assert!(
            self.leaves.len() < TrieNodeHandle::LEAF_BIT as usize,
            "a subtrie has fewer than 2^31 leaves"
        );
        TrieNodeHandle::leaf(self.leaves.len() as u32 - 1)
    }

    pub(crate) fn remove_leaf(&mut self, index: u32) -> L {
        self.free_leaves.push(index);
        std::mem::take(&mut self.leaves[index as usize])
    }

    /// Inserts a trie branch at `depth` with `children` in nibble order, all marked dirty.
    pub(crate) fn insert_branch(
        &mut self,
        depth: usize,
        child_mask: u16,
        children: &[TrieNodeHandle],
    ) -> TrieNodeHandle {
        let depth = depth as u8;
        let changed_at = self.clock;
        let branch = TrieBranchHeader {
            child_mask,
            dirty_mask: child_mask,
            depth,
            changed_at,
            ..TrieBranchHeader::default()
        };
        self.insert_branch_copy(&branch, children, &[])
    }

    /// Inserts a copy of a trie branch from another arena. `children` are already in this arena,
    /// and `refs` are their references.
    pub(crate) fn insert_branch_copy(
        &mut self,
        branch: &TrieBranchHeader,
        children: &[TrieNodeHandle],
        refs: &[[u8; 32]],
    ) -> TrieNodeHandle {
        let run = self.allocate_run(children.len());
        self.children[run..run + children.len()].copy_from_slice(children);
        self.child_refs[run..run + refs.len()].copy_from_slice(refs);
        let branch = TrieBranchHeader { run_start: run as u32, ..*branch };
        let index = self.free_branch;
        if index == FREE_LIST_END {
            reserve_by_eighth(&mut self.branches, 1);
            self.branches.push(branch);
            return TrieNodeHandle::branch(self.branches.len() as u32 - 1);
        }
        self.free_branch = self.branches[index as usize].run_start;
        self.branches[index as usize] = branch;
        TrieNodeHandle::branch(index)
    }

    /// Returns the hash or inline RLP of a trie branch's child at `nibble`, which must exist and
    /// not be dirty.
    pub(crate) fn child_ref(&self, branch: &TrieBranchHeader, nibble: usize) -> TrieNodeRef {
        TrieNodeRef::from_stored(
            &self.child_refs[branch.child_position(nibble)],
            branch.inline_mask & (1 << nibble) != 0,
        )
    }

    /// Sets the hashes or inline RLP of all children of a new trie branch.
    pub(crate) fn set_child_refs(&mut self, index: u32, refs: &[TrieNodeRef]) {
        let branch = &mut self.branches[index as usize];
        let mask = branch.child_mask;
        for (nibble, node) in (0..16).filter(|nibble| mask & (1 << nibble) != 0).zip(refs) {
            self.child_refs[branch.child_position(nibble)] = *node.bytes();
            branch.inline_mask |= u16::from(node.is_inline()) << nibble;
        }
        branch.dirty_mask = 0;
    }

    /// Adds a child to the trie branch and marks it dirty.
    pub(crate) fn add_child(&mut self, index: u32, nibble: usize, child: TrieNodeHandle) {
        let branch = self.branches[index as usize];
        let old = branch.run_start as usize;
        let count = branch.child_count();
        let before = branch.child_position(nibble) - old;
        let run = self.allocate_run(count + 1);
        self.move_entries(old, run, before);
        self.children[run + before] = child;
        self.move_entries(old + before, run + before + 1, count - before);
        self.free_run(old, count);
        let branch = &mut self.branches[index as usize];
        branch.run_start = run as u32;
        branch.child_mask |= 1 << nibble;
        branch.dirty_mask |= 1 << nibble;
        branch.record_change(self.clock);
    }

    /// Removes a child from a trie branch that has at least three.
    pub(crate) fn remove_child(&mut self, index: u32, nibble: usize) {
        let branch = self.branches[index as usize];
        let old = branch.run_start as usize;
        let count = branch.child_count();
        let before = branch.child_position(nibble) - old;
        let run = self.allocate_run(count - 1);
        self.move_entries(old, run, before);
        self.move_entries(old + before + 1, run + before, count - before - 1);
        self.free_run(old, count);
        let branch = &mut self.branches[index as usize];
        branch.run_start = run as u32;
        branch.child_mask &= !(1 << nibble);
        branch.dirty_mask &= branch.child_mask;
        branch.inline_mask &= branch.child_mask;
        branch.record_change(self.clock);
    }

    /// Frees a trie branch's header and child slots, but not the child nodes.
    pub(crate) fn remove_branch(&mut self, index: u32) {
        let branch = self.branches[index as usize];
        self.free_run(branch.run_start as usize, branch.child_count());
        self.branches[index as usize] =
            TrieBranchHeader { run_start: self.free_branch, ..Default::default() };
        self.free_branch = index;
    }

    /// Reserves capacity for exactly this many more trie branches and child entries.
    pub(crate) fn reserve_exact(&mut self, branches: usize, entries: usize) {
        self.branches.reserve_exact(branches);
        self.children.reserve_exact(entries);
        self.child_refs.reserve_exact(entries);
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.branches.capacity() * size_of::<TrieBranchHeader>()
            + self.children.capacity() * size_of::<TrieNodeHandle>()
            + self.child_refs.capacity() * size_of::<[u8; 32]>()
            + self.leaves.capacity() * size_of::<L>()
            + self.stubs.capacity() * size_of::<EvictedTrieNodeStub>()
            + self.free_stubs.capacity() * size_of::<u32>()
            + self.free_leaves.capacity() * size_of::<u32>()
    }

    fn allocate_run(&mut self, len: usize) -> usize {
        let head = self.free_runs[len - 2];
        if head != FREE_LIST_END {
            self.free_runs[len - 2] = self.children[head as usize].0;
            return head as usize;
        }
        let run = self.children.len();
        reserve_by_eighth(&mut self.children, len);
        reserve_by_eighth(&mut self.child_refs, len);
        self.children.resize(run + len, TrieNodeHandle::EMPTY);
        self.child_refs.resize(run + len, [0; 32]);
        run
    }

    fn free_run(&mut self, run: usize, len: usize) {
        self.children[run] = TrieNodeHandle(self.free_runs[len - 2]);
        self.free_runs[len - 2] = run as u32;
    }

    fn move_entries(&mut self, from: usize, to: usize, count: usize) {
        self.children.copy_within(from..from + count, to);
        self.child_refs.copy_within(from..from + count, to);
    }
}

/// Reserves room for `more` items, growing by an eighth. Doubling would waste a third of the trie's
/// memory.
pub(crate) fn reserve_by_eighth<T>(items: &mut Vec<T>, additional: usize) {
    if items.capacity() - items.len() < additional {
        items.reserve_exact(additional.max(items.len() / 8));
    }
}
