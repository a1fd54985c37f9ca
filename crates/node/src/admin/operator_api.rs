//! The operator's socket of a running node, in its data directory. Only the directory's owner may
//! use it. A connection carries one request and its response, each a line of JSON.

pub use super::keys::{KeyReport, generate_key_secret};
pub use super::socket_protocol::{OperatorRequestError, UnixSocketPath};
pub use blockraft_external_blocks::follow::ChainTakeOverReport;

use super::{
    backup::BackupService,
    keys::execute_key_command,
    placement::PlacementReport,
    socket_protocol::{OperatorRequest, encode_json_line},
};
use crate::config::RpcServerInfo;
use alloy_primitives::B256;
use blockraft_api::ClusterStatus;
use blockraft_cluster::{
    membership::{
        MembershipCommand, MembershipCommandResponse, changes::execute_membership_command,
    },
    settings::{
        self, ClusterSettings, ClusterSettingsCommand, SettingsCommandResponse, SettingsService,
    },
};
use blockraft_external_blocks::follow::FollowService;
use blockraft_primitives::{
    KeyChange,
    limits::{OPERATOR_REQUEST_BYTES_MAX, OPERATOR_REQUEST_COUNT_MAX},
};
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
const REQUEST_READ_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay after a failed accept, for example when file descriptors are exhausted.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Handles the requests on the operator's socket, with the services that they need.
pub(crate) struct OperatorRequestHandler {
    pub(crate) backups: BackupService,
    pub(crate) settings: SettingsService,
    pub(crate) follow: Arc<FollowService>,
    pub(crate) rpc: RpcServerInfo,
}

/// Sends a membership command to the node running on `datadir`. Returns the leader's view of the
/// cluster afterwards.
pub async fn change_members(
    datadir: &Path,
    command: MembershipCommand,
) -> Result<ClusterStatus, OperatorRequestError> {
    match send_operator_request(datadir, &OperatorRequest::Members(command)).await? {
        MembershipCommandResponse::Done(cluster) => Ok(*cluster),
        MembershipCommandResponse::Refused(reason) => Err(OperatorRequestError::Refused(reason)),
        MembershipCommandResponse::NotLeader => Err(OperatorRequestError::NoLeader),
    }
}

/// Reads or changes the cluster's settings through the node running on `datadir`. Returns the
/// resulting settings.
pub async fn send_settings_command(
    datadir: &Path,
    command: ClusterSettingsCommand,
) -> Result<ClusterSettings, OperatorRequestError> {
    match send_operator_request(datadir, &OperatorRequest::Settings(command)).await? {
        SettingsCommandResponse::Done(settings) => Ok(*settings),
        SettingsCommandResponse::Refused(reason) => Err(OperatorRequestError::Refused(reason)),
        SettingsCommandResponse::Allowlist { list, error } => {
            Err(OperatorRequestError::Refused(settings::allowlist_refusal_message(&list, error)))
        }
        SettingsCommandResponse::NotLeader => Err(OperatorRequestError::NoLeader),
    }
}

/// Lists the clients' keys through the node running on `datadir`, after `change` if there is one.
pub async fn send_key_command(
    datadir: &Path,
    change: Option<KeyChange>,
) -> Result<KeyReport, OperatorRequestError> {
    let response: Result<KeyReport, SettingsCommandResponse> =
        send_operator_request(datadir, &OperatorRequest::Keys(change)).await?;
    response.map_err(|refusal| match refusal {
        SettingsCommandResponse::Refused(reason) => OperatorRequestError::Refused(reason),
        _ => OperatorRequestError::NoLeader,
    })
}

/// Makes the cluster of the node running on `datadir` stop following its upstream and take the
/// chain over. `expected_hash` is the hash that the operator expects as the head.
pub async fn request_chain_take_over(
    datadir: &Path,
    expected_hash: Option<B256>,
) -> Result<ChainTakeOverReport, OperatorRequestError> {
    let response: Result<ChainTakeOverReport, String> =
        send_operator_request(datadir, &OperatorRequest::TakeOver(expected_hash)).await?;
    response.map_err(OperatorRequestError::Refused)
}

/// Returns the status of the node running on `datadir`. No leader is needed.
pub async fn query_node_status(datadir: &Path) -> Result<ClusterStatus, OperatorRequestError> {
    send_operator_request(datadir, &OperatorRequest::Status).await
}

