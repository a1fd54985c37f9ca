//! The operator's socket of a running node, in its data directory. Only the directory's owner may
//! use it. A connection carries one request and its answer, each a line of JSON.

pub use crate::follow::TakeOverReport;

use super::backup::BackupService;
use crate::{
    follow::FollowService,
    membership::changes::{self, Command, Reply},
    peers::Peers,
    settings::{self, ClusterSettings, SettingsService},
};
use alloy_primitives::{B64, B256};
use blockraft_api::ClusterStatus;
use blockraft_primitives::limits::{OPERATOR_COUNT_MAX, OPERATOR_REQUEST_BYTES_MAX};
use futures::stream::{FuturesUnordered, StreamExt};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::{
    fs::{self, Permissions},
    io,
    os::unix::{
        fs::{PermissionsExt, symlink},
        net::SocketAddr,
    },
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{UnixListener, UnixStream},
    time::{Instant, sleep, timeout},
};

/// The socket's name in the data directory.
const SOCKET: &str = "operator.sock";
/// How long a request may take after the connection.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay after a failed accept, for example when file descriptors are exhausted.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// An operator's request.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Request {
    /// Have the cluster do this. Answered with a [`Reply`].
    Members(Command),
    /// Serve the parts of a backup on this connection, see `backup.rs`.
    Backup,
    /// Tell or change the settings. Answered with a [`settings::Reply`].
    Settings(settings::Command),
    /// End following, optionally at a given block. Answered with a [`TakeOverReport`] or the reason
    /// for a refusal.
    TakeOver(Option<B256>),
    /// Report this member's own view of the cluster. Answered with a [`ClusterStatus`].
    Status,
}

/// Why a node did not do what it was asked for.
#[derive(Debug, thiserror::Error)]
pub enum AskError {
    /// No node listens there.
    #[error(
        "no node is running on {datadir}, or this user cannot access it: pass a running member's data directory \
         with --datadir, and run the command as its owner or root"
    )]
    NoNode {
        /// The data directory.
        datadir: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The connection broke, or the response is malformed.
    #[error(
        "the node did not respond ({0}): check whether the command took effect before retrying"
    )]
    NoAnswer(#[from] io::Error),
    /// The node closed the connection, as it does on a request that it cannot read.
    #[error(
        "the node closed the connection: it is shutting down, or its release does not support this command. \
         Use the same binary as the node, or upgrade the node"
    )]
    Closed,
    /// Nothing could be done: there is no leader.
    #[error(
        "no leader is known: start a majority of the members. If the majority is \
         permanently lost, see `blockraft recover --help`"
    )]
    NoLeader,
    /// The node or the cluster refuses.
    #[error("{0}")]
    Refused(String),
}

/// The services that operators' commands need.
pub(crate) struct AdminContext {
    pub(crate) peers: Peers,
    pub(crate) backups: BackupService,
    pub(crate) settings: SettingsService,
    pub(crate) follow: Arc<FollowService>,
}

/// Sends a membership command to the node running on `datadir`. Returns the leader's view of the
/// cluster afterwards.
pub async fn change_members(datadir: &Path, command: Command) -> Result<ClusterStatus, AskError> {
    match ask(datadir, &Request::Members(command)).await? {
        Reply::Done(cluster) => Ok(*cluster),
        Reply::Refused(reason) => Err(AskError::Refused(reason)),
        Reply::NotLeader => Err(AskError::NoLeader),
    }
}

/// Reads or changes the cluster's settings through the node running on `datadir`. Returns the
/// resulting settings.
pub async fn settings(
    datadir: &Path,
    command: settings::Command,
) -> Result<ClusterSettings, AskError> {
    match ask(datadir, &Request::Settings(command)).await? {
        settings::Reply::Done(settings) => Ok(*settings),
        settings::Reply::Refused(reason) => Err(AskError::Refused(reason)),
        settings::Reply::Allowlist { list, error } => {
            Err(AskError::Refused(settings::allowlist_refusal(&list, error)))
        }
        settings::Reply::NotLeader => Err(AskError::NoLeader),
    }
}

/// Ends following in the cluster of the node running on `datadir`. `at` is the hash that the
/// operator expects as the head.
pub async fn take_over(datadir: &Path, at: Option<B256>) -> Result<TakeOverReport, AskError> {
    let reply: Result<TakeOverReport, String> = ask(datadir, &Request::TakeOver(at)).await?;
    reply.map_err(AskError::Refused)
}

/// Returns the status of the node running on `datadir`. No leader is needed.
pub async fn status(datadir: &Path) -> Result<ClusterStatus, AskError> {
    ask(datadir, &Request::Status).await
}

