//! The lease of a load, from cluster version 9 on.
//!
//! One load at a time holds the lease, and with it the pause of interval mining. The replicated
//! state has no clock: the leader measures the time since the last renewal, and logs the expiry.

use super::DevelopmentChainState;
use crate::{NodeId, RaftLogPosition};
use alloy_primitives::B64;
use serde::{Deserialize, Serialize};

/// Identifies one load of a saved state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct LoadId {
    /// The number of the member that serves the load.
    pub member: NodeId,
    /// A random value that the member draws at each start.
    pub process: B64,
    /// A random value that distinguishes the loads of one process.
    pub nonce: B64,
}

/// The right of one load to write to the chain, and to keep interval mining paused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct LoadLease {
    /// The load that holds the lease.
    pub owner: LoadId,
    /// The Raft term of the entry that acquired or last renewed the lease.
    pub renewal_term: u64,
    /// The log index of the entry that acquired or last renewed the lease.
    pub renewal_index: u64,
}

impl DevelopmentChainState {
    /// Returns whether `load` holds the lease.
    pub fn is_leased_to(&self, load: LoadId) -> bool {
        self.load_lease.is_some_and(|lease| lease.owner == load)
    }

    /// Returns the state in which the entry at `position` has given `owner` the lease, or renewed
    /// it. That alone makes no proposed block stale.
    pub fn with_load_lease(&self, position: RaftLogPosition, owner: LoadId) -> Self {
        let lease = LoadLease { owner, renewal_term: position.term, renewal_index: position.index };
        Self { load_lease: Some(lease), ..self.clone() }
    }
}
