//! One MDBX environment: the only file that calls MDBX.
//!
//! The binding does not check sizes in release builds and the C code aborts on a bad one, so every
//! key and value passes [`check`]. Read transactions are pooled, because beginning one costs as
//! much as a lookup; an MDBX commit of this process empties the pool, so none pins old pages for
//! long.

use super::meta_pages::distrust_unsynced_commits;
use crate::{
    StorageError,
    datadir::{
        DATA_FILE,
        disk::{allocate, disk_space},
        sync_dir,
    },
    tables::Table,
};
use blockraft_primitives::limits::MDBX_MAP_BYTES_MIN;
use parking_lot::{Mutex, MutexGuard};
use signet_libmdbx::{
    Database, DatabaseFlags, Environment, EnvironmentFlags, Geometry, MdbxError, Mode, ReadError,
    Ro, Rw, SyncMode, TransactionKind, TxUnsync, WriteFlags,
    sys::PageSize,
    tx::{Cursor, PtrUnsync},
};
use std::{
    borrow::Cow,
    cell::Cell,
    fmt, fs,
    path::{Path, PathBuf},
    sync::OnceLock,
};

/// Maximum key length. MDBX allows 2022 bytes at this page size, but all keys here are far shorter.
const KEY_BYTES_MAX: usize = 512;
/// MDBX would take 2 GiB; a larger value than this is a fault of ours.
const VALUE_BYTES_MAX: usize = 1 << 30;
/// Fixed, so that a directory can move between machines.
pub(super) const PAGE_BYTES: usize = 4096;
/// Bytes by which a file grows.
const GROWTH_BYTES: isize = 16 << 20;
/// More readers at once than any configuration has threads.
const READERS_MAX: u64 = 2048;
/// The file in which MDBX lists readers. It is written through a memory map.
const LOCK_FILE: &str = "mdbx.lck";
/// No smaller than MDBX makes that file for [`READERS_MAX`] readers.
const LOCK_FILE_BYTES: u64 = 256 << 10;
/// Changed pages that a write transaction keeps in memory; beyond that, half of them go to the
/// file. MDBX would allow a twentieth of the machine's memory, whatever a container's limit is.
/// Keys are written in order, so a page that has gone is seldom changed again.
const DIRTY_PAGES_MAX: u64 = 2048;
/// Idle read transactions kept.
const IDLE_READERS_MAX: usize = 64;
/// The handle of MDBX's main table, which has a record for each named table.
const MAIN_TABLE: u32 = 1;

/// A key and value as MDBX holds them.
pub(crate) type Record<'tx> = (Cow<'tx, [u8]>, Cow<'tx, [u8]>);

/// An open environment.
pub(crate) struct Env {
    path: PathBuf,
    databases: Vec<Database>,
    sync: SyncMode,
    readers: Mutex<Readers>,
    /// Held by the write transaction until it is dropped. MDBX has one object for all write
    /// transactions and unlocks it when a commit fails; the binding aborts it after that, when the
    /// next writer could own it.
    writer: Mutex<()>,
    /// The MDBX environment. It is declared after the pooled transactions, so that it is dropped
    /// after them.
    environment: Environment,
    /// The data file, for read-ahead. It is closed after the environment, because closing it can
    /// release MDBX's file locks.
    file: OnceLock<Option<fs::File>>,
}

#[derive(Default)]
struct Readers {
    /// Counts MDBX commits; a transaction begun under an older count is not pooled.
    epoch: u64,
    idle: Vec<Reader>,
}

struct Reader {
    tx: TxUnsync<Ro>,
    epoch: u64,
    note: Cell<Option<(u64, u64)>>,
}

/// A transaction: one consistent view of an environment.
pub(crate) struct Tx<'e, K: TransactionKind<Access = PtrUnsync>> {
    env: &'e Env,
    tx: TxUnsync<K>,
    /// The writer lock. It is declared after the transaction, so that it is released after it.
    _writer: MutexGuard<'e, ()>,
}

/// A read transaction on loan from the pool.
pub(crate) struct ReadTx<'e> {
    env: &'e Env,
    reader: Option<Reader>,
}

/// The size of a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TableSize {
    /// Records.
    pub(crate) entries: u64,
    /// Bytes of its pages.
    pub(crate) bytes: u64,
}

/// The write transaction of an environment.
pub(crate) type WriteTx<'e> = Tx<'e, Rw>;