/// Returns whether a node accepts commands on `datadir`.
pub fn is_running(datadir: &Path) -> bool {
    SocketPath::new(datadir)
        .is_ok_and(|socket| std::os::unix::net::UnixStream::connect(&socket.path).is_ok())
}

async fn ask<T: DeserializeOwned>(datadir: &Path, request: &Request) -> Result<T, AskError> {
    let no_node = |source| AskError::NoNode { datadir: datadir.to_owned(), source };
    let mut stream = UnixStream::connect(&SocketPath::new(datadir).map_err(no_node)?.path)
        .await
        .map_err(no_node)?;
    stream.write_all(&line(request)).await?;
    let mut answer = String::new();
    if BufReader::new(stream).read_line(&mut answer).await? == 0 {
        return Err(AskError::Closed);
    }
    Ok(serde_json::from_str(&answer).map_err(io::Error::from)?)
}

/// A path to a directory's socket that fits into a socket address. A longer one leads through a
/// temporary link.
#[derive(Debug)]
pub struct SocketPath {
    /// The path to bind or connect to. It is valid until this value is dropped.
    pub path: PathBuf,
    link: Option<PathBuf>,
}

impl SocketPath {
    pub(super) fn new(datadir: &Path) -> io::Result<Self> {
        Self::named(datadir, SOCKET)
    }

    /// Returns the path to the socket `name` in `datadir`.
    pub fn named(datadir: &Path, name: &str) -> io::Result<Self> {
        let path = datadir.join(name);
        if SocketAddr::from_pathname(&path).is_ok() {
            return Ok(Self { path, link: None });
        }
        // Avoid `TMPDIR`, whose path may also be too long.
        let link = PathBuf::from(format!("/tmp/blockraft-{:x}", B64::random()));
        symlink(std::path::absolute(datadir)?, &link)?;
        Ok(Self { path: link.join(name), link: Some(link) })
    }
}

impl Drop for SocketPath {
    fn drop(&mut self) {
        // A link that stays does no harm.
        let _ = self.link.as_deref().map(blockraft_storage::remove_file);
    }
}

pub(super) fn line(message: &impl Serialize) -> Vec<u8> {
    let mut line = serde_json::to_vec(message).expect("messages are plain data");
    line.push(b'\n');
    line
}

/// Answers operators for as long as it is polled. `datadir` is this process's own.
pub(crate) async fn serve(datadir: PathBuf, node: AdminContext) {
    let listener = match SocketPath::new(&datadir).and_then(|socket| listen(&socket.path)) {
        Ok(listener) => listener,
        Err(error) => {
            tracing::warn!(
                datadir = %datadir.display(), %error,
                "failed to open the admin socket, so commands such as `blockraft member` cannot reach this node; check \
                 the permissions of the data directory and restart the node"
            );
            return;
        }
    };
    let mut answers = FuturesUnordered::new();
    loop {
        let failed = tokio::select! {
            accepted = listener.accept(), if answers.len() < OPERATOR_COUNT_MAX => match accepted {
                Ok((stream, _)) => {
                    answers.push(node.answer(stream));
                    continue;
                }
                Err(error) => {
                    sleep(RETRY_PAUSE).await;
                    error
                }
            },
            Some(answered) = answers.next() => match answered {
                Ok(()) => continue,
                Err(error) => error,
            },
        };
        tracing::warn!(
            error = %failed,
            "failed to serve a request on the admin socket; check whether the command took effect before retrying it"
        );
    }
}

fn listen(path: &Path) -> io::Result<UnixListener> {
    // Remove the stale socket of a killed process.
    blockraft_storage::remove_file(path).map_err(io::Error::other)?;
    let listener = UnixListener::bind(path)?;
    fs::set_permissions(path, Permissions::from_mode(0o600))?;
    Ok(listener)
}

impl AdminContext {
    async fn answer(&self, stream: UnixStream) -> io::Result<()> {
        let mut stream = BufReader::new(stream);
        let mut request = String::new();
        let mut limited = (&mut stream).take(OPERATOR_REQUEST_BYTES_MAX);
        // `is_running` connects without sending a request.
        if timeout(REQUEST_TIMEOUT, limited.read_line(&mut request)).await?? == 0 {
            return Ok(());
        }
        let answer = match serde_json::from_str(&request)? {
            Request::Members(command) => {
                line(&changes::carry_out(&self.peers, &self.backups.store, &command).await)
            }
            Request::Backup => return self.backups.serve(stream).await,
            Request::Settings(command) => line(&self.settings.carry_out(&command).await),
            Request::TakeOver(at) => {
                line(&self.follow.take_over(at).await.map_err(|error| error.to_string()))
            }
            Request::Status => {
                let BackupService { cluster, store, .. } = &self.backups;
                line(&cluster.borrow().at(Instant::now(), store.head_number()))
            }
        };
        stream.write_all(&answer).await
    }
}
