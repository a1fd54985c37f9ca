//! The requests of `cluster restore`, and their results.

use super::BackupSource;
use crate::{bundle::MachineBundle, writer_probe::WriterProbe};
use alloy_primitives::B256;
use blockraft_options::RestoreTargetArgs;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::path::PathBuf;

/// A request that only a machine with [`super::MachineReport::knows_restore_requests`] can read.
#[derive(Serialize, Deserialize)]
pub(crate) enum RestoreRequest {
    /// Responds with a [`PresentChain`].
    ReadChain,
    /// Responds with the [`LaterBlocks`] after this one.
    CountLaterBlocks(u64),
    /// Saves a backup of the member's chain, and responds with its path.
    SaveChain,
    /// Responds with the output of `snapshot verify`.
    Verify { backup: BackupSource, target: RestoreTargetArgs },
    /// Stops the services, after recording these arguments of the command.
    Stop(String),
    /// Restores a backup beside the member's data, and responds with a [`StagedChain`].
    Stage(StagingOrder),
    /// Saves the stopped member's transactions after this block, and responds with the
    /// [`SavedTransactions`].
    SaveLaterTransactions(u64),
    /// Makes the staged chain the member's, or for a recovery, its own.
    Seed { bundle: MachineBundle, cluster_name: String, is_recovery: bool },
    /// Responds with the output of `snapshot list`.
    ListPrefix(BackupSource),
    /// Responds with the addresses that accept a connection from the machine.
    Probe(WriterProbe),
    /// Makes the running member's cluster the writer of a prefix, which continues a backup.
    TakeOverPrefix { prefix: BackupSource, from: Option<String> },
}

/// The chain that a restore would replace on one machine. An unreadable part is `None`.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct PresentChain {
    pub(crate) generation: u64,
    pub(crate) head: Option<u64>,
    /// The output of `snapshot protection`.
    pub(crate) protection: Option<Value>,
    /// The output of `settings show`.
    pub(crate) settings: Option<Value>,
}

/// The part of a member's chain that follows a block.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct LaterBlocks {
    pub(crate) head: u64,
    /// The hash of the block that they follow, if the member has it.
    pub(crate) parent_hash: Option<B256>,
    pub(crate) transaction_count: u64,
    /// Whether some blocks could not be read, or not in time.
    pub(crate) is_partial: bool,
    pub(crate) pool_count: u64,
}

/// The chain that the first member of a restored cluster gets.
#[derive(Serialize, Deserialize)]
pub(crate) struct StagingOrder {
    pub(crate) backup: BackupSource,
    pub(crate) to_block: Option<u64>,
    /// The keys and allowlists that replace the backup's.
    pub(crate) protection: Option<Value>,
    pub(crate) drops_keys: bool,
    /// The member in the form of `--member`.
    pub(crate) member: String,
    pub(crate) cluster_name: String,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct StagedChain {
    /// The output of `snapshot restore`, with the paths that hold once the chain is in place.
    pub(crate) restored: Value,
    /// The last block that the machine's present chain shares with it, if that can be read.
    pub(crate) common_block: Option<u64>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct SavedTransactions {
    pub(crate) count: u64,
    /// `None` if there are none.
    pub(crate) file: Option<PathBuf>,
}
