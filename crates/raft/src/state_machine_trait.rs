//! The replicated state machine behind Raft, which the node implements.

use crate::PeerHandlerError;
use blockraft_primitives::{AppliedLogPosition, NodeId, RaftLogPosition};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::{any::Any, fmt};

/// The replicated state machine. `apply` and [`crate::DownloadedStateSnapshot::install`] are called
/// sequentially on one worker thread. The other methods may be called at any time, also while
/// `apply` runs. All except [`Self::applied_position`] and [`Self::persisted_position`] may block.
pub trait RaftApplication: Send + Sync + 'static {
    /// Returns the position of the last applied entry. After a restart it is that of the state on
    /// disk, and the entries after it are applied again. The application keeps
    /// [`AppliedLogPosition::membership`]: the bytes of the last
    /// [`CommittedEntryPayload::Membership`], or those of the installed snapshot.
    fn applied_position(&self) -> AppliedLogPosition;

    /// Applies contiguous committed entries in log order, and returns one response for each.
    fn apply(
        &self,
        entries: Vec<CommittedEntry>,
    ) -> Result<Vec<StateMachineResponse>, StateMachineError>;

    /// Returns whether applying these entries is faster than a round trip to the worker thread.
    /// They are then applied on Raft's own task. This method must not block.
    fn can_apply_inline(&self, _entries: &[CommittedEntry]) -> bool {
        false
    }

    /// Returns whether followers may learn of this entry's commit with the next append or
    /// heartbeat, instead of at once. See [`crate::RaftNode::announce_commit`]. This method must
    /// not block.
    fn may_defer_commit_notification(&self, _entry: &[u8]) -> bool {
        false
    }

    /// Returns the payload of the first entry that this member appends as a new leader. With
    /// `None`, that entry is blank. This method must not block.
    fn first_entry_as_leader(&self) -> Option<Bytes> {
        None
    }

    /// Returns the position of the state on disk, which survives a restart. The log may be purged
    /// up to it.
    fn persisted_position(&self) -> AppliedLogPosition;

    /// Returns whether the state contains data that applying the whole log would not reproduce. The
    /// first entry is then purged at once, so that new members pull the state. It extends
    /// [`crate::RaftConfig::has_unlogged_state`] to a state that arises after startup.
    fn has_unlogged_state(&self) -> bool {
        false
    }

    /// Serves a state transfer request that another member has sent with
    /// [`crate::pull_state_from`].
    fn serve_state_transfer(&self, peer: NodeId, request: &[u8])
    -> Result<Bytes, PeerHandlerError>;
}

/// A committed entry for the state machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommittedEntry {
    /// The entry's position in the log. Its `leader` field is always 0, because a term has only one
    /// leader.
    pub position: RaftLogPosition,
    /// The entry's payload.
    pub payload: CommittedEntryPayload,
}

/// The payload of a committed log entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CommittedEntryPayload {
    /// The empty first entry of a new leader, if the application has no
    /// [`RaftApplication::first_entry_as_leader`]. It only advances the applied position.
    Blank,
    /// A membership change. The application stores these bytes as
    /// [`AppliedLogPosition::membership`].
    Membership(Vec<u8>),
    /// The bytes that the application proposed.
    ApplicationData(Bytes),
}

/// The application's response to the proposer of an entry. It never leaves the process, and its
/// type is the application's own.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct StateMachineResponse {
    // openraft requires serde of this type, and never uses it.
    #[serde(skip)]
    response: Option<Box<dyn Any + Send + Sync>>,
}

impl StateMachineResponse {
    /// Wraps a response. The default is no response.
    pub fn new(response: impl Any + Send + Sync) -> Self {
        Self { response: Some(Box::new(response)) }
    }

    /// Returns the response, if there is one of this type.
    pub fn downcast<T: Any>(self) -> Option<T> {
        self.response?.downcast().ok().map(|response| *response)
    }
}

/// A failure of the state machine. It is always fatal: the node stops, and another member leads.
#[derive(Debug, thiserror::Error)]
#[error("state machine failed to {action}")]
pub struct StateMachineError {
    /// The action that failed, such as "apply" or "install a snapshot".
    pub action: &'static str,
    /// The application's underlying error.
    #[source]
    pub source: Box<dyn std::error::Error + Send + Sync>,
}

impl StateMachineError {
    /// Wraps the application's own error.
    pub fn new(
        action: &'static str,
        source: impl Into<Box<dyn std::error::Error + Send + Sync>>,
    ) -> Self {
        Self { action, source: source.into() }
    }
}

/// Another member's state, verified and on disk but not yet installed.
pub struct DownloadedStateSnapshot {
    /// The applied position of the pulled state.
    pub applied_position: AppliedLogPosition,
    /// Durably replaces the application's state with the pulled state. It runs on the thread that
    /// applies entries.
    pub install: Box<dyn FnOnce() -> Result<(), StateMachineError> + Send>,
}

impl fmt::Debug for DownloadedStateSnapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DownloadedStateSnapshot")
            .field("applied", &self.applied_position)
            .finish_non_exhaustive()
    }
}
