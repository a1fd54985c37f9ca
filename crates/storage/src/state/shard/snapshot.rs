//! A consistent view of a shard: an MDBX snapshot, with the buffered rows of the same commit.

use super::{StateShard, StateShardCheckpoint, buffers::ShardBuffers, journal::JournalHeader};
use crate::{
    PagePrefetcher, StorageError,
    mdbx::{
        env::{MdbxReadTx, TableRecord},
        prefetch::PrefetchingCursor,
    },
    state::row_buffer::{BufferedRows, RowBuffer, RowChange},
    tables::TableDefinition,
};
use blockraft_primitives::StateReadError;
use std::{borrow::Cow, iter::Peekable, sync::Arc};

/// A shard as of one MDBX commit.
pub(super) struct ShardSnapshot<'a> {
    shard_index: usize,
    /// The MDBX snapshot. Its flat tables lack the buffered rows.
    pub(super) tx: MdbxReadTx<'a>,
}

/// The part of a snapshot that is kept with its pooled read transaction.
struct SnapshotContext {
    marker: Option<StateShardCheckpoint>,
    buffers: Arc<ShardBuffers>,
}

/// A cursor that moves forward over a table with its buffered rows applied.
pub(super) struct MergingCursor<'tx> {
    table: PrefetchingCursor<'tx>,
    buffer: &'tx RowBuffer,
    buffered: Peekable<BufferedRows<'tx>>,
    /// The result of the table's last move, if it has not been returned yet.
    unreturned: Option<Option<TableRecord<'tx>>>,
}

impl StateShard {
    /// Returns the shard as of its latest commit.
    pub(super) fn snapshot(&self) -> Result<ShardSnapshot<'_>, StorageError> {
        // While this lock is held, the writer cannot withdraw the buffers of a visible commit.
        let versions = self.buffers.read();
        let tx = self.env.begin_read()?;
        tx.attach_once(|| {
            let buffers = versions.find(JournalHeader::read(&tx)?.version)?;
            Ok(SnapshotContext { marker: self.read_marker(&tx)?, buffers })
        })?;
        Ok(ShardSnapshot { shard_index: self.index, tx })
    }
}

impl ShardSnapshot<'_> {
    /// Returns the value of a key in a table.
    pub(super) fn get(
        &self,
        table: TableDefinition,
        key: &[u8],
    ) -> Result<Option<Cow<'_, [u8]>>, StorageError> {
        match self.buffers().of(table).get(key) {
            Some(row) => Ok(row.value.map(Cow::Borrowed)),
            None => self.tx.get(table, key),
        }
    }

    /// Returns a cursor over a table, which reads ahead if it gets a prefetcher.
    pub(super) fn cursor<'tx>(
        &'tx self,
        table: TableDefinition,
        prefetcher: Option<&'tx PagePrefetcher>,
    ) -> Result<MergingCursor<'tx>, StorageError> {
        Ok(MergingCursor {
            table: PrefetchingCursor::new(&self.tx, table, prefetcher)?,
            buffer: self.buffers().of(table),
            buffered: BufferedRows::default().peekable(),
            unreturned: None,
        })
    }

    /// Returns the number of a table's records by MDBX's count, corrected for the buffered rows.
    pub(super) fn record_count(&self, table: TableDefinition) -> Result<u64, StorageError> {
        let prefetcher = PagePrefetcher::for_bulk_scan();
        let mut stored = PrefetchingCursor::new(&self.tx, table, Some(&prefetcher))?;
        let mut count = self.tx.table_size(table)?.entries;
        for row in self.buffers().of(table).rows_from(&[]) {
            count += u64::from(row.value.is_some());
            count = count.saturating_sub(u64::from(stored.get(row.key)?.is_some()));
        }
        Ok(count)
    }

    /// Returns whether the state after block `number` must be read from the history. Fails if it
    /// has been pruned.
    pub(super) fn needs_history(&self, number: u64) -> Result<bool, StateReadError> {
        let marker = self.marker()?;
        if number < marker.oldest_block {
            return Err(StateReadError::Pruned { requested: number, oldest: marker.oldest_block });
        }
        Ok(number < marker.number)
    }

    /// Returns the marker of a shard that must have one.
    pub(super) fn marker(&self) -> Result<StateShardCheckpoint, StorageError> {
        self.context().marker.ok_or_else(|| {
            let location = format!("state shard {}", self.shard_index);
            StorageError::corrupt(location, "it has no record of which block it is at")
        })
    }

    pub(super) fn buffers(&self) -> &Arc<ShardBuffers> {
        &self.context().buffers
    }

    fn context(&self) -> &SnapshotContext {
        self.tx.attachment().expect("it was attached when the snapshot was taken")
    }
}

impl<'tx> MergingCursor<'tx> {
    /// Returns the value of a key. A scan cannot continue from there.
    pub(super) fn get(&mut self, key: &[u8]) -> Result<Option<Cow<'tx, [u8]>>, StorageError> {
        match self.buffer.get(key) {
            Some(row) => Ok(row.value.map(Cow::Borrowed)),
            None => self.table.get(key),
        }
    }

    /// Returns the first record.
    pub(super) fn first(&mut self) -> Result<Option<TableRecord<'tx>>, StorageError> {
        self.unreturned = Some(self.table.first()?);
        self.buffered = self.buffer.rows_from(&[]).peekable();
        self.next()
    }

    /// Returns the first record at or after `key`.
    pub(super) fn seek(&mut self, key: &[u8]) -> Result<Option<TableRecord<'tx>>, StorageError> {
        self.unreturned = Some(self.table.seek(key)?);
        self.buffered = self.buffer.rows_from(key).peekable();
        self.next()
    }

    /// Returns the next record.
    pub(super) fn next(&mut self) -> Result<Option<TableRecord<'tx>>, StorageError> {
        loop {
            let stored = match self.unreturned.take() {
                Some(stored) => stored,
                None => self.table.next()?,
            };
            let stored_key = stored.as_ref().map(|(key, _)| &key[..]);
            let is_next = |row: &RowChange<'_>| stored_key.is_none_or(|key| row.key <= key);
            let Some(row) = self.buffered.next_if(is_next) else { return Ok(stored) };
            if stored_key != Some(row.key) {
                self.unreturned = Some(stored);
            }
            if let Some(value) = row.value {
                return Ok(Some((row.key.into(), value.into())));
            }
        }
    }
}
