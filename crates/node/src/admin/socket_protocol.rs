//! The path, the requests and the client errors of the operator's socket.

use alloy_primitives::{B64, B256};
use blockraft_cluster::{membership::changes, settings};
use blockraft_primitives::KeyChange;
use serde::{Deserialize, Serialize};
use std::{
    io,
    os::unix::{fs::symlink, net::SocketAddr},
    path::{Path, PathBuf},
};

/// The file name of the operator's socket in the data directory.
const OPERATOR_SOCKET_FILE_NAME: &str = "operator.sock";

/// A request that a `blockraft` command sends to a running node through the operator's socket.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum OperatorRequest {
    /// Has the cluster execute a membership command. The response is a
    /// [`changes::MembershipCommandResponse`].
    Members(changes::MembershipCommand),
    /// Serves the parts of a backup on this connection, see `backup.rs`.
    Backup,
    /// Reads or changes the cluster's settings. The response is a
    /// [`settings::SettingsCommandResponse`].
    Settings(settings::ClusterSettingsCommand),
    /// Stops following the upstream and takes its chain over, optionally at a given block. The
    /// response is a [`blockraft_external_blocks::follow::ChainTakeOverReport`] or the reason for a
    /// refusal.
    TakeOver(Option<B256>),
    /// Reports this member's local view of the cluster. The response is a
    /// [`blockraft_api::ClusterStatus`].
    Status,
    /// Lists the clients' keys, after a change if there is one. The response is a `KeyReport`, or
    /// the [`settings::SettingsCommandResponse`] that refuses the change.
    Keys(Option<KeyChange>),
    /// Reports the members' data directories. The response is a `PlacementReport`, or the text of
    /// an error.
    Placement,
}

/// The reason why a request on the operator's socket failed.
#[derive(Debug, thiserror::Error)]
pub enum OperatorRequestError {
    /// No node listens on the data directory's socket, or the socket is not accessible.
    #[error(
        "no node is running on {datadir}, or this user cannot access it: pass a running member's data directory \
         with --datadir, and run the command as its owner or root"
    )]
    NodeNotRunning {
        /// The data directory.
        datadir: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The connection broke, or the response is malformed.
    #[error(
        "the node did not respond ({0}): check whether the command took effect before retrying"
    )]
    NoResponse(#[from] io::Error),
    /// The node closed the connection, as it does on a request that it cannot read.
    #[error(
        "the node closed the connection: it is shutting down, or its release does not support this command. \
         Use the same binary as the node, or upgrade the node"
    )]
    ConnectionClosed,
    /// The request had no effect, because the cluster has no leader.
    #[error(
        "no leader is known: start a majority of the members, or run `blockraft status` to see why \
         they are not reached. Only if the majority is permanently lost, see `blockraft recover --help`"
    )]
    NoLeader,
    /// The node or the leader refused the request, for this reason.
    #[error("{0}")]
    Refused(String),
}

/// A path to a Unix socket in a data directory that is short enough for a socket address. If the
/// real path is too long, this one leads through a temporary symbolic link.
#[derive(Debug)]
pub struct UnixSocketPath {
    /// The path to bind or connect to. It is valid until this value is dropped.
    pub path: PathBuf,
    temporary_link: Option<PathBuf>,
}

impl UnixSocketPath {
    pub(super) fn new(datadir: &Path) -> io::Result<Self> {
        Self::with_file_name(datadir, OPERATOR_SOCKET_FILE_NAME)
    }

    /// Returns the path to the socket `name` in `datadir`.
    pub fn with_file_name(datadir: &Path, name: &str) -> io::Result<Self> {
        let path = datadir.join(name);
        if SocketAddr::from_pathname(&path).is_ok() {
            return Ok(Self { path, temporary_link: None });
        }
        // Avoid `TMPDIR`, whose path may also be too long.
        let link = PathBuf::from(format!("/tmp/blockraft-{:x}", B64::random()));
        symlink(std::path::absolute(datadir)?, &link)?;
        Ok(Self { path: link.join(name), temporary_link: Some(link) })
    }
}

impl Drop for UnixSocketPath {
    fn drop(&mut self) {
        // A link that cannot be removed does no harm.
        let _ = self.temporary_link.as_deref().map(blockraft_storage::remove_file_if_exists);
    }
}

pub(super) fn encode_json_line(message: &impl Serialize) -> Vec<u8> {
    let mut line = serde_json::to_vec(message).expect("messages are plain data");
    line.push(b'\n');
    line
}
