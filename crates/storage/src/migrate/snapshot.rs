//! Reads the snapshot files of earlier releases: the tables of disk format 3 at one applied
//! position.
//!
//! ```text
//! magic (8), header length (4), header (`ChainMeta`)
//! for the chain and then each shard, for each of its tables in the order of `tables.rs`:
//!     key length (4), value length (4), key, value   for each record, in key order
//!     0 (4)                                          after the last
//! the table of block access lists, if it holds any
//! keccak256 of all of the above (32)
//! ```
//! Users keep them as backups. They are read in key order, so that tables are built by appending.

use super::blocks;
use crate::{
    StorageError, StoreOptions,
    chain::{ChainDatabase, ChainMeta},
    datadir::{self, DataDir, DatabaseGenerationPaths},
    error::{attribute_to_backup_file, damaged_backup_error, unreadable_backup_error},
    mdbx::env::MdbxEnv,
    tables::{ACCESS_LISTS, CHAIN_TABLES, PRIMARY_SHARD_TABLES, TableDefinition},
};
use alloy_primitives::{B256, Keccak256};
use signet_libmdbx::SyncMode;
use std::{
    fs::File,
    io::{self, BufReader, Read, Seek},
    path::{Path, PathBuf},
};

const SNAPSHOT_MAGIC: [u8; 8] = *b"BRSNAP\0\0";
const SNAPSHOT_EXTENSION: &str = "snapshot";
const READ_BUFFER_BYTES: usize = 1 << 20;
/// Maximum length in bytes of the header of an earlier release's snapshot file.
const HEADER_BYTES_MAX: u32 = 1 << 20;
/// Maximum length of a key or value, as in `mdbx/env.rs`.
const KEY_OR_VALUE_BYTES_MAX: u32 = 1 << 30;
/// Bytes of records that one MDBX transaction writes while a snapshot is loaded.
const LOAD_BATCH_BYTES: usize = 64 << 20;
const HASH_BYTES: u64 = 32;
/// The tables of the chain that a snapshot begins with.
const LEADING_CHAIN_TABLES: &[TableDefinition] = CHAIN_TABLES.split_at(8).0;

/// Builds a complete chain and state database in the current format from a snapshot file. Its
/// environments are synced and closed when this returns. `expected` are the genesis hash and the
/// number of shards.
pub(crate) fn restore_legacy_snapshot(
    file: &Path,
    generation: &DatabaseGenerationPaths,
    expected: (B256, u8),
    options: StoreOptions,
) -> Result<(), StorageError> {
    let env = open_env(&generation.chain_folder(), CHAIN_TABLES, options)?;
    let shards: Vec<usize> = (0..expected.1.into()).collect();
    load_legacy_snapshot(file, Some(&env), generation, expected, &shards, options)?;
    env.sync()?;
    drop(env);
    let chain = ChainDatabase::open(&generation.chain_folder(), options)?;
    blocks::register_legacy_blocks(&chain)?;
    blocks::convert_legacy_blocks(&chain)
}

/// Checks the hash at the end of a snapshot, and returns its header. `path` names the input in
/// errors.
pub(crate) fn verify_legacy_snapshot(
    mut input: impl Read,
    path: &Path,
) -> Result<ChainMeta, StorageError> {
    let mut buffer = Vec::new();
    let mut fill = |buffer: &mut Vec<u8>| {
        let read = input.by_ref().take(2 * u64::from(HEADER_BYTES_MAX)).read_to_end(buffer);
        read.map_err(|error| unreadable_backup_error(path, error))
    };
    fill(&mut buffer)?;
    let header = buffer.get(SNAPSHOT_MAGIC.len()..).and_then(|rest| {
        let (length, rest) = rest.split_first_chunk()?;
        rest.get(..u32::from_be_bytes(*length) as usize)
    });
    let header = header.ok_or_else(|| damaged_backup_error(path, "it is truncated"))?;
    let meta = ChainMeta::decode(header, "its header")
        .map_err(|error| attribute_to_backup_file(path, error))?;
    let mut hasher = Keccak256::new();
    loop {
        // The last bytes so far may be the hash.
        let hashed = buffer.len().saturating_sub(HASH_BYTES as usize);
        hasher.update(&buffer[..hashed]);
        buffer.drain(..hashed);
        if fill(&mut buffer)? == 0 {
            break;
        }
    }
    if buffer != hasher.finalize().as_slice() {
        return Err(damaged_backup_error(path, "its hash does not match its content"));
    }
    Ok(meta)
}

