//! State transfer for a member that cannot catch up from the log. See `docs/internals/transfer.md`.
//!
//! The application's database is the snapshot. The leader only sends a [`snapshot_offer`]; the
//! [`receiver`] has the application pull the state from any member, and [`log_retention`] retains
//! the log for it meanwhile.
//!
//! **Invariant:** a member responds to an offer with success only if it has applied the offered
//! position. openraft counts that response towards quorums.

pub(crate) mod log_retention;
pub(crate) mod receiver;
pub(crate) mod snapshot_offer;

use crate::status::RaftStateTransferStatus;
use blockraft_primitives::NodeId;
use parking_lot::Mutex;
use std::collections::BTreeMap;

/// The status of each known state transfer: the local one, and on a leader those of its followers.
#[derive(Debug, Default)]
pub(crate) struct StateTransferRegistry(Mutex<BTreeMap<NodeId, RaftStateTransferStatus>>);

impl StateTransferRegistry {
    /// Records the status of a member's state transfer; `None` removes it.
    pub(crate) fn set_status(&self, id: NodeId, status: Option<RaftStateTransferStatus>) {
        match status {
            Some(status) => self.0.lock().insert(id, status),
            None => self.0.lock().remove(&id),
        };
    }

    pub(crate) fn statuses(&self) -> BTreeMap<NodeId, RaftStateTransferStatus> {
        self.0.lock().clone()
    }
}
