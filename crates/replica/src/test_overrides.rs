//! The one value through which test methods, such as `anvil_*`, reach the making of blocks.

use crate::ChainView;
use alloy_consensus::{Header, Sealed};
use blockraft_primitives::{DevelopmentChainState, DevelopmentControls, StateDiff, StateReadError};
use std::sync::Arc;

/// Everything that test methods have set for the next block. It is empty on an ordinary chain.
#[derive(Debug)]
pub struct TestOverrides {
    development: Arc<DevelopmentChainState>,
    head: Arc<Sealed<Header>>,
    /// The number of blocks between the head and the block that these overrides are for.
    unapplied_count: u64,
    /// The controls that remain after those blocks; `None` if there are none.
    remaining_controls: Option<Box<DevelopmentControls>>,
}

impl TestOverrides {
    /// Reads the overrides of the block that follows the head. They belong to the same log index as
    /// the head only if the caller holds the pool's lock.
    pub fn read(chain: &impl ChainView) -> Self {
        let development = chain.development_state();
        Self { development, head: chain.head(), unapplied_count: 0, remaining_controls: None }
    }

    /// Reads the overrides under the pool's lock. Without it, the old number of requested blocks
    /// could be paired with the new head, and one block too many would be mined.
    pub fn read_locked(chain: &impl ChainView) -> Self {
        let _pool = chain.settings().logged_kind().is_development.then(|| chain.pool());
        Self::read(chain)
    }

    /// Returns the overrides that remain after `count` further blocks have consumed theirs.
    pub(crate) fn after_blocks(mut self, count: usize) -> Self {
        for _ in 0..count {
            self.remaining_controls = Some(Box::new(self.controls().after_block()));
            self.unapplied_count += 1;
        }
        self
    }

    /// Returns the head at which the overrides were read.
    pub fn head(&self) -> &Sealed<Header> {
        &self.head
    }

    /// Returns the log index of the last test method. It increases even if the head returns to the
    /// same block.
    pub fn last_command_index(&self) -> u64 {
        self.development.last_change_log_index
    }

    /// Returns the number of blocks that clients have requested to be mined immediately.
    pub fn blocks_to_mine(&self) -> u64 {
        self.controls().requested.map_or(0, |requested| requested.count)
    }

    /// Returns the mining and time settings of the block.
    pub(crate) fn controls(&self) -> &DevelopmentControls {
        self.remaining_controls.as_deref().unwrap_or(&self.development.controls)
    }

    /// Returns whether the block has its gas limit at once, instead of approaching it.
    pub(crate) fn has_exact_gas_limit(&self) -> bool {
        self.development.has_exact_gas_limit_after(self.head.number + self.unapplied_count)
    }

    /// Returns the edits of accounts, which precede the block's transactions.
    pub(crate) fn account_edits(&self) -> Result<Option<Arc<StateDiff>>, StateReadError> {
        if !self.has_account_edits() {
            return Ok(None);
        }
        let edits = self.development.account_edits_at_block(self.head.number)?;
        Ok(edits.map(|edits| edits.merged_diff()))
    }

    /// Returns whether the block begins with edits of accounts.
    pub fn has_account_edits(&self) -> bool {
        self.unapplied_count == 0 && self.development.has_account_edits_at_block(self.head.number)
    }

    /// Returns whether anything in the block but its timestamp is overridden. Other members cannot
    /// execute such a block.
    pub fn changes_execution(&self) -> bool {
        self.has_account_edits()
            || self.has_exact_gas_limit()
            || !self.controls().has_no_header_overrides()
    }
}
