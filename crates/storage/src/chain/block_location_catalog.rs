//! The catalog rows that record which table or file holds each block. They change in the MDBX
//! transaction that moves the blocks.

use crate::{
    StorageError,
    mdbx::{
        checksum,
        env::{MdbxReadTx, MdbxWriteTx},
    },
    tables::{BLOCK_META, SEGMENTS},
};
use serde::{Deserialize, Serialize};
use std::{borrow::Cow, ops::Range};

const EXTENT_KEY: &[u8] = b"extent";
const RUNS_KEY: &[u8] = b"runs";
/// The key of a second copy of the head's header. Without that header, a node could neither start
/// nor be repaired.
pub(super) const HEAD_HEADER_KEY: &[u8] = b"head";

/// The ranges of stored blocks, by location. The genesis block always stays in the table.
///
/// ```text
/// genesis | pruned | first .. segments | sealed .. table of blocks | end
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredBlockRanges {
    pub(crate) genesis: u64,
    /// The first stored block after the genesis block.
    pub(super) first: u64,
    /// The first block that has not been moved into an immutable segment file.
    pub(crate) sealed: u64,
    /// The first block in the table after the genesis block. It equals `sealed` once
    /// `migrate/blocks.rs` has run.
    pub(crate) table: u64,
    /// The head's block number plus one.
    pub(crate) end: u64,
    /// An upper bound on file ids: every file in the catalog has a lower one.
    pub(super) next_file: u64,
}

/// The database's record of one immutable file of blocks (a segment) or of the block index (a run).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct BlockFileCatalogEntry {
    pub(super) id: u64,
    /// The valid block range of the file. The file may hold more blocks, which were unwound or
    /// pruned.
    pub(super) blocks: Range<u64>,
    /// The size of the file.
    pub(super) bytes: u64,
    /// The number of (key, block) postings in an index file; zero for a file of blocks.
    pub(super) postings: u64,
}

impl StoredBlockRanges {
    pub(super) const EMPTY: Self =
        Self { genesis: 0, first: 1, sealed: 1, table: 1, end: 0, next_file: 0 };

    pub(crate) fn read(tx: &MdbxReadTx<'_>) -> Result<Self, StorageError> {
        Self::decode(tx.get(BLOCK_META, EXTENT_KEY)?)
    }

    /// Sets `first` as the first stored block after the genesis block.
    pub(crate) fn set_first_block(&mut self, first: u64) {
        [self.first, self.sealed, self.table] = [first; 3];
    }

    /// Applies `change` to the stored record of block ranges and returns the result.
    pub(crate) fn update(
        tx: &MdbxWriteTx<'_>,
        change: impl FnOnce(&mut Self),
    ) -> Result<Self, StorageError> {
        let mut extent = Self::decode(tx.get(BLOCK_META, EXTENT_KEY)?)?;
        change(&mut extent);
        tx.put(BLOCK_META, EXTENT_KEY, &checksum::encode_with_checksum(EXTENT_KEY, &extent))?;
        Ok(extent)
    }

    fn decode(row: Option<Cow<'_, [u8]>>) -> Result<Self, StorageError> {
        row.map_or(Some(Self::EMPTY), |row| checksum::decode_verified(EXTENT_KEY, &row)).ok_or_else(
            || {
                StorageError::corrupt(
                    "the record of which blocks are stored",
                    "it does not match its checksum",
                )
            },
        )
    }
}

/// Returns the catalog entry of the segment file that holds a block.
pub(super) fn find_segment(
    tx: &MdbxReadTx<'_>,
    number: u64,
) -> Result<BlockFileCatalogEntry, StorageError> {
    let row = tx.cursor(SEGMENTS)?.seek(&number.to_be_bytes())?;
    let entry = row
        .and_then(|(key, value)| checksum::decode_verified::<BlockFileCatalogEntry>(&key, &value));
    entry.filter(|entry| entry.blocks.contains(&number)).ok_or_else(|| {
        StorageError::corrupt("the list of segments", format!("it lacks block {number}"))
    })
}

/// Returns the catalog entries of the segments, starting with the one that holds block `from`.
/// Damaged rows are skipped.
pub(super) fn read_segment_entries(
    tx: &MdbxReadTx<'_>,
    from: u64,
) -> Result<Vec<BlockFileCatalogEntry>, StorageError> {
    let mut table = tx.cursor(SEGMENTS)?;
    let mut segments = Vec::new();
    let mut next = table.seek(&from.to_be_bytes())?;
    while let Some((key, value)) = next {
        segments.extend(checksum::decode_verified::<BlockFileCatalogEntry>(&key, &value));
        next = table.next()?;
    }
    Ok(segments)
}

pub(super) fn put_segment_entry(
    tx: &MdbxWriteTx<'_>,
    segment: &BlockFileCatalogEntry,
) -> Result<(), StorageError> {
    let key = (segment.blocks.end - 1).to_be_bytes();
    tx.put(SEGMENTS, &key, &checksum::encode_with_checksum(&key, segment))
}

/// Returns the catalog entries of the block index's files (runs) in block order, or `None` if their
/// row is damaged.
pub(super) fn read_run_entries(
    tx: &MdbxReadTx<'_>,
) -> Result<Option<Vec<BlockFileCatalogEntry>>, StorageError> {
    Ok(tx
        .get(BLOCK_META, RUNS_KEY)?
        .map_or(Some(Vec::new()), |row| checksum::decode_verified(RUNS_KEY, &row)))
}

pub(super) fn put_run_entries(
    tx: &MdbxWriteTx<'_>,
    runs: &[&BlockFileCatalogEntry],
) -> Result<(), StorageError> {
    tx.put(BLOCK_META, RUNS_KEY, &checksum::encode_with_checksum(RUNS_KEY, &runs))
}

/// Deletes the rows of a table whose keys begin with a block of the range.
pub(super) fn delete_block_rows(
    tx: &MdbxWriteTx<'_>,
    table: crate::tables::TableDefinition,
    blocks: Range<u64>,
) -> Result<(), StorageError> {
    let start = blocks.start.to_be_bytes();
    let end = blocks.end.to_be_bytes();
    let mut cursor = tx.cursor(table)?;
    while cursor.seek(&start)?.is_some_and(|(key, _)| *key < end[..]) {
        cursor.delete_current()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloy_primitives::hex;

    #[test]
    fn block_segment_catalog_row_encoding_is_stable() {
        let extent =
            StoredBlockRanges { genesis: 0, first: 1, sealed: 2, table: 3, end: 4, next_file: 5 };
        assert_eq!(
            hex::encode(checksum::encode_with_checksum(EXTENT_KEY, &extent)),
            "000102030405a25d9611"
        );
        let runs = vec![BlockFileCatalogEntry { id: 1, blocks: 2..3, bytes: 4, postings: 5 }];
        assert_eq!(
            hex::encode(checksum::encode_with_checksum(RUNS_KEY, &runs)),
            "010102030405c6701aec"
        );
    }
}
