//! Reads the snapshot files of earlier releases: the tables of disk format 3 at one applied position.
//!
//! ```text
//! magic (8), header length (4), header (`ChainMeta`)
//! for the chain and then each shard, for each of its tables in the order of `tables.rs`:
//!     key length (4), value length (4), key, value   for each record, in key order
//!     0 (4)                                          after the last
//! the table of block access lists, if it holds any
//! keccak256 of all of the above (32)
//! ```
//! Users keep them as backups, and a leader of such a release sends one to a member that is far behind. They are read in key order,
//! so that tables are built by appending.

use crate::{
    StorageError, Store, StoreOptions,
    chain::ChainMeta,
    datadir::{self, DataDir, Generation, disk},
    mdbx::env::Env,
    store::{
        database::Database,
        transfer::{
            Staged,
            part_file::{blame, damaged, unreadable},
        },
    },
    tables::{ACCESS_LISTS, CHAIN_TABLES, SHARD_TABLES, SNAPSHOT_CHAIN_TABLES, Table},
};
use alloy_primitives::{B256, Keccak256};
use blockraft_primitives::limits::LEADER_DISK_BYTES_MIN;
use signet_libmdbx::SyncMode;
use std::{
    fs::File,
    io::{self, BufReader, Read, Seek},
    path::{Path, PathBuf},
};

const MAGIC: [u8; 8] = *b"BRSNAP\0\0";
const EXTENSION: &str = "snapshot";
const BUFFER_BYTES: usize = 1 << 20;
/// A longer header is no header.
const HEADER_BYTES_MAX: u32 = 1 << 20;
/// A longer key or value is not one of ours: see `env.rs`.
const FIELD_BYTES_MAX: u32 = 1 << 30;
/// Bytes of records put in one MDBX transaction while loading.
const LOAD_BYTES: usize = 64 << 20;
const HASH_BYTES: u64 = 32;

impl Store {
    /// Fails unless there is enough disk space to receive and install a snapshot file of `bytes`.
    ///
    /// # Errors
    /// [`StorageError::NoRoom`] if not.
    pub fn check_room_for_snapshot(&self, bytes: u64) -> Result<(), StorageError> {
        // The file, and environments with pages that are not all full.
        let needed = bytes.saturating_mul(3).saturating_add(LEADER_DISK_BYTES_MIN);
        disk::require(self.dir().root(), needed)
    }

    /// Deletes the snapshots that an earlier release left in the directory, once the log does not continue them: until then a
    /// repair can begin with one.
    pub fn remove_outdated_snapshots(&self) -> Result<(), StorageError> {
        let first = self.raft_log().bounds()?.first.unwrap_or(0);
        for path in list_finished(self.dir())? {
            let index = path.file_stem().and_then(|stem| stem.to_str()?.parse::<u64>().ok());
            if index.is_some_and(|index| index.saturating_add(1) < first) {
                datadir::remove_dir(&path)?;
            }
        }
        Ok(())
    }
}

/// Builds a generation from a snapshot file.
pub(crate) fn stage(store: &Store, file: &Path) -> Result<Staged, StorageError> {
    let old = store.database();
    // The next one may belong to a download.
    let generation = store.dir().generation(old.generation.number + 2);
    generation.remove()?;
    generation.create()?;
    load(file, &generation, &old, old.options)?;
    store.stage(generation)
}

/// Checks the hash at the end of a snapshot, and returns its header. `path` names the input in errors.
pub(crate) fn verify(mut input: impl Read, path: &Path) -> Result<ChainMeta, StorageError> {
    let mut buffer = Vec::new();
    let mut fill = |buffer: &mut Vec<u8>| {
        let read = input.by_ref().take(2 * u64::from(HEADER_BYTES_MAX)).read_to_end(buffer);
        read.map_err(|error| unreadable(path, &error))
    };
    fill(&mut buffer)?;
    let header = buffer.get(MAGIC.len()..).and_then(|rest| {
        let (length, rest) = rest.split_first_chunk()?;
        rest.get(..u32::from_be_bytes(*length) as usize)
    });
    let header = header.ok_or_else(|| damaged(path, "it ends too early"))?;
    let meta = ChainMeta::decode(header, "its header").map_err(|error| blame(path, error))?;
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
        return Err(damaged(path, "its hash does not match its content"));
    }
    Ok(meta)
}

