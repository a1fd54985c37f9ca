//! One MDBX environment: the only file that calls MDBX.
//!
//! The binding does not check sizes in release builds and the C code aborts on a bad one, so every
//! key and value passes [`check_record_size`]. Read transactions are pooled, because beginning one
//! costs as much as a lookup; an MDBX commit of this process empties the pool, so none pins old
//! pages for long.

use super::{PAGE_BYTES, meta_pages::MetaPages};
use crate::{
    StorageError,
    datadir::{
        MDBX_DATA_FILE,
        disk_space::{disk_space, preallocate_file},
        is_unflushed, sync_dir,
    },
    tables::TableDefinition,
};
use blockraft_primitives::limits::MDBX_MAP_BYTES_MIN;
use nix::libc::{EACCES, EDQUOT, EIO, ENOMEM, ENOSPC};
use parking_lot::{Mutex, ReentrantMutex, ReentrantMutexGuard};
use signet_libmdbx::{
    Database, DatabaseFlags, Environment, EnvironmentFlags, Geometry, MdbxError, Mode, ReadError,
    Ro, Rw, SyncMode, TransactionKind, TxUnsync, WriteFlags,
    sys::PageSize,
    tx::{Cursor, PtrUnsync},
};
use std::{
    any::Any,
    borrow::Cow,
    cell::{Cell, OnceCell},
    fmt, fs,
    path::{Path, PathBuf},
    sync::OnceLock,
};

/// Maximum key length. MDBX allows 2022 bytes at this page size, but all keys here are far shorter.
const KEY_BYTES_MAX: usize = 512;
/// Maximum value length. MDBX allows 2 GiB, but a value above this limit indicates a bug.
const VALUE_BYTES_MAX: usize = 1 << 30;
/// The number of bytes by which MDBX grows a data file.
const GROWTH_STEP_BYTES: isize = 16 << 20;
/// Maximum number of concurrent read transactions. It exceeds the thread count of any
/// configuration.
const READERS_MAX: u64 = 2048;
/// The file in which MDBX lists readers. It is written through a memory map.
const MDBX_LOCK_FILE: &str = "mdbx.lck";
/// The preallocated size of the lock file. It is at least what MDBX needs for [`READERS_MAX`]
/// readers.
const LOCK_FILE_BYTES: u64 = 256 << 10;
/// Maximum number of dirty pages that a write transaction keeps in memory. Beyond that, half of
/// them are spilled to the file. MDBX would allow a twentieth of the machine's memory, whatever a
/// container's limit is. Keys are written in order, so a spilled page is seldom changed again.
const DIRTY_PAGES_MAX: u64 = 2048;
/// Maximum number of idle read transactions in the pool.
const IDLE_READERS_MAX: usize = 64;
/// The handle of MDBX's main table, which has a record for each named table.
const MAIN_TABLE_HANDLE: u32 = 1;
/// Whether `fsync` and `O_DSYNC` leave data in the drive's cache, as on macOS. There MDBX empties
/// the cache (`F_FULLFSYNC`) only after the meta page of an explicit sync: neither before it, nor
/// in a durable commit. No build option adds these flushes, so [`MdbxEnv`] makes them.
const MDBX_LEAVES_DRIVE_CACHE: bool = cfg!(any(target_os = "macos", portable));

/// The raw key and value of a record in an MDBX table.
pub(crate) type TableRecord<'tx> = (Cow<'tx, [u8]>, Cow<'tx, [u8]>);

/// An open MDBX environment with its tables.
pub(crate) struct MdbxEnv {
    path: PathBuf,
    databases: Vec<Database>,
    sync_mode: SyncMode,
    read_tx_pool: Mutex<ReadTxPool>,
    /// The lock that a write transaction holds until it is dropped, and a sync until it returns.
    /// MDBX's own lock is not enough for either:
    ///
    /// - MDBX has one object for all write transactions and unlocks it when a commit fails; the
    ///   binding aborts it after that, when the next writer could own it.
    /// - A sync takes any thread's write transaction for the caller's own, and then skips the lock.
    ///
    /// The flag is set while the lock is held, so a thread that would wait for itself panics.
    write_lock: ReentrantMutex<Cell<bool>>,
    /// The MDBX environment. It is declared after the pooled transactions, so that it is dropped
    /// after them.
    environment: Environment,
    /// The data file, for read-ahead. It is closed after the environment, because closing it can
    /// release MDBX's file locks.
    data_file: OnceLock<Option<fs::File>>,
    /// The data file, if every commit must empty the drive's cache. It too is closed after the
    /// environment.
    drive_flush_file: Option<fs::File>,
}

