//! The errors of operations on a stopped data directory.

use alloy_primitives::B256;
use blockraft_cluster::membership::MemberStartError;
use blockraft_execution::ExecutionError;
use blockraft_genesis::GenesisError;
use blockraft_pipeline::ChainError;
use blockraft_primitives::{NodeId, StateReadError};
use blockraft_raft::{MembershipChangeError, RaftError};
use blockraft_replica::ReplicaError;
use blockraft_storage::{StorageError, state_transfer::StateTransferError};
use blockraft_trie::TrieError;
use std::path::PathBuf;

/// The reason why a repair, a restore or a recovery failed.
#[derive(Debug, thiserror::Error)]
pub enum OfflineError {
    /// The chain could not be opened, read or changed.
    #[error(transparent)]
    Chain(#[from] ChainError),
    /// The data directory does not fit the configured member.
    #[error(transparent)]
    MemberStart(#[from] MemberStartError),
    /// The new membership is invalid.
    #[error(transparent)]
    Membership(#[from] MembershipChangeError),
    /// The target directory of a restore already contains a chain.
    #[error("{0} already contains a chain: specify a new directory")]
    DirectoryHasChain(PathBuf),
    /// A majority of the cluster that a restore or a recovery would replace is running.
    #[error(
        "the old cluster still runs, at {}. To replace it, stop its members first. To repair one \
         member, start it with an empty data directory, and it downloads the chain. For a copy \
         beside the cluster, give a new --cluster-name",
        .0.join(", ").escape_debug()
    )]
    OldClusterRuns(Vec<String>),
    /// The blocks that a restore has executed do not give the state that they once gave.
    #[error(
        "executing the chain again does not reproduce it ({problem}), so the earliest block that this \
         backup reaches is block {earliest_state}: choose that block or a later one, or use an earlier backup"
    )]
    BlocksNotReproduced {
        /// The first difference.
        problem: String,
        /// The first block whose state the backup has.
        earliest_state: u64,
    },
    /// The protection for a restore was read from a member of another chain.
    #[error(
        "the keys and allowlists are those of another chain, whose genesis hash is {got}, not \
         {expected}: read them from a member of the backup's chain"
    )]
    ProtectionOfAnotherChain {
        /// The genesis hash of that member.
        got: B256,
        /// The genesis hash of the backup.
        expected: B256,
    },
    /// The stored settings do not fit the genesis.
    #[error("the stored settings are invalid: {0}")]
    InvalidSettings(GenesisError),
    /// A damaged shard cannot be rebuilt from the available data.
    #[error("cannot rebuild the damaged state: {0}")]
    NoRebuildSource(String),
    /// An entry of a retired (set aside) database's Raft log would remove blocks, and may never
    /// have been committed.
    #[error(
        "Raft log entry {index} was not applied, because it would remove blocks and is not known to be committed"
    )]
    UncommittedUnwind {
        /// The entry's log index.
        index: u64,
    },
    /// The Raft log may have later blocks, and only the cluster knows whether they are committed.
    #[error(
        "the Raft log may have blocks after block {head}, and this member does not know whether they are \
         committed: start it with its cluster and stop it again, or use another member"
    )]
    UnconfirmedEntries {
        /// The last block that is known to be committed.
        head: u64,
    },
    /// The Raft log lacks entries that the member once had.
    #[error(
        "the Raft log has lost entries, which may have held later blocks: put the log back, or see \
         `blockraft recover`"
    )]
    LostLogEntries,
    /// A snapshot could not be downloaded from a peer.
    #[error("cannot download a snapshot from node {peer}: {problem}")]
    SnapshotDownloadFailed {
        /// The peer's node id.
        peer: NodeId,
        /// A description of the failure.
        problem: String,
    },
}

/// Lets `?` convert the errors that [`ChainError`] wraps.
macro_rules! from_chain_errors {
    ($($source:ty),*) => {$(
        impl From<$source> for OfflineError {
            fn from(error: $source) -> Self {
                Self::Chain(error.into())
            }
        }
    )*};
}
from_chain_errors!(StorageError, StateTransferError, StateReadError, TrieError);
from_chain_errors!(ExecutionError, RaftError, ReplicaError);

impl OfflineError {
    /// Returns whether a write has failed for lack of disk space.
    pub(super) fn is_disk_full(&self) -> bool {
        matches!(self, Self::Chain(error) if error.is_disk_full())
    }
}
