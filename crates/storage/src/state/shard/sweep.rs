//! The *sweep*, which writes a table's buffered rows one key range after the other (decision 0038).
//!
//! MDBX copies a whole page for each changed row, and the keys of a batch are scattered. A large
//! table therefore collects its changes in a buffer. Once the buffers are full, each write also
//! moves the rows of the next range into the table, where several of them share a page.

use super::journal::SweepPosition;
use crate::{
    StorageError,
    mdbx::{
        env::{MdbxReadTx, TableCursor},
        prefetch::{leaves_between, prefetch_keys, prefetch_pages},
    },
    state::row_buffer::{RowBuffer, RowChange},
    tables::TableDefinition,
};
use signet_libmdbx::Rw;
use std::iter::Sum;

/// The number of rows whose pages are requested together.
const WINDOW_ROW_COUNT: usize = 4_096;
/// A table begins to buffer once it is larger than the limit of the buffers divided by this. A
/// smaller one has several keys of a batch on each page anyway.
const TABLE_SIZE_DIVISOR: usize = 4;
/// A batch is large if it has a key for each so many bytes of the buffers' limit: 256 keys for the
/// highest limit. Lighter loads are within any disk's means, and need no journal at a start.
const LIMIT_BYTES_PER_LARGE_BATCH_KEY: usize = 512 << 10;
/// The estimated memory of a buffered row.
const ROW_BYTES: usize = 100;
/// The size of the journals, relative to the limit of the buffers, from which the sweep speeds up.
/// A round of scattered keys takes twice the limit, but repeated keys fill only the journal.
const JOURNAL_SIZE_FACTOR: f64 = 2.5;
/// Beyond twice its own rows, a write sweeps at most the limit of the buffers divided by this. That
/// bounds its duration, and the disk space for its copied pages.
const STEP_SIZE_DIVISOR: usize = 256;

/// The memory and the disk space of buffered rows, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BufferUsage {
    /// The memory of the current rows.
    pub row_bytes: usize,
    /// The further memory of earlier versions that readers hold.
    pub held_bytes: usize,
    /// The size of the journals on disk. It is zero only if the tables have all rows.
    pub journal_bytes: usize,
}

/// How one write treats the buffers of a shard.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct SweepPlan {
    /// Whether a large table that has no journal begins one.
    pub(crate) is_large_batch: bool,
    /// The share of each buffer to write to its table, from 0 to 1.
    pub(crate) share: f64,
}

impl Sum for BufferUsage {
    fn sum<I: Iterator<Item = Self>>(shards: I) -> Self {
        shards.fold(Self::default(), |total, shard| Self {
            row_bytes: total.row_bytes + shard.row_bytes,
            held_bytes: total.held_bytes + shard.held_bytes,
            journal_bytes: total.journal_bytes + shard.journal_bytes,
        })
    }
}

impl SweepPlan {
    /// The plan that begins no journal, and shortens those that exist.
    pub(crate) const DRAIN: Self = Self { is_large_batch: false, share: 1.0 };

    /// Plans a batch of `key_count` keys, so that the buffers of all shards, whose `usage` is
    /// given, stay within `bytes_max`. All tables sweep the same share, so each gets memory in
    /// proportion to its changes.
    pub(crate) fn for_batch(key_count: usize, usage: BufferUsage, bytes_max: usize) -> Self {
        let added_bytes = key_count * ROW_BYTES;
        let memory = (usage.row_bytes + usage.held_bytes + added_bytes) as f64;
        let journal = (usage.journal_bytes + added_bytes) as f64 / JOURNAL_SIZE_FACTOR;
        let excess = (memory.max(journal) - bytes_max as f64).max(0.0);
        let sweepable = ((usage.row_bytes + added_bytes) as f64).max(journal).max(1.0);
        Self {
            is_large_batch: key_count > bytes_max / LIMIT_BYTES_PER_LARGE_BATCH_KEY,
            share: (excess / sweepable).min(1.0),
        }
    }

    /// Returns whether a table of this size begins to buffer.
    pub(super) const fn begins_journal(self, table_bytes: u64, bytes_max: usize) -> bool {
        self.is_large_batch && table_bytes >= (bytes_max / TABLE_SIZE_DIVISOR) as u64
    }

    /// Returns how many bytes to sweep from `rows`, to which this write has added `added_bytes`.
    pub(super) fn step_bytes(
        self,
        rows: &RowBuffer,
        added_bytes: usize,
        bytes_max: usize,
    ) -> usize {
        let planned = (rows.memory_bytes() as f64 * self.share).ceil() as usize;
        planned.min(2 * added_bytes + bytes_max.div_ceil(STEP_SIZE_DIVISOR))
    }
}

