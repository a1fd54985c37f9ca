//! Loads the nodes for a range of keys from a [`TrieNodeSource`]: at startup, for a historical
//! block, or to replace a stub.
//!
//! Where the table has a record, its children become stubs, and only those above stale keys are
//! loaded recursively. Elsewhere the flat state is read in pieces of bounded size, which are hashed
//! in parallel. Once the [`TrieMemoryBudget`] is exhausted, each finished piece passes its records
//! to the sink and is evicted down to its root, so a range of any size loads in little memory.

use crate::{
    TrieError, TrieNodeSource,
    arena::{EvictedTrieNodeStub, TrieNodeHandle, TrieNodeKind},
    leaf::{SlotLeaf, TrieLeaf},
    logical_clock::TrieLogicalTime,
    node_rlp::{KEY_NIBBLES, TrieNodeRef, nibble_at},
    node_source::KeyPrefixRange,
    stored_branch_node::{StoredTrieBranch, SubtrieLeafCount, TrieBranchTableUpdate},
    subtrie::{Subtrie, SubtrieTopNode, TrieEvictionBounds, TrieHashingBuffers},
};
use alloy_primitives::{B256, U256};
use rayon::prelude::*;
use std::sync::atomic::{AtomicIsize, Ordering};

/// Maximum number of trie leaves that are read from the flat state and hashed in one piece.
const LOAD_BATCH_LEAVES_MAX: usize = 1024;

/// The remaining bytes of memory for loaded trie nodes, shared by the partitions of one trie.
#[derive(Debug)]
pub struct TrieMemoryBudget(AtomicIsize);

impl TrieMemoryBudget {
    /// Creates a memory budget for trie nodes. With zero bytes only the roots of partitions stay in
    /// memory.
    pub fn new(bytes: usize) -> Self {
        Self(AtomicIsize::new(bytes.try_into().unwrap_or(isize::MAX)))
    }

    /// Deducts `bytes` from the trie's memory budget, and returns whether it covered them.
    fn deduct(&self, bytes: usize) -> bool {
        self.0.fetch_sub(bytes as isize, Ordering::Relaxed) >= bytes as isize
    }
}

/// A callback that stores the trie branches that are evicted from memory while a trie is loaded.
/// Updates must reach the table in the order of the calls.
pub type TrieBranchSink<'a> = dyn Fn(TrieBranchTableUpdate) -> Result<(), TrieError> + Sync + 'a;

/// A type of trie leaf that can be loaded from the flat state.
pub(crate) trait FlatStateLeaf: TrieLeaf {
    /// The leaf's value in the flat state.
    type Value: Send + Sync;

    /// Visits the flat state's entries in a key range, in key order.
    fn visit_range(
        source: &dyn TrieNodeSource,
        span: &KeyPrefixRange,
        visit: &mut dyn FnMut(B256, Self::Value) -> bool,
    ) -> Result<(), TrieError>;

    /// Creates a leaf from its flat state entry, and loads its storage trie if it has one.
    fn from_flat_state(
        key: B256,
        value: &Self::Value,
        side_table: &mut Self::SideTable,
        loader: &TrieLoader<'_>,
        has_records: bool,
    ) -> Result<Self, TrieError>;
}

impl FlatStateLeaf for SlotLeaf {
    type Value = U256;

    fn visit_range(
        source: &dyn TrieNodeSource,
        span: &KeyPrefixRange,
        visit: &mut dyn FnMut(B256, U256) -> bool,
    ) -> Result<(), TrieError> {
        source.visit_slots(
            span.account.expect("slots have an owner"),
            span.first_key,
            span.last_key(),
            visit,
        )
    }

    fn from_flat_state(
        key: B256,
        value: &U256,
        _: &mut (),
        _: &TrieLoader<'_>,
        _: bool,
    ) -> Result<Self, TrieError> {
        Ok(Self { key, value: *value })
    }
}

/// Loads trie nodes from disk within a memory budget.
pub(crate) struct TrieLoader<'a> {
    pub(crate) source: &'a dyn TrieNodeSource,
    pub(crate) budget: &'a TrieMemoryBudget,
    pub(crate) sink: Option<&'a TrieBranchSink<'a>>,
    /// The logical time that every loaded trie node gets as its last change.
    pub(crate) tick: TrieLogicalTime,
}

/// The hashed subtrie that was loaded for one key range.
pub(crate) struct LoadedSubtrie<L: TrieLeaf> {
    pub(crate) trie: Subtrie<L>,
    pub(crate) top: SubtrieTopNode,
    /// Whether the subtrie was evicted down to its root because it exceeded the memory budget. The
    /// sink then has its records.
    is_evicted: bool,
}

