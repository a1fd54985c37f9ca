//! Loads the nodes for a range of keys from a [`TrieSource`]: at startup, for a historical block,
//! or to replace a stub.
//!
//! Where the table has a record, its children become stubs, and only those above stale keys are
//! loaded recursively. Elsewhere the flat state is read in pieces of bounded size, which are hashed
//! in parallel. Once the [`MemoryBudget`] is exhausted, each finished piece passes its records to
//! the sink and is evicted down to its root, so a range of any size loads in little memory.

use crate::{
    TrieError, TrieSource,
    arena::{Kind, Node, Stub},
    encode::{KEY_NIBBLES, NodeRef, nibble},
    leaf::{Leaf, SlotLeaf},
    record::{Record, RecordUpdate, Weight},
    source::Span,
    subtrie::{Eviction, HashBuffers, Subtrie, SubtrieTop},
    tick::Tick,
};
use alloy_primitives::{B256, U256};
use rayon::prelude::*;
use std::sync::atomic::{AtomicIsize, Ordering};

/// Maximum number of leaves that are read and hashed in one piece.
const PIECE_LEAVES_MAX: usize = 1024;

/// The remaining bytes of memory for loaded trie nodes, shared by the partitions of one trie.
#[derive(Debug)]
pub struct MemoryBudget(AtomicIsize);

impl MemoryBudget {
    /// Creates a budget. With zero bytes only the roots of partitions stay in memory.
    pub fn new(bytes: usize) -> Self {
        Self(AtomicIsize::new(bytes.try_into().unwrap_or(isize::MAX)))
    }

    /// Deducts `bytes` from the budget, and returns whether it covered them.
    fn take(&self, bytes: usize) -> bool {
        self.0.fetch_sub(bytes as isize, Ordering::Relaxed) >= bytes as isize
    }
}

/// Receives the records of nodes that leave memory during a load. Updates must reach the table in
/// the order of the calls.
pub type RecordSink<'a> = dyn Fn(RecordUpdate) -> Result<(), TrieError> + Sync + 'a;

/// A leaf type that can be loaded from the flat state.
pub(crate) trait FlatLeaf: Leaf {
    /// The leaf's value in the flat state.
    type Value: Send + Sync;

    /// Visits the flat state's entries in a key range, in key order.
    fn read(
        source: &dyn TrieSource,
        span: &Span,
        visit: &mut dyn FnMut(B256, Self::Value) -> bool,
    ) -> Result<(), TrieError>;

    /// Creates a leaf from its flat state entry, and loads its storage trie if it has one.
    fn load(
        key: B256,
        value: &Self::Value,
        side_table: &mut Self::SideTable,
        loader: &Loader<'_>,
        has_records: bool,
    ) -> Result<Self, TrieError>;
}

impl FlatLeaf for SlotLeaf {
    type Value = U256;

    fn read(
        source: &dyn TrieSource,
        span: &Span,
        visit: &mut dyn FnMut(B256, U256) -> bool,
    ) -> Result<(), TrieError> {
        source.slots(span.account.expect("slots have an owner"), span.key, span.last(), visit)
    }

    fn load(
        key: B256,
        value: &U256,
        _: &mut (),
        _: &Loader<'_>,
        _: bool,
    ) -> Result<Self, TrieError> {
        Ok(Self { key, value: *value })
    }
}

/// Loads trie nodes from a source within a memory budget.
pub(crate) struct Loader<'a> {
    pub(crate) source: &'a dyn TrieSource,
    pub(crate) budget: &'a MemoryBudget,
    pub(crate) sink: Option<&'a RecordSink<'a>>,
    /// The tick that every loaded node gets as its last change.
    pub(crate) tick: Tick,
}

/// The hashed subtrie that was loaded for one key range.
pub(crate) struct Piece<L: Leaf> {
    pub(crate) trie: Subtrie<L>,
    pub(crate) top: SubtrieTop,
    /// Whether the subtrie was evicted down to its root because it exceeded the budget. The sink
    /// then has its records.
    is_shrunk: bool,
}

