//! State transfer: copies a chain and its state in parts, for a member that is far behind, for a
//! repair, or for a backup.
//!
//! All parts are logical (values at a block), so every member serves the same ones, and a copy may
//! resume from another source. The parts are, in order: the state at a *base* block, the blocks
//! with their diffs from the base on, and the *position* (pool, settings and the log index) at the
//! last of them. A fork also has its base values copied, and a development chain the edits of its
//! old blocks. A [`StateTransferDonor`] serves parts, a [`StateDownload`] builds a generation from
//! them, and [`backup`] writes them to files.
//!
//! **Invariant:** a download takes effect only once [`crate::Store::install_generation`] has
//! switched to it.

pub mod backup;
pub(crate) mod backup_file;
mod donor;
pub(crate) mod download;
pub(crate) mod messages;

pub use donor::{HistoryRetentionGuard, StateTransferDonor};
pub use download::{StagedGeneration, StateDownload, StateDownloadPlan, StateTransferReuseLevel};
pub use messages::{
    BackupAttachment, BlockNumberAndHash, DonorChainSummary, EncodedBlockRange, EncodedStateRange,
    ForkBaseValueRange, StateKeyCursor, StateMachineMetadata, StateTransferPart, StateTransferPlan,
    StateTransferRequest,
};

use crate::{StorageError, Store};
use alloy_primitives::{B256, keccak256};
use std::{collections::BTreeSet, time::Duration};

/// Number of ancestor blocks whose hashes the EVM can read. A copy has at least this window of
/// blocks below its base.
pub const BLOCK_HASH_WINDOW: u64 = 256;
/// The weight of a block in [`StateTransferProgress`], in keys of the state.
const BLOCK_PROGRESS_WEIGHT: u64 = 16;

/// A store's side of state transfers: its downloads, and its records as a source.
#[derive(Clone, Copy, Debug)]
pub struct TransferStore<'a> {
    store: &'a Store,
}

impl Store {
    /// Returns the handle for this store's state transfers.
    pub fn transfers(&self) -> TransferStore<'_> {
        TransferStore { store: self }
    }
}

/// An error that stops a state transfer or a backup.
#[derive(Debug, thiserror::Error)]
pub enum StateTransferError {
    /// The local disk failed, or a piece of the transferred data is damaged.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The state transfer's source cannot be reached or does not have the requested data. Another
    /// source may.
    #[error("{0}")]
    Unavailable(String),
    /// The source's chain does not contain this block of the copy, so the copy cannot be resumed.
    #[error(
        "block {0} differs between the source node and this node, so their chains have diverged"
    )]
    Diverged(u64),
}

/// The progress of a state transfer or backup, measured in state keys, with a fixed weight for each
/// block. The total is an estimate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StateTransferProgress {
    /// The amount copied so far, in state keys and weighted blocks.
    pub done: u64,
    /// The estimated total amount to copy, in state keys and weighted blocks.
    pub total: u64,
}

impl StateTransferProgress {
    /// Returns the completed percentage. It is capped at 99, because only the caller knows when the
    /// copy is complete.
    pub fn percent(self) -> u8 {
        (self.done.saturating_mul(100) / self.total.max(1)).min(99) as u8
    }

    /// Estimates the remaining seconds, given that the progress since `done_before` took `elapsed`.
    /// Returns `None` if there was no progress.
    pub fn seconds_left(self, done_before: u64, elapsed: Duration) -> Option<u64> {
        let done_since = self.done.checked_sub(done_before).filter(|done_since| *done_since > 0)?;
        let remaining = self.total.saturating_sub(self.done);
        Some((elapsed.as_secs_f64() * remaining as f64 / done_since as f64).ceil() as u64)
    }
}

/// A local or remote store from which the parts of a state transfer are fetched.
pub trait StateTransferSource {
    /// Fetches one part of a state transfer, such as a range of the state or of blocks. It may
    /// block.
    fn fetch(
        &mut self,
        request: &StateTransferRequest,
    ) -> Result<StateTransferPart, StateTransferError>;

