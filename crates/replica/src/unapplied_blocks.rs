//! Blocks that a leader has built and not yet applied. It builds the next block on top of them.

use crate::ReplicaError;
use alloy_consensus::{Header, Sealed};
use alloy_primitives::B256;
use blockraft_primitives::{BlockDiffLayer, LayeredState, StateDiff, StateDiffIndex, Transaction};
use std::sync::{Arc, OnceLock};

/// A block that the leader has built and not yet applied.
#[derive(Debug)]
pub struct UnappliedBlock {
    /// The sealed header, including the state root.
    pub header: Sealed<Header>,
    /// The included transactions.
    pub transactions: Vec<Transaction>,
    /// The transactions that the block removes from the pool without including them.
    pub dropped_transactions: Vec<Transaction>,
    /// The block's state changes.
    pub diff: Arc<StateDiff>,
    /// The index of `diff`, built on first use.
    pub(crate) diff_index: OnceLock<Arc<StateDiffIndex>>,
}

impl UnappliedBlock {
    fn diff_layer(&self) -> BlockDiffLayer {
        let diff =
            self.diff_index.get_or_init(|| Arc::new(StateDiffIndex::new(&self.diff))).clone();
        BlockDiffLayer { diff, block: (self.header.number, self.header.hash()) }
    }
}

/// Returns the part of `blocks` that is above the head.
///
/// # Errors
/// [`ReplicaError::HeadMoved`] if that part does not lead from the head to `parent`.
pub fn unapplied_blocks_above_head<'a>(
    blocks: &'a [Arc<UnappliedBlock>],
    head: &Sealed<Header>,
    parent: B256,
) -> Result<&'a [Arc<UnappliedBlock>], ReplicaError> {
    let above = &blocks[blocks.partition_point(|block| block.header.number <= head.number)..];
    let hashes = [head.hash()].into_iter().chain(above.iter().map(|block| block.header.hash()));
    let parents = above.iter().map(|block| block.header.parent_hash).chain([parent]);
    if hashes.eq(parents) {
        Ok(above)
    } else {
        Err(ReplicaError::HeadMoved { got: head.hash(), expected: parent })
    }
}

/// Returns the state after `blocks`. `base` is the state after the parent of the first.
pub fn state_after_unapplied_blocks<S>(base: S, blocks: &[Arc<UnappliedBlock>]) -> LayeredState<S> {
    LayeredState { base, layers: blocks.iter().map(|block| block.diff_layer()).collect() }
}
