//! Rejects a block whose changes do not produce the state root in its header.

use crate::{
    AppendBlockStep, ChainView, InvalidBlockReason, LogEntryRejection, NonBlockUpdateStep,
    ReplicaError, entry_apply_steps::AppendedBlockContent, instant_block_log_entry,
};
use alloy_primitives::B256;
use std::sync::Arc;

impl AppendBlockStep {
    /// Returns the step that rejects the block if its state changes produce `root` instead of the
    /// header's root. The caller must have verified the parent's root, so that every member with a
    /// correct state rejects the block.
    ///
    /// Returns `None` for a block from outside the cluster. Its root was verified before it was
    /// proposed, so this member is wrong.
    ///
    /// The step records the rejection in the leadership table, which distinguishes this member's
    /// state from that of a leader that has applied the block.
    pub fn reject_for_state_root(
        &self,
        chain: &impl ChainView,
        root: B256,
    ) -> Result<Option<NonBlockUpdateStep>, ReplicaError> {
        let fault =
            InvalidBlockReason::StateRootMismatch { got: root, expected: self.header().state_root };
        let rejection = LogEntryRejection::invalid_block(self.header(), fault);
        let update = match &self.content {
            AppendedBlockContent::FromPool(_) => {
                NonBlockUpdateStep::rejected(self.position, rejection)
            }
            AppendedBlockContent::Instant(entry) => {
                instant_block_log_entry::admit_batch_without_block(
                    chain,
                    self.position,
                    entry.tx_batch.clone(),
                    rejection,
                )?
            }
            AppendedBlockContent::Payload(_) | AppendedBlockContent::Restored(..) => {
                return Ok(None);
            }
        };
        // The record keeps its index, so that blocks and settings in flight stay valid.
        let mut record = chain.settings().stored_form().clone();
        let is_recorded = record.leaderships.record_state_root_mismatch(self.position.index);
        Ok(Some(NonBlockUpdateStep { settings: is_recorded.then(|| Arc::new(record)), ..update }))
    }
}
