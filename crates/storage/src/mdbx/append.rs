//! Fills a new table in key order.

use super::env::TableCursor;
use crate::{
    StorageError,
    tables::{FLAT_TABLES, TableDefinition},
};
use signet_libmdbx::Rw;

/// The bytes of rows of a flat table after which [`ROOM_BYTES`] stay free.
const ROOM_INTERVAL_BYTES: usize = 800;
/// The free bytes for each [`ROOM_INTERVAL_BYTES`], which leave a page about 87 % full.
const ROOM_BYTES: usize = 136;

/// Appends sorted records within one transaction.
///
/// MDBX fills the pages of appended records completely. A row of the flat state grows with its
/// history index, so its first change would split such a page, and the table would double. Some
/// rows are therefore appended with padding, which [`Self::finish`] removes.
pub(crate) struct TableFiller<'tx> {
    cursor: TableCursor<'tx, Rw>,
    leaves_room: bool,
    bytes_since_room: usize,
    /// The keys and values of the padded rows.
    padded: Vec<(Vec<u8>, Vec<u8>)>,
}

impl<'tx> TableFiller<'tx> {
    pub(crate) fn new(cursor: TableCursor<'tx, Rw>, table: TableDefinition) -> Self {
        let leaves_room = FLAT_TABLES.contains(&table);
        Self { cursor, leaves_room, bytes_since_room: 0, padded: Vec::new() }
    }

    /// Appends a record, whose key must be higher than all existing keys.
    pub(crate) fn append(&mut self, key: &[u8], value: &[u8]) -> Result<(), StorageError> {
        self.bytes_since_room += key.len() + value.len();
        if !self.leaves_room || self.bytes_since_room < ROOM_INTERVAL_BYTES {
            return self.cursor.append(key, value);
        }
        self.bytes_since_room %= ROOM_INTERVAL_BYTES;
        self.padded.push((key.to_vec(), value.to_vec()));
        self.cursor.append(key, &[value, &[0; ROOM_BYTES]].concat())
    }

    /// Removes the padding. The transaction must not be committed before that.
    pub(crate) fn finish(mut self) -> Result<(), StorageError> {
        self.padded.iter().try_for_each(|(key, value)| self.cursor.put(key, value))
    }
}

/// Returns an upper bound on the size of a copy of a table that has `bytes`.
pub(crate) fn filled_bytes_max(table: TableDefinition, bytes: u64) -> u64 {
    if FLAT_TABLES.contains(&table) {
        bytes + bytes * ROOM_BYTES as u64 / ROOM_INTERVAL_BYTES as u64
    } else {
        bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        mdbx::env::MdbxEnv,
        tables::{ALL_SHARD_TABLES, STORAGE},
    };
    use signet_libmdbx::SyncMode;

    #[test]
    fn rows_of_a_filled_table_can_grow_without_a_page_split() {
        let dir = tempfile::tempdir().unwrap();
        let env = MdbxEnv::open(dir.path(), ALL_SHARD_TABLES, SyncMode::UtterlyNoSync, 1 << 30);
        let env = env.unwrap();
        let keys: Vec<_> = (0..5_000_u64)
            .map(|number| [[0; 56].as_slice(), &number.to_be_bytes()].concat())
            .collect();
        let tx = env.begin_write().unwrap();
        let mut filler = TableFiller::new(tx.cursor(STORAGE).unwrap(), STORAGE);
        for key in &keys {
            filler.append(key, &[1; 14]).unwrap();
        }
        filler.finish().unwrap();
        tx.commit().unwrap();
        let size = || env.begin_read().unwrap().table_size(STORAGE).unwrap();
        let filled = size();

        let tx = env.begin_write().unwrap();
        for key in &keys {
            assert_eq!(tx.get(STORAGE, key).unwrap().unwrap()[..], [1; 14]);
            tx.put(STORAGE, key, &[2; 22]).unwrap();
        }
        tx.commit().unwrap();
        assert_eq!(size(), filled);
        assert!(filled.bytes < 5_000 * 110, "{filled:?}");
    }
}
