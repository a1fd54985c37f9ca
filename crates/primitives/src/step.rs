//! The unit in which the state machine's changes are stored.

use crate::{AppliedPosition, CommittedBlock, Development, PoolChange, SettingsRecord};
use std::sync::Arc;

/// One step of the replicated state machine: the effects of one or more log entries.
#[derive(Clone, Debug)]
pub struct AppliedStep {
    /// The state machine's position after this step.
    pub applied: AppliedPosition,
    /// The block that this step appends, if any. Its number is the head's plus one.
    pub block: Option<CommittedBlock>,
    /// Changes to the stored pool, in order.
    pub pool: Vec<PoolChange>,
    /// The complete settings record, if this step changes a setting.
    pub settings: Option<Arc<SettingsRecord>>,
    /// The development state, if this step changes it.
    pub development: Option<Arc<Development>>,
}

impl AppliedStep {
    /// Creates a step that only advances the applied position.
    pub fn blank(applied: AppliedPosition) -> Self {
        Self { applied, block: None, pool: Vec::new(), settings: None, development: None }
    }
}