/// A child of a trie branch that is being loaded from disk.
enum LoadedBranchChild<L: TrieLeaf> {
    Empty,
    Stub(TrieNodeRef, SubtrieLeafCount),
    Loaded(Box<LoadedSubtrie<L>>),
}

impl<L: TrieLeaf> From<LoadedSubtrie<L>> for LoadedBranchChild<L> {
    fn from(loaded: LoadedSubtrie<L>) -> Self {
        if loaded.trie.is_empty() { Self::Empty } else { Self::Loaded(Box::new(loaded)) }
    }
}

impl TrieLoader<'_> {
    /// Loads the subtrie of a key range. The branch table is used only if `has_records` is set,
    /// because it may hold outdated records below a light node.
    pub(crate) fn load<L: FlatStateLeaf>(
        &self,
        span: &KeyPrefixRange,
        has_records: bool,
    ) -> Result<LoadedSubtrie<L>, TrieError> {
        match if has_records { self.highest_record(span)? } else { None } {
            Some((extension, record)) => self.load_from_record(span, &extension, &record),
            None => self.load_from_flat_state(span, has_records),
        }
    }

    /// Returns the highest trie branch that is stored on disk for a key range, and the extension
    /// nibbles that lead to it. A malformed record counts as none.
    fn highest_record(
        &self,
        span: &KeyPrefixRange,
    ) -> Result<Option<(Vec<u8>, StoredTrieBranch)>, TrieError> {
        let prefix = span.path();
        let Some((mut path, value)) = self.source.first_branch_record(&prefix)? else {
            return Ok(None);
        };
        let extension = path.split_off(prefix.len());
        // A longer path is in the storage of the range's only account.
        let is_branch =
            span.depth + extension.len() < KEY_NIBBLES && extension.iter().all(|digit| *digit < 16);
        Ok(StoredTrieBranch::decode(&value).filter(|_| is_branch).map(|record| (extension, record)))
    }

    fn load_from_record<L: FlatStateLeaf>(
        &self,
        span: &KeyPrefixRange,
        extension: &[u8],
        record: &StoredTrieBranch,
    ) -> Result<LoadedSubtrie<L>, TrieError> {
        let is_stale = |span: &KeyPrefixRange| {
            self.source.has_stale_keys(span.account, span.first_key, span.last_key())
        };
        let child = |digit: usize| {
            let span = span.child(digit);
            let stored = match extension.split_first() {
                Some((next, rest)) if usize::from(*next) == digit => {
                    return self.load_from_record(&span, rest, record).map(LoadedBranchChild::from);
                }
                Some(_) => None,
                None => record.0[digit],
            };
            if is_stale(&span) {
                let is_heavy = stored.is_some_and(|(_, weight)| weight.is_heavy());
                return self.load(&span, is_heavy).map(LoadedBranchChild::from);
            }
            Ok(stored.map_or(LoadedBranchChild::Empty, |(node, weight)| {
                LoadedBranchChild::Stub(node, weight)
            }))
        };
        let children: Result<_, _> = if is_stale(span) {
            (0..16).into_par_iter().map(child).collect()
        } else {
            (0..16).map(child).collect()
        };
        self.join_children(span, children?)
    }

    fn load_from_flat_state<L: FlatStateLeaf>(
        &self,
        span: &KeyPrefixRange,
        has_records: bool,
    ) -> Result<LoadedSubtrie<L>, TrieError> {
        let mut leaves: Vec<(B256, L::Value)> = Vec::new();
        L::visit_range(self.source, span, &mut |key, value| {
            leaves.push((key, value));
            leaves.len() <= LOAD_BATCH_LEAVES_MAX
        })?;
        let unsorted = leaves.windows(2).find(|pair| pair[0].0 >= pair[1].0).map(|pair| &pair[1]);
        let outside = leaves.first().filter(|(key, _)| *key < span.first_key);
        if let Some((key, _)) = unsorted.or(outside) {
            let prefix = span.account.unwrap_or(span.first_key)[0];
            return Err(TrieError::LeafOutOfOrder { prefix, key: *key });
        }
        let Some((last, _)) = leaves.get(LOAD_BATCH_LEAVES_MAX) else {
            return self.build_from_leaves(span, &leaves, has_records);
        };
        // All children before the one that contains the last leaf were read completely.
        let unfinished = nibble_at(last, span.depth);
        let before = |digit| leaves.partition_point(|(key, _)| nibble_at(key, span.depth) < digit);
        let child = |digit: usize| {
            if digit < unfinished {
                let leaves = &leaves[before(digit)..before(digit + 1)];
                self.build_from_leaves(&span.child(digit), leaves, has_records)
            } else {
                self.load_from_flat_state(&span.child(digit), has_records)
            }
        };
        let children =
            (0..16).into_par_iter().map(|digit| child(digit).map(LoadedBranchChild::from));
        self.join_children(span, children.collect::<Result<_, _>>()?)
    }

    fn build_from_leaves<L: FlatStateLeaf>(
        &self,
        span: &KeyPrefixRange,
        flat: &[(B256, L::Value)],
        has_records: bool,
    ) -> Result<LoadedSubtrie<L>, TrieError> {
        let mut side_table = L::SideTable::default();
        let mut leaves = Vec::with_capacity(flat.len());
        for (key, value) in flat {
            leaves.push(L::from_flat_state(*key, value, &mut side_table, self, has_records)?);
        }
        let trie = Subtrie::build(leaves, side_table, self.tick);
        let bytes = trie.memory_bytes();
        self.hash_within_budget(span, trie, bytes)
    }

    /// Joins the 16 children of a key range under a new branch. An only child takes the branch's
    /// place.
    fn join_children<L: FlatStateLeaf>(
        &self,
        span: &KeyPrefixRange,
        children: Vec<LoadedBranchChild<L>>,
    ) -> Result<LoadedSubtrie<L>, TrieError> {
        let mut children: Vec<_> = children.into_iter().enumerate().collect();
        children.retain(|(_, child)| !matches!(child, LoadedBranchChild::Empty));
        if children.len() < 2 {
            return match children.pop() {
                Some((_, LoadedBranchChild::Loaded(loaded))) => Ok(*loaded),
                Some((digit, LoadedBranchChild::Stub(_, weight))) => {
                    self.load(&span.child(digit), weight.is_heavy())
                }
                Some((_, LoadedBranchChild::Empty)) | None => {
                    self.build_from_leaves(span, &[], false)
                }
            };
        }
        let mut trie = Subtrie::<L>::default();
        trie.arena.clock = self.tick;
        let mut mask = 0;
        let mut nodes = Vec::new();
        let mut refs = Vec::new();
        for (digit, child) in children {
            let (node, node_ref) = move_child_into_parent(&mut trie, &span.child(digit), child);
            mask |= 1 << digit;
            nodes.push(node);
            refs.push(node_ref);
        }
        trie.root = trie.arena.insert_branch(span.depth, mask, &nodes);
        let TrieNodeKind::Branch(root) = trie.root.kind() else {
            unreachable!("a branch was inserted")
        };
        trie.arena.set_child_refs(root, &refs);
        self.hash_within_budget(
            span,
            trie,
            nodes.len() * (size_of::<EvictedTrieNodeStub>() + size_of::<(TrieNodeHandle, B256)>()),
        )
    }

    /// Hashes a loaded subtrie, and evicts it down to its root if the memory budget has no room for
    /// its `new_bytes`.
    fn hash_within_budget<L: TrieLeaf>(
        &self,
        span: &KeyPrefixRange,
        mut trie: Subtrie<L>,
        new_bytes: usize,
    ) -> Result<LoadedSubtrie<L>, TrieError> {
        let top = Subtrie::hash_group(&mut [&mut trie], &mut TrieHashingBuffers::new()).pop();
        let is_evicted = !self.budget.deduct(new_bytes);
        if is_evicted && trie.weight(trie.root).is_heavy() {
            if let Some(sink) = self.sink {
                let mut update = TrieBranchTableUpdate::new(span);
                trie.collect_records(span.account, TrieLogicalTime::ZERO, &mut update);
                sink(update)?;
            }
            trie.evict(&TrieEvictionBounds { persisted: self.tick, flushed: self.tick });
        }
        Ok(LoadedSubtrie { trie, top: top.expect("one top for one subtrie"), is_evicted })
    }
}

/// Moves a loaded child subtrie into its parent's node arena, and returns its handle there and its
/// hash or inline RLP.
fn move_child_into_parent<L: TrieLeaf>(
    parent: &mut Subtrie<L>,
    span: &KeyPrefixRange,
    child: LoadedBranchChild<L>,
) -> (TrieNodeHandle, TrieNodeRef) {
    let stub =
        |weight| EvictedTrieNodeStub { key: span.first_key, depth: span.depth as u8, weight };
    match child {
        LoadedBranchChild::Empty => unreachable!("empty children were removed"),
        LoadedBranchChild::Stub(node_ref, weight) => {
            (parent.arena.insert_stub(stub(weight)), node_ref)
        }
        LoadedBranchChild::Loaded(loaded) => {
            let LoadedSubtrie { mut trie, top, is_evicted } = *loaded;
            let node = if is_evicted {
                parent.arena.insert_stub(stub(trie.weight(trie.root)))
            } else {
                trie.move_node(trie.root, parent, None)
            };
            (node, top.node_ref(span.depth, &mut Vec::new()).expect("the piece is not empty"))
        }
    }
}