/// The exclusive right to write to an environment or to sync it.
struct WriterGuard<'e>(ReentrantMutexGuard<'e, Cell<bool>>);

/// The idle read transactions of an environment.
#[derive(Default)]
struct ReadTxPool {
    /// The number of MDBX commits so far. A transaction that started before the last one is not
    /// returned to the pool.
    epoch: u64,
    idle: Vec<PooledReadTx>,
}

/// A reusable read transaction, with the epoch of the pool in which it started.
struct PooledReadTx {
    tx: TxUnsync<Ro>,
    epoch: u64,
    attachment: OnceCell<Box<dyn Any + Send>>,
}

/// An MDBX transaction that holds the environment's write lock.
pub(crate) struct MdbxTx<'e, K: TransactionKind<Access = PtrUnsync>> {
    env: &'e MdbxEnv,
    tx: TxUnsync<K>,
    /// The writer lock. It is declared after the transaction, so that it is released after it.
    writer: WriterGuard<'e>,
}

/// An MDBX read transaction, which returns to the environment's pool when it is dropped.
pub(crate) struct MdbxReadTx<'e> {
    env: &'e MdbxEnv,
    reader: Option<PooledReadTx>,
}

/// The number of records and the size of an MDBX table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MdbxTableSize {
    /// The number of records in the table.
    pub(crate) entries: u64,
    /// The total size of the table's pages in bytes.
    pub(crate) bytes: u64,
}

/// The write transaction of an environment.
pub(crate) type MdbxWriteTx<'e> = MdbxTx<'e, Rw>;

impl MdbxEnv {
    /// Opens an environment and its tables, creating any that are missing. With
    /// [`SyncMode::SafeNoSync`], commits that an earlier process did not sync are rolled back.
    pub(crate) fn open(
        path: &Path,
        tables: &[TableDefinition],
        sync_mode: SyncMode,
        map_bytes_max: usize,
    ) -> Result<Self, StorageError> {
        crate::raise_open_file_limit();
        let sync_mode = if is_unflushed(path) { SyncMode::UtterlyNoSync } else { sync_mode };
        let flushes_drive = MDBX_LEAVES_DRIVE_CACHE && sync_mode != SyncMode::UtterlyNoSync;
        Self::open_with_drive_flush(path, tables, sync_mode, map_bytes_max, flushes_drive)
    }

    /// Like [`Self::open`]. With `flushes_drive`, MDBX syncs no commit, and
    /// [`Self::flush_commit`] does.
    pub(super) fn open_with_drive_flush(
        path: &Path,
        tables: &[TableDefinition],
        sync_mode: SyncMode,
        map_bytes_max: usize,
        flushes_drive: bool,
    ) -> Result<Self, StorageError> {
        fs::create_dir_all(path).map_err(|error| StorageError::io(path, error))?;
        preallocate_file(&path.join(MDBX_LOCK_FILE), LOCK_FILE_BYTES)?;
        let file = path.join(MDBX_DATA_FILE);
        let io_error = |error| StorageError::io(&file, error);
        let mdbx_mode = if flushes_drive { SyncMode::SafeNoSync } else { sync_mode };
        if let Some(pages) = MetaPages::read(&file).map_err(io_error)? {
            if pages.are_unusable() {
                let place = file.display().to_string();
                return Err(StorageError::corrupt(place, "its meta pages are damaged"));
            }
            if mdbx_mode == SyncMode::SafeNoSync {
                pages.force_rollback_of_unsynced_commits().map_err(io_error)?;
            }
        }
        let error = |source| mdbx_error(&file, "open", source);
        let map_bytes = map_bytes_for_disk(disk_space(path)?.total_bytes).min(map_bytes_max);
        let environment =
            open_with_map_size(path, tables.len(), mdbx_mode, map_bytes).map_err(error)?;
        let tx = environment.begin_rw_unsync().map_err(error)?;
        let databases = tables
            .iter()
            .enumerate()
            .map(|(index, table)| {
                assert_eq!(index, table.index, "table {} is listed in its slot", table.name);
                tx.create_db(Some(table.name), DatabaseFlags::empty()).map_err(error)
            })
            .collect::<Result<_, _>>()?;
        tx.commit().map_err(error)?;
        sync_dir(path)?;
        let drive_flush_file = flushes_drive.then(|| fs::File::open(&file));
        let env = Self {
            path: path.to_owned(),
            databases,
            sync_mode,
            read_tx_pool: Mutex::default(),
            write_lock: ReentrantMutex::default(),
            environment,
            data_file: OnceLock::new(),
            drive_flush_file: drive_flush_file.transpose().map_err(io_error)?,
        };
        env.flush_commit(&env.lock_writer())?;
        Ok(env)
    }

