//! The storage of one account: one subtrie while it is small, 256 of them when it is large, so that
//! the root of one hot contract can be computed by many threads.

use crate::{
    TrieError,
    arena::TrieNodeKind,
    leaf::SlotLeaf,
    logical_clock::TrieLogicalTime,
    node_source::KeyPrefixRange,
    partitioned_trie::{PartitionedTrie, SUBTRIE_COUNT, SUBTRIES_PER_ROW},
    stored_branch_node::{StoredTrieBranch, SubtrieLeafCount, TrieBranchTableUpdate},
    subtrie::{Subtrie, TrieEvictionBounds, TrieHashingBuffers},
    update_context::StateTrieUpdateContext,
};
use alloy_primitives::{B256, Bytes, U256, keccak256};
use blockraft_keccak::keccak256_batch;
use blockraft_primitives::SlotChange;
use rayon::prelude::*;

/// Number of in-memory slots at which a storage trie is split into 256 subtries for parallel
/// updates. It stays split if it shrinks.
const SPLIT_THRESHOLD_SLOTS: usize = 8192;
/// Number of small storage tries that are hashed together.
const HASH_GROUP_TRIES: usize = 64;

/// The trie of one account's storage.
#[derive(Clone, Debug)]
pub(crate) enum StorageTrie {
    Small(Subtrie<SlotLeaf>),
    Partitioned(PartitionedTrie<SlotLeaf>),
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
        let mut trie = Subtrie::build(leaves, (), TrieLogicalTime::ZERO);
        if trie.leaf_count() < SPLIT_THRESHOLD_SLOTS {
            Self::Small(trie)
        } else {
            Self::Partitioned(split_into_subtries(&mut trie))
        }
    }

    /// Creates a storage trie from a hashed trie that was loaded from disk. A large trie with stubs
    /// is split only at its first change, when the stubs can be reloaded.
    pub(crate) fn from_loaded(mut trie: Subtrie<SlotLeaf>) -> Self {
        if trie.leaf_count() < SPLIT_THRESHOLD_SLOTS || !trie.arena.stubs.is_empty() {
            return Self::Small(trie);
        }
        let mut partitioned = split_into_subtries(&mut trie);
        partitioned.compute_root(|_| {});
        Self::Partitioned(partitioned)
    }

    /// Applies slot changes; a zero value removes the slot. Reloads evicted nodes as needed.
    pub(crate) fn update(
        &mut self,
        changes: &[SlotChange],
        context: &StateTrieUpdateContext<'_>,
    ) -> Result<(), TrieError> {
        let keys = keccak256_batch(changes, |change, out| {
            out.extend_from_slice(&change.slot.to_be_bytes::<32>());
        });
        if let Self::Small(trie) = self {
            if trie.leaf_count() + changes.len() < SPLIT_THRESHOLD_SLOTS {
                return keys
                    .iter()
                    .zip(changes)
                    .try_for_each(|(key, change)| set_slot(trie, key, change.value, context));
            }
            reload_upper_levels(trie, context)?;
            *self = Self::Partitioned(split_into_subtries(trie));
        }
        match self {
            Self::Small(_) => Ok(()),
            Self::Partitioned(partitioned) => partitioned
                .update_keys(&keys, |subtrie, key, index| {
                    set_slot(subtrie, key, changes[index].value, context)
                }),
        }
    }

    /// Reloads the evicted trie nodes on the path to a slot.
    pub(crate) fn reload_path(
        &mut self,
        key: &B256,
        context: &StateTrieUpdateContext<'_>,
    ) -> Result<(), TrieError> {
        let subtrie = match self {
            Self::Small(trie) => trie,
            Self::Partitioned(partitioned) => partitioned.subtrie_mut(key.0[0]),
        };
        subtrie.reload_path(key, context).map(drop)
    }

    pub(crate) fn is_empty(&self) -> bool {
        match self {
            Self::Small(trie) => trie.is_empty(),
            Self::Partitioned(partitioned) => partitioned.subtries().iter().all(Subtrie::is_empty),
        }
    }

    pub(crate) fn slot_count(&self) -> usize {
        match self {
            Self::Small(trie) => trie.leaf_count(),
            Self::Partitioned(partitioned) => partitioned.leaf_count(),
        }
    }

    /// Returns the value of a hashed slot, or zero if it is unset.
    pub(crate) fn get(&self, key: &B256) -> U256 {
        let leaf = match self {
            Self::Small(trie) => trie.get(key),
            Self::Partitioned(partitioned) => partitioned.subtrie_for_key(key).get(key),
        };
        leaf.map_or(U256::ZERO, |leaf| leaf.value)
    }

    /// Returns the number of slots, saturating at the count from which a branch is stored on disk.
    /// The trie must be hashed.
    pub(crate) fn weight(&mut self) -> SubtrieLeafCount {
        let partitioned = match self {
            Self::Small(trie) => return trie.weight(trie.root),
            Self::Partitioned(partitioned) => partitioned,
        };
        let mut sum = SubtrieLeafCount::ZERO;
        for prefix in 0..=u8::MAX {
            let subtrie = partitioned.subtrie_mut(prefix);
            sum = sum.saturating_add(subtrie.weight(subtrie.root));
            if sum.is_heavy() {
                break;
            }
        }
        sum
    }

    /// Adds to `out` the on-disk form of the storage trie's branches that changed after `since`.
    /// The trie must be hashed.
    pub(crate) fn collect_records(
        &mut self,
        account: B256,
        since: TrieLogicalTime,
        out: &mut TrieBranchTableUpdate,
    ) {
        match self {
            Self::Small(trie) => trie.collect_records(Some(account), since, out),
            Self::Partitioned(partitioned) => partitioned.collect_records(account, since, out),
        }
    }

    /// Evicts nodes of a hashed storage trie from memory. A split trie evicts the given row; an
    /// unsplit one is evicted entirely when `row` is 0. Returns whether the trie is split.
    pub(crate) fn evict(&mut self, row: usize, bounds: &TrieEvictionBounds) -> bool {
        match self {
            Self::Small(trie) if row == 0 => trie.evict(bounds),
            Self::Small(_) => {}
            Self::Partitioned(partitioned) => {
                partitioned.row_mut(row).par_iter_mut().for_each(|subtrie| subtrie.evict(bounds));
            }
        }
        matches!(self, Self::Partitioned(_))
    }

    /// Returns the proof nodes for a hashed slot. The trie must be hashed.
    pub(crate) fn prove(&self, key: &B256) -> Vec<Bytes> {
        match self {
            Self::Small(trie) => {
                let mut nodes = Vec::new();
                trie.append_proof(key, 0, &mut nodes);
                nodes
            }
            Self::Partitioned(partitioned) => partitioned.prove(key),
        }
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        match self {
            Self::Small(trie) => trie.memory_bytes(),
            Self::Partitioned(partitioned) => partitioned.memory_bytes(),
        }
    }
}

