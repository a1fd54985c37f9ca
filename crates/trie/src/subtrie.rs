//! A Merkle-Patricia trie over the keys of one prefix, in one arena, hashed on demand.
//!
//! It is stored as a radix tree: a branch records the nibble at which its children differ, leaves
//! hold whole keys, and extension nodes exist only in the encoding. Insertion and removal therefore
//! touch one branch, and collapsing extensions needs no code. A node's reference (hash or RLP) is
//! stored in its parent. Changed paths are marked dirty up to the root and rehashed by
//! [`Subtrie::hash_group`].

use crate::{
    arena::{Arena, Kind, Node},
    cold::Context,
    encode::{self, KEY_NIBBLES, NodeRef, common_prefix, nibble},
    error::TrieError,
    leaf::Leaf,
    memory::Tick,
};
use alloy_primitives::{B256, keccak256};
use alloy_trie::EMPTY_ROOT_HASH;
use blockraft_keccak::HashBatch;

/// The panic message for reaching a stub where the caller must have reloaded it.
pub(crate) const LEAVES_THERE: &str = "what is needed was read before";
/// Number of nodes that are prefetched together. They must stay in the CPU cache until they are
/// encoded.
const WARM_NODES: usize = 64;

/// A Merkle-Patricia trie over the keys of one prefix.
#[derive(Clone, Debug)]
pub(crate) struct Subtrie<L: Leaf> {
    pub(crate) arena: Arena<L>,
    pub(crate) root: Node,
    pub(crate) root_dirty: bool,
    /// Approximate number of nodes that need hashing.
    marks: u32,
    pub(crate) side: L::SideTable,
}

/// The root node of a subtrie, without its starting depth: it is the child of a branch if there are
/// other subtries, and may be the root of the whole trie if not.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SubtrieTop {
    Empty,
    Leaf {
        key: B256,
        value: Vec<u8>,
    },
    /// A branch at `depth` under the first `depth` nibbles of `key`.
    Branch {
        key: B256,
        depth: usize,
        node: NodeRef,
    },
}

impl SubtrieTop {
    /// Returns a key below this node. For a branch, only its first `depth` nibbles are significant.
    pub(crate) const fn key(&self) -> Option<&B256> {
        match self {
            Self::Empty => None,
            Self::Leaf { key, .. } | Self::Branch { key, .. } => Some(key),
        }
    }

    /// The reference that a parent holds if this node starts at `start`; `None` if the subtrie is
    /// empty.
    pub(crate) fn node_ref(&self, start: usize, message: &mut Vec<u8>) -> Option<NodeRef> {
        match self {
            Self::Empty => None,
            Self::Leaf { key, value } => {
                encode::leaf(key, start, value, message);
                Some(NodeRef::to(message))
            }
            Self::Branch { depth, node, .. } if *depth == start => Some(*node),
            Self::Branch { key, depth, node } => {
                encode::extension(key, start, *depth, node, message);
                Some(NodeRef::to(message))
            }
        }
    }

    /// The hash of this node as the root of a whole trie.
    pub(crate) fn root_hash(&self) -> B256 {
        let mut message = Vec::new();
        match self {
            // A root is hashed even if its RLP is short.
            Self::Leaf { key, value } => {
                encode::leaf(key, 0, value, &mut message);
                keccak256(&message)
            }
            _ => self.node_ref(0, &mut message).map_or(EMPTY_ROOT_HASH, |node| node.root_hash()),
        }
    }
}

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
    /// The branch that stores the reference. The following fields give the child's nibble, its
    /// starting depth and its arena index.
    parent: u32,
    nibble: u8,
    start: u8,
    place: u32,
}

/// The branches from the root down to a node, and that node.
pub(crate) struct Walk {
    branches: [u32; KEY_NIBBLES],
    len: usize,
    pub(crate) end: Kind,
}

impl Walk {
    pub(crate) fn path(&self) -> &[u32] {
        &self.branches[..self.len]
    }
}