/// Reads a snapshot into new environments, synced and closed when this returns.
fn load(
    file: &Path,
    generation: &Generation,
    old: &Database,
    options: StoreOptions,
) -> Result<ChainMeta, StorageError> {
    let mut input = HashingReader::open(file)?;
    let meta = input.header()?;
    let expected = old.genesis.hash();
    if meta.genesis != expected {
        return Err(StorageError::AnotherSnapshotGenesis { got: meta.genesis, expected });
    }
    if usize::from(meta.shards) != old.shards.len() {
        let problem = format!("{} state shards, expected {}", meta.shards, old.shards.len());
        return Err(input.corrupt(&problem));
    }
    let open =
        |path: &Path, tables| Env::open(path, tables, SyncMode::SafeNoSync, options.map_bytes_max);
    let chain = open(&generation.chain(), CHAIN_TABLES)?;
    input.tables(&chain, SNAPSHOT_CHAIN_TABLES)?;
    let mut envs = vec![chain];
    for shard in 0..old.shards.len() {
        let env = open(&generation.shard(shard), SHARD_TABLES)?;
        input.tables(&env, SHARD_TABLES)?;
        envs.push(env);
    }
    if input.has_more()? {
        input.tables(&envs[0], &[ACCESS_LISTS])?;
    }
    input.finish()?;
    envs.iter().try_for_each(Env::sync)?;
    Ok(meta)
}

/// Reads some shards of a snapshot into new environments and passes the rest over; the hash over all is
/// checked. `expected` are the genesis hash and the number of shards.
pub(crate) fn load_shards(
    file: &Path,
    folder: &Generation,
    expected: (B256, u8),
    wanted: &[usize],
    options: StoreOptions,
) -> Result<ChainMeta, StorageError> {
    let mut input = HashingReader::open(file)?;
    let meta = input.header()?;
    if meta.genesis != expected.0 {
        return Err(StorageError::AnotherSnapshotGenesis {
            got: meta.genesis,
            expected: expected.0,
        });
    }
    if meta.shards != expected.1 {
        let problem = format!("{} state shards, expected {}", meta.shards, expected.1);
        return Err(input.corrupt(&problem));
    }
    SNAPSHOT_CHAIN_TABLES.iter().try_for_each(|_| input.skip_table())?;
    for shard in 0..usize::from(meta.shards) {
        if !wanted.contains(&shard) {
            SHARD_TABLES.iter().try_for_each(|_| input.skip_table())?;
            continue;
        }
        let path = folder.shard(shard);
        let env = Env::open(&path, SHARD_TABLES, SyncMode::SafeNoSync, options.map_bytes_max)?;
        input.tables(&env, SHARD_TABLES)?;
    }
    if input.has_more()? {
        input.skip_table()?;
    }
    input.finish()?;
    Ok(meta)
}

/// The snapshots that an earlier release left in the directory, oldest first: names sort by log index.
pub(crate) fn list_finished(dir: &DataDir) -> Result<Vec<PathBuf>, StorageError> {
    let folder = dir.snapshots();
    if !folder.exists() {
        return Ok(Vec::new());
    }
    let mut paths = datadir::list(&folder)?;
    paths.retain(|path| path.extension().is_some_and(|extension| extension == EXTENSION));
    Ok(paths)
}

struct HashingReader<'a> {
    path: &'a Path,
    file: BufReader<File>,
    hasher: Keccak256,
}

impl<'a> HashingReader<'a> {
    fn open(path: &'a Path) -> Result<Self, StorageError> {
        let file = File::open(path).map_err(|error| StorageError::io(path, error))?;
        let file = BufReader::with_capacity(BUFFER_BYTES, file);
        Ok(Self { path, file, hasher: Keccak256::new() })
    }

    fn corrupt(&self, problem: &str) -> StorageError {
        damaged(self.path, problem)
    }

