//! Arguments of `blockraft take-over`.

use alloy_primitives::B256;
use clap::Args;
use std::path::PathBuf;

/// `blockraft take-over`
#[derive(Debug, Args)]
pub(crate) struct ChainTakeOverArgs {
    /// Data directory of a running member that follows a chain, or of a stopped node with an
    /// imported chain.
    #[arg(long, env = "BLOCKRAFT_DATADIR")]
    pub(crate) datadir: PathBuf,
    /// Hash of the old chain's last block. It is required where the upstream cannot show that the
    /// old chain has stopped.
    #[arg(long, value_name = "HASH")]
    pub(crate) at: Option<B256>,
}
