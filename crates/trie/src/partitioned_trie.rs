//! Splits a large trie into 256 subtries at depth two, so that threads can update and hash them in
//! parallel.
//!
//! Keys are hashes, so the subtries have similar sizes. Updates are routed by the first byte of the
//! key, and each subtrie is updated and hashed by one thread. The root and 16 branches at depth one
//! join the subtries. A row with fewer than two occupied subtries has no branch, nor does a root
//! with fewer than two occupied rows. The only node then starts higher up, which is why a subtrie
//! reports a [`SubtrieTopNode`] instead of a hash.

use crate::{
    TrieError,
    leaf::TrieLeaf,
    node_rlp::{self, TrieNodeRef, common_prefix_len, nibble_at},
    subtrie::{Subtrie, SubtrieTopNode, TrieHashingBuffers},
};
use alloy_primitives::{B256, Bytes};
use rayon::prelude::*;

/// Number of subtries in a partitioned trie: one for each first byte of a key.
pub(crate) const SUBTRIE_COUNT: usize = 256;
/// Number of the trie's 256 subtries whose keys share their first nibble, which form one row.
pub(crate) const SUBTRIES_PER_ROW: usize = 16;
/// Minimum number of changed keys for which a trie is updated on several threads.
const PARALLEL_UPDATE_KEYS_MIN: usize = 128;
/// Minimum number of dirty subtries that are hashed in parallel.
const PARALLEL_HASH_SUBTRIES_MIN: usize = 8;
/// Target number of changes in a group of subtries that are hashed together.
const HASH_GROUP_DIRTY_TARGET: usize = 320;
/// Number of trie updates whose paths are prefetched together. The touched nodes must fit in the
/// CPU cache.
const PREFETCH_BATCH_KEYS: usize = 128;

/// A trie that is split into 256 subtries by the first byte of the key.
#[derive(Clone, Debug)]
pub(crate) struct PartitionedTrie<L: TrieLeaf> {
    subtries: Vec<Subtrie<L>>,
    /// The root node of each subtrie as of the last hashing.
    subtrie_tops: Box<[SubtrieTopNode]>,
    /// The root node of each row (16 subtries that share their first nibble) as of the last
    /// hashing.
    row_tops: Box<[SubtrieTopNode]>,
    /// The reference to each of `subtrie_tops` in its row's branch, once it has been computed. A
    /// leaf or an extension would otherwise be hashed again whenever a sibling changes.
    subtrie_refs: Box<[Option<TrieNodeRef>; SUBTRIE_COUNT]>,
    /// The reference to each of `row_tops` in the root's branch, once it has been computed.
    row_refs: Box<[Option<TrieNodeRef>; SUBTRIES_PER_ROW]>,
    /// The root node of the whole trie as of the last hashing.
    root_top: SubtrieTopNode,
    /// Bit mask of the rows of 16 subtries in which a subtrie's root has changed since the row was
    /// last hashed.
    dirty_row_mask: u16,
}

impl<L: TrieLeaf> Default for PartitionedTrie<L> {
    fn default() -> Self {
        Self::from_subtries((0..SUBTRIE_COUNT).map(|_| Subtrie::default()).collect())
    }
}

impl<L: TrieLeaf> PartitionedTrie<L> {
    /// Creates a trie from 256 subtries, without hashing them.
    pub(crate) fn from_subtries(subtries: Vec<Subtrie<L>>) -> Self {
        assert_eq!(subtries.len(), SUBTRIE_COUNT, "one subtrie for each first byte");
        Self {
            subtries,
            subtrie_tops: vec![SubtrieTopNode::Empty; SUBTRIE_COUNT].into(),
            row_tops: vec![SubtrieTopNode::Empty; SUBTRIES_PER_ROW].into(),
            subtrie_refs: Box::new([None; SUBTRIE_COUNT]),
            row_refs: Box::new([None; SUBTRIES_PER_ROW]),
            root_top: SubtrieTopNode::Empty,
            dirty_row_mask: 0,
        }
    }

    pub(crate) fn subtrie_for_key(&self, key: &B256) -> &Subtrie<L> {
        &self.subtries[usize::from(key.0[0])]
    }

