//! The journal: the copy on disk of a flat table's buffered rows.
//!
//! **Invariant:** the table, with the journal's chunks applied in order, holds the state at the
//! shard's marker. Every change of a table is therefore journalled while its journal has a chunk,
//! and chunks are deleted only from the front, once the sweep has passed all their rows.
//!
//! Only opening reads the rows back. [`crate::tables::JOURNALS`] has the format.

use crate::{
    PagePrefetcher, StorageError,
    mdbx::{
        checksum::{append_checksum, decode_verified, encode_with_checksum, verify_checksum},
        env::{MdbxReadTx, MdbxWriteTx},
        prefetch::{PrefetchingCursor, prefetch_keys},
    },
    state::row_buffer::{PackedRows, RowChange, pack_rows},
    tables::{JOURNALS, SHARD_META, TableDefinition},
};
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// The key of the [`JournalHeader`] in the shard's metadata.
const HEADER_KEY: &[u8] = b"journal";
/// The most bytes of rows in a chunk. Three chunks fill a page, and a larger value would get pages
/// of its own, which are not read ahead.
const CHUNK_ROW_BYTES_MAX: usize = 1_320;
/// The number of chunks whose pages are requested together before they are deleted.
const TRIM_WINDOW_CHUNK_COUNT: u64 = 384;

/// The point that the sweep of a table has reached.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SweepPosition {
    /// The number of completed passes over the table.
    pub(super) round: u64,
    /// The lowest key that this round has not passed.
    pub(super) next_key: Vec<u8>,
}

/// The extent of one table's journal.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct TableJournal {
    pub(super) position: SweepPosition,
    /// The numbers of the stored chunks.
    chunks: Range<u64>,
}

/// The record that describes a shard's journals. It exists only while one of them has a chunk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct JournalHeader {
    /// A number that identifies the buffers of this MDBX commit. It is 0 if there is no record.
    pub(super) version: u64,
    /// The journals of the accounts and of the storage slots.
    pub(super) journals: [TableJournal; 2],
}

/// A verified chunk of a journal.
struct JournalChunk<'a> {
    /// The round in which the sweep writes these rows to their table.
    round: u64,
    rows: PackedRows<'a>,
}

impl SweepPosition {
    /// Returns whether the sweep has passed `key` in the given round.
    fn has_passed(&self, round: u64, key: &[u8]) -> bool {
        (round, key) < (self.round, &self.next_key[..])
    }
}

impl JournalHeader {
    /// Reads the header of a snapshot.
    pub(super) fn read(tx: &MdbxReadTx<'_>) -> Result<Self, StorageError> {
        let Some(record) = tx.get(SHARD_META, HEADER_KEY)? else { return Ok(Self::default()) };
        decode_verified(HEADER_KEY, &record)
            .ok_or_else(|| damage_error("the header of the journal fails its checksum"))
    }

    /// Stores the header, or deletes it if its version is 0.
    pub(super) fn write(&self, tx: &MdbxWriteTx<'_>) -> Result<(), StorageError> {
        if self.version == 0 {
            return tx.delete(SHARD_META, HEADER_KEY).map(drop);
        }
        tx.put(SHARD_META, HEADER_KEY, &encode_with_checksum(HEADER_KEY, self))
    }
}

impl TableJournal {
    pub(super) fn is_empty(&self) -> bool {
        self.chunks.is_empty()
    }

    /// Returns an upper bound on the bytes of the journal's rows.
    pub(super) const fn stored_bytes(&self) -> usize {
        (self.chunks.end - self.chunks.start) as usize * CHUNK_ROW_BYTES_MAX
    }

