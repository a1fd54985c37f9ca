//! Rejects a block whose changes do not produce the state root in its header.

use crate::{Append, BlockFault, ChainView, Rejection, ReplicaError, Update, instant, step::Body};
use alloy_primitives::B256;
use std::sync::Arc;

impl Append {
    /// Returns the step that replaces this one if the changes produce `root` instead of the
    /// header's root. The caller must have verified the parent's root, so that every member with a
    /// correct state rejects the block.
    ///
    /// Returns `None` for a block from outside the cluster. Its root was verified before it was
    /// proposed, so this member is wrong.
    ///
    /// The step records the rejection in the leadership table, which distinguishes this member's
    /// state from that of a leader that has applied the block.
    pub fn rejection(
        &self,
        chain: &impl ChainView,
        root: B256,
    ) -> Result<Option<Update>, ReplicaError> {
        let fault = BlockFault::WrongRoot { got: root, expected: self.header().state_root };
        let rejection = Rejection::invalid(self.header(), fault);
        let update = match &self.body {
            Body::Own(_) => Update::rejection(self.position, rejection),
            Body::Instant(entry) => {
                instant::admit_instead(chain, self.position, entry.batch.clone(), rejection)?
            }
            Body::Payload(_) | Body::Restored(_) => return Ok(None),
        };
        // The record keeps its index, so that blocks and settings in flight stay valid.
        let mut record = chain.settings().record().clone();
        let is_recorded = record.leaderships.record_wrong_root(self.position.index);
        Ok(Some(Update { settings: is_recorded.then(|| Arc::new(record)), ..update }))
    }
}
