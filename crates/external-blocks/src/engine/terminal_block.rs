//! Finds the terminal proof-of-work block.

use alloy_consensus::{Header, Sealed};
use alloy_primitives::U256;
use blockraft_pipeline::ChainError;
use blockraft_primitives::StateReadError;
use blockraft_storage::Store;

/// Finds the block that reached the terminal total difficulty. That block is searched for only
/// once, because no block up to it is ever unwound.
#[derive(Debug)]
pub(super) struct TerminalPowBlockFinder {
    /// The terminal total difficulty. If the genesis file has none, any block is accepted.
    terminal_total_difficulty: Option<U256>,
    /// The next block number to examine. `total_difficulty` is the total difficulty before it.
    next_number: u64,
    total_difficulty: U256,
    terminal_number: Option<u64>,
}

impl TerminalPowBlockFinder {
    pub(super) fn new(terminal_total_difficulty: Option<U256>) -> Self {
        Self {
            terminal_total_difficulty,
            next_number: 0,
            total_difficulty: U256::ZERO,
            terminal_number: None,
        }
    }

    /// Returns whether a block may be a consensus client's head and the parent of its payloads.
    /// That holds for post-merge blocks, and for the first block that reaches the terminal total
    /// difficulty.
    pub(super) fn is_terminal_or_post_merge(
        &mut self,
        store: &Store,
        header: &Sealed<Header>,
    ) -> Result<bool, ChainError> {
        let Some(terminal) = self.terminal_total_difficulty else { return Ok(true) };
        if header.number > 0 && header.difficulty.is_zero() {
            return Ok(true);
        }
        self.next_number = self.next_number.max(store.genesis().header.number);
        while self.terminal_number.is_none() && self.next_number <= header.number {
            let number = self.next_number;
            let examined = store.header(number)?.ok_or(StateReadError::UnknownBlock(number))?;
            self.total_difficulty = self.total_difficulty.saturating_add(examined.difficulty);
            self.terminal_number = (self.total_difficulty >= terminal).then_some(number);
            self.next_number += 1;
        }
        Ok(self.terminal_number == Some(header.number))
    }
}
