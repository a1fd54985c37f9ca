//! Splits a large trie into 256 subtries at depth two, so that threads can update and hash them in
//! parallel.
//!
//! Keys are hashes, so the subtries have similar sizes. Updates are routed by the first byte of the
//! key, and each subtrie is updated and hashed by one thread. The root and 16 branches at depth one
//! join the subtries. A row with fewer than two occupied subtries has no branch, nor does a root
//! with fewer than two occupied rows. The only node then starts higher up, which is why a subtrie
//! reports a [`SubtrieTop`] instead of a hash.

use crate::{
    TrieError,
    encode::{self, NodeRef, common_prefix, nibble},
    leaf::Leaf,
    subtrie::{HashBuffers, Subtrie, SubtrieTop},
};
use alloy_primitives::{B256, Bytes};
use rayon::prelude::*;

/// Number of subtries in a partitioned trie: one for each first byte of a key.
pub(crate) const PARTS: usize = 256;
/// Number of subtries in a row, whose keys share their first nibble.
pub(crate) const ROW: usize = 16;
/// Minimum number of keys that are updated in parallel.
const PARALLEL_OPERATIONS: usize = 128;
/// Minimum number of dirty subtries that are hashed in parallel.
const PARALLEL_PARTS: usize = 8;
/// Target number of changes in a group of subtries that are hashed together.
const GROUP_MARKS: usize = 320;
/// Number of operations whose paths are prefetched together. The touched nodes must fit in the CPU
/// cache.
const WARM_OPERATIONS: usize = 128;

/// A trie that is split into 256 subtries by the first byte of the key.
#[derive(Clone, Debug)]
pub(crate) struct Forest<L: Leaf> {
    parts: Vec<Subtrie<L>>,
    /// The root node of each subtrie as of the last hashing.
    tops: Vec<SubtrieTop>,
    /// The root node of each row of 16 subtries as of the last hashing.
    rows: Vec<SubtrieTop>,
    /// The root node of the whole trie as of the last hashing.
    whole: SubtrieTop,
    /// Bit mask of the rows in which a subtrie's top has changed since the row was last joined.
    rows_stale: u16,
}

impl<L: Leaf> Default for Forest<L> {
    fn default() -> Self {
        Self::from_parts((0..PARTS).map(|_| Subtrie::default()).collect())
    }
}

impl<L: Leaf> Forest<L> {
    /// Creates a trie from 256 subtries, without hashing them.
    pub(crate) fn from_parts(subtries: Vec<Subtrie<L>>) -> Self {
        assert_eq!(subtries.len(), PARTS, "one subtrie for each first byte");
        Self {
            parts: subtries,
            tops: vec![SubtrieTop::Empty; PARTS],
            rows: vec![SubtrieTop::Empty; ROW],
            whole: SubtrieTop::Empty,
            rows_stale: 0,
        }
    }

    pub(crate) fn part(&self, key: &B256) -> &Subtrie<L> {
        &self.parts[usize::from(key.0[0])]
    }

    pub(crate) fn part_at_mut(&mut self, prefix: u8) -> &mut Subtrie<L> {
        &mut self.parts[usize::from(prefix)]
    }

    pub(crate) fn parts(&self) -> &[Subtrie<L>] {
        &self.parts
    }

    pub(crate) fn leaf_count(&self) -> usize {
        self.parts.iter().map(Subtrie::leaf_count).sum()
    }

    /// Returns the 16 subtries whose keys start with the nibble `row`.
    pub(crate) fn row_mut(&mut self, row: usize) -> &mut [Subtrie<L>] {
        &mut self.parts[ROW * row..ROW * (row + 1)]
    }

    /// Returns the root node of a row of 16 subtries as of the last hashing.
    pub(crate) fn row_top(&self, row: usize) -> &SubtrieTop {
        &self.rows[row]
    }