    pub(crate) fn subtrie_mut(&mut self, prefix: u8) -> &mut Subtrie<L> {
        &mut self.subtries[usize::from(prefix)]
    }

    pub(crate) fn subtries(&self) -> &[Subtrie<L>] {
        &self.subtries
    }

    pub(crate) fn leaf_count(&self) -> usize {
        self.subtries.iter().map(Subtrie::leaf_count).sum()
    }

    /// Returns the 16 subtries whose keys start with the nibble `row`.
    pub(crate) fn row_mut(&mut self, row: usize) -> &mut [Subtrie<L>] {
        &mut self.subtries[SUBTRIES_PER_ROW * row..SUBTRIES_PER_ROW * (row + 1)]
    }

    /// Returns the root node of a row of 16 subtries as of the last hashing.
    pub(crate) fn row_top(&self, row: usize) -> &SubtrieTopNode {
        &self.row_tops[row]
    }

    /// Calls `change` for each key with its subtrie and its index. Subtries are updated in
    /// parallel, and the keys of one subtrie in their given order.
    ///
    /// # Errors
    /// Returns an error of `change`. Other keys may or may not have been changed.
    pub(crate) fn update_keys(
        &mut self,
        keys: &[B256],
        change: impl Fn(&mut Subtrie<L>, &B256, usize) -> Result<(), TrieError> + Sync,
    ) -> Result<(), TrieError> {
        if keys.len() < PARALLEL_UPDATE_KEYS_MIN {
            for (index, key) in keys.iter().enumerate() {
                change(self.subtrie_mut(key.0[0]), key, index)?;
            }
            return Ok(());
        }
        let (sorted_indices, ends) = sort_by_first_byte(keys);
        let mut batches = Vec::with_capacity(SUBTRIE_COUNT);
        let mut rest = sorted_indices.as_slice();
        let mut start = 0;
        for (subtrie, end) in self.subtries.iter_mut().zip(ends) {
            let (indices, remaining) = rest.split_at(end - start);
            rest = remaining;
            start = end;
            if !indices.is_empty() {
                batches.push((subtrie, indices));
            }
        }
        batches.into_par_iter().try_for_each(|(subtrie, indices)| {
            for chunk in indices.chunks(PREFETCH_BATCH_KEYS) {
                subtrie.prefetch_paths(chunk.iter().map(|index| &keys[*index as usize]));
                for index in chunk {
                    let index = *index as usize;
                    change(subtrie, &keys[index], index)?;
                }
            }
            Ok(())
        })
    }

    /// Hashes pending changes and returns the root. `prepare` is called on the dirty subtries
    /// first.
    pub(crate) fn compute_root(&mut self, prepare: impl Fn(&mut [&mut Subtrie<L>]) + Sync) -> B256 {
        self.hash_subtries(|_| true, prepare);
        for (index, row) in self.row_tops.iter_mut().enumerate() {
            if self.dirty_row_mask & (1 << index) != 0 {
                let columns = SUBTRIES_PER_ROW * index..SUBTRIES_PER_ROW * (index + 1);
                let refs = &mut self.subtrie_refs[columns.clone()];
                *row = join_siblings_with_refs(&self.subtrie_tops[columns], refs, 1);
                self.row_refs[index] = None;
            }
        }
        if std::mem::take(&mut self.dirty_row_mask) != 0 {
            self.root_top = join_siblings_with_refs(&self.row_tops, &mut *self.row_refs, 0);
        }
        self.root_top.root_hash()
    }

