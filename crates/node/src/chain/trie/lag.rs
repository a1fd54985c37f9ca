//! Subtries that lag: changes of applied blocks go into the subtries of this node's own partitions at once, and into the others
//! later, many blocks at a time (decision 0014).
//!
//! The expected roots of lagging subtries are known: the last block with distributed hashing
//! carried all 256 roots, and they matched its header's state root.

use crate::error::NodeError;
use blockraft_primitives::{PartitionSet, StateDiff};
use blockraft_trie::{StateTrie, SubtrieRoot};
use std::sync::Arc;

/// The roots of all subtries, by the first byte of their keys.
pub(crate) type SubtrieRoots = Arc<[SubtrieRoot]>;

/// The changes of one block, and the subtries that have them.
#[derive(Clone, Debug)]
pub(crate) struct BlockChanges {
    pub(crate) diff: Arc<StateDiff>,
    /// The subtries that have the changes.
    pub(crate) partitions: PartitionSet,
    /// The roots of all subtries after the block, if hashing was distributed across members.
    pub(crate) roots: Option<SubtrieRoots>,
}

impl BlockChanges {
    /// Changes that all subtries have.
    pub(crate) const fn in_all_subtries(diff: Arc<StateDiff>) -> Self {
        Self { diff, partitions: PartitionSet::ALL, roots: None }
    }
}

/// Applied blocks whose changes some subtries lack.
#[derive(Debug)]
pub(super) struct SubtrieLag {
    /// The changes, oldest first. The subtries of `up_to_date` have all of them, the others none.
    missing: Vec<Arc<StateDiff>>,
    /// Number of keys in `missing`.
    pub(super) keys: usize,
    pub(super) up_to_date: PartitionSet,
    /// The roots of all subtries after the last block of `missing`.
    pub(super) roots: Option<SubtrieRoots>,
}

/// The changes that bring all subtries to one block.
#[derive(Debug)]
pub(super) struct CatchUp {
    steps: Vec<(Arc<StateDiff>, PartitionSet)>,
    /// The lagging subtries, whose roots are checked afterwards.
    lagging: PartitionSet,
    roots: SubtrieRoots,
    /// Height of that block.
    number: u64,
}

impl Default for SubtrieLag {
    fn default() -> Self {
        Self { missing: Vec::new(), keys: 0, up_to_date: PartitionSet::ALL, roots: None }
    }
}

impl SubtrieLag {
    /// Adds an applied block.
    pub(super) fn add(&mut self, block: BlockChanges) {
        let BlockChanges { diff, partitions, roots } = block;
        if partitions == PartitionSet::ALL {
            return;
        }
        self.up_to_date = self.up_to_date.and(&partitions);
        self.keys += diff.key_count();
        self.missing.push(diff);
        self.roots = roots;
    }

    /// Takes the changes that subtries lack, of applied blocks and of those in `ahead`; all count as complete from now on.
    /// Returns `None` if nothing is missing.
    pub(super) fn catch_up<'a>(
        &mut self,
        ahead: impl Iterator<Item = &'a mut BlockChanges>,
        head: u64,
    ) -> Option<CatchUp> {
        let Self { missing, up_to_date, mut roots, .. } = std::mem::take(self);
        let (mut current, mut number) = (up_to_date, head);
        let others = up_to_date.others();
        let mut steps: Vec<_> = missing.into_iter().map(|diff| (diff, others)).collect();
        for block in ahead {
            number += 1;
            current = current.and(&block.partitions);
            steps.push((block.diff.clone(), block.partitions.others()));
            block.partitions = PartitionSet::ALL;
            roots = block.roots.take().or(roots);
        }
        let lagging = current.others();
        if lagging.is_empty() {
            return None;
        }
        let roots = roots.expect("blocks with lagging subtries carry all roots");
        Some(CatchUp { steps, lagging, roots, number })
    }
}

impl CatchUp {
    /// Brings the subtries up to date, on the rayon pool of the caller.
    ///
    /// # Errors
    /// Fails if the resulting roots differ from the known ones, which means that this node's state is wrong.
    pub(super) fn write(&self, trie: &mut StateTrie) -> Result<(), NodeError> {
        for (diff, partitions) in &self.steps {
            trie.push_to(diff, partitions)?;
        }
        let got = trie.subtrie_roots(&self.lagging);
        metrics::counter!("blockraft_root_catch_ups_total").increment(1);
        match got.iter().find(|got| self.roots[usize::from(got.prefix())] != **got) {
            None => Ok(()),
            Some(got) => {
                Err(NodeError::WrongSubtrie { number: self.number, partition: got.prefix() })
            }
        }
    }
}

/// The roots of all subtries: computed for current subtries, known for the others.
pub(super) fn roots_of(
    trie: &mut StateTrie,
    current: &PartitionSet,
    known: Option<&SubtrieRoots>,
) -> Vec<SubtrieRoot> {
    let mut own = trie.subtrie_roots(current).into_iter();
    (0..=u8::MAX)
        .map(|partition| match current.contains(partition) {
            true => own.next().expect("one root for each subtrie asked for"),
            false => {
                let known = known.expect("blocks with lagging subtries carry all roots");
                known[usize::from(partition)].clone()
            }
        })
        .collect()
}
