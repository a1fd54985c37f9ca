//! The account edits of a development chain's recent blocks.

use super::{
    state_edits::DevChainStateEdits,
    stored_parts::{EditsHandle, ValueLocation},
};
use crate::{StateDiff, StateReadError, limits::DEVELOPMENT_EDITED_BLOCK_COUNT_MAX};
use std::{collections::BTreeMap, sync::Arc};

/// The account edits that development RPC methods have made, keyed by the number of the recent
/// block that they apply on top of.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct StateEditsByBlock {
    /// The edits of all blocks but the highest. They are shared, so that a further edit of the
    /// highest block does not copy them.
    earlier_blocks: Arc<BTreeMap<u64, EditsHandle>>,
    latest_block: Option<(u64, EditsHandle)>,
}

impl StateEditsByBlock {
    pub(super) fn get(&self, block: u64) -> Option<&EditsHandle> {
        match &self.latest_block {
            Some((number, edits)) if *number == block => Some(edits),
            _ => self.earlier_blocks.get(&block),
        }
    }

    pub(super) fn load(
        &self,
        block: u64,
    ) -> Result<Option<Arc<DevChainStateEdits>>, StateReadError> {
        self.get(block).map(EditsHandle::load).transpose()
    }

    /// Estimates the memory of the newest layer of edits in bytes, unless `previous` shares it.
    pub(super) fn bytes_added_since(&self, previous: &Self) -> usize {
        let Some((number, handle)) = &self.latest_block else { return 0 };
        if previous.get(*number).is_some_and(|old| old.is_same(handle)) {
            return 0;
        }
        match handle.location() {
            ValueLocation::Memory(edits) => edits.top_layer_memory_bytes(),
            ValueLocation::Stored(..) => 0,
        }
    }

    /// Returns each block's account edits, in ascending block order.
    pub(super) fn iter(&self) -> impl Iterator<Item = (u64, EditsHandle)> {
        let lower = self.earlier_blocks.iter().map(|(number, edits)| (*number, edits.clone()));
        lower.chain(self.latest_block.clone())
    }

    /// Returns a copy of the account edits, with `diff` added on top of `block`.
    pub(super) fn with_diff(
        &self,
        block: u64,
        diff: &StateDiff,
        holds_loaded_accounts: bool,
    ) -> Result<Self, StateReadError> {
        let mut edits = DevChainStateEdits::stacked_on(self.load(block)?, diff.clone());
        edits.has_loaded_accounts |= holds_loaded_accounts;
        Ok(self.with_edits(block, Arc::new(edits)))
    }

    /// Returns a copy in which `block` has `edits`, in memory.
    pub(super) fn with_edits(&self, block: u64, edits: Arc<DevChainStateEdits>) -> Self {
        let edits = EditsHandle::in_memory(edits);
        match self.latest_block {
            Some((number, _)) if number == block => Self {
                earlier_blocks: self.earlier_blocks.clone(),
                latest_block: Some((block, edits)),
            },
            _ => self.iter().chain([(block, edits)]).collect(),
        }
    }

    /// Returns whether [`Self::evict_oldest`] may have removed edits of this block.
    pub(super) fn may_have_evicted(&self, block: u64, is_pinned: impl Fn(u64) -> bool) -> bool {
        self.earlier_blocks.len() + 1 >= DEVELOPMENT_EDITED_BLOCK_COUNT_MAX
            && self.get(block).is_none()
            && self.earlier_blocks.range(..block).all(|(lower, _)| is_pinned(*lower))
    }

    /// Evicts the edits of the oldest blocks beyond the limit, except those of pinned blocks.
    pub(super) fn evict_oldest(&mut self, is_pinned: impl Fn(u64) -> bool) {
        while self.earlier_blocks.len() >= DEVELOPMENT_EDITED_BLOCK_COUNT_MAX
            && let Some(oldest) = self.earlier_blocks.keys().copied().find(|it| !is_pinned(*it))
        {
            Arc::make_mut(&mut self.earlier_blocks).remove(&oldest);
        }
    }
}

impl FromIterator<(u64, EditsHandle)> for StateEditsByBlock {
    /// Collects account edits by block. A later item replaces an earlier one of its block.
    fn from_iter<I: IntoIterator<Item = (u64, EditsHandle)>>(edits: I) -> Self {
        let mut lower = BTreeMap::from_iter(edits);
        let latest_block = lower.pop_last();
        Self { earlier_blocks: Arc::new(lower), latest_block }
    }
}