    /// The environment's directory.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Begins a read transaction, or takes an idle one that sees the newest data.
    pub(crate) fn begin_read(&self) -> Result<MdbxReadTx<'_>, StorageError> {
        let epoch = {
            let mut pool = self.read_tx_pool.lock();
            if let Some(reader) = pool.idle.pop() {
                return Ok(MdbxReadTx { env: self, reader: Some(reader) });
            }
            pool.epoch
        };
        let tx = self.environment.begin_ro_unsync().map_err(|e| self.error("begin read", e))?;
        Ok(MdbxReadTx {
            env: self,
            reader: Some(PooledReadTx { tx, epoch, attachment: OnceCell::new() }),
        })
    }

    /// Begins a write transaction, after waiting for the current one to end.
    pub(crate) fn begin_write(&self) -> Result<MdbxWriteTx<'_>, StorageError> {
        let writer = self.lock_writer();
        let tx = self.environment.begin_rw_unsync().map_err(|e| self.error("begin write", e))?;
        Ok(MdbxTx { env: self, tx, writer })
    }

    /// Flushes all MDBX commits to disk, unless the environment was opened as non-durable. Waits
    /// for the current write transaction to end.
    ///
    /// # Panics
    /// If this thread holds that transaction.
    pub(crate) fn sync(&self) -> Result<(), StorageError> {
        if self.sync_mode == SyncMode::UtterlyNoSync {
            return Ok(());
        }
        self.sync_exclusively(&self.lock_writer()).map_err(|e| self.error("sync", e))
    }

    fn lock_writer(&self) -> WriterGuard<'_> {
        let is_held = self.write_lock.lock();
        assert!(!is_held.replace(true), "this thread already holds the write transaction");
        WriterGuard(is_held)
    }

    /// Asks MDBX to sync. Beside another thread's commit, MDBX could mark that commit as synced
    /// before its pages have reached the drive.
    fn sync_exclusively(&self, _writer: &WriterGuard<'_>) -> Result<(), MdbxError> {
        self.environment.sync(true).map(drop)
    }

    /// Empties the drive's cache after a commit, where MDBX does not. A meta page that marks the
    /// commit as synced then cannot reach the drive before the commit's other pages.
    fn flush_commit(&self, writer: &WriterGuard<'_>) -> Result<(), StorageError> {
        let Some(file) = &self.drive_flush_file else { return Ok(()) };
        // Never `DiskFull`, which makes the caller repeat a commit that is already visible.
        file.sync_all().map_err(|source| StorageError::Io { path: self.path.clone(), source })?;
        if self.sync_mode == SyncMode::Durable {
            let error =
                |source| StorageError::Mdbx { path: self.path.clone(), action: "sync", source };
            self.sync_exclusively(writer).map_err(error)?;
        }
        Ok(())
    }

    fn error(&self, action: &'static str, source: MdbxError) -> StorageError {
        mdbx_error(&self.path, action, source)
    }

    fn read_error(&self, action: &'static str, error: ReadError) -> StorageError {
        match error {
            ReadError::Mdbx(source) => self.error(action, source),
            // Bytes are read as bytes; the binding has nothing to decode.
            ReadError::Decoding(source) => {
                StorageError::corrupt(self.path.display().to_string(), source.to_string())
            }
        }
    }

    fn database(&self, table: TableDefinition) -> Database {
        self.databases[table.index]
    }
}

impl fmt::Debug for MdbxEnv {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MdbxEnv").field("path", &self.path).finish_non_exhaustive()
    }
}

impl Drop for WriterGuard<'_> {
    fn drop(&mut self) {
        self.0.set(false);
    }
}