    fn read_error(&self, error: io::Error) -> StorageError {
        match error.kind() {
            io::ErrorKind::UnexpectedEof => self.corrupt("it ends too early"),
            _ => StorageError::io(self.path, error),
        }
    }

    fn read(&mut self, length: usize) -> Result<Vec<u8>, StorageError> {
        // Grow the buffer as data is read, because a corrupt length could cause a huge allocation.
        let mut bytes = Vec::new();
        let read = self.file.by_ref().take(length as u64).read_to_end(&mut bytes);
        read.map_err(|error| self.read_error(error))?;
        if bytes.len() != length {
            return Err(self.corrupt("it ends too early"));
        }
        self.hasher.update(&bytes);
        Ok(bytes)
    }

    fn length(&mut self, limit: u32) -> Result<usize, StorageError> {
        let mut bytes = [0; 4];
        self.file.read_exact(&mut bytes).map_err(|error| self.read_error(error))?;
        self.hasher.update(bytes);
        let length = u32::from_be_bytes(bytes);
        if length > limit {
            return Err(self.corrupt("a length is out of bounds"));
        }
        Ok(length as usize)
    }

    fn header(&mut self) -> Result<ChainMeta, StorageError> {
        if self.read(MAGIC.len())? != MAGIC {
            return Err(self.corrupt("not a snapshot"));
        }
        let length = self.length(HEADER_BYTES_MAX)?;
        let bytes = self.read(length)?;
        ChainMeta::decode(&bytes, &format!("snapshot {}", self.path.display()))
    }

    fn tables(&mut self, env: &Env, tables: &[Table]) -> Result<(), StorageError> {
        tables.iter().try_for_each(|table| while_true(|| self.records(env, *table)))
    }

    /// Reads a table without keeping it.
    fn skip_table(&mut self) -> Result<(), StorageError> {
        loop {
            let key_length = self.length(FIELD_BYTES_MAX)?;
            if key_length == 0 {
                return Ok(());
            }
            let value_length = self.length(FIELD_BYTES_MAX)?;
            self.read(key_length)?;
            self.read(value_length)?;
        }
    }

    /// Reads some records of a table; `false` after the last.
    fn records(&mut self, env: &Env, table: Table) -> Result<bool, StorageError> {
        let tx = env.write()?;
        let mut bytes = 0;
        let more = {
            let mut cursor = tx.cursor(table)?;
            loop {
                let key_length = self.length(FIELD_BYTES_MAX)?;
                if key_length == 0 {
                    break false;
                }
                let value_length = self.length(FIELD_BYTES_MAX)?;
                let key = self.read(key_length)?;
                let value = self.read(value_length)?;
                cursor.append(&key, &value).map_err(|error| match error {
                    // Errors such as unordered or oversized keys mean that the snapshot is corrupt.
                    StorageError::Mdbx { .. } | StorageError::TooLarge { .. } => {
                        self.corrupt(&format!("table {}: {error}", table.name))
                    }
                    error => error,
                })?;
                bytes += key_length + value_length;
                if bytes > LOAD_BYTES {
                    break true;
                }
            }
        };
        tx.commit()?;
        Ok(more)
    }

    /// Returns whether any data remains before the trailing hash.
    fn has_more(&mut self) -> Result<bool, StorageError> {
        let place = self.file.stream_position().map_err(|error| self.read_error(error))?;
        let length = self.file.get_ref().metadata().map_err(|error| self.read_error(error))?.len();
        Ok(length > place + HASH_BYTES)
    }

    /// Checks the hash, and that nothing follows it.
    fn finish(mut self) -> Result<(), StorageError> {
        let computed = std::mem::take(&mut self.hasher).finalize();
        let stored = self.read(HASH_BYTES as usize)?;
        if stored != computed.as_slice() {
            return Err(self.corrupt("its hash does not match its content"));
        }
        match self.file.read(&mut [0]) {
            Ok(0) => Ok(()),
            Ok(_) => Err(self.corrupt("something follows its end")),
            Err(error) => Err(self.read_error(error)),
        }
    }
}

fn while_true(mut step: impl FnMut() -> Result<bool, StorageError>) -> Result<(), StorageError> {
    while step()? {}
    Ok(())
}