/// A child of a branch that is being loaded.
enum Child<L: Leaf> {
    Empty,
    Stub(NodeRef, Weight),
    Loaded(Box<Piece<L>>),
}

impl<L: Leaf> From<Piece<L>> for Child<L> {
    fn from(loaded: Piece<L>) -> Self {
        if loaded.trie.is_empty() { Self::Empty } else { Self::Loaded(Box::new(loaded)) }
    }
}

impl Loader<'_> {
    /// Loads the subtrie of a key range. The branch table is used only if `has_records` is set,
    /// because it may hold outdated records below a light node.
    pub(crate) fn load<L: FlatLeaf>(
        &self,
        span: &Span,
        has_records: bool,
    ) -> Result<Piece<L>, TrieError> {
        match if has_records { self.top_record(span)? } else { None } {
            Some((extension, record)) => self.load_record(span, &extension, &record),
            None => self.load_flat(span, has_records),
        }
    }

    /// Returns the record of the highest branch in a key range, and the extension nibbles that lead
    /// to it. A malformed record counts as none.
    fn top_record(&self, span: &Span) -> Result<Option<(Vec<u8>, Record)>, TrieError> {
        let prefix = span.path();
        let Some((mut path, value)) = self.source.first_record(&prefix)? else { return Ok(None) };
        let extension = path.split_off(prefix.len());
        // A longer path is in the storage of the range's only account.
        let is_branch =
            span.depth + extension.len() < KEY_NIBBLES && extension.iter().all(|digit| *digit < 16);
        Ok(Record::decode(&value).filter(|_| is_branch).map(|record| (extension, record)))
    }

    fn load_record<L: FlatLeaf>(
        &self,
        span: &Span,
        extension: &[u8],
        record: &Record,
    ) -> Result<Piece<L>, TrieError> {
        let is_stale = |span: &Span| self.source.is_stale(span.account, span.key, span.last());
        let child = |digit: usize| {
            let span = span.child(digit);
            let stored = match extension.split_first() {
                Some((next, rest)) if usize::from(*next) == digit => {
                    return self.load_record(&span, rest, record).map(Child::from);
                }
                Some(_) => None,
                None => record.0[digit],
            };
            if is_stale(&span) {
                let is_heavy = stored.is_some_and(|(_, weight)| weight.is_heavy());
                return self.load(&span, is_heavy).map(Child::from);
            }
            Ok(stored.map_or(Child::Empty, |(node, weight)| Child::Stub(node, weight)))
        };
        let children: Result<_, _> = if is_stale(span) {
            (0..16).into_par_iter().map(child).collect()
        } else {
            (0..16).map(child).collect()
        };
        self.join(span, children?)
    }

    fn load_flat<L: FlatLeaf>(
        &self,
        span: &Span,
        has_records: bool,
    ) -> Result<Piece<L>, TrieError> {
        let mut leaves: Vec<(B256, L::Value)> = Vec::new();
        L::read(self.source, span, &mut |key, value| {
            leaves.push((key, value));
            leaves.len() <= PIECE_LEAVES_MAX
        })?;
        let unsorted = leaves.windows(2).find(|pair| pair[0].0 >= pair[1].0).map(|pair| &pair[1]);
        let outside = leaves.first().filter(|(key, _)| *key < span.key);
        if let Some((key, _)) = unsorted.or(outside) {
            let prefix = span.account.unwrap_or(span.key)[0];
            return Err(TrieError::LeafOrder { prefix, key: *key });
        }
        let Some((last, _)) = leaves.get(PIECE_LEAVES_MAX) else {
            return self.build(span, &leaves, has_records);
        };
        // All children before the one that contains the last leaf were read completely.
        let unfinished = nibble(last, span.depth);
        let before = |digit| leaves.partition_point(|(key, _)| nibble(key, span.depth) < digit);
        let child = |digit: usize| {
            if digit < unfinished {
                let leaves = &leaves[before(digit)..before(digit + 1)];
                self.build(&span.child(digit), leaves, has_records)
            } else {
                self.load_flat(&span.child(digit), has_records)
            }
        };
        let children = (0..16).into_par_iter().map(|digit| child(digit).map(Child::from));
        self.join(span, children.collect::<Result<_, _>>()?)
    }

    fn build<L: FlatLeaf>(
        &self,
        span: &Span,
        flat: &[(B256, L::Value)],
        has_records: bool,
    ) -> Result<Piece<L>, TrieError> {
        let mut side_table = L::SideTable::default();
        let mut leaves = Vec::with_capacity(flat.len());
        for (key, value) in flat {
            leaves.push(L::load(*key, value, &mut side_table, self, has_records)?);
        }
        let trie = Subtrie::build(leaves, side_table, self.tick);
        let bytes = trie.memory_bytes();
        self.finish(span, trie, bytes)
    }

    /// Joins the 16 children of a key range under a new branch. An only child takes the branch's
    /// place.
    fn join<L: FlatLeaf>(
        &self,
        span: &Span,
        children: Vec<Child<L>>,
    ) -> Result<Piece<L>, TrieError> {
        let mut children: Vec<_> = children.into_iter().enumerate().collect();
        children.retain(|(_, child)| !matches!(child, Child::Empty));
        if children.len() < 2 {
            return match children.pop() {
                Some((_, Child::Loaded(loaded))) => Ok(*loaded),
                Some((digit, Child::Stub(_, weight))) => {
                    self.load(&span.child(digit), weight.is_heavy())
                }
                Some((_, Child::Empty)) | None => self.build(span, &[], false),
            };
        }
        let mut trie = Subtrie::<L>::default();
        trie.arena.clock = self.tick;
        let mut mask = 0;
        let mut nodes = Vec::new();
        let mut refs = Vec::new();
        for (digit, child) in children {
            let (node, node_ref) = graft(&mut trie, &span.child(digit), child);
            mask |= 1 << digit;
            nodes.push(node);
            refs.push(node_ref);
        }
        trie.root = trie.arena.insert_branch(span.depth, mask, &nodes);
        let Kind::Branch(root) = trie.root.kind() else { unreachable!("a branch was inserted") };
        trie.arena.set_refs(root, &refs);
        self.finish(span, trie, nodes.len() * (size_of::<Stub>() + size_of::<(Node, B256)>()))
    }

    /// Hashes a loaded subtrie, and evicts it down to its root if the budget has no room for its
    /// `new_bytes`.
    fn finish<L: Leaf>(
        &self,
        span: &Span,
        mut trie: Subtrie<L>,
        new_bytes: usize,
    ) -> Result<Piece<L>, TrieError> {
        let top = Subtrie::hash_group(&mut [&mut trie], &mut HashBuffers::new()).pop();
        let is_evicted = !self.budget.take(new_bytes);
        if is_evicted && trie.weight(trie.root).is_heavy() {
            if let Some(sink) = self.sink {
                let mut update = RecordUpdate::new(span);
                trie.records(span.account, Tick::ZERO, &mut update);
                sink(update)?;
            }
            trie.evict(&Eviction { persisted: self.tick, flushed: self.tick });
        }
        Ok(Piece { trie, top: top.expect("one top for one subtrie"), is_shrunk: is_evicted })
    }
}

/// Moves a child into the arena of its parent; returns its node there and its reference.
fn graft<L: Leaf>(parent: &mut Subtrie<L>, span: &Span, child: Child<L>) -> (Node, NodeRef) {
    let stub = |weight| Stub { key: span.key, depth: span.depth as u8, weight };
    match child {
        Child::Empty => unreachable!("empty children were removed"),
        Child::Stub(node_ref, weight) => (parent.arena.insert_stub(stub(weight)), node_ref),
        Child::Loaded(loaded) => {
            let Piece { mut trie, top, is_shrunk: is_evicted } = *loaded;
            let node = if is_evicted {
                parent.arena.insert_stub(stub(trie.weight(trie.root)))
            } else {
                trie.move_node(trie.root, parent, None)
            };
            (node, top.node_ref(span.depth, &mut Vec::new()).expect("the piece is not empty"))
        }
    }
}