impl<L: Leaf> Default for Subtrie<L> {
    fn default() -> Self {
        Self {
            arena: Arena::default(),
            root: Node::EMPTY,
            root_dirty: true,
            marks: 0,
            side: L::SideTable::default(),
        }
    }
}

impl<L: Leaf> Subtrie<L> {
    /// Builds a trie from leaves that are sorted by key. Nothing is hashed yet.
    pub(crate) fn build(leaves: Vec<L>, side: L::SideTable, clock: Tick) -> Self {
        assert!(
            leaves.is_sorted_by(|a, b| a.key() < b.key()),
            "leaves to build from are sorted and unique"
        );
        let mut trie = Self { side, ..Self::default() };
        let (branches, places) = count_nodes(&leaves);
        trie.arena.leaves = leaves;
        trie.arena.clock = clock;
        trie.arena.reserve_exact(branches, places);
        trie.root = trie.build_range(0, trie.arena.leaves.len());
        trie.marks = trie.arena.leaves.len() as u32;
        trie
    }

    fn build_range(&mut self, from: usize, to: usize) -> Node {
        match to - from {
            0 => return Node::EMPTY,
            1 => return Node::leaf(from as u32),
            _ => {}
        }
        let leaves = &self.arena.leaves;
        let depth = common_prefix(leaves[from].key(), leaves[to - 1].key());
        let mut mask = 0;
        let mut count = 0;
        let mut ends = [0; 16];
        let mut next = from;
        while next < to {
            let digit = nibble(leaves[next].key(), depth);
            next += leaves[next..to].partition_point(|l| nibble(l.key(), depth) == digit);
            mask |= 1 << digit;
            ends[count] = next;
            count += 1;
        }
        let mut children = [Node::EMPTY; 16];
        let mut start = from;
        for (child, end) in children.iter_mut().zip(&ends[..count]) {
            *child = self.build_range(start, *end);
            start = *end;
        }
        self.arena.insert_branch(depth, mask, &children[..count])
    }

    pub(crate) const fn is_empty(&self) -> bool {
        matches!(self.root.kind(), Kind::Empty)
    }

    /// Whether something changed since it was hashed.
    pub(crate) const fn is_dirty(&self) -> bool {
        self.root_dirty
    }

    /// Returns the approximate number of nodes that need hashing.
    pub(crate) const fn marks(&self) -> usize {
        self.marks as usize
    }

    /// Returns the number of leaves in memory.
    pub(crate) const fn leaf_count(&self) -> usize {
        self.arena.leaf_count()
    }

    pub(crate) fn get(&self, key: &B256) -> Option<&L> {
        let walk = self.walk(key);
        assert!(!matches!(walk.end, Kind::Stub(_)), "{LEAVES_THERE}");
        self.find(&walk, key).map(|index| &self.arena.leaves[index as usize])
    }

