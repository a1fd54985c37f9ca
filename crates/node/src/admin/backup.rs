//! Backups through the operator's socket: the command fetches parts from the running node and
//! writes them itself.
//!
//! The node responds to the opening request with one byte that gives the kind of its chain. Then
//! the command sends each request as a line of JSON. The node responds with a kind (1 byte), a
//! length (8 bytes), and the part or the text of an error. It retains its history until the
//! connection ends.

use super::socket_protocol::{
    OperatorRequest, OperatorRequestError, UnixSocketPath, encode_json_line,
};
use blockraft_api::ClusterStatus;
use blockraft_pipeline::observe::{ActiveReadinessFaults, ReadinessFault};
use blockraft_primitives::{MemberChainKind, MemberMode, limits::OPERATOR_REQUEST_BYTES_MAX};
use blockraft_storage::{
    Store,
    state_transfer::{
        BackupAttachment, StateTransferError, StateTransferPart, StateTransferRequest,
        StateTransferSource, backup::BackupSource,
    },
};
use std::{
    io::{self, Read, Write},
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    sync::watch,
    task::spawn_blocking,
    time::timeout,
};

/// The kind byte of a response that carries a part of a backup.
const PART_RESPONSE_KIND: u8 = 0;
/// The kind byte of a response that carries the text of an error.
const ERROR_RESPONSE_KIND: u8 = 1;
/// The first response byte of a backup for a chain that a consensus client drives, or that follows
/// another chain. Other chains respond with 0.
const HAS_CONSENSUS_CLIENT: u8 = 1;
/// The faults under which a member's data may differ from the cluster's. A member without a leader
/// can still be backed up.
const DISQUALIFYING_FAULTS: [ReadinessFault; 5] = [
    ReadinessFault::StateDamaged,
    ReadinessFault::StateTransferPending,
    ReadinessFault::ContestedChain,
    ReadinessFault::LeaderChainDiffers,
    ReadinessFault::Quarantined,
];
/// How long the backup command may take to write a part of the backup or to sync a file.
const BACKUP_IDLE_TIMEOUT: Duration = Duration::from_secs(600);

/// A connection to the node running on a data directory, used as the source of a backup.
#[derive(Debug)]
pub struct LiveBackupSource {
    stream: UnixStream,
    datadir: PathBuf,
    has_consensus_client: bool,
    attachments: Vec<BackupAttachment>,
}

impl LiveBackupSource {
    /// Connects to the node and requests a backup.
    pub fn connect(datadir: &Path) -> Result<Self, OperatorRequestError> {
        let not_running =
            |source| OperatorRequestError::NodeNotRunning { datadir: datadir.to_owned(), source };
        let socket_path = UnixSocketPath::new(datadir).map_err(not_running)?;
        let mut stream = UnixStream::connect(&socket_path.path).map_err(not_running)?;
        stream.write_all(&encode_json_line(&OperatorRequest::Backup))?;
        let mut kind = [0];
        stream.read_exact(&mut kind)?;
        let has_consensus_client = kind == [HAS_CONSENSUS_CLIENT];
        Ok(Self {
            stream,
            datadir: datadir.to_owned(),
            has_consensus_client,
            attachments: Vec::new(),
        })
    }

    /// Sets the files that the backup carries beside the chain.
    pub fn with_attachments(self, attachments: Vec<BackupAttachment>) -> Self {
        Self { attachments, ..self }
    }

    fn send_request(&mut self, request: &StateTransferRequest) -> io::Result<(u8, Vec<u8>)> {
        self.stream.write_all(&encode_json_line(request))?;
        let mut header = [0; 9];
        self.stream.read_exact(&mut header)?;
        let [kind, length @ ..] = header;
        let mut bytes = vec![0; u64::from_be_bytes(length) as usize];
        self.stream.read_exact(&mut bytes)?;
        Ok((kind, bytes))
    }
}

impl StateTransferSource for LiveBackupSource {
    fn fetch(
        &mut self,
        request: &StateTransferRequest,
    ) -> Result<StateTransferPart, StateTransferError> {
        let mut response = self.send_request(request);
        if response.is_err() && *request == StateTransferRequest::PagedPosition {
            // A node of release 0.9.0 closes the connection after an unknown request.
            if let Ok(reconnected) = Self::connect(&self.datadir) {
                self.stream = reconnected.stream;
                response = self.send_request(&StateTransferRequest::Position);
            }
        }
        match response {
            Ok((PART_RESPONSE_KIND, bytes)) => {
                Ok(StateTransferPart::decode(&bytes, "the node's response")?)
            }
            Ok((_, text)) => {
                Err(StateTransferError::Unavailable(String::from_utf8_lossy(&text).into()))
            }
            Err(error) => Err(StateTransferError::Unavailable(format!(
                "lost the connection to the node during the backup: {error}. Check that the node \
                 is running, and run the command again"
            ))),
        }
    }
}

impl BackupSource for LiveBackupSource {
    fn datadir(&self) -> &Path {
        &self.datadir
    }

