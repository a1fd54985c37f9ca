//! The arena that stores the nodes of one subtrie: vectors, and indices into them.
//!
//! A branch is a header plus a *run*: a contiguous range with one entry per child in two parallel
//! vectors. One holds child nodes (4 bytes each, so a traversal touches little memory), and the
//! other child references (32 bytes each, so hashing a branch reads one range instead of sixteen
//! nodes). Freed runs are kept in one free list per length.

use crate::{encode::NodeRef, leaf::Leaf, record::Weight, tick::Tick};
use alloy_primitives::B256;

/// A handle to a node in an arena: empty, a leaf, a branch or a stub.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Node(u32);

/// A decoded [`Node`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Empty,
    Leaf(u32),
    Branch(u32),
    /// An evicted node, including all its descendants.
    Stub(u32),
}

impl Node {
    pub(crate) const EMPTY: Self = Self(u32::MAX);
    const LEAF_BIT: u32 = 1 << 31;
    /// The bit of a handle that marks it as a stub.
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
    pub(crate) const fn kind(self) -> Kind {
        if self.0 == Self::EMPTY.0 {
            Kind::Empty
        } else if self.0 & Self::LEAF_BIT != 0 {
            Kind::Leaf(self.0 & !Self::LEAF_BIT)
        } else if self.0 & Self::STUB_BIT != 0 {
            Kind::Stub(self.0 & !Self::STUB_BIT)
        } else {
            Kind::Branch(self.0)
        }
    }
}

/// The fixed-size part of a branch node; its children are in the arena's run. Each mask has one bit
/// per nibble.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Branch {
    /// Start of the branch's run. In a freed header, the index of the next freed header.
    pub(crate) run: u32,
    /// Mask of the existing children, of which there are at least two.
    pub(crate) mask: u16,
    /// Mask of the children whose reference must be recomputed. If a bit is set here, the bits on
    /// the path to this branch are set in all ancestors.
    pub(crate) dirty: u16,
    /// Mask of the children whose reference is their inline RLP instead of a hash.
    pub(crate) inline: u16,
    /// Index of the key nibble that selects the child.
    pub(crate) depth: u8,
    /// The cached number of accounts and slots below the branch. Zero until it is computed, and
    /// reset by a change.
    pub(crate) weight: Weight,
    /// The tick of the last change below this branch.
    pub(crate) changed: Tick,
}

impl Branch {
    /// Records a change below this branch and invalidates its cached weight.
    #[inline]
    pub(crate) const fn touch(&mut self, clock: Tick) {
        self.weight = Weight::ZERO;
        self.changed = clock;
    }

    #[inline]
    pub(crate) const fn has(&self, nibble: usize) -> bool {
        self.mask & (1 << nibble) != 0
    }

    pub(crate) const fn child_count(&self) -> usize {
        self.mask.count_ones() as usize
    }

    /// Returns the arena position that the child at `nibble` has, or would have if it existed.
    #[inline]
    pub(crate) const fn place(&self, nibble: usize) -> usize {
        self.run as usize + (self.mask & ((1 << nibble) - 1)).count_ones() as usize
    }
}

/// A placeholder for an evicted node. It covers all keys that start with the first `depth` nibbles
/// of `key`.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Stub {
    pub(crate) key: B256,
    pub(crate) depth: u8,
    pub(crate) weight: Weight,
}

const END_OF_LIST: u32 = u32::MAX;

/// Storage for the nodes of one subtrie, with free lists for reuse.
#[derive(Clone, Debug)]
pub(crate) struct Arena<L: Leaf> {
    pub(crate) branches: Vec<Branch>,
    pub(crate) children: Vec<Node>,
    pub(crate) refs: Vec<[u8; 32]>,
    pub(crate) leaves: Vec<L>,
    pub(crate) stubs: Vec<Stub>,
    /// The tick of the change that is being made.
    pub(crate) clock: Tick,
    free_stubs: Vec<u32>,
    free_leaves: Vec<u32>,
    free_branch: u32,
    /// Heads of the free lists of runs, for lengths 2 to 16. The first child of a freed run links
    /// to the next run.
    free_runs: [u32; 15],
}

impl<L: Leaf> Default for Arena<L> {
    fn default() -> Self {
        Self {
            branches: Vec::new(),
            children: Vec::new(),
            refs: Vec::new(),
            leaves: Vec::new(),
            stubs: Vec::new(),
            clock: Tick::ZERO,
            free_stubs: Vec::new(),
            free_leaves: Vec::new(),
            free_branch: END_OF_LIST,
            free_runs: [END_OF_LIST; 15],
        }
    }
}

impl<L: Leaf> Arena<L> {
    pub(crate) const fn leaf_count(&self) -> usize {
        self.leaves.len() - self.free_leaves.len()
    }

    pub(crate) fn insert_stub(&mut self, stub: Stub) -> Node {
        if let Some(index) = self.free_stubs.pop() {
            self.stubs[index as usize] = stub;
            return Node::stub(index);
        }
        reserve(&mut self.stubs, 1);
        self.stubs.push(stub);
        Node::stub(self.stubs.len() as u32 - 1)
    }

    pub(crate) fn remove_stub(&mut self, index: u32) {
        self.free_stubs.push(index);
    }

    pub(crate) fn insert_leaf(&mut self, leaf: L) -> Node {
        if let Some(index) = self.free_leaves.pop() {
            self.leaves[index as usize] = leaf;
            return Node::leaf(index);
        }
        reserve(&mut self.leaves, 1);
        self.leaves.push(leaf);
        assert!(
            self.leaves.len() < Node::LEAF_BIT as usize,
            "a subtrie has fewer than 2^31 leaves"
        );
        Node::leaf(self.leaves.len() as u32 - 1)
    }