impl MdbxReadTx<'_> {
    /// Returns the value of a key in a table.
    pub(crate) fn get(
        &self,
        table: TableDefinition,
        key: &[u8],
    ) -> Result<Option<Cow<'_, [u8]>>, StorageError> {
        get_value(self.env, &self.reader().tx, table, key)
    }

    /// A cursor over a table.
    pub(crate) fn cursor(
        &self,
        table: TableDefinition,
    ) -> Result<TableCursor<'_, Ro>, StorageError> {
        open_cursor(self.env, &self.reader().tx, table)
    }

    /// Returns the number of records and the size of a table.
    pub(crate) fn table_size(&self, table: TableDefinition) -> Result<MdbxTableSize, StorageError> {
        let stat = self.reader().tx.db_stat(&self.env.database(table));
        let stat = stat.map_err(|e| self.env.error("stat", e))?;
        let pages = stat.branch_pages() + stat.leaf_pages() + stat.overflow_pages();
        Ok(MdbxTableSize { entries: stat.entries() as u64, bytes: (pages * PAGE_BYTES) as u64 })
    }

    /// Attaches a value that `derive` computes from this snapshot, unless one is attached. It stays
    /// for as long as the pool reuses the transaction.
    pub(crate) fn attach_once<T: Any + Send>(
        &self,
        derive: impl FnOnce() -> Result<T, StorageError>,
    ) -> Result<(), StorageError> {
        let attachment = &self.reader().attachment;
        if attachment.get().is_none() {
            let value = derive()?;
            attachment.get_or_init(|| Box::new(value));
        }
        Ok(())
    }

    /// Returns the value of [`Self::attach_once`].
    pub(crate) fn attachment<T: Any>(&self) -> Option<&T> {
        self.reader().attachment.get()?.downcast_ref()
    }

    /// Returns MDBX's own record of a table's B-tree in this snapshot.
    pub(super) fn tree_record(&self, table: TableDefinition) -> Option<Cow<'_, [u8]>> {
        self.reader().tx.get(MAIN_TABLE_HANDLE, table.name.as_bytes()).ok()?
    }

    /// Returns the environment's data file, unless it cannot be opened.
    pub(super) fn data_file(&self) -> Option<&fs::File> {
        self.env
            .data_file
            .get_or_init(|| fs::File::open(self.env.path.join(MDBX_DATA_FILE)).ok())
            .as_ref()
    }

    /// Returns a number that identifies the environment among the open ones.
    pub(super) fn env_id(&self) -> usize {
        std::ptr::from_ref(self.env).addr()
    }

    fn reader(&self) -> &PooledReadTx {
        self.reader.as_ref().expect("taken only when dropped")
    }
}

impl Drop for MdbxReadTx<'_> {
    fn drop(&mut self) {
        let Some(reader) = self.reader.take() else { return };
        let mut pool = self.env.read_tx_pool.lock();
        if reader.epoch == pool.epoch && pool.idle.len() < IDLE_READERS_MAX {
            pool.idle.push(reader);
        } else {
            // MDBX ends the transaction; the lock need not wait for that.
            drop(pool);
            drop(reader);
        }
    }
}

impl MdbxTx<'_, Rw> {
    /// Returns the value of a key in a table.
    pub(crate) fn get(
        &self,
        table: TableDefinition,
        key: &[u8],
    ) -> Result<Option<Cow<'_, [u8]>>, StorageError> {
        get_value(self.env, &self.tx, table, key)
    }

    /// A cursor over a table.
    pub(crate) fn cursor(
        &self,
        table: TableDefinition,
    ) -> Result<TableCursor<'_, Rw>, StorageError> {
        open_cursor(self.env, &self.tx, table)
    }

    /// Inserts or replaces the value of a key in a table.
    pub(crate) fn put(
        &self,
        table: TableDefinition,
        key: &[u8],
        value: &[u8],
    ) -> Result<(), StorageError> {
        check_record_size(table, key, value)?;
        self.tx
            .put(self.env.database(table), key, value, WriteFlags::empty())
            .map_err(|e| self.env.error("put", e))
    }

    /// Deletes a key from a table, and returns whether it existed.
    pub(crate) fn delete(&self, table: TableDefinition, key: &[u8]) -> Result<bool, StorageError> {
        check_record_size(table, key, &[])?;
        self.tx.del(self.env.database(table), key, None).map_err(|e| self.env.error("delete", e))
    }

    /// Deletes all records of a table.
    pub(crate) fn clear(&self, table: TableDefinition) -> Result<(), StorageError> {
        self.tx.clear_db(self.env.database(table)).map_err(|e| self.env.error("clear", e))
    }

    /// Commits the transaction. Its writes become visible, and durable if the environment is
    /// durable.
    pub(crate) fn commit(self) -> Result<(), StorageError> {
        let env = self.env;
        self.tx.commit().map_err(|e| env.error("commit", e))?;
        let idle = {
            let mut pool = env.read_tx_pool.lock();
            pool.epoch += 1;
            std::mem::take(&mut pool.idle)
        };
        drop(idle);
        env.flush_commit(&self.writer)
    }
}