    /// Appends sorted rows.
    pub(super) fn append(
        &mut self,
        tx: &MdbxWriteTx<'_>,
        table: TableDefinition,
        rows: &[RowChange<'_>],
    ) -> Result<(), StorageError> {
        let SweepPosition { round, next_key } = &self.position;
        let (behind, ahead) = rows.split_at(rows.partition_point(|row| row.key < &next_key[..]));
        let mut cursor = tx.cursor(JOURNALS[table.index])?;
        for (round, rows) in [(*round, ahead), (round + 1, behind)] {
            for packed in pack_rows(rows, CHUNK_ROW_BYTES_MAX) {
                let key = self.chunks.end.to_be_bytes();
                let chunk = [&round.to_be_bytes()[..], &packed].concat();
                cursor.append(&key, &append_checksum(&key, chunk))?;
                self.chunks.end += 1;
            }
        }
        Ok(())
    }

    /// Deletes the leading chunks whose rows the sweep has passed. `snapshot` is the commit before
    /// `tx`.
    pub(super) fn trim(
        &mut self,
        tx: &MdbxWriteTx<'_>,
        snapshot: &MdbxReadTx<'_>,
        table: TableDefinition,
    ) -> Result<(), StorageError> {
        let journal = JOURNALS[table.index];
        let mut cursor = tx.cursor(journal)?;
        for number in self.chunks.clone() {
            let key = number.to_be_bytes();
            if number.is_multiple_of(TRIM_WINDOW_CHUNK_COUNT) {
                prefetch_keys(snapshot, journal, &[&key], TRIM_WINDOW_CHUNK_COUNT as usize / 3);
            }
            let record = cursor.get(&key)?;
            let JournalChunk { round, mut rows } = JournalChunk::verify(number, record.as_deref())?;
            if !rows.all(|row| self.position.has_passed(round, row.key)) {
                break;
            }
            cursor.delete_current()?;
            self.chunks.start += 1;
        }
        Ok(())
    }

    /// Deletes all chunks. The table must have their rows.
    pub(super) fn clear(
        &mut self,
        tx: &MdbxWriteTx<'_>,
        table: TableDefinition,
    ) -> Result<(), StorageError> {
        *self = Self::default();
        tx.clear(JOURNALS[table.index])
    }

    /// Deletes the chunks up to the end of `piece`. The table must have their rows.
    pub(super) fn delete_through(
        &mut self,
        tx: &MdbxWriteTx<'_>,
        table: TableDefinition,
        piece: &Self,
    ) -> Result<(), StorageError> {
        for number in self.chunks.start..piece.chunks.end {
            tx.delete(JOURNALS[table.index], &number.to_be_bytes())?;
        }
        self.chunks.start = piece.chunks.end;
        Ok(())
    }

    /// Divides the journal into consecutive parts of about `bytes`.
    pub(super) fn pieces(&self, bytes: usize) -> impl Iterator<Item = Self> {
        let step = bytes.div_ceil(CHUNK_ROW_BYTES_MAX).max(1);
        self.chunks.clone().step_by(step).map(move |start| Self {
            position: self.position.clone(),
            chunks: start..self.chunks.end.min(start + step as u64),
        })
    }

    /// Passes the latest change of each row that the sweep has not passed to `consume`, in key
    /// order.
    pub(super) fn read_pending_rows(
        &self,
        tx: &MdbxReadTx<'_>,
        table: TableDefinition,
        prefetcher: &PagePrefetcher,
        consume: impl FnOnce(&[RowChange<'_>]),
    ) -> Result<(), StorageError> {
        let mut cursor = PrefetchingCursor::new(tx, JOURNALS[table.index], Some(prefetcher))?;
        let records: Vec<_> = self
            .chunks
            .clone()
            .map(|number| cursor.get(&number.to_be_bytes()))
            .collect::<Result<_, _>>()?;

        let mut pending = Vec::new();
        for (number, record) in self.chunks.clone().zip(&records) {
            let JournalChunk { round, rows } = JournalChunk::verify(number, record.as_deref())?;
            pending.extend(rows.filter(|row| !self.position.has_passed(round, row.key)));
        }
        // The sort is stable, so the changes of a row stay in order.
        pending.sort_by_key(|row| row.key);
        let changes = pending.chunk_by(|a, b| a.key == b.key);
        let latest: Vec<_> = changes.filter_map(|changes| changes.last().copied()).collect();
        consume(&latest);
        Ok(())
    }
}

impl<'a> JournalChunk<'a> {
    fn verify(number: u64, record: Option<&'a [u8]>) -> Result<Self, StorageError> {
        let record = record
            .ok_or_else(|| damage_error(format!("chunk {number} of a journal is missing")))?;
        let (round, rows) = verify_checksum(&number.to_be_bytes(), record)
            .and_then(<[u8]>::split_first_chunk)
            .ok_or_else(|| {
                damage_error(format!("chunk {number} of a journal fails its checksum"))
            })?;
        Ok(Self { round: u64::from_be_bytes(*round), rows: PackedRows(rows) })
    }
}

/// Returns the error for a journal that cannot be used.
pub(super) fn damage_error(problem: impl Into<String>) -> StorageError {
    StorageError::corrupt("the state", problem.into())
}
