//! Changes of the senders' allowlist, from the RPC server to the node.

use crate::async_trait;
use blockraft_primitives::{AllowlistChange, AllowlistError};

/// The service of the node that the `perm_` methods call.
#[async_trait]
pub trait AllowlistBackend: Send + Sync {
    /// Changes the sender allowlist on all members. Returns once this member has applied the
    /// change.
    async fn change_sender_allowlist(
        &self,
        change: AllowlistChange,
    ) -> Result<(), AllowlistChangeError>;
}

/// The reason why a change of an allowlist has failed.
#[derive(Debug, thiserror::Error)]
pub enum AllowlistChangeError {
    /// The change is not valid for the current allowlist.
    #[error(transparent)]
    Invalid(AllowlistError),
    /// The cluster has no leader. Nothing was written.
    #[error("no leader")]
    NoLeader,
    /// The leader refused the change, or its outcome is unknown.
    #[error("{0}")]
    Refused(String),
}