    pub(crate) fn remove_leaf(&mut self, index: u32) -> L {
        self.free_leaves.push(index);
        std::mem::take(&mut self.leaves[index as usize])
    }

    /// Inserts a branch at `depth` with `children` in nibble order, all marked dirty.
    pub(crate) fn insert_branch(&mut self, depth: usize, mask: u16, children: &[Node]) -> Node {
        let depth = depth as u8;
        let changed = self.clock;
        let branch = Branch { mask, dirty: mask, depth, changed, ..Branch::default() };
        self.insert_copy(&branch, children, &[])
    }

    /// Inserts a copy of another arena's branch. `children` are already in this arena, and `refs`
    /// are their references.
    pub(crate) fn insert_copy(
        &mut self,
        branch: &Branch,
        children: &[Node],
        refs: &[[u8; 32]],
    ) -> Node {
        let run = self.insert_run(children.len());
        self.children[run..run + children.len()].copy_from_slice(children);
        self.refs[run..run + refs.len()].copy_from_slice(refs);
        let branch = Branch { run: run as u32, ..*branch };
        let index = self.free_branch;
        if index == END_OF_LIST {
            reserve(&mut self.branches, 1);
            self.branches.push(branch);
            return Node::branch(self.branches.len() as u32 - 1);
        }
        self.free_branch = self.branches[index as usize].run;
        self.branches[index as usize] = branch;
        Node::branch(index)
    }

    /// Returns the reference to the child at `nibble`, which must exist and not be dirty.
    pub(crate) fn child_ref(&self, branch: &Branch, nibble: usize) -> NodeRef {
        NodeRef::stored(&self.refs[branch.place(nibble)], branch.inline & (1 << nibble) != 0)
    }

    /// Sets the references to all children of a new branch.
    pub(crate) fn set_refs(&mut self, index: u32, refs: &[NodeRef]) {
        let branch = &mut self.branches[index as usize];
        let mask = branch.mask;
        for (nibble, node) in (0..16).filter(|nibble| mask & (1 << nibble) != 0).zip(refs) {
            self.refs[branch.place(nibble)] = *node.bytes();
            branch.inline |= u16::from(node.is_inline()) << nibble;
        }
        branch.dirty = 0;
    }

    /// Adds a child to the branch and marks it dirty.
    pub(crate) fn add_child(&mut self, index: u32, nibble: usize, child: Node) {
        let branch = self.branches[index as usize];
        let old = branch.run as usize;
        let count = branch.child_count();
        let before = branch.place(nibble) - old;
        let run = self.insert_run(count + 1);
        self.move_places(old, run, before);
        self.children[run + before] = child;
        self.move_places(old + before, run + before + 1, count - before);
        self.remove_run(old, count);
        let branch = &mut self.branches[index as usize];
        branch.run = run as u32;
        branch.mask |= 1 << nibble;
        branch.dirty |= 1 << nibble;
        branch.touch(self.clock);
    }

    /// Removes a child from a branch that has at least three.
    pub(crate) fn remove_child(&mut self, index: u32, nibble: usize) {
        let branch = self.branches[index as usize];
        let old = branch.run as usize;
        let count = branch.child_count();
        let before = branch.place(nibble) - old;
        let run = self.insert_run(count - 1);
        self.move_places(old, run, before);
        self.move_places(old + before + 1, run + before, count - before - 1);
        self.remove_run(old, count);
        let branch = &mut self.branches[index as usize];
        branch.run = run as u32;
        branch.mask &= !(1 << nibble);
        branch.dirty &= branch.mask;
        branch.inline &= branch.mask;
        branch.touch(self.clock);
    }

    /// Frees a branch's header and run, but not its children.
    pub(crate) fn remove_branch(&mut self, index: u32) {
        let branch = self.branches[index as usize];
        self.remove_run(branch.run as usize, branch.child_count());
        self.branches[index as usize] = Branch { run: self.free_branch, ..Default::default() };
        self.free_branch = index;
    }

    /// Reserves capacity for exactly this many more branches and child entries.
    pub(crate) fn reserve_exact(&mut self, branches: usize, entries: usize) {
        self.branches.reserve_exact(branches);
        self.children.reserve_exact(entries);
        self.refs.reserve_exact(entries);
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.branches.capacity() * size_of::<Branch>()
            + self.children.capacity() * size_of::<Node>()
            + self.refs.capacity() * size_of::<[u8; 32]>()
            + self.leaves.capacity() * size_of::<L>()
            + self.stubs.capacity() * size_of::<Stub>()
            + self.free_stubs.capacity() * size_of::<u32>()
            + self.free_leaves.capacity() * size_of::<u32>()
    }

    fn insert_run(&mut self, len: usize) -> usize {
        let head = self.free_runs[len - 2];
        if head != END_OF_LIST {
            self.free_runs[len - 2] = self.children[head as usize].0;
            return head as usize;
        }
        let run = self.children.len();
        reserve(&mut self.children, len);
        reserve(&mut self.refs, len);
        self.children.resize(run + len, Node::EMPTY);
        self.refs.resize(run + len, [0; 32]);
        run
    }

    fn remove_run(&mut self, run: usize, len: usize) {
        self.children[run] = Node(self.free_runs[len - 2]);
        self.free_runs[len - 2] = run as u32;
    }

    fn move_places(&mut self, from: usize, to: usize, count: usize) {
        self.children.copy_within(from..from + count, to);
        self.refs.copy_within(from..from + count, to);
    }
}

/// Reserves room for `more` items, growing by an eighth. Doubling would waste a third of the trie's
/// memory.
pub(crate) fn reserve<T>(items: &mut Vec<T>, additional: usize) {
    if items.capacity() - items.len() < additional {
        items.reserve_exact(additional.max(items.len() / 8));
    }
}
