//! Side chains during an import: valid non-canonical blocks with their state diffs, so that they
//! can be extended.

use super::{BlockImportError, chain_rules::ImportBranchTip};
use alloy_primitives::{B256, map::B256Map};
use blockraft_primitives::{
    BlockDiffLayer, CommittedBlock, LayeredState, StateDiffIndex,
    limits::{IMPORT_SIDE_CHAIN_BLOCKS_MAX, IMPORT_SIDE_CHAIN_STATE_KEYS_MAX},
};
use blockraft_storage::{StateView, Store};
use std::{collections::VecDeque, sync::Arc};

/// A valid block that is not in the canonical chain.
#[derive(Debug)]
pub(super) struct SideChainBlock {
    pub(super) tip: ImportBranchTip,
    pub(super) committed: CommittedBlock,
    diff_index: Arc<StateDiffIndex>,
}

impl SideChainBlock {
    pub(super) fn new(tip: ImportBranchTip, committed: CommittedBlock) -> Self {
        let diff_index = Arc::new(StateDiffIndex::new(&committed.diff));
        Self { tip, committed, diff_index }
    }

    fn parent_hash(&self) -> B256 {
        self.tip.header.parent_hash
    }
}

/// The valid non-canonical blocks of an import, by hash. Beyond a limit, the oldest are evicted.
#[derive(Debug, Default)]
pub(super) struct SideChainBlockCache {
    blocks: B256Map<Arc<SideChainBlock>>,
    insertion_order: VecDeque<B256>,
    diff_key_count: usize,
}

impl SideChainBlockCache {
    pub(super) fn contains(&self, hash: &B256) -> bool {
        self.blocks.contains_key(hash)
    }

    pub(super) fn insert(&mut self, block: SideChainBlock) {
        let hash = block.tip.header.hash();
        self.diff_key_count += block.committed.diff.key_count();
        self.blocks.insert(hash, Arc::new(block));
        self.insertion_order.push_back(hash);
        while self.blocks.len() > IMPORT_SIDE_CHAIN_BLOCKS_MAX
            || self.diff_key_count > IMPORT_SIDE_CHAIN_STATE_KEYS_MAX
        {
            let Some(oldest) = self.insertion_order.front().copied() else { return };
            self.remove(&oldest);
        }
    }

    /// Removes a block, because it became canonical or was evicted.
    pub(super) fn remove(&mut self, hash: &B256) {
        if let Some(removed) = self.blocks.remove(hash) {
            self.insertion_order.retain(|known| known != hash);
            self.diff_key_count -= removed.committed.diff.key_count();
        }
    }

    /// Returns the branch from the canonical chain to the block with this hash.
    pub(super) fn branch_to(
        &self,
        store: &Store,
        hash: B256,
    ) -> Result<SideChainBranch, BlockImportError> {
        let mut blocks = Vec::new();
        let mut current = hash;
        loop {
            if let Some(number) = store.block_number_by_hash(&current)? {
                blocks.reverse();
                return Ok(SideChainBranch { ancestor: number, blocks });
            }
            let block = self
                .blocks
                .get(&current)
                .ok_or(BlockImportError::UnknownParent { parent: hash })?;
            current = block.parent_hash();
            blocks.push(block.clone());
        }
    }
}

/// A sequence of side blocks, each the child of the previous one.
#[derive(Debug)]
pub(super) struct SideChainBranch {
    /// The number of the canonical block that the first side block builds on.
    pub(super) ancestor: u64,
    /// The blocks, oldest first.
    pub(super) blocks: Vec<Arc<SideChainBlock>>,
}

impl SideChainBranch {
    /// Returns the state at the end of the branch. `base` is the ancestor's state.
    pub(super) fn tip_state(&self, base: StateView) -> LayeredState<StateView> {
        let layers = self.blocks.iter().map(|block| BlockDiffLayer {
            diff: block.diff_index.clone(),
            block: (block.tip.header.number, block.tip.header.hash()),
        });
        LayeredState { base, layers: layers.collect() }
    }
}
