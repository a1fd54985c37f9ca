//! The buffered rows of a shard: their versions in memory, and their recovery from the journal.

use super::{
    StateShard,
    journal::{JournalHeader, TableJournal, damage_error},
    sweep::{BufferUsage, write_rows},
};
use crate::{
    PagePrefetcher, StorageError,
    state::row_buffer::RowBuffer,
    tables::{FLAT_TABLES, TableDefinition},
};
use std::sync::{Arc, Weak};

/// The rows that a shard's flat tables lack at one MDBX commit.
#[derive(Clone, Debug, Default)]
pub(super) struct ShardBuffers {
    pub(super) header: JournalHeader,
    /// The buffers of the accounts and of the storage slots.
    pub(super) rows: [RowBuffer; 2],
}

/// The versions of a shard's buffers.
#[derive(Debug, Default)]
pub(super) struct BufferVersions {
    current: Arc<ShardBuffers>,
    /// The version of a commit that has begun. It stays if the commit fails, because a commit can
    /// fail after it has become visible.
    committing: Option<Arc<ShardBuffers>>,
    /// Earlier versions, which readers may still hold.
    replaced: Vec<Weak<ShardBuffers>>,
    /// The highest version number so far. A number is never used twice in a process.
    last_number: u64,
}

impl ShardBuffers {
    /// Returns the buffer of a table. Only the flat tables have rows in theirs.
    pub(super) fn of(&self, table: TableDefinition) -> &RowBuffer {
        self.rows.get(table.index).unwrap_or(RowBuffer::EMPTY)
    }

    pub(super) fn has_journal(&self) -> bool {
        !self.header.journals.iter().all(TableJournal::is_empty)
    }

    fn memory_bytes(&self) -> usize {
        self.rows.iter().map(RowBuffer::memory_bytes).sum()
    }
}

impl BufferVersions {
    /// Returns the buffers that belong to a snapshot with this version number.
    pub(super) fn find(&self, number: u64) -> Result<Arc<ShardBuffers>, StorageError> {
        let mut visible = self.committing.iter().chain([&self.current]);
        let found = visible.find(|buffers| buffers.header.version == number).cloned();
        found.ok_or_else(|| damage_error("the journal has changed outside this process"))
    }

    /// Numbers the buffers of a commit that is about to begin on `base`, and offers them to the
    /// readers that will see this commit.
    pub(super) fn begin_commit(
        &mut self,
        base: &Arc<ShardBuffers>,
        mut next: ShardBuffers,
    ) -> Arc<ShardBuffers> {
        self.last_number += 1;
        next.header.version = if next.has_journal() { self.last_number } else { 0 };
        self.current = base.clone();
        self.committing.insert(Arc::new(next)).clone()
    }

    /// Withdraws the previous buffers, once no new reader can see their commit.
    pub(super) fn finish_commit(&mut self) {
        let next = self.committing.take().expect("the commit has begun");
        let previous = std::mem::replace(&mut self.current, next);
        self.replaced.retain(|version| version.strong_count() > 0);
        self.replaced.push(Arc::downgrade(&previous));
    }

    fn usage(&self) -> BufferUsage {
        let mut held_bytes = 0;
        for earlier in self.replaced.iter().filter_map(Weak::upgrade) {
            for (rows, earlier_rows) in self.current.rows.iter().zip(&earlier.rows) {
                held_bytes += rows.unshared_bytes_of(earlier_rows);
            }
        }
        let journals = &self.current.header.journals;
        BufferUsage {
            row_bytes: self.current.memory_bytes(),
            held_bytes,
            journal_bytes: journals.iter().map(TableJournal::stored_bytes).sum(),
        }
    }
}

impl StateShard {
    /// Returns the memory and the disk space of the shard's buffered rows.
    pub(crate) fn buffer_usage(&self) -> BufferUsage {
        self.buffers.read().usage()
    }

    /// Loads the buffers from the journal of a shard that has no readers yet. Rows beyond
    /// `available_bytes` are written to their tables, one piece of the journal after the other.
    pub(super) fn load_journal(&mut self, available_bytes: usize) -> Result<(), StorageError> {
        let header = JournalHeader::read(&self.env.begin_read()?)?;
        if self.is_marked_as_journalled()? != (header.version != 0) {
            return Err(damage_error("the journal does not match the shard's marker"));
        }

        let prefetcher = PagePrefetcher::for_background_scan();
        let mut buffers = ShardBuffers { header: header.clone(), ..ShardBuffers::default() };
        for (table, journal) in FLAT_TABLES.into_iter().zip(&header.journals) {
            for piece in journal.pieces(self.row_buffer_bytes / 4) {
                let rows = &mut buffers.rows[table.index];
                let tx = self.env.begin_read()?;
                piece.read_pending_rows(&tx, table, &prefetcher, |read| rows.insert(read))?;
                drop(tx);
                if buffers.memory_bytes() > available_bytes {
                    self.write_loaded_rows(&mut buffers, table, &piece)?;
                }
            }
        }

        let last_number = header.version;
        let current = Arc::new(buffers);
        *self.buffers.get_mut() = BufferVersions { current, last_number, ..Default::default() };
        Ok(())
    }

    /// Writes the rows that were loaded up to `piece` to their table, and deletes their chunks.
    fn write_loaded_rows(
        &self,
        buffers: &mut ShardBuffers,
        table: TableDefinition,
        piece: &TableJournal,
    ) -> Result<(), StorageError> {
        let rows = std::mem::take(&mut buffers.rows[table.index]);
        tracing::info!(
            shard = self.index,
            bytes = rows.memory_bytes(),
            "writing buffered state rows that do not fit into memory"
        );
        let marker = self.marker()?.expect("the marker has announced the journal");
        let tx = self.env.begin_write()?;
        write_rows(&mut tx.cursor(table)?, &self.env.begin_read()?, table, rows.rows_from(&[]))?;
        buffers.header.journals[table.index].delete_through(&tx, table, piece)?;
        if !buffers.has_journal() {
            buffers.header.version = 0;
        }
        buffers.header.write(&tx)?;
        self.put_marker(&tx, marker, buffers.has_journal())?;
        tx.commit()?;
        // Only a sync lets the next piece reuse the pages that this one has freed.
        self.env.sync()
    }
}
