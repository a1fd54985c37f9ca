//! Reverts, as requested by a client of a development chain. They are the only way for a block to
//! be applied, unwound, and applied again with the same hash.

use super::{ApplyResult, Chain, DiskState, account, retired_hashes, trie_of};
use blockraft_primitives::{MemoryState, StateDiff};
use std::sync::Arc;

/// The history that a chain needs to unwind, and to make an unwind observable.
#[derive(Clone, Debug, Default)]
pub(crate) struct History {
    /// The diff of each block.
    diffs: Vec<Arc<StateDiff>>,
    /// Log index of the last revert. A block that was cut before it does not join the chain.
    pub(crate) turn: u64,
    /// Number of blocks ever applied, including those that were unwound.
    pub(crate) applied_count: u64,
}

/// The chain's height and state after a revert, to be persisted.
#[derive(Debug)]
pub(super) struct Unwind {
    height: usize,
    state: MemoryState,
}

impl History {
    pub(super) fn push(&mut self, diff: Arc<StateDiff>) {
        self.diffs.push(diff);
        self.applied_count += 1;
    }

    fn unwind(&mut self, height: usize, turn: u64) {
        self.diffs.truncate(height);
        self.turn = turn;
    }
}

impl DiskState {
    pub(super) fn unwind(&mut self, Unwind { height, state }: Unwind) {
        self.blocks.truncate(height);
        self.history.unwind(height, self.position.0);
        self.state = state;
    }
}

impl Chain {
    /// Unwinds the newest `depth` blocks. Their transactions go back to the pool.
    pub(super) fn apply_rollback(&mut self, depth: u64) -> ApplyResult {
        let height = self.blocks.len().saturating_sub(depth as usize);
        let unwound = self.blocks.split_off(height);
        self.history.unwind(height, self.position.0);
        self.hashes.retain(|_, number| *number <= height as u64);
        self.state = DiskState::genesis(&self.genesis).state;
        for (block, diff) in self.blocks.iter().zip(&self.history.diffs) {
            self.state.apply(diff);
            self.state.block_hashes.insert(block.number(), block.hash());
        }
        self.ahead.clear();
        self.trie = trie_of(&self.state);
        let transactions = unwound.iter().flat_map(|block| block.transactions.clone()).collect();
        let (rules, state) = (self.rules(), &self.state);
        let account_of = |sender| account(state, sender);
        let changes = self.pool.unwind(self.position.0, transactions, account_of, &rules);
        let replaced = retired_hashes(&changes);
        self.record(None, changes, None);
        let step = self.steps.back_mut().expect("a step was just recorded");
        step.unwind = Some(Unwind { height, state: self.state.clone() });
        ApplyResult::Reverted { height: height as u64, replaced }
    }
}
