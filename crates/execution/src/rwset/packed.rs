//! A transaction's read and write set, packed into one contiguous buffer.
//!
//! The committer validates a block's outcomes sequentially, and memory latency dominates that work.
//! A set is therefore contiguous, holds each location once, and uses the same layout on the wire.
//!
//! The layout is the gas reservation, the tip, and a series of records: an account, followed by
//! those of its slots that were read next. Each record has the value read and the value written, as
//! numbers of 16 or 32 bytes. Values are never truncated, because that could make a stale read look
//! valid.

mod packer;
mod records;

use alloy_consensus::{Transaction as _, TxEnvelope};
use prefetch_index::prefetch_index;

pub(crate) use packer::ReadWriteSetPacker;
pub(crate) use records::{
    PackedAccountRecord, PackedSlotRecord, PackedStateAccess, ReadWriteSetCursor,
};

/// The reads and writes of one transaction, packed into a contiguous buffer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PackedReadWriteSet(Box<[u8]>);

/// Gas that a transaction reserves in the block, whatever it uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct TxGasReservation {
    pub(crate) gas_limit: u64,
    pub(crate) blob_gas: u64,
}

impl TxGasReservation {
    pub(crate) fn from_tx(tx: &TxEnvelope) -> Self {
        Self { gas_limit: tx.gas_limit(), blob_gas: tx.blob_gas_used().unwrap_or_default() }
    }
}

/// Size of a processor's cache line.
const CACHE_LINE_BYTES: usize = 64;

/// Number of leading CPU cache lines of a read/write set to prefetch: enough for most sets, and few
/// enough to prefetch several sets at once.
const LEADING_LINES_PREFETCHED: usize = 8;

/// Maximum number of cache lines to prefetch for a read/write set. Beyond it, the hardware
/// prefetcher takes over.
const LINES_PREFETCHED_MAX: usize = 64;

impl PackedReadWriteSet {
    /// Prefetches the first cache lines of a read/write set that will be read soon.
    #[inline]
    pub(crate) fn prefetch(&self) {
        self.prefetch_lines(0, LEADING_LINES_PREFETCHED);
    }

    /// Prefetches the rest of a long read/write set that will be read next.
    #[inline]
    pub(crate) fn prefetch_rest(&self) {
        self.prefetch_lines(LEADING_LINES_PREFETCHED, LINES_PREFETCHED_MAX);
    }

    #[inline]
    fn prefetch_lines(&self, first: usize, end: usize) {
        for offset in (first * CACHE_LINE_BYTES..self.0.len().min(end * CACHE_LINE_BYTES))
            .step_by(CACHE_LINE_BYTES)
        {
            prefetch_index(&self.0, offset);
        }
    }

    /// Returns the read/write set's encoding, as it is sent between members.
    pub(crate) fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

/// Values of the first byte of a packed read/write record, which describes the read.
mod read_kind {
    pub(super) const KIND_MASK: u8 = 0x0f;
    /// The account itself was not read; the record only introduces its slots or a write.
    pub(super) const NOT_READ: u8 = 0;
    pub(super) const ABSENT: u8 = 1;
    pub(super) const ACCOUNT: u8 = 2;
    pub(super) const CODE_AND_MIN_BALANCE: u8 = 3;
    pub(super) const CODELESS: u8 = 4;
    /// A [`CODELESS`] read that includes the parent state's account.
    pub(super) const CODELESS_ACCOUNT: u8 = 5;
    pub(super) const NO_STORAGE: u8 = 6;
    pub(super) const HAS_STORAGE: u8 = 7;
    pub(super) const SLOT: u8 = 8;

    /// Flag: the account that was read has code.
    pub(super) const CODE: u8 = 0x10;
    /// The value was written earlier in the block. Without this flag it comes from the parent
    /// state.
    pub(super) const FROM_BLOCK: u8 = 0x20;
    /// The record's numbers take 32 bytes each. Without this flag they are below 2^128 and take 16,
    /// which is the usual case.
    pub(super) const WIDE_NUMBERS: u8 = 0x40;
    /// With [`ACCOUNT`]: the account is the sender's, and the upfront cost follows it.
    pub(super) const SENDER: u8 = 0x80;
}

/// Flags of the second byte of a packed read/write record, which describes the write.
mod write_kind {
    /// In a slot record: the slot was written.
    pub(super) const SLOT: u8 = 0x01;

    /// The account was deleted. This and the following flags apply to account records.
    pub(super) const DELETED: u8 = 0x01;
    pub(super) const SET: u8 = 0x02;
    /// The account that was set has code.
    pub(super) const CODE: u8 = 0x04;
    pub(super) const STORAGE_WIPED: u8 = 0x08;
    /// Flag: the record adds an amount to the account's balance without having read it.
    pub(super) const BALANCE_DELTA: u8 = 0x10;
}

#[cfg(test)]
mod tests;