    /// Hashes the pending changes of the `wanted` subtries, without computing the root above them.
    pub(crate) fn hash_subtries(
        &mut self,
        wanted: impl Fn(u8) -> bool,
        prepare: impl Fn(&mut [&mut Subtrie<L>]) + Sync,
    ) {
        let mut subtries = Vec::new();
        let mut tops = Vec::new();
        let mut dirty_count = 0;
        for (index, (subtrie, top)) in
            self.subtries.iter_mut().zip(&mut self.subtrie_tops).enumerate()
        {
            if subtrie.is_dirty() && wanted(index as u8) {
                self.dirty_row_mask |= 1 << (index / SUBTRIES_PER_ROW);
                self.subtrie_refs[index] = None;
                dirty_count += subtrie.dirty_estimate();
                subtries.push(subtrie);
                tops.push(top);
            }
        }
        let hash = |buffers: &mut TrieHashingBuffers,
                    (subtries, tops): SubtrieHashGroup<'_, '_, L>| {
            prepare(subtries);
            for (top, new) in tops.iter_mut().zip(Subtrie::hash_group(subtries, buffers)) {
                **top = new;
            }
        };
        if subtries.len() < PARALLEL_HASH_SUBTRIES_MIN {
            hash(&mut TrieHashingBuffers::new(), (&mut subtries, &mut tops));
        } else {
            split_into_hash_groups(&mut subtries, &mut tops, dirty_count)
                .into_par_iter()
                .for_each_init(TrieHashingBuffers::new, hash);
        }
    }

    /// Returns the root node of a subtrie as of its last hashing.
    pub(crate) fn subtrie_top(&self, prefix: u8) -> &SubtrieTopNode {
        &self.subtrie_tops[usize::from(prefix)]
    }

    /// Replaces a subtrie. `subtrie` must be hashed, and `top` must be the result of that hashing.
    pub(crate) fn replace_subtrie(&mut self, prefix: u8, subtrie: Subtrie<L>, top: SubtrieTopNode) {
        let index = usize::from(prefix);
        self.subtries[index] = subtrie;
        self.subtrie_tops[index] = top;
        self.subtrie_refs[index] = None;
        self.dirty_row_mask |= 1 << (index / SUBTRIES_PER_ROW);
    }

    /// Returns the proof nodes for `key`. The trie must be hashed.
    pub(crate) fn prove(&self, key: &B256) -> Vec<Bytes> {
        let mut nodes = Vec::new();
        let mut start = 0;
        let Some(row) = prove_joining_branch(&self.row_tops, 0, key, &mut start, &mut nodes) else {
            return nodes;
        };
        let tops = &self.subtrie_tops[SUBTRIES_PER_ROW * row..SUBTRIES_PER_ROW * (row + 1)];
        if let Some(column) = prove_joining_branch(tops, 1, key, &mut start, &mut nodes) {
            self.subtries[SUBTRIES_PER_ROW * row + column].append_proof(key, start, &mut nodes);
        }
        nodes
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.subtries.iter().map(Subtrie::memory_bytes).sum::<usize>()
            + (SUBTRIE_COUNT + SUBTRIES_PER_ROW)
                * size_of::<(SubtrieTopNode, Option<TrieNodeRef>)>()
    }
}

/// Subtries that are hashed together, and the destinations of their root nodes.
type SubtrieHashGroup<'g, 'f, L> = (&'g mut [&'f mut Subtrie<L>], &'g mut [&'f mut SubtrieTopNode]);

/// Divides subtries into groups, each large enough to fill batches, small enough to stay in the
/// cache, and all together enough to keep every thread busy.
fn split_into_hash_groups<'g, 'f, L: TrieLeaf>(
    mut subtries: &'g mut [&'f mut Subtrie<L>],
    mut tops: &'g mut [&'f mut SubtrieTopNode],
    dirty_count: usize,
) -> Vec<SubtrieHashGroup<'g, 'f, L>> {
    let target =
        (dirty_count / (4 * rayon::current_num_threads())).clamp(1, HASH_GROUP_DIRTY_TARGET);
    let mut groups = Vec::new();
    while !subtries.is_empty() {
        let mut len = 0;
        let mut sum = 0;
        while len < subtries.len() && sum < target {
            sum += subtries[len].dirty_estimate().max(1);
            len += 1;
        }
        let (group, rest) = subtries.split_at_mut(len);
        let (group_tops, rest_tops) = tops.split_at_mut(len);
        groups.push((group, group_tops));
        subtries = rest;
        tops = rest_tops;
    }
    groups
}

