//! Finds the rows of a shard that a batch of keys needs, and requests their pages.

use super::StateShard;
use crate::{
    StorageError,
    mdbx::{codec::slot_key, env::MdbxReadTx, prefetch::prefetch_keys},
    state::reverse_diff::HashedStateKey,
    tables::{ACCOUNTS, STORAGE, TableDefinition},
};

impl StateShard {
    /// Requests the pages that hold the values of `keys`.
    pub(crate) fn prefetch_values(&self, keys: &[HashedStateKey]) -> Result<(), StorageError> {
        let mut accounts = Vec::new();
        let mut slots = Vec::new();
        for (account, slot) in keys {
            match slot {
                Some(slot) => slots.push(slot_key(account, slot)),
                None => accounts.push(account),
            }
        }

        let tx = self.env.begin_read()?;
        prefetch_rows(&tx, ACCOUNTS, accounts.iter().map(|key| &key[..]).collect());
        prefetch_rows(&tx, STORAGE, slots.iter().map(|key| &key[..]).collect());
        Ok(())
    }
}

fn prefetch_rows(tx: &MdbxReadTx<'_>, table: TableDefinition, mut keys: Vec<&[u8]>) {
    keys.sort_unstable();
    prefetch_keys(tx, table, &keys, 0);
}
