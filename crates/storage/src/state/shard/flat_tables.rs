//! Changes to a shard's flat tables, which go either to the table or to its journal and buffer.

use super::{
    StateShard, StateShardCheckpoint,
    buffers::ShardBuffers,
    journal::TableJournal,
    snapshot::ShardSnapshot,
    sweep::{SweepPlan, sweep},
};
use crate::{
    StorageError,
    mdbx::env::{MdbxWriteTx, TableCursor},
    state::row_buffer::{RowBuffer, RowChange},
    tables::{ACCOUNTS, STORAGE, TableDefinition},
};
use signet_libmdbx::Rw;
use std::{borrow::Cow, collections::BTreeMap};

/// The flat tables within a write transaction.
pub(super) struct FlatTables<'tx> {
    pub(super) accounts: FlatTableWriter<'tx>,
    pub(super) storage: FlatTableWriter<'tx>,
    /// The shard as it was before the transaction.
    pub(super) before: &'tx ShardSnapshot<'tx>,
}

/// Reads and changes the rows of one flat table.
pub(super) struct FlatTableWriter<'tx> {
    table: TableDefinition,
    tx: &'tx MdbxWriteTx<'tx>,
    before: &'tx ShardSnapshot<'tx>,
    cursor: TableCursor<'tx, Rw>,
    /// Whether the last lookup has left the cursor at its row.
    is_at_row: bool,
    /// Whether changes go to the journal. It is set at least while the journal has a chunk.
    is_buffering: bool,
    rows: RowBuffer,
    journal: TableJournal,
    /// The changes of this transaction that are not in the journal yet.
    changes: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    changed_bytes: usize,
    /// The limit on the memory of all buffers.
    bytes_max: usize,
}

impl StateShard {
    /// Returns whether a write by `plan` gives the shard its first journal, if it changes a row.
    pub(crate) fn may_begin_journal(&self, plan: SweepPlan) -> Result<bool, StorageError> {
        let snapshot = self.snapshot()?;
        let table_bytes = |table| snapshot.tx.table_size(table).map(|size| size.bytes);
        let largest = table_bytes(ACCOUNTS)?.max(table_bytes(STORAGE)?);
        Ok(!snapshot.buffers().has_journal() && plan.begins_journal(largest, self.row_buffer_bytes))
    }

    /// Runs `write` in one MDBX transaction, which also sweeps by `plan` and stores the marker.
    /// Readers get the new buffers exactly if they see that commit.
    pub(super) fn update(
        &self,
        plan: SweepPlan,
        marker: Option<StateShardCheckpoint>,
        write: impl FnOnce(&MdbxWriteTx<'_>, &mut FlatTables<'_>) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        let tx = self.env.begin_write()?;
        let before = self.snapshot()?;
        let mut tables = FlatTables::new(&tx, &before, plan, self.row_buffer_bytes)?;
        write(&tx, &mut tables)?;
        let next = tables.finish(plan)?;
        let base = before.buffers().clone();
        drop(before);

        let next = self.buffers.write().begin_commit(&base, next);
        next.header.write(&tx)?;
        if let Some(marker) = marker {
            self.put_marker(&tx, marker, next.has_journal())?;
        }
        fail::fail_point!("persist-shard-before-commit", marker.is_some(), |_| Err(
            StorageError::Injected { point: "persist-shard-before-commit" }
        ));
        tx.commit()?;
        // `base` keeps the replaced rows from being freed under the readers' lock.
        self.buffers.write().finish_commit();
        Ok(())
    }
}

impl<'tx> FlatTables<'tx> {
    fn new(
        tx: &'tx MdbxWriteTx<'tx>,
        before: &'tx ShardSnapshot<'tx>,
        plan: SweepPlan,
        bytes_max: usize,
    ) -> Result<Self, StorageError> {
        let open = |table| FlatTableWriter::new(table, tx, before, plan, bytes_max);
        Ok(Self { accounts: open(ACCOUNTS)?, storage: open(STORAGE)?, before })
    }

