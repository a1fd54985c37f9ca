//! The unit in which the state machine's changes are stored.

use crate::{
    AppliedLogPosition, CommittedBlock, DevelopmentChainState, StoredClusterSettings,
    StoredPoolChange, block_body_memory_bytes,
};
use std::{slice, sync::Arc};

/// One step of the replicated state machine: the effects of one or more log entries.
#[derive(Clone, Debug)]
pub struct StateMachineUpdate {
    /// The state machine's position after this step.
    pub applied_position: AppliedLogPosition,
    /// The block that this step appends, if any. Its number is the head's plus one.
    pub block: Option<CommittedBlock>,
    /// Changes to the transaction pool's records on disk, in order.
    pub pool_changes: Vec<StoredPoolChange>,
    /// The complete settings record, if this step changes a setting.
    pub settings: Option<Arc<StoredClusterSettings>>,
    /// The development chain's mining controls, account edits and snapshots, if this step changes
    /// them.
    pub dev_chain_state: Option<Arc<DevelopmentChainState>>,
}

impl StateMachineUpdate {
    /// Creates a step that only advances the applied position.
    pub fn applied_position_only(applied_position: AppliedLogPosition) -> Self {
        Self {
            applied_position,
            block: None,
            pool_changes: Vec::new(),
            settings: None,
            dev_chain_state: None,
        }
    }

    /// Estimates the memory that this step occupies until it is persisted, in bytes. `previous` is
    /// the development state before it, with which it shares most account edits.
    pub fn memory_bytes(&self, previous: &DevelopmentChainState) -> usize {
        let mut bytes = size_of::<Self>() + size_of_val(&self.pool_changes[..]);
        for change in &self.pool_changes {
            if let StoredPoolChange::Put(record) = change {
                bytes += block_body_memory_bytes(slice::from_ref(&record.transaction), &[]);
                bytes += record.transaction.as_eip4844().map_or(0, |blob_tx| blob_tx.tx().size());
            }
        }
        if let Some(CommittedBlock { block, diff, access_list }) = &self.block {
            bytes += block_body_memory_bytes(&block.transactions, &block.receipts);
            bytes += diff.memory_bytes() + access_list.as_ref().map_or(0, |list| list.len());
        }
        if let Some(state) = &self.dev_chain_state {
            bytes += size_of::<DevelopmentChainState>() + state.edit_bytes_added_since(previous);
        }
        bytes
    }
}
