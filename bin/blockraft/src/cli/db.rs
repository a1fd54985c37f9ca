//! Arguments of `blockraft db`.

use super::RaftTlsArgs;
use blockraft_node::offline::RepairSourcePeer;
use clap::{Args, Subcommand};
use std::path::PathBuf;

/// `blockraft db`. Exit codes: 0 clean, 1 damage found, 2 could not look.
#[derive(Debug, Subcommand)]
pub(crate) enum DbCommand {
    /// Sizes of every table of every environment.
    Stats(DbArgs),
    /// Check quickly that all files open and are at one block.
    Check(DbArgs),
    /// Hash every subtree again from the flat state and compare it with the header's root; read all
    /// blocks and their index.
    Scrub(DbArgs),
    /// Scrub, then rebuild damaged shards and blocks from a backup or from another member.
    Repair(DbRepairArgs),
    /// Move all blocks into segments and give free space back to the disk.
    Compact(DbArgs),
    /// List, save or remove the chains that this member has set aside. The node may be running.
    Retired(RetiredGenerationsArgs),
}

/// `blockraft db retired`
#[derive(Debug, Args)]
pub(crate) struct RetiredGenerationsArgs {
    #[command(subcommand)]
    pub(crate) command: Option<RetiredGenerationsCommand>,
    /// Data directory.
    #[arg(long, env = "BLOCKRAFT_DATADIR", global = true)]
    pub(crate) datadir: Option<PathBuf>,
}

/// The subcommands of `blockraft db retired`.
#[derive(Debug, Subcommand)]
pub(crate) enum RetiredGenerationsCommand {
    /// List retired generations and backups. This is the default.
    List,
    /// Write a backup of one entry, for `blockraft snapshot restore`.
    Save {
        /// Name in the list, such as `chain-1`.
        name: String,
        /// Backup file to create.
        file: PathBuf,
    },
    /// Delete one entry permanently.
    Remove {
        /// Name in the list, such as `chain-1`.
        name: String,
    },
}

/// Arguments of the `blockraft db` commands that open the database.
#[derive(Clone, Debug, Args)]
pub(crate) struct DbArgs {
    /// Data directory.
    #[arg(long, env = "BLOCKRAFT_DATADIR")]
    pub(crate) datadir: PathBuf,
    /// Threads; one for each core when absent.
    #[arg(long)]
    pub(crate) threads: Option<usize>,
}

/// `blockraft db repair`
#[derive(Debug, Args)]
pub(crate) struct DbRepairArgs {
    #[command(flatten)]
    pub(crate) db: DbArgs,
    /// Backup to rebuild from, a file or a folder; the genesis and the stored blocks when absent.
    #[arg(long, conflicts_with = "peer")]
    pub(crate) from: Option<PathBuf>,
    /// Running member to pull the state from, `id=raft-host:port`.
    #[arg(long, value_parser = parse_peer)]
    pub(crate) peer: Option<RepairSourcePeer>,
    #[command(flatten)]
    pub(crate) raft_tls: RaftTlsArgs,
}

fn parse_peer(text: &str) -> Result<RepairSourcePeer, String> {
    let format_error = || format!("`{text}` is not of the form id=raft-host:port");
    let (id, address) = text.split_once('=').ok_or_else(format_error)?;
    Ok(RepairSourcePeer {
        id: id.parse().map_err(|_| format_error())?,
        address: address.to_owned(),
    })
}