    /// Journals the changes, sweeps by `plan`, and returns the buffers that go with the commit.
    fn finish(self, plan: SweepPlan) -> Result<ShardBuffers, StorageError> {
        let mut buffers = ShardBuffers::default();
        for mut writer in [self.accounts, self.storage] {
            let bytes_max = writer.bytes_max;
            writer.journal_and_sweep(|rows, added_bytes| {
                plan.step_bytes(rows, added_bytes, bytes_max)
            })?;
            buffers.rows[writer.table.index] = writer.rows;
            buffers.header.journals[writer.table.index] = writer.journal;
        }
        Ok(buffers)
    }
}

impl<'tx> FlatTableWriter<'tx> {
    fn new(
        table: TableDefinition,
        tx: &'tx MdbxWriteTx<'tx>,
        before: &'tx ShardSnapshot<'tx>,
        plan: SweepPlan,
        bytes_max: usize,
    ) -> Result<Self, StorageError> {
        let journal = before.buffers().header.journals[table.index].clone();
        let is_buffering = !journal.is_empty()
            || plan.begins_journal(before.tx.table_size(table)?.bytes, bytes_max);
        Ok(Self {
            table,
            tx,
            before,
            cursor: tx.cursor(table)?,
            is_at_row: false,
            is_buffering,
            rows: before.buffers().of(table).clone(),
            journal,
            changes: BTreeMap::new(),
            changed_bytes: 0,
            bytes_max,
        })
    }

    /// Returns the value of a row.
    pub(super) fn get(&mut self, key: &[u8]) -> Result<Option<Cow<'tx, [u8]>>, StorageError> {
        if let Some(value) = self.changes.get(key) {
            return Ok(value.clone().map(Cow::Owned));
        }
        if let Some(row) = self.rows.get(key) {
            return Ok(row.value.map(|value| Cow::Owned(value.to_vec())));
        }
        let value = self.cursor.get(key)?;
        self.is_at_row = value.is_some();
        Ok(value)
    }

    /// Sets or deletes the row that the last call of [`Self::get`] has looked up.
    pub(super) fn replace(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<(), StorageError> {
        if !self.is_buffering {
            return match value {
                Some(value) if self.is_at_row => self.cursor.put_current(key, value),
                Some(value) => self.cursor.put(key, value),
                None => self.cursor.delete(key).map(drop),
            };
        }

        self.changed_bytes += RowChange { key, value }.packed_bytes();
        self.changes.insert(key.to_vec(), value.map(<[u8]>::to_vec));
        // A write of this size, such as a deep unwind, changes about as many pages as a round.
        if self.changed_bytes > self.bytes_max / 2 {
            self.journal_and_sweep(|rows, _| rows.memory_bytes())?;
            self.is_buffering = false;
        }
        Ok(())
    }

    /// Adds the changes to the journal and the buffer. Then sweeps as many bytes as `step_bytes`
    /// returns for the buffer and the size of the changes.
    fn journal_and_sweep(
        &mut self,
        step_bytes: impl FnOnce(&RowBuffer, usize) -> usize,
    ) -> Result<(), StorageError> {
        if !self.is_buffering {
            return Ok(());
        }

        let changes = std::mem::take(&mut self.changes);
        let changes: Vec<_> =
            changes.iter().map(|(key, value)| RowChange { key, value: value.as_deref() }).collect();
        self.journal.append(self.tx, self.table, &changes)?;
        self.rows.insert(&changes);

        let Self { table, tx, before, cursor, rows, journal, changed_bytes, .. } = self;
        let bytes = step_bytes(rows, std::mem::take(changed_bytes));
        sweep(cursor, &before.tx, *table, rows, &mut journal.position, bytes)?;
        if !rows.is_empty() {
            match journal.trim(tx, &before.tx, *table) {
                Err(error @ StorageError::Corrupt { .. }) => {
                    tracing::warn!(%error, "writing all buffered rows, as their journal is damaged");
                    sweep(cursor, &before.tx, *table, rows, &mut journal.position, usize::MAX)?;
                }
                result => return result,
            }
        }
        journal.clear(tx, *table)
    }
}
