//! The storage of one account: one subtrie while it is small, 256 of them when it is large, so that
//! the root of one hot contract can be computed by many threads.

use crate::{
    TrieError,
    arena::Kind,
    leaf::SlotLeaf,
    parallel::{Forest, PARTS, ROW},
    record::{Record, RecordUpdate, Weight},
    source::Span,
    state_context::StateContext,
    subtrie::{Eviction, HashBuffers, Subtrie},
    tick::Tick,
};
use alloy_primitives::{B256, Bytes, U256, keccak256};
use blockraft_keccak::hash_all;
use blockraft_primitives::SlotChange;
use rayon::prelude::*;

/// Number of in-memory slots at which a storage trie is split. It stays split if it shrinks.
const SPLIT_SLOTS: usize = 8192;
/// Number of small tries that are hashed together.
const GROUP: usize = 64;

/// The trie of one account's storage.
#[derive(Clone, Debug)]
pub(crate) enum StorageTrie {
    Small(Subtrie<SlotLeaf>),
    Split(Forest<SlotLeaf>),
}

impl Default for StorageTrie {
    fn default() -> Self {
        Self::Small(Subtrie::default())
    }
}

impl StorageTrie {
    /// Builds a storage trie from non-zero slots that are sorted by hashed key. Nothing is hashed
    /// yet.
    pub(crate) fn build(leaves: Vec<SlotLeaf>) -> Self {
        let mut trie = Subtrie::build(leaves, (), Tick::ZERO);
        if trie.leaf_count() < SPLIT_SLOTS {
            Self::Small(trie)
        } else {
            Self::Split(split(&mut trie))
        }
    }

    /// Wraps a hashed trie that was loaded from disk. A large trie with stubs is split only at its
    /// first change, when the stubs can be reloaded.
    pub(crate) fn loaded(mut trie: Subtrie<SlotLeaf>) -> Self {
        if trie.leaf_count() < SPLIT_SLOTS || !trie.arena.stubs.is_empty() {
            return Self::Small(trie);
        }
        let mut partitioned = split(&mut trie);
        partitioned.hash(|_| {});
        Self::Split(partitioned)
    }

    /// Applies slot changes; a zero value removes the slot. Reloads stubs as needed.
    pub(crate) fn update(
        &mut self,
        changes: &[SlotChange],
        context: &StateContext<'_>,
    ) -> Result<(), TrieError> {
        let keys = hash_all(changes, |change, out| {
            out.extend_from_slice(&change.slot.to_be_bytes::<32>());
        });
        if let Self::Small(trie) = self {
            if trie.leaf_count() + changes.len() < SPLIT_SLOTS {
                return keys
                    .iter()
                    .zip(changes)
                    .try_for_each(|(key, change)| set_slot(trie, key, change.value, context));
            }
            reveal_upper_levels(trie, context)?;
            *self = Self::Split(split(trie));
        }
        match self {
            Self::Small(_) => Ok(()),
            Self::Split(partitioned) => partitioned.apply(&keys, |subtrie, key, index| {
                set_slot(subtrie, key, changes[index].value, context)
            }),
        }
    }

    /// Reloads the stubs on the path to a slot.
    pub(crate) fn reveal(
        &mut self,
        key: &B256,
        context: &StateContext<'_>,
    ) -> Result<(), TrieError> {
        let subtrie = match self {
            Self::Small(trie) => trie,
            Self::Split(partitioned) => partitioned.part_at_mut(key.0[0]),
        };
        subtrie.reveal(key, context).map(drop)
    }

    pub(crate) fn is_empty(&self) -> bool {
        match self {
            Self::Small(trie) => trie.is_empty(),
            Self::Split(partitioned) => partitioned.parts().iter().all(Subtrie::is_empty),
        }
    }

    pub(crate) fn slot_count(&self) -> usize {
        match self {
            Self::Small(trie) => trie.leaf_count(),
            Self::Split(partitioned) => partitioned.leaf_count(),
        }
    }

    /// Returns the value of a hashed slot, or zero if it is unset.
    pub(crate) fn get(&self, key: &B256) -> U256 {
        let leaf = match self {
            Self::Small(trie) => trie.get(key),
            Self::Split(partitioned) => partitioned.part(key).get(key),
        };
        leaf.map_or(U256::ZERO, |leaf| leaf.value)
    }

    /// Returns the number of slots, saturating at the smallest heavy weight. The trie must be
    /// hashed.
    pub(crate) fn weight(&mut self) -> Weight {
        let partitioned = match self {
            Self::Small(trie) => return trie.weight(trie.root),
            Self::Split(partitioned) => partitioned,
        };
        let mut sum = Weight::ZERO;
        for prefix in 0..=u8::MAX {
            let subtrie = partitioned.part_at_mut(prefix);
            sum = sum.plus(subtrie.weight(subtrie.root));
            if sum.is_heavy() {
                break;
            }
        }
        sum
    }

    /// Adds to `out` the branch records that changed after `since`. The trie must be hashed.
    pub(crate) fn records(&mut self, account: B256, since: Tick, out: &mut RecordUpdate) {
        match self {
            Self::Small(trie) => trie.records(Some(account), since, out),
            Self::Split(partitioned) => partitioned.records(account, since, out),
        }
    }

