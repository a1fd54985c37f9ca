//! State transfer: copies a chain and its state in parts, for a member that is far behind, for a
//! repair, or for a backup.
//!
//! All parts are logical (values at a block), so every member serves the same ones, and a copy may
//! resume from another source. The parts are, in order: the state at a *base* block, the blocks
//! with their diffs from the base on, and the *position* (pool, settings and the log index) at the
//! last of them. A fork also has its base values copied. A [`Donor`] serves parts, a [`Download`]
//! builds a generation from them, and [`backup`] writes them to files.
//!
//! **Invariant:** a download takes effect only once [`crate::Store::install`] has switched to it.

pub mod backup;
mod donor;
pub(crate) mod download;
pub(crate) mod part;
pub(crate) mod part_file;

pub use donor::{Donor, HistoryHold};
pub use download::{Download, DownloadPlan, Reuse, Staged};
pub use part::{
    BaseValueRange, BlockId, BlockRange, Part, Plan, Position, Request, StateCursor, StateRange,
    Summary,
};

use crate::StorageError;
use alloy_primitives::B256;
use std::time::Duration;

/// Number of ancestor blocks whose hashes the EVM can read. A copy has at least this window of
/// blocks below its base.
pub const BLOCK_HASH_WINDOW: u64 = 256;
/// The weight of a block in [`Progress`], in keys of the state.
const BLOCK_WEIGHT: u64 = 16;

/// An error that stops a state transfer or a backup.
#[derive(Debug, thiserror::Error)]
pub enum TransferError {
    /// The local disk failed, or a part is damaged.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The source cannot be reached or does not have the part. Another source may.
    #[error("{0}")]
    Unavailable(String),
    /// The source's chain does not contain this block of the copy, so the copy cannot be resumed.
    #[error("the source's chain has another block {0}")]
    Diverged(u64),
}

/// The progress of a state transfer or backup, measured in state keys, with a fixed weight for each
/// block. The total is an estimate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// The amount copied so far, in state keys and weighted blocks.
    pub done: u64,
    /// The estimated total amount to copy, in state keys and weighted blocks.
    pub total: u64,
}

impl Progress {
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
pub trait Source {
    /// Fetches the requested part. It may block.
    fn fetch(&mut self, request: &Request) -> Result<Part, TransferError>;

    /// Fetches the ranges of blocks and states that the source has.
    fn summary(&mut self) -> Result<Summary, TransferError> {
        match self.fetch(&Request::Summary)? {
            Part::Summary(summary) => Ok(summary),
            _ => Err(unexpected_part().into()),
        }
    }

    /// Fetches the hash of a block, or `None` if it is not on the source's disk.
    fn block_hash(&mut self, number: u64) -> Result<Option<B256>, TransferError> {
        match self.fetch(&Request::Hash(number))? {
            Part::Hash(hash) => Ok(hash),
            _ => Err(unexpected_part().into()),
        }
    }

    /// Fetches the number and hash of a block, and fails if the source does not have it.
    fn block_id(&mut self, number: u64) -> Result<BlockId, TransferError> {
        let missing = || TransferError::Unavailable(format!("block {number} is not there"));
        Ok((number, self.block_hash(number)?.ok_or_else(missing)?))
    }

    /// Fetches the source's current applied position, with its pool and settings.
    fn position(&mut self) -> Result<Position, TransferError> {
        match self.fetch(&Request::Position)? {
            Part::Position(position) => Ok(position),
            _ => Err(unexpected_part().into()),
        }
    }
}

/// Fetches `first` and the parts that continue it.
pub(crate) fn for_each_part(
    source: &mut dyn Source,
    first: Request,
    mut visit: impl FnMut(Part) -> Result<(), TransferError>,
) -> Result<(), TransferError> {
    let mut next = Some(first);
    while let Some(request) = next {
        let part = source.fetch(&request)?;
        next = request.after(&part);
        visit(part)?;
    }
    Ok(())
}

/// Fetches the base values of a fork. Fails if a reset has changed the source's genesis hash from
/// `genesis`, because the values would then belong to another block.
pub(crate) fn for_each_base_range(
    source: &mut dyn Source,
    genesis: B256,
    mut visit: impl FnMut(Part) -> Result<(), TransferError>,
) -> Result<(), TransferError> {
    let mut next = Some(Request::BASE_VALUES);
    while let Some(request) = next {
        let part = source.fetch(&request)?;
        let Part::BaseValues(range) = &part else { return Err(unexpected_part().into()) };
        if source.summary()?.genesis != genesis {
            return Err(TransferError::Unavailable("the source's fork was reset".to_owned()));
        }
        next = request.after(&part);
        if !range.values.is_empty() {
            visit(part)?;
        }
    }
    Ok(())
}

pub(crate) fn unexpected_part() -> StorageError {
    StorageError::corrupt("the copy", "a part is missing or out of order")
}
