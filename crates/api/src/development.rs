//! The services that only a development chain has.

use crate::async_trait;
use blockraft_primitives::{DevelopmentCommand, DevelopmentOutcome};
use blockraft_protocol::Pace;
use tokio::sync::watch;

/// Services of the node that test methods call.
#[async_trait]
pub trait DevelopmentBackend: Send + Sync {
    /// Replicates a command, and returns once this node has applied it.
    async fn carry_out(
        &self,
        command: DevelopmentCommand,
    ) -> Result<DevelopmentOutcome, DevelopmentError>;

    /// Returns the clock that blocks are stamped by, in milliseconds since 1970.
    fn now_ms(&self) -> u64;

    /// Returns a number that all members share, and that a chain started anew from the same genesis does not have.
    fn chain_instance(&self) -> u64;

    /// Returns the time between blocks.
    fn pace(&self) -> Pace;

    /// Returns a receiver that changes with every log entry that this node applies.
    fn progress(&self) -> watch::Receiver<u64>;
}

/// Why a command for a development chain has no result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DevelopmentError {
    /// Nothing was written.
    #[error("no leader")]
    NoLeader,
    /// The leader was lost after the command had gone to it.
    #[error(
        "outcome unknown: the leader did not answer in time; look at the chain before you ask again"
    )]
    OutcomeUnknown,
    /// It is done, but this node does not have the result yet.
    #[error("this node has not applied the command in time")]
    Behind,
}
