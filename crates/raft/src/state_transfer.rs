//! State transfer for a member that cannot catch up from the log. See `docs/internals/transfer.md`.
//!
//! The application's database is the snapshot. The leader only sends an [`offer`]; the [`receiver`]
//! has the application pull the state from any member, and [`retention`] keeps the log for it
//! meanwhile.
//!
//! **Invariant:** an offer is answered with success only by a member that has applied the offered
//! position. openraft counts that response towards quorums.

pub(crate) mod offer;
pub(crate) mod receiver;
pub(crate) mod retention;

use blockraft_primitives::NodeId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The state-transfer status of a member that cannot catch up from the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TransferStatus {
    /// The member is pulling the state.
    Running {
        /// The estimated part that is done.
        percent: u8,
        /// The estimated time to the end, once there is a rate.
        seconds_left: Option<u64>,
    },
    /// It is excluded because of its program ([`crate::Transport::set_excluded`]).
    NeedsUpgrade,
    /// Its disk has no room for the state. On the wire this is `Running` with a flag behind it.
    WaitsForSpace {
        /// The estimated part that is done.
        percent: u8,
    },
}

/// The transfers that this member knows of: its own, and on a leader those of its followers.
#[derive(Debug, Default)]
pub(crate) struct Transfers(Mutex<BTreeMap<NodeId, TransferStatus>>);

impl Transfers {
    /// Records the status of a member, or that it has no transfer.
    pub(crate) fn set(&self, id: NodeId, status: Option<TransferStatus>) {
        match status {
            Some(status) => self.0.lock().insert(id, status),
            None => self.0.lock().remove(&id),
        };
    }

    pub(crate) fn all(&self) -> BTreeMap<NodeId, TransferStatus> {
        self.0.lock().clone()
    }
}