impl Env {
    /// Opens an environment and its tables, creating any that are missing. With
    /// [`SyncMode::SafeNoSync`], commits that an earlier process did not sync are rolled back.
    pub(crate) fn open(
        path: &Path,
        tables: &[Table],
        sync: SyncMode,
        map_bytes_max: usize,
    ) -> Result<Self, StorageError> {
        fs::create_dir_all(path).map_err(|error| StorageError::io(path, error))?;
        allocate(&path.join(LOCK_FILE), LOCK_FILE_BYTES)?;
        if sync == SyncMode::SafeNoSync {
            let file = path.join(DATA_FILE);
            distrust_unsynced_commits(&file).map_err(|error| StorageError::io(&file, error))?;
        }
        let error = |source| mdbx_error(&path.join(DATA_FILE), "open", source);
        let map_bytes = map_bytes(disk_space(path)?.total).min(map_bytes_max);
        let environment = open_mapped(path, tables.len(), sync, map_bytes).map_err(error)?;
        let tx = environment.begin_rw_unsync().map_err(error)?;
        let databases = tables
            .iter()
            .enumerate()
            .map(|(slot, table)| {
                assert_eq!(slot, table.slot, "table {} is listed in its slot", table.name);
                tx.create_db(Some(table.name), DatabaseFlags::empty()).map_err(error)
            })
            .collect::<Result<_, _>>()?;
        tx.commit().map_err(error)?;
        sync_dir(path)?;
        Ok(Self {
            path: path.to_owned(),
            databases,
            sync,
            readers: Mutex::default(),
            writer: Mutex::default(),
            environment,
            file: OnceLock::new(),
        })
    }

    /// The environment's directory.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Begins a read transaction, or takes an idle one that sees the newest data.
    pub(crate) fn read(&self) -> Result<ReadTx<'_>, StorageError> {
        let epoch = {
            let mut readers = self.readers.lock();
            if let Some(reader) = readers.idle.pop() {
                return Ok(ReadTx { env: self, reader: Some(reader) });
            }
            readers.epoch
        };
        let tx = self.environment.begin_ro_unsync().map_err(|e| self.error("begin read", e))?;
        Ok(ReadTx { env: self, reader: Some(Reader { tx, epoch, note: Cell::new(None) }) })
    }

    /// Begins the write transaction; waits for another one to end.
    pub(crate) fn write(&self) -> Result<WriteTx<'_>, StorageError> {
        let writer = self.writer.lock();
        let tx = self.environment.begin_rw_unsync().map_err(|e| self.error("begin write", e))?;
        Ok(Tx { env: self, tx, _writer: writer })
    }

    /// Flushes everything MDBX committed to disk, unless the environment need not outlive its
    /// machine.
    pub(crate) fn sync(&self) -> Result<(), StorageError> {
        if self.sync == SyncMode::UtterlyNoSync {
            return Ok(());
        }
        self.environment.sync(true).map(drop).map_err(|e| self.error("sync", e))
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

    fn database(&self, table: Table) -> Database {
        self.databases[table.slot]
    }
}

impl fmt::Debug for Env {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Env").field("path", &self.path).finish_non_exhaustive()
    }
}

impl ReadTx<'_> {
    /// The value under a key.
    pub(crate) fn get(
        &self,
        table: Table,
        key: &[u8],
    ) -> Result<Option<Cow<'_, [u8]>>, StorageError> {
        get(self.env, &self.reader().tx, table, key)
    }

    /// A cursor over a table.
    pub(crate) fn cursor(&self, table: Table) -> Result<TableCursor<'_, Ro>, StorageError> {
        cursor(self.env, &self.reader().tx, table)
    }

    /// The size of a table.
    pub(crate) fn table_size(&self, table: Table) -> Result<TableSize, StorageError> {
        let stat = self.reader().tx.db_stat(&self.env.database(table));
        let stat = stat.map_err(|e| self.env.error("stat", e))?;
        let pages = stat.branch_pages() + stat.leaf_pages() + stat.overflow_pages();
        Ok(TableSize { entries: stat.entries() as u64, bytes: (pages * PAGE_BYTES) as u64 })
    }

    /// Two numbers that the environment's owner derives from this view of the data, remembered as
    /// long as the transaction is reused.
    pub(crate) fn note(
        &self,
        derive: impl FnOnce(&Self) -> Result<(u64, u64), StorageError>,
    ) -> Result<(u64, u64), StorageError> {
        if let Some(note) = self.reader().note.get() {
            return Ok(note);
        }
        let note = derive(self)?;
        self.reader().note.set(Some(note));
        Ok(note)
    }

    /// Returns MDBX's own record of a table's B-tree in this snapshot.
    pub(super) fn tree_record(&self, table: Table) -> Option<Cow<'_, [u8]>> {
        self.reader().tx.get(MAIN_TABLE, table.name.as_bytes()).ok()?
    }

    /// Returns the environment's data file, unless it cannot be opened.
    pub(super) fn file(&self) -> Option<&fs::File> {
        self.env.file.get_or_init(|| fs::File::open(self.env.path.join(DATA_FILE)).ok()).as_ref()
    }

    /// Returns a number that identifies the environment among the open ones.
    pub(super) fn env_id(&self) -> usize {
        std::ptr::from_ref(self.env).addr()
    }

    fn reader(&self) -> &Reader {
        self.reader.as_ref().expect("taken only when dropped")
    }
}

