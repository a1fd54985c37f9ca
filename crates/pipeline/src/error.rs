//! The errors of opening a chain, building its blocks and applying its entries.

use alloy_primitives::B256;
use blockraft_primitives::StateReadError;
use blockraft_replica::ReplicaError;
use blockraft_storage::state_transfer::StateTransferError;
use blockraft_trie::TrieError;

/// The reason why the chain could not be opened, read or changed.
#[derive(Debug, thiserror::Error)]
pub enum ChainError {
    /// A storage operation failed.
    #[error(transparent)]
    Storage(#[from] blockraft_storage::StorageError),
    /// A state transfer or backup failed.
    #[error(transparent)]
    StateTransfer(#[from] StateTransferError),
    /// The state could not be read.
    #[error(transparent)]
    State(#[from] StateReadError),
    /// Execution failed for a reason that is not a transaction's own.
    #[error(transparent)]
    Execution(#[from] blockraft_execution::ExecutionError),
    /// A Raft operation failed.
    #[error(transparent)]
    Raft(#[from] blockraft_raft::RaftError),
    /// The state trie could not be loaded.
    #[error(transparent)]
    Trie(#[from] TrieError),
    /// An entry cannot be applied, or a block cannot be built.
    #[error(transparent)]
    Replica(ReplicaError),
    /// A new header has the fields of a hardfork without those of an earlier one.
    #[error(
        "cannot build block {number}: a hard fork is active without an earlier fork that it requires, which would give \
         an unreadable header. Activate the missing forks with `blockraft settings set --hardfork`"
    )]
    UndecodableHeader {
        /// The block's height.
        number: u64,
    },
    /// Edits by test methods have made a block's log entry too large for other members.
    #[error(
        "the block's log entry of {bytes} bytes is too large to replicate, because test methods have changed too much \
         state since the last block: undo that with evm_revert or anvil_reset, and mine blocks between the changes"
    )]
    OversizedBlock {
        /// The size of the entry.
        bytes: usize,
    },
    /// The locally computed state root differs from the header's, so this node must not serve or
    /// lead.
    #[error(
        "this node computed the state root {got} for block {number}, but the header has \
         {expected}: its state is wrong, so it is stopping"
    )]
    StateRootMismatch {
        /// Block height.
        number: u64,
        /// The state root that this node computed.
        got: B256,
        /// The state root in the header.
        expected: B256,
    },
    /// An earlier failure left the trie partly updated.
    #[error("the state trie is not usable after an earlier failure: restart this node")]
    TriePoisoned,
    /// The node has stopped while the trie was waiting for a write to a full disk.
    #[error("the state trie is closed, because the node stops with a full disk")]
    TrieClosed,
    /// A log record cannot be decoded.
    #[error("Raft log entry {index} cannot be read: {source}")]
    UndecodableLogEntry {
        /// The entry's log index.
        index: u64,
        /// The decoding error.
        source: std::io::Error,
    },
    /// A thread could not be spawned.
    #[error(
        "cannot start a thread (check the free memory and the process limit, `ulimit -u`): {0}"
    )]
    ThreadSpawn(#[source] std::io::Error),
    /// An essential thread or task ended unexpectedly.
    #[error("the {0} ended unexpectedly: see the node's log for the cause")]
    TaskEnded(&'static str),
}

impl From<ReplicaError> for ChainError {
    fn from(error: ReplicaError) -> Self {
        match error {
            ReplicaError::State(error) => Self::State(error),
            error => Self::Replica(error),
        }
    }
}

impl ChainError {
    /// Returns whether a write has failed for lack of disk space.
    pub fn is_disk_full(&self) -> bool {
        match self {
            Self::Storage(error) | Self::StateTransfer(StateTransferError::Storage(error)) => {
                error.is_out_of_space()
            }
            _ => false,
        }
    }

    /// Returns whether this node's state has diverged from the chain's, which a repair may undo.
    pub const fn is_state_divergence(&self) -> bool {
        matches!(
            self,
            Self::StateRootMismatch { .. }
                | Self::TriePoisoned
                | Self::Trie(
                    TrieError::FlatStateMismatch { .. } | TrieError::LeafOutOfOrder { .. }
                )
        )
    }
}
