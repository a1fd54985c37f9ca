//! The operator's socket of a running node, in its data directory. Only the directory's owner may
//! use it. A connection carries one request and its response, each a line of JSON.

pub use super::socket::{AskError, SocketPath};
pub use crate::follow::TakeOverReport;

use super::{
    backup::BackupService,
    socket::{Request, line},
};
use crate::{
    follow::FollowService,
    membership::changes::{self, Command, Reply},
    peers::Peers,
    settings::{self, ClusterSettings, SettingsService},
};
use alloy_primitives::B256;
use blockraft_api::ClusterStatus;
use blockraft_primitives::limits::{OPERATOR_COUNT_MAX, OPERATOR_REQUEST_BYTES_MAX};
use futures::stream::{FuturesUnordered, StreamExt};
use serde::de::DeserializeOwned;
use std::{
    fs::{self, Permissions},
    io,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{UnixListener, UnixStream},
    time::{Instant, sleep, timeout},
};

/// How long a client may take to send its request after connecting.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay after a failed accept, for example when file descriptors are exhausted.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Handles the requests on the operator's socket, with the services that they need.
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

/// Makes the cluster of the node running on `datadir` stop following its upstream and take the
/// chain over. `expected_hash` is the hash that the operator expects as the head.
pub async fn take_over(
    datadir: &Path,
    expected_hash: Option<B256>,
) -> Result<TakeOverReport, AskError> {
    let response: Result<TakeOverReport, String> =
        ask(datadir, &Request::TakeOver(expected_hash)).await?;
    response.map_err(AskError::Refused)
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
    let not_running = |source| AskError::NoNode { datadir: datadir.to_owned(), source };
    let mut stream = UnixStream::connect(&SocketPath::new(datadir).map_err(not_running)?.path)
        .await
        .map_err(not_running)?;
    stream.write_all(&line(request)).await?;
    let mut response = String::new();
    if BufReader::new(stream).read_line(&mut response).await? == 0 {
        return Err(AskError::Closed);
    }
    Ok(serde_json::from_str(&response).map_err(io::Error::from)?)
}

/// Serves the operator's socket until the future is dropped. This process must hold the lock of
/// `datadir`.
pub(crate) async fn serve(datadir: PathBuf, handler: AdminContext) {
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
    let mut connections = FuturesUnordered::new();
    loop {
        let failure = tokio::select! {
            accepted = listener.accept(), if connections.len() < OPERATOR_COUNT_MAX => match accepted {
                Ok((stream, _)) => {
                    connections.push(handler.answer(stream));
                    continue;
                }
                Err(error) => {
                    sleep(RETRY_PAUSE).await;
                    error
                }
            },
            Some(handled) = connections.next() => match handled {
                Ok(()) => continue,
                Err(error) => error,
            },
        };
        tracing::warn!(
            error = %failure,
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
        let response = match serde_json::from_str(&request)? {
            Request::Members(command) => {
                line(&changes::carry_out(&self.peers, &self.backups.store, &command).await)
            }
            Request::Backup => return self.backups.serve(stream).await,
            Request::Settings(command) => line(&self.settings.carry_out(&command).await),
            Request::TakeOver(expected_hash) => {
                line(&self.follow.take_over(expected_hash).await.map_err(|error| error.to_string()))
            }
            Request::Status => {
                let BackupService { cluster, store, .. } = &self.backups;
                line(&cluster.borrow().at(Instant::now(), store.head_number()))
            }
        };
        stream.write_all(&response).await
    }
}