/// Computes the state root from the root nodes of a [`PartitionedTrie`]'s 256 subtries.
pub(crate) fn root_from_tops(tops: &[SubtrieTopNode]) -> B256 {
    let rows: Vec<SubtrieTopNode> =
        tops.chunks(SUBTRIES_PER_ROW).map(|row| join_siblings(row, 1)).collect();
    join_siblings(&rows, 0).root_hash()
}

/// Joins 16 sibling nodes, one for each value of the nibble at `depth`, into their parent node. An
/// only child takes its parent's place.
pub(crate) fn join_siblings(tops: &[SubtrieTopNode], depth: usize) -> SubtrieTopNode {
    join_siblings_with_refs(tops, &mut [None; SUBTRIES_PER_ROW], depth)
}

/// Like [`join_siblings`], given the known references to the siblings. It adds those that it
/// computes.
fn join_siblings_with_refs(
    tops: &[SubtrieTopNode],
    refs: &mut [Option<TrieNodeRef>],
    depth: usize,
) -> SubtrieTopNode {
    let mut occupied = tops.iter().filter(|top| **top != SubtrieTopNode::Empty);
    let (Some(first), second) = (occupied.next(), occupied.next()) else {
        return SubtrieTopNode::Empty;
    };
    if second.is_none() {
        return first.clone();
    }
    let mut rlp = Vec::new();
    encode_joining_branch(tops, refs, depth, &mut rlp);
    let key = first.key().map_or(B256::ZERO, |key| node_rlp::truncate_key(key, depth));
    SubtrieTopNode::Branch { key, depth, node: TrieNodeRef::from_rlp(&rlp) }
}

fn encode_joining_branch(
    tops: &[SubtrieTopNode],
    refs: &mut [Option<TrieNodeRef>],
    depth: usize,
    rlp: &mut Vec<u8>,
) {
    let mut child = Vec::new();
    for (top, known) in tops.iter().zip(&mut *refs).filter(|(_, known)| known.is_none()) {
        *known = top.node_ref(depth + 1, &mut child);
    }
    node_rlp::encode_branch(|digit| refs[digit], rlp);
}

/// Appends the proof nodes that [`join_siblings`] produces for `tops`, and returns the index of the
/// sibling node to descend into.
fn prove_joining_branch(
    tops: &[SubtrieTopNode],
    depth: usize,
    key: &B256,
    start: &mut usize,
    nodes: &mut Vec<Bytes>,
) -> Option<usize> {
    let mut occupied = (0..tops.len()).filter(|index| tops[*index] != SubtrieTopNode::Empty);
    let first = occupied.next()?;
    let second = occupied.next();
    if second.is_none() {
        return Some(first);
    }
    let mut branch = Vec::new();
    encode_joining_branch(tops, &mut [None; SUBTRIES_PER_ROW], depth, &mut branch);
    if depth > *start {
        let existing_key = tops[first].key()?;
        let mut extension = Vec::new();
        node_rlp::encode_extension(
            existing_key,
            *start,
            depth,
            &TrieNodeRef::from_rlp(&branch),
            &mut extension,
        );
        nodes.push(node_rlp::copy_node(&extension));
        if common_prefix_len(key, existing_key) < depth {
            return None;
        }
    }
    nodes.push(node_rlp::copy_node(&branch));
    *start = depth + 1;
    let digit = nibble_at(key, depth);
    (tops[digit] != SubtrieTopNode::Empty).then_some(digit)
}

/// Sorts the indices of `keys` by the key's first byte. Returns them with the end offset of each
/// byte's group.
fn sort_by_first_byte(keys: &[B256]) -> (Vec<u32>, [usize; SUBTRIE_COUNT]) {
    let mut ends = [0; SUBTRIE_COUNT];
    for key in keys {
        ends[usize::from(key.0[0])] += 1;
    }
    let mut total = 0;
    let mut next = [0; SUBTRIE_COUNT];
    for (end, next) in ends.iter_mut().zip(&mut next) {
        *next = total;
        total += *end;
        *end = total;
    }
    let mut sorted_indices = vec![0; keys.len()];
    for (index, key) in keys.iter().enumerate() {
        let position = &mut next[usize::from(key.0[0])];
        sorted_indices[*position] = index as u32;
        *position += 1;
    }
    (sorted_indices, ends)
}