    fn has_consensus_client(&self) -> bool {
        self.has_consensus_client
    }

    fn attachments(&self) -> &[BackupAttachment] {
        &self.attachments
    }
}

/// Serves backups on the operator's socket, unless this member lags or its data may be wrong.
pub(crate) struct BackupService {
    pub(crate) store: Store,
    pub(crate) kind: MemberChainKind,
    pub(crate) faults: ActiveReadinessFaults,
    pub(crate) cluster_status: watch::Receiver<ClusterStatus>,
}

impl BackupService {
    /// Serves the parts of one backup until the client closes the connection.
    pub(super) async fn serve_backup(
        &self,
        mut stream: BufReader<tokio::net::UnixStream>,
    ) -> io::Result<()> {
        let store = self.store.clone();
        let donor =
            Arc::new(spawn_blocking(move || store.state_transfer_donor().for_backup()).await?);
        let has_consensus_client =
            matches!(self.kind.mode, MemberMode::ConsensusClient | MemberMode::Follower)
                || self.store.settings().logged_kind().is_following();
        stream.write_u8(if has_consensus_client { HAS_CONSENSUS_CLIENT } else { 0 }).await?;
        // Falling behind later does no harm: the backup's position is fixed by its first request.
        let lag =
            describe_lag(&self.cluster_status.borrow(), self.store.head_number(), self.has_chain());
        loop {
            let mut line = String::new();
            let mut limited = (&mut stream).take(OPERATOR_REQUEST_BYTES_MAX);
            if timeout(BACKUP_IDLE_TIMEOUT, limited.read_line(&mut line)).await?? == 0 {
                return Ok(());
            }
            let request = serde_json::from_str(&line)?;
            let donor = donor.clone();
            let refusal = self.disqualifying_fault().or_else(|| lag.clone());
            let served = spawn_blocking(move || match refusal {
                Some(reason) => Err(format!("this member cannot be backed up: {reason}")),
                None => {
                    donor.serve(&request).map(|part| part.encode()).map_err(describe_transfer_error)
                }
            });
            let (kind, bytes) = match served.await? {
                Ok(part) => (PART_RESPONSE_KIND, part),
                Err(reason) => (
                    ERROR_RESPONSE_KIND,
                    format!("{reason}. Take the backup from another member").into_bytes(),
                ),
            };
            stream.write_u8(kind).await?;
            stream.write_u64(bytes.len() as u64).await?;
            timeout(BACKUP_IDLE_TIMEOUT, stream.write_all(&bytes)).await??;
        }
    }

    /// Returns whether this member has applied a log entry, or has a block after its genesis.
    fn has_chain(&self) -> bool {
        self.store.applied_position().position.is_some()
            || self.store.head_number() > self.store.genesis().header.number
    }

    /// Returns the text of a fault that rules out a backup.
    fn disqualifying_fault(&self) -> Option<String> {
        let faults = self.faults.subscribe();
        let faults = faults.borrow();
        DISQUALIFYING_FAULTS.iter().find_map(|fault| faults.get(fault).cloned())
    }
}

/// Describes how a member at block `head` is behind its cluster; `None` if it is not known to be.
fn describe_lag(status: &ClusterStatus, head: u64, has_chain: bool) -> Option<String> {
    let highest = status.syncing.map_or(0, |range| range.highest_block);
    if status.transfers.iter().any(|transfer| transfer.id == status.node_id) {
        Some("it is waiting for the state from another member".to_owned())
    } else if highest > head {
        Some(format!("it is catching up, and has reached block {head} of {highest}"))
    } else if !has_chain {
        Some("it has not received the chain of a cluster yet".to_owned())
    } else {
        None
    }
}

/// Formats the error of an unreadable backup part, with advice on the next step.
fn describe_transfer_error(error: StateTransferError) -> String {
    match error {
        StateTransferError::Storage(error) => {
            format!("{error}. Stop this member and check it with `blockraft db scrub`")
        }
        error => error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use blockraft_api::{StateTransferStatus, SyncBlockRange};

    #[test]
    fn backup_is_refused_only_on_a_member_known_to_lag() {
        let status = |highest_block: Option<u64>, pulling: &[u64]| ClusterStatus {
            node_id: 1,
            syncing: highest_block
                .map(|highest_block| SyncBlockRange { starting_block: 0, highest_block }),
            transfers: pulling
                .iter()
                .map(|&id| StateTransferStatus { id, ..StateTransferStatus::default() })
                .collect(),
            ..ClusterStatus::default()
        };
        for (case, status, head, has_chain, is_refused) in [
            ("in sync", status(None, &[]), 5, true, false),
            ("without a leader", status(Some(5), &[]), 5, true, false),
            ("leads a member that pulls", status(None, &[2]), 5, true, false),
            ("pulls the state", status(Some(5), &[1]), 5, true, true),
            ("catches up", status(Some(9), &[]), 5, true, true),
            ("waits to be added", status(Some(0), &[]), 0, false, true),
        ] {
            assert_eq!(describe_lag(&status, head, has_chain).is_some(), is_refused, "{case}");
        }
    }
}
