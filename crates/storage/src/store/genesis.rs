//! Writes the state of block 0.

use crate::{
    StorageError, StoreOptions,
    datadir::DatabaseGenerationPaths,
    mdbx::{
        append::TableFiller,
        codec::{encode_account, encode_slot, slot_key},
    },
    state::shard::{StateShard, StateShardCheckpoint, shard_index_of},
    tables::{ACCOUNTS, CODES, STORAGE, TableDefinition},
};
use alloy_primitives::B256;
use blockraft_genesis::{ClusterGenesis, GenesisAllocation, GenesisEntry};
use std::{io, path::Path};

/// The size of the records of one MDBX transaction. Their pages stay below the limit of dirty
/// pages.
const BATCH_BYTES: usize = 4 << 20;

/// Appends sorted records to one table of the shards that are present.
struct TableAppender<'a> {
    shards: &'a [Option<StateShard>],
    table: TableDefinition,
    /// The shard of the buffered records.
    shard_index: usize,
    bytes: Vec<u8>,
    /// The offsets in `bytes` at which each record's key and value end.
    ends: Vec<(usize, usize)>,
}

/// Creates the shards at `indices` with the accounts of the genesis. A shard gets its marker last.
pub(crate) fn write_genesis_state(
    generation: &DatabaseGenerationPaths,
    genesis: &ClusterGenesis,
    indices: impl Iterator<Item = usize>,
    options: StoreOptions,
) -> Result<(), StorageError> {
    let count = usize::from(genesis.options.shards);
    let mut shards: Vec<_> = (0..count).map(|_| None).collect();
    for index in indices {
        shards[index] =
            Some(StateShard::open(&generation.shard_folder(index), index, count, options)?);
    }
    append_accounts(&shards, &genesis.accounts, &generation.root)?;

    let number = genesis.header.number;
    let marker = StateShardCheckpoint { number, hash: genesis.hash(), oldest_block: number };
    for shard in shards.iter().flatten() {
        shard.write_changes(&[], &[], marker)?;
        shard.env().sync()?;
    }
    Ok(())
}

fn append_accounts(
    shards: &[Option<StateShard>],
    allocation: &GenesisAllocation,
    folder: &Path,
) -> Result<(), StorageError> {
    let [mut accounts, mut slots, mut codes] = [ACCOUNTS, STORAGE, CODES].map(|table| {
        TableAppender { shards, table, shard_index: 0, bytes: Vec::new(), ends: Vec::new() }
    });
    for entry in allocation.entries("wrote") {
        match entry.map_err(|error| StorageError::io(folder, error))? {
            GenesisEntry::AccountStart { hashed_address, address, account, .. } => {
                accounts.push(hashed_address.as_slice(), |out| {
                    encode_account(&address, Some(&account), out)
                })?;
            }
            GenesisEntry::Slot { hashed_address, hashed_slot, slot, value } if !value.is_zero() => {
                slots.push(&slot_key(&hashed_address, &hashed_slot), |out| {
                    encode_slot(slot, value, out)
                })?;
            }
            _ => {}
        }
    }
    accounts.flush()?;
    slots.flush()?;

    let written = allocation.for_each_code(&mut |hash, code| {
        codes.push(hash.as_slice(), |out| out.extend_from_slice(code)).map_err(io::Error::other)
    });
    written.map_err(|error| {
        error.downcast::<StorageError>().unwrap_or_else(|error| StorageError::io(folder, error))
    })?;
    codes.flush()
}

impl TableAppender<'_> {
    /// Adds a record whose key begins with the hash that determines its shard.
    fn push(
        &mut self,
        key: &[u8],
        encode_value: impl FnOnce(&mut Vec<u8>),
    ) -> Result<(), StorageError> {
        let shard_index = shard_index_of(&B256::from_slice(&key[..32]), self.shards.len());
        if shard_index != self.shard_index || self.bytes.len() >= BATCH_BYTES {
            self.flush()?;
            self.shard_index = shard_index;
        }
        self.bytes.extend_from_slice(key);
        let key_end = self.bytes.len();
        encode_value(&mut self.bytes);
        self.ends.push((key_end, self.bytes.len()));
        Ok(())
    }

    fn flush(&mut self) -> Result<(), StorageError> {
        if let Some(shard) = &self.shards[self.shard_index]
            && !self.ends.is_empty()
        {
            let tx = shard.env().begin_write()?;
            let mut table = TableFiller::new(tx.cursor(self.table)?, self.table);
            let mut start = 0;
            for &(key_end, end) in &self.ends {
                table.append(&self.bytes[start..key_end], &self.bytes[key_end..end])?;
                start = end;
            }
            table.finish()?;
            tx.commit()?;
        }
        self.bytes.clear();
        self.ends.clear();
        Ok(())
    }
}
