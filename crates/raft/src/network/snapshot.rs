//! Receives a snapshot from a leader of an earlier release: one file in chunks, resumable, hashed.
//!
//! The sender begins, learns how much of this very snapshot is there already, sends the rest in
//! order, and ends; the receiver then checks the hash of the whole file and installs it.

use super::message::{SnapshotBegin, SnapshotChunk};
use crate::{
    Application, ApplicationError, Spawner, runtime,
    state_machine::SnapshotData,
    types::{Snapshot, Vote},
};
use alloy_primitives::{B256, Keccak256};
use std::{io, path::PathBuf, sync::Arc};
use tokio::{
    fs::File,
    io::AsyncWriteExt,
    sync::{Mutex, OwnedSemaphorePermit, Semaphore},
};

/// The end of a snapshot file: keccak256 of everything before.
const HASH_BYTES: u64 = 32;

/// Why a snapshot was not taken.
#[derive(Debug, thiserror::Error)]
pub(super) enum ReceiveError {
    #[error("no snapshot, or another one, is coming in")]
    NoTransfer,
    #[error("the snapshot before it is still being installed")]
    Installing,
    #[error("snapshot chunk at {got}, expected one at {expected}")]
    Offset { got: u64, expected: u64 },
    #[error("snapshot of {got} bytes, announced were {expected}")]
    Length { got: u64, expected: u64 },
    #[error("snapshot hashes to {got}, announced was {expected}")]
    Hash { got: B256, expected: B256 },
    #[error("snapshot file cannot be written: {0}")]
    File(#[from] io::Error),
    #[error(transparent)]
    Application(#[from] ApplicationError),
}

/// Takes in one snapshot at a time; a new one displaces one that is incomplete.
pub(crate) struct Receiver {
    application: Arc<dyn Application>,
    spawner: Spawner,
    /// An async lock, held while a chunk is written: chunks of one snapshot come one by one, and
    /// those of two senders must not mix.
    download: Mutex<Option<Download>>,
    /// One permit: the right to write to the path that the application gives.
    arrivals: Arc<Semaphore>,
}

struct Download {
    begin: SnapshotBegin,
    path: PathBuf,
    file: File,
    written: u64,
    /// Over all but the last [`HASH_BYTES`], which are the hash itself.
    hasher: Keccak256,
    trailer: Vec<u8>,
    arrival: OwnedSemaphorePermit,
}

impl Receiver {
    pub(crate) fn new(application: Arc<dyn Application>, spawner: Spawner) -> Self {
        Self {
            application,
            spawner,
            download: Mutex::default(),
            arrivals: Arc::new(Semaphore::new(1)),
        }
    }

    /// Starts or resumes a download and returns the offset that the sender should continue from.
    pub(super) async fn begin(&self, begin: SnapshotBegin) -> Result<u64, ReceiveError> {
        let mut download = self.download.lock().await;
        if let Some(known) = download.as_mut()
            && (known.begin.hash, known.begin.bytes) == (begin.hash, begin.bytes)
        {
            // Resume the same snapshot after a lost connection, possibly from a new leader.
            known.begin = begin;
            return Ok(known.written);
        }
        // Closes the file of the one before.
        *download = None;
        let arrival = Arc::clone(&self.arrivals);
        let arrival = arrival.try_acquire_owned().map_err(|_| ReceiveError::Installing)?;
        let (application, bytes) = (Arc::clone(&self.application), begin.bytes);
        let path = runtime::run_blocking(&self.spawner.tasks, move || {
            application.receive_snapshot_path(bytes)
        })
        .await??;
        let file = File::create(&path).await?;
        tracing::info!(bytes = begin.bytes, position = ?begin.meta.last_log_id, "a snapshot is coming in");
        let (hasher, trailer) = (Keccak256::new(), Vec::new());
        *download = Some(Download { begin, path, file, written: 0, hasher, trailer, arrival });
        Ok(0)
    }

    pub(super) async fn chunk(&self, chunk: SnapshotChunk) -> Result<(), ReceiveError> {
        let mut slot = self.download.lock().await;
        let download = slot
            .as_mut()
            .filter(|download| download.begin.hash == chunk.hash.0)
            .ok_or(ReceiveError::NoTransfer)?;
        let (got, expected) = (chunk.offset, download.written);
        if got != expected {
            return Err(ReceiveError::Offset { got, expected });
        }
        let after = expected + chunk.data.len() as u64;
        if after > download.begin.bytes {
            let expected = download.begin.bytes;
            return Err(ReceiveError::Length { got: after, expected });
        }
        if let Err(error) = download.file.write_all(&chunk.data).await {
            // The number of bytes written is unknown, so restart the download.
            *slot = None;
            return Err(error.into());
        }
        let body_left = download.begin.bytes.saturating_sub(HASH_BYTES).saturating_sub(expected);
        let split = chunk.data.len().min(usize::try_from(body_left).unwrap_or(usize::MAX));
        download.hasher.update(&chunk.data[..split]);
        download.trailer.extend_from_slice(&chunk.data[split..]);
        download.written = after;
        Ok(())
    }

    /// Closes the transfer and hands the file over.
    pub(super) async fn end(&self) -> Result<(Vote, Snapshot), ReceiveError> {
        let download = self.download.lock().await.take().ok_or(ReceiveError::NoTransfer)?;
        let Download { begin, path, mut file, written, hasher, trailer, arrival } = download;
        if written != begin.bytes {
            return Err(ReceiveError::Length { got: written, expected: begin.bytes });
        }
        let (got, expected) = (hasher.finalize(), B256::from(begin.hash));
        if got != expected || trailer != expected.as_slice() {
            return Err(ReceiveError::Hash { got, expected });
        }
        file.flush().await?;
        file.sync_all().await?;
        let snapshot = SnapshotData::File(path, arrival);
        Ok((begin.vote, Snapshot { meta: begin.meta, snapshot }))
    }
}