    /// Calls `change` for each key with its subtrie and its index. Subtries are updated in
    /// parallel, and the keys of one subtrie in their given order.
    ///
    /// # Errors
    /// Returns an error of `change`. Other keys may or may not have been changed.
    pub(crate) fn apply(
        &mut self,
        keys: &[B256],
        change: impl Fn(&mut Subtrie<L>, &B256, usize) -> Result<(), TrieError> + Sync,
    ) -> Result<(), TrieError> {
        if keys.len() < PARALLEL_OPERATIONS {
            for (index, key) in keys.iter().enumerate() {
                change(self.part_at_mut(key.0[0]), key, index)?;
            }
            return Ok(());
        }
        let (sorted_indices, ends) = sort_by_first_byte(keys);
        let mut batches = Vec::with_capacity(PARTS);
        let mut rest = sorted_indices.as_slice();
        let mut start = 0;
        for (subtrie, end) in self.parts.iter_mut().zip(ends) {
            let (indices, remaining) = rest.split_at(end - start);
            rest = remaining;
            start = end;
            if !indices.is_empty() {
                batches.push((subtrie, indices));
            }
        }
        batches.into_par_iter().try_for_each(|(subtrie, indices)| {
            for chunk in indices.chunks(WARM_OPERATIONS) {
                subtrie.warm(chunk.iter().map(|index| &keys[*index as usize]));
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
    pub(crate) fn hash(&mut self, prepare: impl Fn(&mut [&mut Subtrie<L>]) + Sync) -> B256 {
        self.hash_parts(|_| true, prepare);
        for (index, row) in self.rows.iter_mut().enumerate() {
            if self.rows_stale & (1 << index) != 0 {
                *row = join(&self.tops[ROW * index..ROW * (index + 1)], 1);
            }
        }
        if std::mem::take(&mut self.rows_stale) != 0 {
            self.whole = join(&self.rows, 0);
        }
        self.whole.root_hash()
    }

    /// Hashes the pending changes of the `wanted` subtries, without joining them.
    pub(crate) fn hash_parts(
        &mut self,
        wanted: impl Fn(u8) -> bool,
        prepare: impl Fn(&mut [&mut Subtrie<L>]) + Sync,
    ) {
        let mut subtries = Vec::new();
        let mut tops = Vec::new();
        let mut dirty_count = 0;
        for (index, (subtrie, top)) in self.parts.iter_mut().zip(&mut self.tops).enumerate() {
            if subtrie.is_dirty() && wanted(index as u8) {
                self.rows_stale |= 1 << (index / ROW);
                dirty_count += subtrie.marks();
                subtries.push(subtrie);
                tops.push(top);
            }
        }
        let hash = |buffers: &mut HashBuffers, (subtries, tops): Group<'_, '_, L>| {
            prepare(subtries);
            for (top, new) in tops.iter_mut().zip(Subtrie::hash_group(subtries, buffers)) {
                **top = new;
            }
        };
        if subtries.len() < PARALLEL_PARTS {
            hash(&mut HashBuffers::new(), (&mut subtries, &mut tops));
        } else {
            groups(&mut subtries, &mut tops, dirty_count)
                .into_par_iter()
                .for_each_init(HashBuffers::new, hash);
        }
    }

    /// Returns the root node of a subtrie as of its last hashing.
    pub(crate) fn top(&self, prefix: u8) -> &SubtrieTop {
        &self.tops[usize::from(prefix)]
    }

    /// Replaces a subtrie. `subtrie` must be hashed, and `top` must be the result of that hashing.
    pub(crate) fn replace_part(&mut self, prefix: u8, subtrie: Subtrie<L>, top: SubtrieTop) {
        let index = usize::from(prefix);
        self.parts[index] = subtrie;
        self.tops[index] = top;
        self.rows_stale |= 1 << (index / ROW);
    }

    /// Returns the proof nodes for `key`. The trie must be hashed.
    pub(crate) fn prove(&self, key: &B256) -> Vec<Bytes> {
        let mut nodes = Vec::new();
        let mut start = 0;
        let Some(row) = prove_join(&self.rows, 0, key, &mut start, &mut nodes) else {
            return nodes;
        };
        let tops = &self.tops[ROW * row..ROW * (row + 1)];
        if let Some(column) = prove_join(tops, 1, key, &mut start, &mut nodes) {
            self.parts[ROW * row + column].prove(key, start, &mut nodes);
        }
        nodes
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.parts.iter().map(Subtrie::memory_bytes).sum::<usize>()
            + (PARTS + ROW) * size_of::<SubtrieTop>()
    }
}

/// Subtries that are hashed together, and the destinations of their root nodes.
type Group<'g, 'f, L> = (&'g mut [&'f mut Subtrie<L>], &'g mut [&'f mut SubtrieTop]);

/// Divides subtries into groups, each large enough to fill batches, small enough to stay in the
/// cache, and all together enough to keep every thread busy.
fn groups<'g, 'f, L: Leaf>(
    mut subtries: &'g mut [&'f mut Subtrie<L>],
    mut tops: &'g mut [&'f mut SubtrieTop],
    dirty_count: usize,
) -> Vec<Group<'g, 'f, L>> {
    let target = (dirty_count / (4 * rayon::current_num_threads())).clamp(1, GROUP_MARKS);
    let mut groups = Vec::new();
    while !subtries.is_empty() {
        let mut len = 0;
        let mut sum = 0;
        while len < subtries.len() && sum < target {
            sum += subtries[len].marks().max(1);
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

/// Computes the state root from the tops of a [`Forest`]'s 256 subtries.
pub(crate) fn assemble(tops: &[SubtrieTop]) -> B256 {
    let rows: Vec<SubtrieTop> = tops.chunks(ROW).map(|row| join(row, 1)).collect();
    join(&rows, 0).root_hash()
}

/// Joins 16 sibling nodes, one for each value of the nibble at `depth`, into their parent node. An
/// only child takes its parent's place.
pub(crate) fn join(tops: &[SubtrieTop], depth: usize) -> SubtrieTop {
    let mut occupied = tops.iter().filter(|top| **top != SubtrieTop::Empty);
    let (Some(first), second) = (occupied.next(), occupied.next()) else {
        return SubtrieTop::Empty;
    };
    if second.is_none() {
        return first.clone();
    }
    let mut rlp = Vec::new();
    encode_join(tops, depth, &mut rlp);
    let key = first.key().map_or(B256::ZERO, |key| encode::truncate_key(key, depth));
    SubtrieTop::Branch { key, depth, node: NodeRef::to(&rlp) }
}

fn encode_join(tops: &[SubtrieTop], depth: usize, rlp: &mut Vec<u8>) {
    let mut child = Vec::new();
    let refs: Vec<_> = tops.iter().map(|top| top.node_ref(depth + 1, &mut child)).collect();
    encode::branch(|digit| refs[digit], rlp);
}

/// Appends the proof nodes that [`join`] produces for `tops`, and returns the index of the top to
/// descend into.
fn prove_join(
    tops: &[SubtrieTop],
    depth: usize,
    key: &B256,
    start: &mut usize,
    nodes: &mut Vec<Bytes>,
) -> Option<usize> {
    let mut occupied = (0..tops.len()).filter(|index| tops[*index] != SubtrieTop::Empty);
    let first = occupied.next()?;
    let second = occupied.next();
    if second.is_none() {
        return Some(first);
    }
    let mut branch = Vec::new();
    encode_join(tops, depth, &mut branch);
    if depth > *start {
        let existing_key = tops[first].key()?;
        let mut extension = Vec::new();
        encode::extension(existing_key, *start, depth, &NodeRef::to(&branch), &mut extension);
        nodes.push(encode::to_bytes(&extension));
        if common_prefix(key, existing_key) < depth {
            return None;
        }
    }
    nodes.push(encode::to_bytes(&branch));
    *start = depth + 1;
    let digit = nibble(key, depth);
    (tops[digit] != SubtrieTop::Empty).then_some(digit)
}

/// Sorts the indices of `keys` by the key's first byte. Returns them with the end offset of each
/// byte's group.
fn sort_by_first_byte(keys: &[B256]) -> (Vec<u32>, [usize; PARTS]) {
    let mut ends = [0; PARTS];
    for key in keys {
        ends[usize::from(key.0[0])] += 1;
    }
    let mut total = 0;
    let mut next = [0; PARTS];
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
