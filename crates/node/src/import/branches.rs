//! Side chains during an import: valid non-canonical blocks with their state diffs, so that they
//! can be extended.

use super::{ImportError, rules::Tip};
use alloy_primitives::{B256, map::B256Map};
use blockraft_primitives::{
    CommittedBlock, DiffIndex, DiffLayer, LayeredState,
    limits::{IMPORT_SIDE_BLOCK_COUNT_MAX, IMPORT_SIDE_KEY_COUNT_MAX},
};
use blockraft_storage::{StateView, Store};
use std::{collections::VecDeque, sync::Arc};

/// A valid block that is not in the canonical chain.
#[derive(Debug)]
pub(super) struct SideBlock {
    pub(super) tip: Tip,
    pub(super) committed: CommittedBlock,
    index: Arc<DiffIndex>,
}

impl SideBlock {
    pub(super) fn new(tip: Tip, committed: CommittedBlock) -> Self {
        let diff_index = Arc::new(DiffIndex::new(&committed.diff));
        Self { tip, committed, index: diff_index }
    }

    fn parent(&self) -> B256 {
        self.tip.header.parent_hash
    }
}

/// The valid non-canonical blocks of an import, by hash. Beyond a limit, the oldest are evicted.
#[derive(Debug, Default)]
pub(super) struct SideBlocks {
    blocks: B256Map<Arc<SideBlock>>,
    order: VecDeque<B256>,
    keys: usize,
}

impl SideBlocks {
    pub(super) fn contains(&self, hash: &B256) -> bool {
        self.blocks.contains_key(hash)
    }

    pub(super) fn insert(&mut self, block: SideBlock) {
        let hash = block.tip.header.hash();
        self.keys += block.committed.diff.key_count();
        self.blocks.insert(hash, Arc::new(block));
        self.order.push_back(hash);
        while self.blocks.len() > IMPORT_SIDE_BLOCK_COUNT_MAX
            || self.keys > IMPORT_SIDE_KEY_COUNT_MAX
        {
            let Some(oldest) = self.order.front().copied() else { return };
            self.remove(&oldest);
        }
    }

    /// Removes a block, because it became canonical or was evicted.
    pub(super) fn remove(&mut self, hash: &B256) {
        if let Some(removed) = self.blocks.remove(hash) {
            self.order.retain(|known| known != hash);
            self.keys -= removed.committed.diff.key_count();
        }
    }

    /// Returns the branch from the canonical chain to the block with this hash.
    pub(super) fn branch(&self, store: &Store, hash: B256) -> Result<Branch, ImportError> {
        let mut blocks = Vec::new();
        let mut current = hash;
        loop {
            if let Some(number) = store.number_of(&current)? {
                blocks.reverse();
                return Ok(Branch { ancestor: number, blocks });
            }
            let block =
                self.blocks.get(&current).ok_or(ImportError::UnknownParent { parent: hash })?;
            current = block.parent();
            blocks.push(block.clone());
        }
    }
}

/// A sequence of side blocks, each the child of the previous one.
#[derive(Debug)]
pub(super) struct Branch {
    /// The number of the canonical block that the first side block builds on.
    pub(super) ancestor: u64,
    /// The blocks, oldest first.
    pub(super) blocks: Vec<Arc<SideBlock>>,
}

impl Branch {
    /// Returns the state at the end of the branch. `base` is the ancestor's state.
    pub(super) fn state(&self, base: StateView) -> LayeredState<StateView> {
        let layers = self.blocks.iter().map(|block| DiffLayer {
            diff: block.index.clone(),
            block: (block.tip.header.number, block.tip.header.hash()),
        });
        LayeredState { base, layers: layers.collect() }
    }
}
