//! The storage of one account: one subtrie while it is small, 256 of them when it is large, so that
//! the root of one hot contract can be computed by many threads.

use crate::{
    TrieError,
    arena::Kind,
    cold::{Eviction, StateContext},
    leaf::SlotLeaf,
    memory::Tick,
    parallel::{Forest, PARTS},
    record::{RecordUpdate, Weight},
    subtrie::{HashBuffers, Subtrie},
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
    /// Builds from slots that are sorted by hash and not zero. Nothing is hashed yet.
    pub(crate) fn build(leaves: Vec<SlotLeaf>) -> Self {
        let mut trie = Subtrie::build(leaves, (), Tick::ZERO);
        if trie.leaf_count() < SPLIT_SLOTS {
            Self::Small(trie)
        } else {
            Self::Split(split(&mut trie))
        }
    }

    /// Wraps a hashed trie from a source. A large one with stubs is split at its first change, when
    /// they can be read.
    pub(crate) fn loaded(mut trie: Subtrie<SlotLeaf>) -> Self {
        if trie.leaf_count() < SPLIT_SLOTS || !trie.arena.stubs.is_empty() {
            return Self::Small(trie);
        }
        let mut forest = split(&mut trie);
        forest.hash(|_| {});
        Self::Split(forest)
    }

    /// Writes slots; zero removes one. Reloads stubs as needed.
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
            Self::Split(forest) => forest.apply(&keys, |part, key, index| {
                set_slot(part, key, changes[index].value, context)
            }),
        }
    }

    /// Reloads the stubs on the path to a slot.
    pub(crate) fn reveal(
        &mut self,
        key: &B256,
        context: &StateContext<'_>,
    ) -> Result<(), TrieError> {
        let part = match self {
            Self::Small(trie) => trie,
            Self::Split(forest) => forest.part_at_mut(key.0[0]),
        };
        part.reveal(key, context).map(drop)
    }

    pub(crate) fn is_empty(&self) -> bool {
        match self {
            Self::Small(trie) => trie.is_empty(),
            Self::Split(forest) => forest.parts().iter().all(Subtrie::is_empty),
        }
    }

    pub(crate) fn slot_count(&self) -> usize {
        match self {
            Self::Small(trie) => trie.leaf_count(),
            Self::Split(forest) => forest.leaf_count(),
        }
    }

    /// The value of a hashed slot, zero where there is none.
    pub(crate) fn get(&self, key: &B256) -> U256 {
        let leaf = match self {
            Self::Small(trie) => trie.get(key),
            Self::Split(forest) => forest.part(key).get(key),
        };
        leaf.map_or(U256::ZERO, |leaf| leaf.value)
    }

    /// The weight of a hashed trie.
    pub(crate) fn weight(&mut self) -> Weight {
        let forest = match self {
            Self::Small(trie) => return trie.weight(trie.root),
            Self::Split(forest) => forest,
        };
        let mut sum = Weight::ZERO;
        for prefix in 0..=u8::MAX {
            let part = forest.part_at_mut(prefix);
            sum = sum.plus(part.weight(part.root));
            if sum.is_heavy() {
                break;
            }
        }
        sum
    }

    /// Adds the records of a hashed trie that changed after `since`.
    pub(crate) fn records(&mut self, account: B256, since: Tick, out: &mut RecordUpdate) {
        match self {
            Self::Small(trie) => trie.records(Some(account), since, out),
            Self::Split(forest) => forest.records(account, since, out),
        }
    }

    /// Evicts nodes of a hashed trie. A split trie evicts the given row; an unsplit one is evicted
    /// entirely when `row` is 0. Returns whether the trie is split.
    pub(crate) fn evict(&mut self, row: usize, eviction: &Eviction) -> bool {
        match self {
            Self::Small(trie) if row == 0 => trie.evict(eviction),
            Self::Small(_) => {}
            Self::Split(forest) => {
                forest.row_mut(row).par_iter_mut().for_each(|part| part.evict(eviction));
            }
        }
        matches!(self, Self::Split(_))
    }

    /// The nodes from the root towards a hashed slot; the trie must be hashed.
    pub(crate) fn prove(&self, key: &B256) -> Vec<Bytes> {
        match self {
            Self::Small(trie) => {
                let mut nodes = Vec::new();
                trie.prove(key, 0, &mut nodes);
                nodes
            }
            Self::Split(forest) => forest.prove(key),
        }
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        match self {
            Self::Small(trie) => trie.memory_bytes(),
            Self::Split(forest) => forest.memory_bytes(),
        }
    }
}

/// The storage roots of many accounts, in their order. Small tries are hashed together, large ones
/// each by all threads.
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
            StorageTrie::Split(forest) => large.push((forest, root)),
        }
    }
    let hash = |scratch: &mut HashBuffers, (tries, roots): (&mut [&mut _], &mut [&mut B256])| {
        for (root, top) in roots.iter_mut().zip(Subtrie::hash_group(tries, scratch)) {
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
    large.into_par_iter().for_each(|(forest, root)| *root = forest.hash(|_| {}));
    roots
}

/// The key of a slot in the trie.
pub(crate) fn slot_key(slot: U256) -> B256 {
    keccak256(slot.to_be_bytes::<32>())
}

/// Reloads the stubs that would become roots of parts or lie above them.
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

/// Moves the nodes below the two upper levels into the parts of a forest.
fn split(trie: &mut Subtrie<SlotLeaf>) -> Forest<SlotLeaf> {
    let mut parts = vec![Subtrie::default(); PARTS];
    let mut todo = vec![trie.root];
    while let Some(node) = todo.pop() {
        match node.kind() {
            Kind::Empty => {}
            Kind::Branch(index) if trie.depth_of(node) < 2 => todo.extend(trie.children_of(index)),
            kind => {
                let part = &mut parts[usize::from(trie.any_key(kind)[0])];
                part.root = trie.move_node(node, part, None);
            }
        }
    }
    Forest::from_parts(parts)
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
