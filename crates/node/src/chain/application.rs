//! Connects the chain to Raft.

use crate::{
    chain::{
        Chain, Outcome,
        donor::DonorService,
        persister::{Persistence, has_room},
    },
    error::NodeError,
};
use blockraft_primitives::{AppliedPosition, NodeId, is_admit, limits::OVERLAY_BLOCK_COUNT_MAX};
use blockraft_protocol::Response;
use blockraft_raft::{
    Application, ApplicationError, AppliedEntry, ApplyResponse, HandlerError, Payload,
};
use blockraft_storage::transfer::Staged;
use bytes::Bytes;
use std::{
    path::{Path, PathBuf},
    sync::Arc,
};
use tokio::sync::watch;

/// Bytes of `Admit` entries that are applied without a change of thread: about 30 transfers.
const QUICK_ADMIT_BYTES_MAX: usize = 4096;

/// Applies committed entries to the chain, and keeps the disk from falling too far behind.
pub(crate) struct ChainApplication {
    pub(crate) chain: Arc<Chain>,
    pub(crate) persistence: Arc<Persistence>,
    pub(crate) donor: DonorService,
    /// The path for a snapshot file from a leader of an earlier release.
    pub(crate) incoming: PathBuf,
    /// Index of the last applied entry, for tasks that wait for it.
    pub(crate) progress: watch::Sender<u64>,
}

impl ChainApplication {
    /// Replaces the state by another member's. On the thread that applies entries.
    pub(crate) fn install(&self, staged: Staged) -> Result<(), ApplicationError> {
        let index = staged.store().applied().position.map_or(0, |position| position.index);
        self.chain.install(staged).map_err(|e| ApplicationError::new("install a snapshot", e))?;
        self.progress.send_replace(index);
        Ok(())
    }

    fn apply_entry(&self, entry: AppliedEntry) -> Result<ApplyResponse, NodeError> {
        let mut applied = self.chain.store.applied();
        applied.position = Some(entry.position);
        match entry.payload {
            Payload::Blank => self.chain.apply_blank(applied),
            Payload::Membership(membership) => {
                applied.membership = membership;
                self.chain.apply_blank(applied);
            }
            Payload::Entry(bytes) => {
                return Ok(match self.chain.apply(applied, &bytes)? {
                    Outcome::Admitted(verdicts) => {
                        ApplyResponse::Admit(Response::Verdicts(verdicts).encode().into())
                    }
                    Outcome::Block { accepted } => ApplyResponse::Block { accepted },
                    Outcome::Logged(index) => ApplyResponse::Answer(index.to_string().into()),
                    Outcome::Developed(reply) => {
                        let reply = serde_json::to_vec(&reply).expect("a reply is plain data");
                        ApplyResponse::Answer(reply.into())
                    }
                });
            }
        }
        Ok(ApplyResponse::None)
    }
}

impl Application for ChainApplication {
    fn applied(&self) -> AppliedPosition {
        self.chain.store.applied()
    }

    fn apply(&self, entries: Vec<AppliedEntry>) -> Result<Vec<ApplyResponse>, ApplicationError> {
        let mut responses = Vec::with_capacity(entries.len());
        for entry in entries {
            self.persistence.wait_for_room(&self.chain.store);
            let index = entry.position.index;
            let response =
                self.apply_entry(entry).map_err(|e| ApplicationError::new("apply an entry", e))?;
            responses.push(response);
            self.progress.send_replace(index);
        }
        if self.chain.store.backlog().blocks > OVERLAY_BLOCK_COUNT_MAX / 2 {
            self.persistence.persist_soon();
        }
        Ok(responses)
    }

    fn is_quick(&self, entries: &[AppliedEntry]) -> bool {
        let admit_len = |entry: &AppliedEntry| match &entry.payload {
            Payload::Entry(bytes) if is_admit(bytes) => Some(bytes.len()),
            _ => None,
        };
        let bytes: Option<usize> = entries.iter().map(admit_len).sum();
        bytes.is_some_and(|bytes| bytes <= QUICK_ADMIT_BYTES_MAX)
            && has_room(&self.chain.store)
            && !self.chain.pool.is_locked()
    }

    fn persisted(&self) -> AppliedPosition {
        self.chain.store.persisted()
    }

    fn serve_transfer(&self, peer: NodeId, request: &[u8]) -> Result<Bytes, HandlerError> {
        self.donor.serve(peer, request)
    }

    fn receive_snapshot_path(&self, bytes: u64) -> Result<PathBuf, ApplicationError> {
        let room = self.chain.store.check_room_for_snapshot(bytes);
        room.map_err(|e| ApplicationError::new("receive a snapshot", e))?;
        Ok(self.incoming.clone())
    }

    fn install_snapshot(&self, file: &Path) -> Result<AppliedPosition, ApplicationError> {
        let staged = self.chain.store.stage_backup(file, &mut |_| {});
        let staged = staged.map_err(|e| ApplicationError::new("install a snapshot", e))?;
        if let Err(error) = std::fs::remove_file(file) {
            tracing::warn!(%error, "could not remove the snapshot file");
        }
        self.install(staged)?;
        Ok(self.applied())
    }
}