impl Drop for ReadTx<'_> {
    fn drop(&mut self) {
        let Some(reader) = self.reader.take() else { return };
        let mut readers = self.env.readers.lock();
        if reader.epoch == readers.epoch && readers.idle.len() < IDLE_READERS_MAX {
            readers.idle.push(reader);
        } else {
            // MDBX ends the transaction; the lock need not wait for that.
            drop(readers);
            drop(reader);
        }
    }
}

impl Tx<'_, Rw> {
    /// The value under a key.
    pub(crate) fn get(
        &self,
        table: Table,
        key: &[u8],
    ) -> Result<Option<Cow<'_, [u8]>>, StorageError> {
        get(self.env, &self.tx, table, key)
    }

    /// A cursor over a table.
    pub(crate) fn cursor(&self, table: Table) -> Result<TableCursor<'_, Rw>, StorageError> {
        cursor(self.env, &self.tx, table)
    }

    /// Puts a value.
    pub(crate) fn put(&self, table: Table, key: &[u8], value: &[u8]) -> Result<(), StorageError> {
        check(table, key, value)?;
        self.tx
            .put(self.env.database(table), key, value, WriteFlags::empty())
            .map_err(|e| self.env.error("put", e))
    }

    /// Deletes a key; `false` when it was not there.
    pub(crate) fn delete(&self, table: Table, key: &[u8]) -> Result<bool, StorageError> {
        check(table, key, &[])?;
        self.tx.del(self.env.database(table), key, None).map_err(|e| self.env.error("delete", e))
    }

    /// Makes it all visible, and durable in a durable environment.
    pub(crate) fn commit(self) -> Result<(), StorageError> {
        let env = self.env;
        self.tx.commit().map_err(|e| env.error("commit", e))?;
        let idle = {
            let mut readers = env.readers.lock();
            readers.epoch += 1;
            std::mem::take(&mut readers.idle)
        };
        drop(idle);
        Ok(())
    }
}

fn get<'tx, K: TransactionKind<Access = PtrUnsync>>(
    env: &Env,
    tx: &'tx TxUnsync<K>,
    table: Table,
    key: &[u8],
) -> Result<Option<Cow<'tx, [u8]>>, StorageError> {
    check(table, key, &[])?;
    tx.get(env.database(table).dbi(), key).map_err(|e| env.read_error("get", e))
}

fn cursor<'tx, K: TransactionKind<Access = PtrUnsync>>(
    env: &'tx Env,
    tx: &'tx TxUnsync<K>,
    table: Table,
) -> Result<TableCursor<'tx, K>, StorageError> {
    let cursor = tx.cursor(env.database(table)).map_err(|e| env.error("cursor", e))?;
    Ok(TableCursor { env, table, cursor })
}

/// A cursor. Nearby keys are found without a walk from the root, so sorted work is cheap work.
pub(crate) struct TableCursor<'tx, K: TransactionKind> {
    env: &'tx Env,
    table: Table,
    cursor: Cursor<'tx, K>,
}

