//! Bare MDBX tables, which benchmarks use as the baseline for the cost of storing state.

use crate::{StorageError, mdbx::env::MdbxEnv, tables::TableDefinition};
use signet_libmdbx::SyncMode;
use std::path::Path;

const ACCOUNTS: TableDefinition = TableDefinition { name: "accounts", index: 0 };
const STORAGE: TableDefinition = TableDefinition { name: "storage", index: 1 };

/// An account table and a storage table without history, markers or chain, as a baseline for
/// benchmarks. Their environment has the settings of a state shard.
#[derive(Debug)]
pub struct MdbxBenchmarkTables {
    env: MdbxEnv,
}

impl MdbxBenchmarkTables {
    /// Opens the tables in a separate MDBX environment at `path`, and creates it if it is missing.
    pub fn open(path: &Path, map_bytes_max: usize) -> Result<Self, StorageError> {
        let env = MdbxEnv::open(path, &[ACCOUNTS, STORAGE], SyncMode::SafeNoSync, map_bytes_max)?;
        Ok(Self { env })
    }

    /// Writes accounts and slots in one MDBX transaction, and syncs it. Each list must be sorted by
    /// key.
    pub fn upsert<K: AsRef<[u8]>, L: AsRef<[u8]>, V: AsRef<[u8]>>(
        &self,
        accounts: &[(K, V)],
        slots: &[(L, V)],
    ) -> Result<(), StorageError> {
        let tx = self.env.begin_write()?;
        {
            let mut table = tx.cursor(ACCOUNTS)?;
            accounts.iter().try_for_each(|(key, value)| table.put(key.as_ref(), value.as_ref()))?;
            let mut table = tx.cursor(STORAGE)?;
            slots.iter().try_for_each(|(key, value)| table.put(key.as_ref(), value.as_ref()))?;
        }
        tx.commit()?;
        self.env.sync()
    }

    /// Returns the value of a key in the account table.
    pub fn read_account(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StorageError> {
        let tx = self.env.begin_read()?;
        Ok(tx.get(ACCOUNTS, key)?.map(|value| value.to_vec()))
    }
}
