//! The unit in which the state machine's changes are stored.

use crate::{
    AppliedLogPosition, CommittedBlock, DevelopmentChainState, StoredClusterSettings,
    StoredPoolChange,
};
use std::sync::Arc;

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
}