impl<'tx, K: TransactionKind> TableCursor<'tx, K> {
    /// The value under exactly this key.
    pub(crate) fn get(&mut self, key: &[u8]) -> Result<Option<Cow<'tx, [u8]>>, StorageError> {
        check(self.table, key, &[])?;
        self.cursor.set(key).map_err(|e| self.env.read_error("get", e))
    }

    /// The first record at or after this key.
    pub(crate) fn seek(&mut self, key: &[u8]) -> Result<Option<Record<'tx>>, StorageError> {
        check(self.table, key, &[])?;
        self.cursor.set_range(key).map_err(|e| self.env.read_error("seek", e))
    }

    /// The first record of the table.
    pub(crate) fn first(&mut self) -> Result<Option<Record<'tx>>, StorageError> {
        self.cursor.first().map_err(|e| self.env.read_error("first", e))
    }

    /// The last record of the table.
    pub(crate) fn last(&mut self) -> Result<Option<Record<'tx>>, StorageError> {
        self.cursor.last().map_err(|e| self.env.read_error("last", e))
    }

    /// The record before the one that the cursor is at.
    pub(crate) fn previous(&mut self) -> Result<Option<Record<'tx>>, StorageError> {
        self.cursor.prev().map_err(|e| self.env.read_error("previous", e))
    }

    /// The record after the one that the cursor is at.
    pub(crate) fn next(&mut self) -> Result<Option<Record<'tx>>, StorageError> {
        self.cursor.next().map_err(|e| self.env.read_error("next", e))
    }
}

impl TableCursor<'_, Rw> {
    /// Puts a value.
    pub(crate) fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), StorageError> {
        check(self.table, key, value)?;
        self.cursor.put(key, value, WriteFlags::UPSERT).map_err(|e| self.env.error("put", e))
    }

    /// Replaces the value of the record that the cursor is at, whose key this is.
    pub(crate) fn put_here(&mut self, key: &[u8], value: &[u8]) -> Result<(), StorageError> {
        check(self.table, key, value)?;
        self.cursor.put(key, value, WriteFlags::CURRENT).map_err(|e| self.env.error("put", e))
    }

    /// Deletes the record that the cursor is at.
    pub(crate) fn delete_here(&mut self) -> Result<(), StorageError> {
        self.cursor.del().map_err(|e| self.env.error("delete", e))
    }

    /// Puts a value behind all others of the table; the key must be the highest.
    pub(crate) fn append(&mut self, key: &[u8], value: &[u8]) -> Result<(), StorageError> {
        check(self.table, key, value)?;
        self.cursor.append(key, value).map_err(|e| self.env.error("append", e))
    }

    /// Deletes a key; `false` when it was not there.
    pub(crate) fn delete(&mut self, key: &[u8]) -> Result<bool, StorageError> {
        check(self.table, key, &[])?;
        let found: Option<()> =
            self.cursor.set(key).map_err(|e| self.env.read_error("delete", e))?;
        if found.is_none() {
            return Ok(false);
        }
        self.delete_here()?;
        Ok(true)
    }
}

/// The address space for an environment on a disk of this size.
fn map_bytes(disk_bytes: u64) -> usize {
    usize::try_from(disk_bytes).unwrap_or(usize::MAX).max(MDBX_MAP_BYTES_MIN)
}

/// Opens an environment with so much address space, or less where the process does not get it.
fn open_mapped(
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
            growth_step: Some(GROWTH_BYTES),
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
        Err(MdbxError::Other(NO_MEMORY) | MdbxError::TooLarge)
            if map_bytes > MDBX_MAP_BYTES_MIN =>
        {
            let less = (map_bytes / 2 / PAGE_BYTES * PAGE_BYTES).max(MDBX_MAP_BYTES_MIN);
            open_mapped(path, table_count, sync, less)
        }
        opened => opened,
    }
}

