//! The replicated state machine behind Raft, which the node implements.

use crate::HandlerError;
use blockraft_primitives::{AppliedPosition, LogPosition, NodeId};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::any::Any;

/// The replicated state machine. `apply` and [`crate::PulledState::install`] are called on one
/// worker thread, one after the other; the other methods at any time, also while `apply` runs. All
/// but `applied` and `persisted` may block.
pub trait Application: Send + Sync + 'static {
    /// The position up to which entries are applied. After a restart it is that of the state on
    /// disk, and the entries after it are applied again. The application keeps
    /// [`AppliedPosition::membership`]: the bytes of the last [`Payload::Membership`], or those of
    /// the installed snapshot.
    fn applied(&self) -> AppliedPosition;

    /// Applies committed entries: contiguous, in log order, one response for each.
    fn apply(&self, entries: Vec<AppliedEntry>) -> Result<Vec<Output>, ApplicationError>;

    /// Returns whether applying these entries is faster than a round trip to the worker thread.
    /// They are then applied on Raft's own task. This method must not block.
    fn is_quick(&self, _entries: &[AppliedEntry]) -> bool {
        false
    }

    /// Returns whether followers may learn of this entry's commit with the next append or
    /// heartbeat, instead of at once. See [`crate::RaftNode::announce_commit`]. This method must
    /// not block.
    fn may_defer_commit(&self, _entry: &[u8]) -> bool {
        false
    }

    /// Returns the content of this member's first entry as a leader, which is blank otherwise. This
    /// method must not block.
    fn first_entry(&self) -> Option<Bytes> {
        None
    }

    /// Returns the position of the state on disk, which survives a restart. The log may be purged
    /// up to it.
    fn persisted(&self) -> AppliedPosition;

    /// Whether a replay of the whole log would produce a different state. The first entry is then
    /// purged at once, so that new members pull the state. It extends
    /// [`crate::RaftConfig::has_unlogged_state`] to a state that arises after startup.
    fn has_unlogged_state(&self) -> bool {
        false
    }

    /// Responds to another member's [`crate::pull`].
    fn serve_transfer(&self, peer: NodeId, request: &[u8]) -> Result<Bytes, HandlerError>;
}

/// A committed entry for the state machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppliedEntry {
    /// The entry's position in the log. `leader` is 0: a term has one leader.
    pub position: LogPosition,
    /// The entry's content.
    pub payload: Payload,
}

/// The content of an entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Payload {
    /// A new leader's first entry, without an [`Application::first_entry`]. Only the position
    /// moves.
    Blank,
    /// The cluster's members changed: the bytes to keep as [`AppliedPosition::membership`].
    Membership(Vec<u8>),
    /// The bytes that were proposed.
    Entry(Bytes),
}

/// The application's response to the proposer of an entry. It never leaves the process, and its
/// type is the application's own.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Output {
    // openraft requires serde of this type, and never uses it.
    #[serde(skip)]
    response: Option<Box<dyn Any + Send + Sync>>,
}

impl Output {
    /// Wraps a response. The default is no response.
    pub fn new(response: impl Any + Send + Sync) -> Self {
        Self { response: Some(Box::new(response)) }
    }

    /// Returns the response, if there is one of this type.
    pub fn downcast<T: Any>(self) -> Option<T> {
        self.response?.downcast().ok().map(|response| *response)
    }
}

/// The state machine failed. Always fatal: the node stops and another one leads.
#[derive(Debug, thiserror::Error)]
#[error("state machine failed to {action}")]
pub struct ApplicationError {
    /// The failed action: "apply", "install a snapshot" and the like.
    pub action: &'static str,
    /// The reason.
    #[source]
    pub source: Box<dyn std::error::Error + Send + Sync>,
}

impl ApplicationError {
    /// Wraps the application's own error.
    pub fn new(
        action: &'static str,
        source: impl Into<Box<dyn std::error::Error + Send + Sync>>,
    ) -> Self {
        Self { action, source: source.into() }
    }
}