fn get_value<'tx, K: TransactionKind<Access = PtrUnsync>>(
    env: &MdbxEnv,
    tx: &'tx TxUnsync<K>,
    table: TableDefinition,
    key: &[u8],
) -> Result<Option<Cow<'tx, [u8]>>, StorageError> {
    check_record_size(table, key, &[])?;
    tx.get(env.database(table).dbi(), key).map_err(|e| env.read_error("get", e))
}

fn open_cursor<'tx, K: TransactionKind<Access = PtrUnsync>>(
    env: &'tx MdbxEnv,
    tx: &'tx TxUnsync<K>,
    table: TableDefinition,
) -> Result<TableCursor<'tx, K>, StorageError> {
    let cursor = tx.cursor(env.database(table)).map_err(|e| env.error("cursor", e))?;
    Ok(TableCursor { env, table, cursor })
}

/// A cursor over an MDBX table. It finds nearby keys without descending from the root, so access in
/// key order is cheap.
pub(crate) struct TableCursor<'tx, K: TransactionKind> {
    env: &'tx MdbxEnv,
    table: TableDefinition,
    cursor: Cursor<'tx, K>,
}

impl<'tx, K: TransactionKind> TableCursor<'tx, K> {
    /// Moves to exactly this key and returns its value.
    pub(crate) fn get(&mut self, key: &[u8]) -> Result<Option<Cow<'tx, [u8]>>, StorageError> {
        check_record_size(self.table, key, &[])?;
        self.cursor.set(key).map_err(|e| self.env.read_error("get", e))
    }

    /// Moves to the first record at or after this key and returns it.
    pub(crate) fn seek(&mut self, key: &[u8]) -> Result<Option<TableRecord<'tx>>, StorageError> {
        check_record_size(self.table, key, &[])?;
        self.cursor.set_range(key).map_err(|e| self.env.read_error("seek", e))
    }

    /// The first record of the table.
    pub(crate) fn first(&mut self) -> Result<Option<TableRecord<'tx>>, StorageError> {
        self.cursor.first().map_err(|e| self.env.read_error("first", e))
    }

    /// The last record of the table.
    pub(crate) fn last(&mut self) -> Result<Option<TableRecord<'tx>>, StorageError> {
        self.cursor.last().map_err(|e| self.env.read_error("last", e))
    }

    /// Moves to the previous record and returns it.
    pub(crate) fn previous(&mut self) -> Result<Option<TableRecord<'tx>>, StorageError> {
        self.cursor.prev().map_err(|e| self.env.read_error("previous", e))
    }

    /// Moves to the next record and returns it.
    pub(crate) fn next(&mut self) -> Result<Option<TableRecord<'tx>>, StorageError> {
        self.cursor.next().map_err(|e| self.env.read_error("next", e))
    }
}

impl TableCursor<'_, Rw> {
    /// Inserts or replaces the value of a key.
    pub(crate) fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), StorageError> {
        check_record_size(self.table, key, value)?;
        self.cursor.put(key, value, WriteFlags::UPSERT).map_err(|e| self.env.error("put", e))
    }

    /// Replaces the value of the record at the cursor. `key` must be that record's key.
    pub(crate) fn put_current(&mut self, key: &[u8], value: &[u8]) -> Result<(), StorageError> {
        check_record_size(self.table, key, value)?;
        self.cursor.put(key, value, WriteFlags::CURRENT).map_err(|e| self.env.error("put", e))
    }

    /// Deletes the record that the cursor is at.
    pub(crate) fn delete_current(&mut self) -> Result<(), StorageError> {
        self.cursor.del().map_err(|e| self.env.error("delete", e))
    }

    /// Appends a record at the end of the table. Its key must be higher than all existing keys.
    pub(crate) fn append(&mut self, key: &[u8], value: &[u8]) -> Result<(), StorageError> {
        check_record_size(self.table, key, value)?;
        self.cursor.append(key, value).map_err(|e| self.env.error("append", e))
    }

    /// Deletes a key, and returns whether it existed.
    pub(crate) fn delete(&mut self, key: &[u8]) -> Result<bool, StorageError> {
        check_record_size(self.table, key, &[])?;
        let found: Option<()> =
            self.cursor.set(key).map_err(|e| self.env.read_error("delete", e))?;
        if found.is_none() {
            return Ok(false);
        }
        self.delete_current()?;
        Ok(true)
    }
}