fn check(table: Table, key: &[u8], value: &[u8]) -> Result<(), StorageError> {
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

/// `ENOMEM`, as MDBX hands it through.
const NO_MEMORY: i32 = 12;
/// `ENOSPC` and `EDQUOT`, as MDBX hands them through.
const NO_SPACE: i32 = 28;
const QUOTA_EXCEEDED: i32 = 122;
/// `EIO`. MDBX also reports it for a write of several pages of which the disk took only some.
const IO_ERROR: i32 = 5;
/// `EACCES`.
const ACCESS_DENIED: i32 = 13;

fn mdbx_error(path: &Path, action: &'static str, source: MdbxError) -> StorageError {
    let path = path.to_owned();
    match source {
        MdbxError::MapFull => StorageError::MapFull { path },
        MdbxError::Other(NO_SPACE | QUOTA_EXCEEDED) => StorageError::DiskFull { path },
        // A failed sync is never repeated: the kernel may have dropped its pages.
        MdbxError::Other(IO_ERROR) if action != "sync" && is_disk_full(&path) => {
            StorageError::DiskFull { path }
        }
        MdbxError::Invalid | MdbxError::Corrupted | MdbxError::PageNotFound => {
            StorageError::corrupt(path.display().to_string(), source.to_string())
        }
        // The binding calls `EACCES` a read-only environment. It is no damage.
        MdbxError::Access => {
            StorageError::Io { path, source: std::io::Error::from_raw_os_error(ACCESS_DENIED) }
        }
        // The system's own errors have words, which the binding drops.
        MdbxError::Other(code @ 1..) => {
            StorageError::Io { path, source: std::io::Error::from_raw_os_error(code) }
        }
        source => StorageError::Mdbx { path, action, source },
    }
}

/// Whether the disk has less space left than a file grows by.
fn is_disk_full(path: &Path) -> bool {
    disk_space(path).is_ok_and(|space| space.free < GROWTH_BYTES as u64)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tables::LOG_TABLES;
    use blockraft_primitives::limits::MDBX_MAP_BYTES_MAX;

    #[test]
    fn missing_permission_is_not_reported_as_damage() {
        let error = mdbx_error(Path::new("chain"), "open", MdbxError::from_err_code(ACCESS_DENIED));
        let StorageError::Io { source, .. } = error.of_unrepairable_env() else {
            panic!("expected an I/O error")
        };
        assert_eq!(source.kind(), std::io::ErrorKind::PermissionDenied);
    }

    #[test]
    fn mdbx_map_size_is_derived_from_disk_size() {
        const GIB: u64 = 1 << 30;
        for (disk_gib, map_gib) in [(1, 256), (256, 256), (900, 900), (20_000, 20_000)] {
            assert_eq!(map_bytes(disk_gib * GIB) as u64, map_gib * GIB);
        }
    }

    #[test]
    fn an_io_error_on_a_disk_with_space_is_fatal() {
        let dir = tempfile::tempdir().unwrap();
        assert!(!mdbx_error(dir.path(), "commit", MdbxError::Other(IO_ERROR)).is_full());
    }

    #[test]
    fn large_mdbx_transaction_spills_pages_and_stays_atomic() {
        let dir = tempfile::tempdir().unwrap();
        let env = Env::open(dir.path(), LOG_TABLES, SyncMode::SafeNoSync, MDBX_MAP_BYTES_MIN);
        let env = env.unwrap();
        let table = LOG_TABLES[0];
        let count = 8 * DIRTY_PAGES_MAX;
        // The first is larger than all pages that may stay.
        let len = |key| if key == 0 { 2 * DIRTY_PAGES_MAX as usize * PAGE_BYTES } else { 1_500 };
        let write = |round: u8| {
            let tx = env.write().unwrap();
            for (key, byte) in (0..count).map(|key| (key, 0)).chain((0..count).map(|k| (k, round)))
            {
                tx.put(table, &key.to_be_bytes(), &vec![byte; len(key)]).unwrap();
            }
            tx
        };
        write(1).commit().unwrap();
        assert!(env.environment.info().unwrap().page_ops().spill > count / 2);
        drop(write(2));
        let tx = env.read().unwrap();
        for key in 0..count {
            assert!(tx.get(table, &key.to_be_bytes()).unwrap().unwrap() == vec![1; len(key)]);
        }
    }

    #[test]
    fn mdbx_opens_at_maximum_map_size_and_grows_smaller_maps() {
        let dir = tempfile::tempdir().unwrap();
        let limit = |map_bytes| {
            let opened = open_mapped(dir.path(), LOG_TABLES.len(), SyncMode::SafeNoSync, map_bytes);
            opened.unwrap().info().unwrap().map_size()
        };
        let smaller = limit(MDBX_MAP_BYTES_MIN);
        assert_eq!(smaller, MDBX_MAP_BYTES_MIN);
        assert!(limit(MDBX_MAP_BYTES_MAX) > smaller);
    }

    #[test]
    fn os_errors_are_reported_with_their_description() {
        for (errno, description) in [(13, "Permission denied"), (30, "Read-only file system")] {
            let error =
                mdbx_error(Path::new("state-00"), "sync", MdbxError::Other(errno)).to_string();
            assert!(error.contains("state-00") && error.contains(description), "{error}");
        }
    }
}