/// Returns the placement that the node on `datadir` reports. It is empty in release 0.9.0.
pub async fn query_placement(datadir: &Path) -> Result<PlacementReport, OperatorRequestError> {
    match send_operator_request::<Result<_, String>>(datadir, &OperatorRequest::Placement).await {
        Err(OperatorRequestError::ConnectionClosed) => Ok(PlacementReport::default()),
        response => response?.map_err(OperatorRequestError::Refused),
    }
}

/// Returns whether a node accepts commands on `datadir`.
pub fn is_node_running(datadir: &Path) -> bool {
    UnixSocketPath::new(datadir)
        .is_ok_and(|socket| std::os::unix::net::UnixStream::connect(&socket.path).is_ok())
}

async fn send_operator_request<T: DeserializeOwned>(
    datadir: &Path,
    request: &OperatorRequest,
) -> Result<T, OperatorRequestError> {
    let not_running =
        |source| OperatorRequestError::NodeNotRunning { datadir: datadir.to_owned(), source };
    let mut stream = UnixStream::connect(&UnixSocketPath::new(datadir).map_err(not_running)?.path)
        .await
        .map_err(not_running)?;
    stream.write_all(&encode_json_line(request)).await?;
    let mut response = String::new();
    if BufReader::new(stream).read_line(&mut response).await? == 0 {
        return Err(OperatorRequestError::ConnectionClosed);
    }
    Ok(serde_json::from_str(&response).map_err(io::Error::from)?)
}

/// Serves the operator's socket until the future is dropped. This process must hold the lock of
/// `datadir`.
pub(crate) async fn serve_operator_socket(datadir: PathBuf, handler: OperatorRequestHandler) {
    let listener = match UnixSocketPath::new(&datadir)
        .and_then(|socket| bind_operator_socket(&socket.path))
    {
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
            accepted = listener.accept(), if connections.len() < OPERATOR_REQUEST_COUNT_MAX => match accepted {
                Ok((stream, _)) => {
                    connections.push(handler.handle_connection(stream));
                    continue;
                }
                Err(error) => {
                    sleep(ACCEPT_RETRY_DELAY).await;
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

fn bind_operator_socket(path: &Path) -> io::Result<UnixListener> {
    // Remove the stale socket of a killed process.
    blockraft_storage::remove_file_if_exists(path).map_err(io::Error::other)?;
    let listener = UnixListener::bind(path)?;
    fs::set_permissions(path, Permissions::from_mode(0o600))?;
    Ok(listener)
}

impl OperatorRequestHandler {
    async fn handle_connection(&self, stream: UnixStream) -> io::Result<()> {
        let mut stream = BufReader::new(stream);
        let mut request = String::new();
        let mut limited = (&mut stream).take(OPERATOR_REQUEST_BYTES_MAX);
        // `is_running` connects without sending a request.
        if timeout(REQUEST_READ_TIMEOUT, limited.read_line(&mut request)).await?? == 0 {
            return Ok(());
        }
        // Decoding bytes reuses the decoders of the peers' messages.
        let response = match serde_json::from_slice(request.as_bytes())? {
            OperatorRequest::Members(command) => {
                let monitor = &self.settings.monitor;
                let status = &self.backups.cluster_status;
                encode_json_line(&execute_membership_command(monitor, status, &command).await)
            }
            OperatorRequest::Backup => return self.backups.serve_backup(stream).await,
            OperatorRequest::Settings(command) => {
                encode_json_line(&self.settings.execute(&command).await)
            }
            OperatorRequest::TakeOver(expected_hash) => encode_json_line(
                &self.follow.take_over(expected_hash).await.map_err(|error| error.to_string()),
            ),
            OperatorRequest::Keys(change) => {
                encode_json_line(&execute_key_command(&self.settings, &self.rpc, change).await)
            }
            OperatorRequest::Placement => {
                let report = PlacementReport::new(&self.backups.store, &self.settings.monitor);
                encode_json_line(&report.map_err(|error| error.to_string()))
            }
            OperatorRequest::Status => {
                let BackupService { cluster_status, store, .. } = &self.backups;
                encode_json_line(
                    &cluster_status.borrow().still_valid_at(Instant::now(), store.head_number()),
                )
            }
        };
        stream.write_all(&response).await
    }
}