    /// Fetches the ranges of blocks and states that the source has.
    fn fetch_summary(&mut self) -> Result<DonorChainSummary, StateTransferError> {
        match self.fetch(&StateTransferRequest::Summary)? {
            StateTransferPart::Summary(summary) => Ok(summary),
            _ => Err(unexpected_part_error().into()),
        }
    }

    /// Fetches the hash of a block, or `None` if it is not on the source's disk.
    fn fetch_block_hash(&mut self, number: u64) -> Result<Option<B256>, StateTransferError> {
        match self.fetch(&StateTransferRequest::Hash(number))? {
            StateTransferPart::Hash(hash) => Ok(hash),
            _ => Err(unexpected_part_error().into()),
        }
    }

    /// Fetches the number and hash of a block, and fails if the source does not have it.
    fn fetch_block_id(&mut self, number: u64) -> Result<BlockNumberAndHash, StateTransferError> {
        let missing = || {
            StateTransferError::Unavailable(format!("the source node does not have block {number}"))
        };
        Ok((number, self.fetch_block_hash(number)?.ok_or_else(missing)?))
    }

    /// Fetches the source's current applied position, with its pool and settings. It may name
    /// parts of the development state that must be fetched separately.
    fn fetch_position(&mut self) -> Result<StateMachineMetadata, StateTransferError> {
        match self.fetch(&StateTransferRequest::PagedPosition)? {
            StateTransferPart::Position(position) => Ok(position),
            _ => Err(unexpected_part_error().into()),
        }
    }
}

/// Fetches the part of a state transfer that `first` requests, and the ranges that continue it.
pub(crate) fn for_each_part(
    source: &mut dyn StateTransferSource,
    first: StateTransferRequest,
    mut visit: impl FnMut(StateTransferPart) -> Result<(), StateTransferError>,
) -> Result<(), StateTransferError> {
    let mut next = Some(first);
    while let Some(request) = next {
        let part = source.fetch(&request)?;
        next = request.next_request(&part);
        visit(part)?;
    }
    Ok(())
}

/// Fetches the upstream values that a forked chain has stored. Fails if a reset has changed the
/// source's genesis hash from `genesis`, because the values would then belong to another block.
pub(crate) fn for_each_base_value_range(
    source: &mut dyn StateTransferSource,
    genesis: B256,
    mut visit: impl FnMut(StateTransferPart) -> Result<(), StateTransferError>,
) -> Result<(), StateTransferError> {
    let mut next = Some(StateTransferRequest::FIRST_BASE_VALUES);
    while let Some(request) = next {
        let part = source.fetch(&request)?;
        let StateTransferPart::BaseValues(range) = &part else {
            return Err(unexpected_part_error().into());
        };
        if source.fetch_summary()?.genesis != genesis {
            return Err(StateTransferError::Unavailable(
                "the forked chain was reset on the source node".to_owned(),
            ));
        }
        next = request.next_request(&part);
        if !range.values.is_empty() {
            visit(part)?;
        }
    }
    Ok(())
}

/// Fetches the parts of a development state that have the `missing` hashes.
pub(crate) fn for_each_development_part_range(
    source: &mut dyn StateTransferSource,
    mut missing: BTreeSet<B256>,
    mut visit: impl FnMut(StateTransferPart) -> Result<(), StateTransferError>,
) -> Result<(), StateTransferError> {
    while let Some(&first) = missing.first() {
        let StateTransferPart::DevelopmentParts(mut parts) =
            source.fetch(&StateTransferRequest::DevelopmentParts(first))?
        else {
            return Err(unexpected_part_error().into());
        };
        parts.retain(|part| missing.remove(&keccak256(part)));
        if missing.contains(&first) {
            return Err(StateTransferError::Unavailable(format!(
                "the source node has no intact copy of the changes of test methods {first}: try \
                 again, or use another member"
            )));
        }
        visit(StateTransferPart::DevelopmentParts(parts))?;
    }
    Ok(())
}

pub(crate) fn unexpected_part_error() -> StorageError {
    StorageError::corrupt("the transferred data", "a part is missing or out of order")
}
