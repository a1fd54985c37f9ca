//! Copies of a chain, in parts: for a member that is far behind, for a repair, and for backups.
//!
//! All parts are logical (values at a block), so every member serves the same ones, and a copy may
//! resume from another source. In order: the state at a *base* block, the blocks with their diffs
//! from the base on, and the *position* (pool, settings and the log index) at the last of them; of
//! a fork also the base values. A [`Donor`] serves parts, a [`Download`] builds a generation from
//! them, and [`backup`] writes them to files.
//!
//! **Invariant:** a download counts only once [`crate::Store::install`] has switched to it.

pub mod backup;
mod donor;
pub(crate) mod download;
mod folder;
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

/// Why a copy has stopped.
#[derive(Debug, thiserror::Error)]
pub enum TransferError {
    /// This side's disk failed, or a part is damaged.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The source cannot be reached or does not have the part. Another source may.
    #[error("{0}")]
    Unavailable(String),
    /// The source's chain does not contain this block of the copy, so the copy cannot be resumed.
    #[error("the source's chain has another block {0}")]
    Diverged(u64),
}

/// The progress of a copy, in units of about equal work. The total is an estimate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// Units that are copied.
    pub done: u64,
    /// Total number of work units.
    pub total: u64,
}

impl Progress {
    /// The part that is done, below 100 until the caller knows that it is all.
    pub fn percent(self) -> u8 {
        (self.done.saturating_mul(100) / self.total.max(1)).min(99) as u8
    }

    /// Estimates the remaining seconds, given that the units since `done_before` took `elapsed`.
    /// Returns `None` if there are none.
    pub fn seconds_left(self, done_before: u64, elapsed: Duration) -> Option<u64> {
        let made = self.done.checked_sub(done_before).filter(|made| *made > 0)?;
        let left = self.total.saturating_sub(self.done);
        Some((elapsed.as_secs_f64() * left as f64 / made as f64).ceil() as u64)
    }
}

/// A store that parts are read from, here or in another process.
pub trait Source {
    /// Reads one part. It may block.
    fn fetch(&mut self, request: &Request) -> Result<Part, TransferError>;

    /// The extent of the source's chain.
    fn summary(&mut self) -> Result<Summary, TransferError> {
        match self.fetch(&Request::Summary)? {
            Part::Summary(summary) => Ok(summary),
            _ => Err(unexpected_part().into()),
        }
    }

    /// The hash of a block on the source's disk.
    fn block_hash(&mut self, number: u64) -> Result<Option<B256>, TransferError> {
        match self.fetch(&Request::Hash(number))? {
            Part::Hash(hash) => Ok(hash),
            _ => Err(unexpected_part().into()),
        }
    }

    /// The number and hash of a block that the source must have.
    fn block_id(&mut self, number: u64) -> Result<BlockId, TransferError> {
        let missing = || TransferError::Unavailable(format!("block {number} is not there"));
        Ok((number, self.block_hash(number)?.ok_or_else(missing)?))
    }

    /// The source's present position.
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

/// Fetches the base values of a fork. Fails if a reset replaces the source's genesis, whose hash is
/// given: the values would be those of another block.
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