    /// Prefetches the paths to `keys`, level by level, so that the memory accesses for many keys
    /// overlap. Otherwise each step down would stall on memory.
    pub(crate) fn warm<'a>(&self, keys: impl Iterator<Item = &'a B256> + Clone) {
        let mut nodes: Vec<Node> = keys.clone().map(|_| self.root).collect();
        loop {
            let mut descended = false;
            for (node, key) in nodes.iter_mut().zip(keys.clone()) {
                if let Kind::Branch(index) = node.kind() {
                    let branch = &self.arena.branches[index as usize];
                    let digit = nibble(key, usize::from(branch.depth));
                    *node = if branch.has(digit) {
                        self.arena.children[branch.place(digit)]
                    } else {
                        Node::EMPTY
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
            if let Kind::Leaf(index) = node.kind() {
                seen ^= self.arena.leaves[index as usize].key().0[31];
            }
        }
        std::hint::black_box(seen);
    }

    /// Updates the leaf of `key` with `change` or, if there is none, inserts the leaf that `insert`
    /// returns. `change` returns whether the encoded value may have changed. Reloads stubs as
    /// needed.
    pub(crate) fn upsert(
        &mut self,
        key: &B256,
        context: &impl Context<L>,
        insert: impl FnOnce(&mut L::SideTable) -> Option<L>,
        change: impl FnOnce(&mut L, &mut L::SideTable) -> Result<bool, TrieError>,
    ) -> Result<(), TrieError> {
        self.arena.clock = context.clock();
        let walk = self.reveal(key, context)?;
        if let Some(index) = self.find(&walk, key) {
            if change(&mut self.arena.leaves[index as usize], &mut self.side)? {
                self.mark(walk.path(), key);
            }
        } else if let Some(leaf) = insert(&mut self.side) {
            let leaf = self.arena.insert_leaf(leaf);
            self.attach(&walk, key, leaf);
        }
        Ok(())
    }

    /// Removes the leaf of `key`, if there is one. Reloads stubs as needed.
    pub(crate) fn remove(
        &mut self,
        key: &B256,
        context: &impl Context<L>,
    ) -> Result<Option<L>, TrieError> {
        self.arena.clock = context.clock();
        let walk = self.reveal(key, context)?;
        let Some(index) = self.find(&walk, key) else { return Ok(None) };
        self.reveal_sibling(&walk, key, context)?;
        self.detach(walk.path(), key);
        Ok(Some(self.arena.remove_leaf(index)))
    }

    /// All leaves in the order of their keys; none may be below a stub.
    pub(crate) fn leaves(&self) -> Vec<&L> {
        let mut out = Vec::with_capacity(self.leaf_count());
        let mut todo = vec![self.root];
        while let Some(node) = todo.pop() {
            match node.kind() {
                Kind::Empty => {}
                Kind::Leaf(index) => out.push(&self.arena.leaves[index as usize]),
                Kind::Branch(index) => todo.extend(self.children_of(index).iter().rev()),
                Kind::Stub(_) => unreachable!("{LEAVES_THERE}"),
            }
        }
        out
    }

    /// Returns the memory usage in bytes, excluding `side`.
    pub(crate) fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.arena.memory_bytes()
    }

    pub(crate) fn children_of(&self, index: u32) -> &[Node] {
        let branch = &self.arena.branches[index as usize];
        &self.arena.children[branch.run as usize..][..branch.child_count()]
    }

    /// Follows `key` down to where it ends: its leaf, another leaf, or a branch without such a
    /// child.
    pub(crate) fn walk(&self, key: &B256) -> Walk {
        let mut walk = Walk { branches: [0; KEY_NIBBLES], len: 0, end: self.root.kind() };
        while let Kind::Branch(index) = walk.end {
            walk.branches[walk.len] = index;
            walk.len += 1;
            let branch = &self.arena.branches[index as usize];
            let digit = nibble(key, usize::from(branch.depth));
            if !branch.has(digit) {
                break;
            }
            walk.end = self.arena.children[branch.place(digit)].kind();
        }
        walk
    }

    fn find(&self, walk: &Walk, key: &B256) -> Option<u32> {
        match walk.end {
            Kind::Leaf(index) if self.arena.leaves[index as usize].key() == key => Some(index),
            _ => None,
        }
    }

    /// Returns any key below `node`. All keys there share its leading nibbles.
    pub(crate) fn any_key(&self, mut node: Kind) -> &B256 {
        loop {
            match node {
                Kind::Leaf(index) => return self.arena.leaves[index as usize].key(),
                Kind::Branch(index) => node = self.children_of(index)[0].kind(),
                Kind::Stub(index) => return &self.arena.stubs[index as usize].key,
                Kind::Empty => unreachable!("only a root can be empty"),
            }
        }
    }

    /// Marks the branches in `path` as dirty in the direction of `key`.
    fn mark(&mut self, path: &[u32], key: &B256) {
        self.marks = self.marks.saturating_add(1);
        for index in path.iter().rev() {
            let branch = &mut self.arena.branches[*index as usize];
            let bit = 1 << nibble(key, usize::from(branch.depth));
            if branch.dirty & bit != 0 {
                return; // Then so are those above.
            }
            branch.dirty |= bit;
            branch.touch(self.arena.clock);
        }
        self.root_dirty = true;
    }

    fn attach(&mut self, walk: &Walk, key: &B256, leaf: Node) {
        if walk.end == Kind::Empty {
            self.root = leaf;
            self.root_dirty = true;
            return;
        }
        let other = *self.any_key(walk.end);
        let depth = common_prefix(key, &other);
        // Find the first branch at or below the nibble where `key` diverges from the existing keys.
        let above = walk
            .path()
            .iter()
            .position(|i| usize::from(self.arena.branches[*i as usize].depth) >= depth)
            .unwrap_or(walk.len);
        let path = &walk.path()[..above];
        let digit = nibble(key, depth);
        match walk.path().get(above) {
            Some(index) if usize::from(self.arena.branches[*index as usize].depth) == depth => {
                self.arena.add_child(*index, digit, leaf);
            }
            _ => {
                let below = self.child(path, key);
                let other_digit = nibble(&other, depth);
                let children = if digit < other_digit { [leaf, below] } else { [below, leaf] };
                let branch =
                    self.arena.insert_branch(depth, 1 << digit | 1 << other_digit, &children);
                self.set_child(path, key, branch);
            }
        }
        self.mark(path, key);
    }

    /// Removes the leaf of `key` under the last branch of `path` (or under the root).
    fn detach(&mut self, path: &[u32], key: &B256) {
        let Some((index, above)) = path.split_last() else {
            self.root = Node::EMPTY;
            self.root_dirty = true;
            return;
        };
        let branch = self.arena.branches[*index as usize];
        let digit = nibble(key, usize::from(branch.depth));
        if branch.child_count() > 2 {
            self.arena.remove_child(*index, digit);
            self.mark(above, key);
            return;
        }
        let other = (branch.mask & !(1 << digit)).trailing_zeros() as usize;
        let remaining = self.arena.children[branch.place(other)];
        self.arena.remove_branch(*index);
        self.set_child(above, key, remaining);
        self.mark(above, key);
    }

    /// The child towards `key` of the last branch of `path`, or the root.
    fn child(&self, path: &[u32], key: &B256) -> Node {
        path.last().map_or(self.root, |index| {
            let branch = &self.arena.branches[*index as usize];
            self.arena.children[branch.place(nibble(key, usize::from(branch.depth)))]
        })
    }

    pub(crate) fn set_child(&mut self, path: &[u32], key: &B256, node: Node) {
        match path.last() {
            None => self.root = node,
            Some(index) => {
                let branch = &self.arena.branches[*index as usize];
                let place = branch.place(nibble(key, usize::from(branch.depth)));
                self.arena.children[place] = node;
            }
        }
    }
}

/// Hashing.
impl<L: Leaf> Subtrie<L> {
    /// Recomputes all dirty references of these subtries bottom-up, and returns their tops. They
    /// are hashed together because four messages of the same length cost little more than two.
    pub(crate) fn hash_group(
        parts: &mut [&mut Self],
        scratch: &mut HashBuffers,
    ) -> Vec<SubtrieTop> {
        let HashBuffers { batch, leaves, branches, message, value } = scratch;
        let layers = collect_layers(parts, leaves, branches);
        for (tag, stale) in leaves.iter().enumerate() {
            if tag.is_multiple_of(WARM_NODES) {
                warm_leaves(parts, &leaves[tag..leaves.len().min(tag + WARM_NODES)]);
            }
            let part = &mut parts[stale.part as usize];
            let leaf = &part.arena.leaves[stale.node as usize];
            leaf.encode_value(&part.side, value);
            encode::leaf(leaf.key(), usize::from(stale.start), value, message);
            if message.len() < 32 {
                part.store(stale, &NodeRef::inline(message));
            } else {
                batch.push(tag as u32, message, |tag, hash| {
                    let stale = &leaves[tag as usize];
                    parts[stale.part as usize].store(stale, &NodeRef::hash(hash));
                });
            }
        }
        batch.flush(|tag, hash| {
            let stale = &leaves[tag as usize];
            parts[stale.part as usize].store(stale, &NodeRef::hash(hash));
        });
        for layer in layers.windows(2).rev() {
            let layer = &branches[layer[0]..layer[1]];
            let mut store = |parts: &mut [&mut Self], tag: usize, node| {
                let stale: &StaleNode = &layer[tag];
                parts[stale.part as usize].store_branch(stale, node, value);
            };
            for (tag, stale) in layer.iter().enumerate() {
                if tag.is_multiple_of(WARM_NODES) {
                    warm_refs(parts, &layer[tag..layer.len().min(tag + WARM_NODES)]);
                }
                parts[stale.part as usize].encode_branch(stale.node, message);
                if message.len() < 32 {
                    store(parts, tag, NodeRef::inline(message));
                } else {
                    batch.push(tag as u32, message, |tag, hash| {
                        store(parts, tag as usize, NodeRef::hash(hash));
                    });
                }
            }
            batch.flush(|tag, hash| store(parts, tag as usize, NodeRef::hash(hash)));
        }
        Self::hash_roots(parts, batch, message)
    }

    /// Hashes the root nodes and returns the tops. All other references must be up to date.
    fn hash_roots(
        parts: &mut [&mut Self],
        batch: &mut HashBatch,
        message: &mut Vec<u8>,
    ) -> Vec<SubtrieTop> {
        let mut tops = vec![SubtrieTop::Empty; parts.len()];
        let set_node = |top: &mut SubtrieTop, hash| {
            if let SubtrieTop::Branch { node, .. } = top {
                *node = NodeRef::hash(hash);
            }
        };
        for (index, part) in parts.iter_mut().enumerate() {
            part.root_dirty = false;
            part.marks = 0;
            match part.root.kind() {
                Kind::Empty => {}
                Kind::Leaf(leaf) => {
                    let leaf = &part.arena.leaves[leaf as usize];
                    let mut value = Vec::new();
                    leaf.encode_value(&part.side, &mut value);
                    tops[index] = SubtrieTop::Leaf { key: *leaf.key(), value };
                }
                Kind::Stub(_) => unreachable!("a root is not evicted"),
                Kind::Branch(root) => {
                    part.encode_branch(root, message);
                    let depth = usize::from(part.arena.branches[root as usize].depth);
                    let key = encode::truncate_key(part.any_key(Kind::Branch(root)), depth);
                    // A placeholder, unless the root is short.
                    let node = NodeRef::inline(&message[..message.len().min(31)]);
                    tops[index] = SubtrieTop::Branch { key, depth, node };
                    if message.len() >= 32 {
                        batch.push(index as u32, message, |tag, hash| {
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
        part: u32,
        parent: u32,
        leaves: &mut Vec<StaleNode>,
        branches: &mut Vec<StaleNode>,
    ) {
        let branch = &mut self.arena.branches[parent as usize];
        let mut dirty = std::mem::take(&mut branch.dirty);
        while dirty != 0 {
            let digit = dirty.trailing_zeros() as usize;
            dirty &= dirty - 1;
            let place = branch.place(digit);
            let stale = |node| StaleNode {
                part,
                node,
                parent,
                nibble: digit as u8,
                start: branch.depth + 1,
                place: place as u32,
            };
            match self.arena.children[place].kind() {
                Kind::Leaf(index) => leaves.push(stale(index)),
                Kind::Branch(index) => branches.push(stale(index)),
                Kind::Stub(_) => unreachable!("a stub is not changed and does not move"),
                Kind::Empty => unreachable!("a bit of the mask is a child"),
            }
        }
    }

    fn store(&mut self, stale: &StaleNode, node: &NodeRef) {
        self.arena.refs[stale.place as usize] = *node.bytes();
        let inline = &mut self.arena.branches[stale.parent as usize].inline;
        if node.is_inline() {
            *inline |= 1 << stale.nibble;
        } else {
            *inline &= !(1 << stale.nibble);
        }
    }

    /// Stores the reference to a branch, or to the extension that leads to it.
    fn store_branch(&mut self, stale: &StaleNode, node: NodeRef, message: &mut Vec<u8>) {
        let depth = usize::from(self.arena.branches[stale.node as usize].depth);
        let start = usize::from(stale.start);
        if depth == start {
            self.store(stale, &node);
        } else {
            let key = self.any_key(Kind::Branch(stale.node));
            encode::extension(key, start, depth, &node, message);
            self.store(stale, &NodeRef::to(message));
        }
    }

    pub(crate) fn encode_branch(&self, index: u32, message: &mut Vec<u8>) {
        let branch = &self.arena.branches[index as usize];
        let refs = &self.arena.refs[branch.run as usize..][..branch.child_count()];
        if branch.inline == 0 {
            encode::hashed_branch(branch.mask, refs, message);
            return;
        }
        let child = |digit| branch.has(digit).then(|| self.arena.child_ref(branch, digit));
        encode::branch(child, message);
    }
}

/// Collects the dirty nodes below the roots of `parts` and clears their marks. Branches are grouped
/// in layers, with each layer's children in the next. Returns the layer boundaries.
fn collect_layers<L: Leaf>(
    parts: &mut [&mut Subtrie<L>],
    leaves: &mut Vec<StaleNode>,
    branches: &mut Vec<StaleNode>,
) -> Vec<usize> {
    leaves.clear();
    branches.clear();
    for (index, part) in parts.iter_mut().enumerate() {
        if let Kind::Branch(root) = part.root.kind() {
            part.collect_children(index as u32, root, leaves, branches);
        }
    }
    let mut layers = vec![0];
    let mut next = 0;
    while next < branches.len() {
        layers.push(branches.len());
        warm_children(parts, &branches[next..]);
        while next < layers[layers.len() - 1] {
            let stale = branches[next];
            let part = &mut parts[stale.part as usize];
            part.collect_children(stale.part, stale.node, leaves, branches);
            next += 1;
        }
    }
    layers
}

/// See [`Subtrie::warm`].
fn warm_leaves<L: Leaf>(parts: &[&mut Subtrie<L>], leaves: &[StaleNode]) {
    let touch = |seen, stale: &StaleNode| {
        let arena = &parts[stale.part as usize].arena;
        seen ^ arena.leaves[stale.node as usize].key().0[31]
    };
    std::hint::black_box(leaves.iter().fold(0, touch));
}

/// See [`Subtrie::warm`].
fn warm_children<L: Leaf>(parts: &[&mut Subtrie<L>], branches: &[StaleNode]) {
    let touch = |seen, stale: &StaleNode| {
        let arena = &parts[stale.part as usize].arena;
        let branch = &arena.branches[stale.node as usize];
        let child = arena.children[branch.run as usize + branch.child_count() / 2];
        seen ^ u8::from(child == Node::EMPTY)
    };
    std::hint::black_box(branches.iter().fold(0, touch));
}

/// See [`Subtrie::warm`].
fn warm_refs<L: Leaf>(parts: &[&mut Subtrie<L>], branches: &[StaleNode]) {
    let mut seen = 0;
    for stale in branches {
        let arena = &parts[stale.part as usize].arena;
        let branch = &arena.branches[stale.node as usize];
        let refs = &arena.refs[branch.run as usize..][..branch.child_count()];
        // Two references are one cache line.
        for pair in refs.chunks(2) {
            seen ^= pair[0][0];
        }
    }
    std::hint::black_box(seen);
}

/// Counts the branches and run entries that a trie of these sorted leaves needs, from their common
/// prefixes.
fn count_nodes<L: Leaf>(leaves: &[L]) -> (usize, usize) {
    // Each leaf after the first adds an entry to the branch at its common prefix with the previous
    // leaf, and creates that branch unless it is already on the path.
    let mut open: Vec<usize> = Vec::with_capacity(KEY_NIBBLES);
    let mut branches = 0;
    for pair in leaves.windows(2) {
        let depth = common_prefix(pair[0].key(), pair[1].key());
        while open.last().is_some_and(|d| *d > depth) {
            open.pop();
        }
        if open.last() != Some(&depth) {
            open.push(depth);
            branches += 1;
        }
    }
    let places = if branches == 0 { 0 } else { leaves.len() + branches - 1 };
    (branches, places)
}