/// Moves about `bytes` of rows from the buffer into the table, from `position` on. `snapshot` is
/// the commit before the cursor's transaction.
pub(super) fn sweep(
    cursor: &mut TableCursor<'_, Rw>,
    snapshot: &MdbxReadTx<'_>,
    table: TableDefinition,
    rows: &mut RowBuffer,
    position: &mut SweepPosition,
    mut bytes: usize,
) -> Result<(), StorageError> {
    while bytes > 0 && !rows.is_empty() {
        let range = rows.rows_from(&position.next_key).take_while(|row| {
            let has_bytes = bytes > 0;
            bytes = bytes.saturating_sub(row.packed_bytes());
            has_bytes
        });
        *position = match write_rows(cursor, snapshot, table, range)? {
            Some(last_key) => {
                rows.remove(&position.next_key, &last_key);
                SweepPosition { round: position.round, next_key: [&last_key[..], &[0]].concat() }
            }
            None => SweepPosition { round: position.round + 1, next_key: Vec::new() },
        };
    }
    Ok(())
}

/// Writes sorted rows to their table, and returns the last key.
pub(super) fn write_rows<'a>(
    cursor: &mut TableCursor<'_, Rw>,
    snapshot: &MdbxReadTx<'_>,
    table: TableDefinition,
    rows: impl Iterator<Item = RowChange<'a>>,
) -> Result<Option<Vec<u8>>, StorageError> {
    let mut rows = rows.peekable();
    let mut last_key = None;
    while rows.peek().is_some() {
        let window: Vec<_> = rows.by_ref().take(WINDOW_ROW_COUNT).collect();
        let keys: Vec<_> = window.iter().map(|row| row.key).collect();
        let mut unchanged = prefetch_range(snapshot, table, &keys).into_iter().peekable();
        for row in window {
            while let Some(leaf_key) = unchanged.next_if(|leaf_key| &leaf_key[..] < row.key) {
                copy_leaf(cursor, &leaf_key)?;
            }
            match row.value {
                Some(value) => cursor.put(row.key, value)?,
                None => drop(cursor.delete(row.key)?),
            }
            last_key = Some(row.key);
        }
    }
    Ok(last_key.map(<[u8]>::to_vec))
}

/// Requests the leaves that a write of the sorted `keys` needs. If it changes most leaves of their
/// range, it rewrites the others too, which keeps the freed pages contiguous. Returns the lowest
/// key of each of those others.
fn prefetch_range(tx: &MdbxReadTx<'_>, table: TableDefinition, keys: &[&[u8]]) -> Vec<Vec<u8>> {
    let leaves = leaves_between(tx, table, keys[0], keys[keys.len() - 1], 2 * keys.len());
    let mut unchanged = Vec::new();
    for [before, leaf] in leaves.as_deref().unwrap_or_default().array_windows::<2>() {
        let Some(start) = &before.end else { continue };
        let next_key = keys.get(keys.partition_point(|key| *key < &start[..]));
        if next_key.is_none_or(|key| !leaf.ends_after(key)) {
            unchanged.push(start.clone());
        }
    }

    match leaves {
        Some(leaves) if 2 * unchanged.len() < leaves.len() => {
            prefetch_pages(tx, &leaves);
            unchanged
        }
        _ => {
            prefetch_keys(tx, table, keys, 0);
            Vec::new()
        }
    }
}

/// Makes MDBX copy the leaf of the first row at or after `key`. It ignores a write that changes
/// nothing, so the row is changed and restored.
fn copy_leaf(cursor: &mut TableCursor<'_, Rw>, key: &[u8]) -> Result<(), StorageError> {
    let Some((key, value)) = cursor.seek(key)? else { return Ok(()) };
    let key = key.into_owned();
    let value = value.into_owned();
    let inverted: Vec<u8> = value.iter().map(|byte| !byte).collect();
    cursor.put_current(&key, &inverted)?;
    cursor.put_current(&key, &value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sweep_removes_what_exceeds_the_limit_of_memory_or_of_the_journal() {
        const MB: usize = 1_000_000;
        for (key_count, row_mb, held_mb, journal_mb, expected_percent) in [
            (10_000, 0, 0, 0, 0),
            (10_000, 99, 0, 200, 0),
            (250_000, 100, 0, 200, 20),
            (0, 80, 40, 200, 25),
            (0, 10, 200, 20, 100),
            (0, 1, 0, 500, 50),
        ] {
            let usage = BufferUsage {
                row_bytes: row_mb * MB,
                held_bytes: held_mb * MB,
                journal_bytes: journal_mb * MB,
            };
            let plan = SweepPlan::for_batch(key_count, usage, 100 * MB);
            assert_eq!((plan.share * 100.0).round(), f64::from(expected_percent), "{usage:?}");
        }
    }

    #[test]
    fn only_a_large_batch_begins_a_journal_and_only_for_a_large_table() {
        for (key_count, table_mib, expected) in
            [(257, 32, true), (256, 32, false), (257, 31, false), (0, 1_000, false)]
        {
            let plan = SweepPlan::for_batch(key_count, BufferUsage::default(), 128 << 20);
            assert_eq!(plan.begins_journal(table_mib << 20, 128 << 20), expected);
        }
    }
}
