//! Finds the terminal proof-of-work block.

use crate::error::NodeError;
use alloy_consensus::{Header, Sealed};
use alloy_primitives::U256;
use blockraft_primitives::StateError;
use blockraft_storage::Store;

/// Finds the block that reached the terminal total difficulty. That block is searched for only
/// once, because no block up to it is ever unwound.
#[derive(Debug)]
pub(super) struct TerminalBlock {
    /// The terminal total difficulty. If the genesis file has none, any block is accepted.
    difficulty: Option<U256>,
    /// The next block number to examine. `sum` is the total difficulty before it.
    seen: u64,
    sum: U256,
    block: Option<u64>,
}

impl TerminalBlock {
    pub(super) fn new(difficulty: Option<U256>) -> Self {
        Self { difficulty, seen: 0, sum: U256::ZERO, block: None }
    }

    /// Returns whether a block may be a consensus client's head and the parent of its payloads.
    /// That holds for post-merge blocks, and for the first block that reaches the terminal total
    /// difficulty.
    pub(super) fn admits(
        &mut self,
        store: &Store,
        header: &Sealed<Header>,
    ) -> Result<bool, NodeError> {
        let Some(terminal) = self.difficulty else { return Ok(true) };
        if header.number > 0 && header.difficulty.is_zero() {
            return Ok(true);
        }
        self.seen = self.seen.max(store.genesis().header.number);
        while self.block.is_none() && self.seen <= header.number {
            let number = self.seen;
            let examined = store.header(number)?.ok_or(StateError::UnknownBlock(number))?;
            self.sum = self.sum.saturating_add(examined.difficulty);
            self.block = (self.sum >= terminal).then_some(number);
            self.seen += 1;
        }
        Ok(self.block == Some(header.number))
    }
}
