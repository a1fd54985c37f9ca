//! Blocks that this node has built and not applied yet: the next block is built on them.

use crate::error::NodeError;
use alloy_consensus::{Header, Sealed};
use alloy_primitives::B256;
use blockraft_primitives::{DiffIndex, DiffLayer, LayeredState, StateDiff, Transaction};
use blockraft_storage::StateView;
use std::sync::{Arc, OnceLock};

/// A block between being built and being applied.
#[derive(Debug)]
pub(crate) struct UnappliedBlock {
    pub(crate) header: Sealed<Header>,
    pub(crate) transactions: Vec<Transaction>,
    /// Transactions that leave the pool with it.
    pub(crate) dropped: Vec<Transaction>,
    pub(super) diff: Arc<StateDiff>,
    /// The index of `diff`, made on first use.
    index: OnceLock<Arc<DiffIndex>>,
}

impl UnappliedBlock {
    pub(super) fn new(
        header: Sealed<Header>,
        transactions: Vec<Transaction>,
        dropped: Vec<Transaction>,
        diff: Arc<StateDiff>,
    ) -> Self {
        Self { header, transactions, dropped, diff, index: OnceLock::new() }
    }

    fn layer(&self) -> DiffLayer {
        let diff = self.index.get_or_init(|| Arc::new(DiffIndex::new(&self.diff))).clone();
        DiffLayer { diff, block: (self.header.number, self.header.hash()) }
    }
}

/// The part of `blocks` above the head.
///
/// # Errors
/// These blocks do not lead from the head to `parent`.
pub(super) fn above_head<'a>(
    blocks: &'a [Arc<UnappliedBlock>],
    head: &Sealed<Header>,
    parent: B256,
) -> Result<&'a [Arc<UnappliedBlock>], NodeError> {
    let applied = blocks.partition_point(|block| block.header.number <= head.number);
    let above = &blocks[applied..];
    let mut tip = head.hash();
    for block in above {
        if block.header.parent_hash != tip {
            return Err(NodeError::HeadMoved { got: head.hash(), expected: parent });
        }
        tip = block.header.hash();
    }
    if tip != parent {
        return Err(NodeError::HeadMoved { got: head.hash(), expected: parent });
    }
    Ok(above)
}

/// Returns the state after `blocks`, the first of which is a child of the view's block.
pub(super) fn state_after(
    base: StateView,
    blocks: &[Arc<UnappliedBlock>],
) -> LayeredState<StateView> {
    LayeredState { base, layers: blocks.iter().map(|block| block.layer()).collect() }
}