/// Returns the size of the memory map for an environment on a disk of this size.
fn map_bytes_for_disk(disk_bytes: u64) -> usize {
    usize::try_from(disk_bytes).unwrap_or(usize::MAX).max(MDBX_MAP_BYTES_MIN)
}

/// Opens an environment with a memory map of `map_bytes`, or with a smaller one if the
/// process cannot get that much address space.
fn open_with_map_size(
    path: &Path,
    table_count: usize,
    sync: SyncMode,
    map_bytes: usize,
) -> Result<Environment, MdbxError> {
    let opened = Environment::builder()
        .set_max_dbs(table_count)
        .set_max_readers(READERS_MAX)
        .set_txn_dp_limit(DIRTY_PAGES_MAX)
        .set_spill_min_denominator(2)
        .set_geometry(Geometry {
            size: Some(0..map_bytes),
            growth_step: Some(GROWTH_STEP_BYTES),
            shrink_threshold: None,
            page_size: Some(PageSize::Set(PAGE_BYTES)),
        })
        .set_flags(EnvironmentFlags {
            mode: Mode::ReadWrite { sync_mode: sync },
            // Keys are hashes, so access is random. Walks request their pages themselves, see
            // `prefetch.rs`.
            no_rdahead: true,
            ..Default::default()
        })
        .open(path);
    match opened {
        Err(MdbxError::Other(ENOMEM) | MdbxError::TooLarge) if map_bytes > MDBX_MAP_BYTES_MIN => {
            let smaller_bytes = (map_bytes / 2 / PAGE_BYTES * PAGE_BYTES).max(MDBX_MAP_BYTES_MIN);
            open_with_map_size(path, table_count, sync, smaller_bytes)
        }
        opened => opened,
    }
}

fn check_record_size(table: TableDefinition, key: &[u8], value: &[u8]) -> Result<(), StorageError> {
    let too_large =
        |what, got, limit| StorageError::TooLarge { table: table.name, what, got, limit };
    if key.is_empty() || key.len() > KEY_BYTES_MAX {
        return Err(too_large("key", key.len(), KEY_BYTES_MAX));
    }
    if value.len() > VALUE_BYTES_MAX {
        return Err(too_large("value", value.len(), VALUE_BYTES_MAX));
    }
    Ok(())
}

/// Converts an error of MDBX, which passes the operating system's codes through. It also reports
/// `EIO` for a write of several pages of which the disk took only some.
fn mdbx_error(path: &Path, action: &'static str, source: MdbxError) -> StorageError {
    let path = path.to_owned();
    match source {
        MdbxError::MapFull => StorageError::MapFull { path },
        MdbxError::Other(ENOSPC | EDQUOT) => StorageError::DiskFull { path },
        // A failed sync is never repeated: the kernel may have dropped its pages.
        MdbxError::Other(EIO) if action != "sync" && is_disk_full(&path) => {
            StorageError::DiskFull { path }
        }
        MdbxError::Invalid | MdbxError::Corrupted | MdbxError::PageNotFound => {
            StorageError::corrupt(path.display().to_string(), source.to_string())
        }
        // The binding describes `EACCES` as a read-only environment. It does not indicate damage.
        MdbxError::Access => {
            StorageError::Io { path, source: std::io::Error::from_raw_os_error(EACCES) }
        }
        // Operating system errors have descriptions, which the binding drops.
        MdbxError::Other(code @ 1..) => {
            StorageError::Io { path, source: std::io::Error::from_raw_os_error(code) }
        }
        source => StorageError::Mdbx { path, action, source },
    }
}

/// Whether the disk has less space left than a file grows by.
fn is_disk_full(path: &Path) -> bool {
    disk_space(path).is_ok_and(|space| space.free_bytes < GROWTH_STEP_BYTES as u64)
}

#[cfg(test)]
mod tests;