impl PartitionedTrie<SlotLeaf> {
    /// Adds the on-disk form of the branches of a hashed storage trie that changed after `since`,
    /// and those of its two upper levels.
    pub(crate) fn collect_records(
        &mut self,
        account: B256,
        since: TrieLogicalTime,
        out: &mut TrieBranchTableUpdate,
    ) {
        let span = KeyPrefixRange::storage(account);
        let mut rlp = Vec::new();
        let mut row = |row: usize| {
            StoredTrieBranch(std::array::from_fn(|column| {
                let prefix = (row * SUBTRIES_PER_ROW + column) as u8;
                let node = self.subtrie_top(prefix).node_ref(2, &mut rlp)?;
                let subtrie = self.subtrie_mut(prefix);
                Some((node, subtrie.weight(subtrie.root)))
            }))
        };
        let rows: Vec<StoredTrieBranch> = (0..SUBTRIES_PER_ROW).map(&mut row).collect();
        let root = StoredTrieBranch(std::array::from_fn(|row| {
            Some((self.row_top(row).node_ref(1, &mut rlp)?, rows[row].weight()))
        }));
        out.push_if_heavy(&span, &root);
        for (row, record) in rows.iter().enumerate() {
            out.push_if_heavy(&span.child(row), record);
            for subtrie in self.row_mut(row) {
                subtrie.collect_records(Some(account), since, out);
            }
        }
    }
}

/// Returns the roots of many storage tries, in order. Small tries are hashed in groups, and each
/// large one by all threads.
pub(crate) fn compute_storage_roots(storages: &mut [&mut StorageTrie]) -> Vec<B256> {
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
            StorageTrie::Partitioned(partitioned) => large.push((partitioned, root)),
        }
    }
    let hash = |buffers: &mut TrieHashingBuffers,
                (tries, roots): (&mut [&mut _], &mut [&mut B256])| {
        for (root, top) in roots.iter_mut().zip(Subtrie::hash_group(tries, buffers)) {
            **root = top.root_hash();
        }
    };
    if small.len() <= HASH_GROUP_TRIES {
        if !small.is_empty() {
            hash(&mut TrieHashingBuffers::new(), (&mut small, &mut small_roots));
        }
    } else {
        let groups = small
            .par_chunks_mut(HASH_GROUP_TRIES)
            .zip(small_roots.par_chunks_mut(HASH_GROUP_TRIES));
        groups.for_each_init(TrieHashingBuffers::new, hash);
    }
    large.into_par_iter().for_each(|(partitioned, root)| *root = partitioned.compute_root(|_| {}));
    roots
}

/// Returns a slot's key in the storage trie: the keccak256 of its number.
pub(crate) fn hash_slot(slot: U256) -> B256 {
    keccak256(slot.to_be_bytes::<32>())
}

/// Reloads the evicted nodes that would become roots of subtries, or lie above them, when a storage
/// trie is split.
fn reload_upper_levels(
    trie: &mut Subtrie<SlotLeaf>,
    context: &StateTrieUpdateContext<'_>,
) -> Result<(), TrieError> {
    for prefix in 0..=u8::MAX {
        loop {
            let walk = trie.walk(&B256::right_padding_from(&[prefix]));
            let (TrieNodeKind::Stub(stub), Some(parent)) = (walk.end_node, walk.path().last())
            else {
                break;
            };
            if trie.arena.branches[*parent as usize].depth >= 2 {
                break;
            }
            trie.reload_stub(walk.path(), stub, None, context)?;
        }
    }
    Ok(())
}

/// Moves the nodes below a storage trie's two upper levels into 256 separate subtries.
fn split_into_subtries(trie: &mut Subtrie<SlotLeaf>) -> PartitionedTrie<SlotLeaf> {
    let mut subtries = vec![Subtrie::default(); SUBTRIE_COUNT];
    let mut stack = vec![trie.root];
    while let Some(node) = stack.pop() {
        match node.kind() {
            TrieNodeKind::Empty => {}
            TrieNodeKind::Branch(index) if trie.node_depth(node) < 2 => {
                stack.extend(trie.children_of(index))
            }
            kind => {
                let subtrie = &mut subtries[usize::from(trie.any_key_below(kind)[0])];
                subtrie.root = trie.move_node(node, subtrie, None);
            }
        }
    }
    PartitionedTrie::from_subtries(subtries)
}

fn set_slot(
    trie: &mut Subtrie<SlotLeaf>,
    key: &B256,
    value: U256,
    context: &StateTrieUpdateContext<'_>,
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