    /// Evicts nodes of a hashed trie. A split trie evicts the given row; an unsplit one is evicted
    /// entirely when `row` is 0. Returns whether the trie is split.
    pub(crate) fn evict(&mut self, row: usize, bounds: &Eviction) -> bool {
        match self {
            Self::Small(trie) if row == 0 => trie.evict(bounds),
            Self::Small(_) => {}
            Self::Split(partitioned) => {
                partitioned.row_mut(row).par_iter_mut().for_each(|subtrie| subtrie.evict(bounds));
            }
        }
        matches!(self, Self::Split(_))
    }

    /// Returns the proof nodes for a hashed slot. The trie must be hashed.
    pub(crate) fn prove(&self, key: &B256) -> Vec<Bytes> {
        match self {
            Self::Small(trie) => {
                let mut nodes = Vec::new();
                trie.prove(key, 0, &mut nodes);
                nodes
            }
            Self::Split(partitioned) => partitioned.prove(key),
        }
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        match self {
            Self::Small(trie) => trie.memory_bytes(),
            Self::Split(partitioned) => partitioned.memory_bytes(),
        }
    }
}

impl Forest<SlotLeaf> {
    /// Adds the records of a hashed storage trie that changed after `since`, and those of its two
    /// upper levels.
    pub(crate) fn records(&mut self, account: B256, since: Tick, out: &mut RecordUpdate) {
        let span = Span::storage(account);
        let mut rlp = Vec::new();
        let mut row = |row: usize| {
            Record(std::array::from_fn(|column| {
                let prefix = (row * ROW + column) as u8;
                let node = self.top(prefix).node_ref(2, &mut rlp)?;
                let subtrie = self.part_at_mut(prefix);
                Some((node, subtrie.weight(subtrie.root)))
            }))
        };
        let rows: Vec<Record> = (0..ROW).map(&mut row).collect();
        let root = Record(std::array::from_fn(|row| {
            Some((self.row_top(row).node_ref(1, &mut rlp)?, rows[row].weight()))
        }));
        out.put(&span, &root);
        for (row, record) in rows.iter().enumerate() {
            out.put(&span.child(row), record);
            for subtrie in self.row_mut(row) {
                subtrie.records(Some(account), since, out);
            }
        }
    }
}

/// Returns the roots of many storage tries, in order. Small tries are hashed in groups, and each
/// large one by all threads.
pub(crate) fn hash_storages(storages: &mut [&mut StorageTrie]) -> Vec<B256> {
    let mut roots = vec![B256::ZERO; storages.len()];
    let mut small = Vec::new();
    let mut small_roots = Vec::new();
    let mut large = Vec::new();
    for (storage, root) in storages.iter_mut().zip(&mut roots) {
        match storage {
            StorageTrie::Small(trie) => {
                small.push(trie);
                small_roots.push(root);
            }
            StorageTrie::Split(partitioned) => large.push((partitioned, root)),
        }
    }
    let hash = |buffers: &mut HashBuffers, (tries, roots): (&mut [&mut _], &mut [&mut B256])| {
        for (root, top) in roots.iter_mut().zip(Subtrie::hash_group(tries, buffers)) {
            **root = top.root_hash();
        }
    };
    if small.len() <= GROUP {
        if !small.is_empty() {
            hash(&mut HashBuffers::new(), (&mut small, &mut small_roots));
        }
    } else {
        let groups = small.par_chunks_mut(GROUP).zip(small_roots.par_chunks_mut(GROUP));
        groups.for_each_init(HashBuffers::new, hash);
    }
    large.into_par_iter().for_each(|(partitioned, root)| *root = partitioned.hash(|_| {}));
    roots
}

/// Returns a slot's key in the storage trie: the keccak256 of its number.
pub(crate) fn slot_key(slot: U256) -> B256 {
    keccak256(slot.to_be_bytes::<32>())
}

/// Reloads the stubs that would become roots of subtries or lie above them.
fn reveal_upper_levels(
    trie: &mut Subtrie<SlotLeaf>,
    context: &StateContext<'_>,
) -> Result<(), TrieError> {
    for prefix in 0..=u8::MAX {
        loop {
            let walk = trie.walk(&B256::right_padding_from(&[prefix]));
            let (Kind::Stub(stub), Some(parent)) = (walk.end, walk.path().last()) else { break };
            if trie.arena.branches[*parent as usize].depth >= 2 {
                break;
            }
            trie.read_back(walk.path(), stub, context)?;
        }
    }
    Ok(())
}

/// Moves the nodes below the two upper levels into 256 separate subtries.
fn split(trie: &mut Subtrie<SlotLeaf>) -> Forest<SlotLeaf> {
    let mut subtries = vec![Subtrie::default(); PARTS];
    let mut stack = vec![trie.root];
    while let Some(node) = stack.pop() {
        match node.kind() {
            Kind::Empty => {}
            Kind::Branch(index) if trie.depth_of(node) < 2 => stack.extend(trie.children_of(index)),
            kind => {
                let subtrie = &mut subtries[usize::from(trie.any_key(kind)[0])];
                subtrie.root = trie.move_node(node, subtrie, None);
            }
        }
    }
    Forest::from_parts(subtries)
}

fn set_slot(
    trie: &mut Subtrie<SlotLeaf>,
    key: &B256,
    value: U256,
    context: &StateContext<'_>,
) -> Result<(), TrieError> {
    if value.is_zero() {
        return trie.remove(key, context).map(drop);
    }
    trie.upsert(
        key,
        context,
        |()| Some(SlotLeaf { key: *key, value }),
        |leaf, ()| Ok(std::mem::replace(&mut leaf.value, value) != value),
    )
}