/// Reads the `wanted` shards of a snapshot into new environments of `generation`, and its chain
/// into `chain` if that is given. Skips the rest, but checks the hash of the whole file. `expected`
/// are the genesis hash and the number of shards.
pub(crate) fn load_legacy_snapshot(
    file: &Path,
    chain: Option<&MdbxEnv>,
    generation: &DatabaseGenerationPaths,
    expected: (B256, u8),
    wanted: &[usize],
    options: StoreOptions,
) -> Result<ChainMeta, StorageError> {
    let mut input = LegacySnapshotReader::open(file)?;
    let meta = input.read_header()?;
    if meta.genesis != expected.0 {
        return Err(StorageError::SnapshotGenesisMismatch {
            got: meta.genesis,
            expected: expected.0,
        });
    }
    if meta.shards != expected.1 {
        let problem = format!("it has {} state shards, expected {}", meta.shards, expected.1);
        return Err(input.corruption_error(&problem));
    }
    input.load_tables(chain, LEADING_CHAIN_TABLES)?;
    for shard in 0..usize::from(meta.shards) {
        let open = || open_env(&generation.shard_folder(shard), PRIMARY_SHARD_TABLES, options);
        let env = wanted.contains(&shard).then(open).transpose()?;
        input.load_tables(env.as_ref(), PRIMARY_SHARD_TABLES)?;
        env.as_ref().map_or(Ok(()), MdbxEnv::sync)?;
    }
    if input.has_more()? {
        input.load_tables(chain, &[ACCESS_LISTS])?;
    }
    input.verify_trailing_hash()?;
    Ok(meta)
}

/// Returns the snapshots that an earlier release left in the directory, oldest first. Their names
/// are log indices.
pub(crate) fn list_legacy_snapshots(dir: &DataDir) -> Result<Vec<PathBuf>, StorageError> {
    list_snapshot_files(dir, SNAPSHOT_EXTENSION)
}

/// Deletes the snapshots in the directory that a log beginning at `first_index` does not continue.
/// A repair can start from the others.
pub(crate) fn remove_outdated_snapshots(
    dir: &DataDir,
    first_index: u64,
) -> Result<(), StorageError> {
    for path in list_legacy_snapshots(dir)? {
        let index = path.file_stem().and_then(|stem| stem.to_str()?.parse::<u64>().ok());
        if index.is_some_and(|index| index.saturating_add(1) < first_index) {
            datadir::remove_file_if_exists(&path)?;
        }
    }
    Ok(())
}

/// Returns the files in the directory's folder of snapshots that have the given extension, sorted
/// by name.
pub(super) fn list_snapshot_files(
    dir: &DataDir,
    wanted_extension: &str,
) -> Result<Vec<PathBuf>, StorageError> {
    let entries = datadir::DataFolderKind::Snapshots.managed_entries(&dir.snapshots_folder())?;
    let mut paths: Vec<_> = entries.into_iter().map(|entry| entry.path).collect();
    paths.retain(|path| path.extension().is_some_and(|extension| extension == wanted_extension));
    Ok(paths)
}

fn open_env(
    path: &Path,
    tables: &[TableDefinition],
    options: StoreOptions,
) -> Result<MdbxEnv, StorageError> {
    MdbxEnv::open(path, tables, SyncMode::SafeNoSync, options.map_bytes_max)
}

/// Reads a snapshot file of an earlier release, and hashes its bytes for the final check.
struct LegacySnapshotReader<'a> {
    path: &'a Path,
    file: BufReader<File>,
    hasher: Keccak256,
}

impl<'a> LegacySnapshotReader<'a> {
    fn open(path: &'a Path) -> Result<Self, StorageError> {
        let file = File::open(path).map_err(|error| StorageError::io(path, error))?;
        let file = BufReader::with_capacity(READ_BUFFER_BYTES, file);
        Ok(Self { path, file, hasher: Keccak256::new() })
    }

    fn corruption_error(&self, problem: &str) -> StorageError {
        damaged_backup_error(self.path, problem)
    }

    fn convert_io_error(&self, error: io::Error) -> StorageError {
        match error.kind() {
            io::ErrorKind::UnexpectedEof => self.corruption_error("it is truncated"),
            _ => StorageError::io(self.path, error),
        }
    }

    fn read_bytes(&mut self, length: usize) -> Result<Vec<u8>, StorageError> {
        // Grow the buffer as data is read, because a corrupt length could cause a huge allocation.
        let mut bytes = Vec::new();
        let read = self.file.by_ref().take(length as u64).read_to_end(&mut bytes);
        read.map_err(|error| self.convert_io_error(error))?;
        if bytes.len() != length {
            return Err(self.corruption_error("it is truncated"));
        }
        self.hasher.update(&bytes);
        Ok(bytes)
    }

    fn read_length(&mut self, limit: u32) -> Result<usize, StorageError> {
        let mut bytes = [0; 4];
        self.file.read_exact(&mut bytes).map_err(|error| self.convert_io_error(error))?;
        self.hasher.update(bytes);
        let length = u32::from_be_bytes(bytes);
        if length > limit {
            return Err(self.corruption_error("a length field exceeds its limit"));
        }
        Ok(length as usize)
    }

    fn read_header(&mut self) -> Result<ChainMeta, StorageError> {
        if self.read_bytes(SNAPSHOT_MAGIC.len())? != SNAPSHOT_MAGIC {
            return Err(self.corruption_error("it is not a snapshot file"));
        }
        let length = self.read_length(HEADER_BYTES_MAX)?;
        let bytes = self.read_bytes(length)?;
        ChainMeta::decode(&bytes, &format!("snapshot {}", self.path.display()))
    }

    /// Reads tables into `env`, or skips them if there is none.
    fn load_tables(
        &mut self,
        env: Option<&MdbxEnv>,
        tables: &[TableDefinition],
    ) -> Result<(), StorageError> {
        for &table in tables {
            match env {
                Some(env) => while self.load_record_batch(env, table)? {},
                None => self.skip_table()?,
            }
        }
        Ok(())
    }

    /// Skips one table's records in the snapshot file.
    fn skip_table(&mut self) -> Result<(), StorageError> {
        loop {
            let key_length = self.read_length(KEY_OR_VALUE_BYTES_MAX)?;
            if key_length == 0 {
                return Ok(());
            }
            let value_length = self.read_length(KEY_OR_VALUE_BYTES_MAX)?;
            self.read_bytes(key_length)?;
            self.read_bytes(value_length)?;
        }
    }

    /// Loads one batch of a table's records into `env`. Returns whether more may follow.
    fn load_record_batch(
        &mut self,
        env: &MdbxEnv,
        table: TableDefinition,
    ) -> Result<bool, StorageError> {
        let tx = env.begin_write()?;
        let mut bytes = 0;
        let has_more = {
            let mut cursor = tx.cursor(table)?;
            loop {
                let key_length = self.read_length(KEY_OR_VALUE_BYTES_MAX)?;
                if key_length == 0 {
                    break false;
                }
                let value_length = self.read_length(KEY_OR_VALUE_BYTES_MAX)?;
                let key = self.read_bytes(key_length)?;
                let value = self.read_bytes(value_length)?;
                cursor.append(&key, &value).map_err(|error| match error {
                    // Errors such as unordered or oversized keys mean that the snapshot is corrupt.
                    StorageError::Mdbx { .. } | StorageError::TooLarge { .. } => {
                        self.corruption_error(&format!("table {}: {error}", table.name))
                    }
                    error => error,
                })?;
                bytes += key_length + value_length;
                if bytes > LOAD_BATCH_BYTES {
                    break true;
                }
            }
        };
        tx.commit()?;
        Ok(has_more)
    }

    /// Returns whether any data remains before the trailing hash.
    fn has_more(&mut self) -> Result<bool, StorageError> {
        let offset = self.file.stream_position().map_err(|error| self.convert_io_error(error))?;
        let length =
            self.file.get_ref().metadata().map_err(|error| self.convert_io_error(error))?.len();
        Ok(length > offset + HASH_BYTES)
    }

    /// Checks the hash at the end of the snapshot file, and that nothing follows it.
    fn verify_trailing_hash(mut self) -> Result<(), StorageError> {
        let computed = std::mem::take(&mut self.hasher).finalize();
        let stored = self.read_bytes(HASH_BYTES as usize)?;
        if stored != computed.as_slice() {
            return Err(self.corruption_error("its hash does not match its content"));
        }
        match self.file.read(&mut [0]) {
            Ok(0) => Ok(()),
            Ok(_) => Err(self.corruption_error("it has unexpected trailing data")),
            Err(error) => Err(self.convert_io_error(error)),
        }
    }
}
