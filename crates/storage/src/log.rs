//! The Raft log, appended to numbered files (decision 0017). Acknowledgements depend on it, so
//! every write is on disk when it returns.

mod commit_hint;
pub(crate) mod discarded_transactions;
pub(crate) mod files;
pub(crate) mod format_version;
pub(crate) mod frame;
mod index;
mod marker_files;
mod pending_appends;
pub(crate) mod recovery;

use crate::{
    RaftLogBounds, RaftLogRecord, StorageError, StoreOptions,
    datadir::{self, DataDirLock},
};
use bytes::Bytes;
use files::{FIRST_FILE_NUMBER, LOG_FILE_BYTES, LogFileAppender, RaftLogFolder};
use frame::{LogEntryInfo, RaftLogFrame, RaftLogFrameAction, RaftLogMetadata, entry_checksum};
use index::{LogEntryLocation, LogEntryLocationIndex};
use parking_lot::{Mutex, RwLock};
use pending_appends::PendingLogAppends;
use std::{
    fs::{self, File},
    io,
    ops::Range,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::Arc,
};

/// The maximum size of a log entry in bytes.
const ENTRY_BYTES_MAX: usize = 1 << 30;
/// The number of leading bytes of an entry that [`RaftLog::read_newest_matching`] passes to its
/// filter.
const FILTER_PREFIX_BYTES: u32 = 64;

/// The Raft log of a data directory. This is a handle: clones share one log, and see each other's
/// writes.
#[derive(Clone, Debug)]
pub struct RaftLog {
    inner: Arc<RaftLogInner>,
}

/// The state that all handles of a [`RaftLog`] share.
#[derive(Debug)]
struct RaftLogInner {
    folder: RaftLogFolder,
    /// The write lock. A writer holds it from reading `index` until its write is applied to
    /// `index`.
    writer: Mutex<RaftLogWriteState>,
    /// The in-memory table of the file positions of the log's entries. This lock is never held
    /// during I/O.
    index: RwLock<LogEntryLocationIndex>,
    /// The committed log id, which may be newer than the one on disk.
    committed: Mutex<Option<Bytes>>,
    /// The file of the commit hint, once one has been written.
    commit_hint_file: Mutex<Option<File>>,
    pending_appends: PendingLogAppends,
    /// The folder or first file that opening had to create. It is removed again if nothing is
    /// written, so that a missing original can be put back.
    created_path: Option<PathBuf>,
    /// The data directory's lock, which excludes other processes while the log is open.
    _lock: Arc<DataDirLock>,
}

/// The state that the log's write lock protects.
#[derive(Debug)]
struct RaftLogWriteState {
    appender: LogFileAppender,
    /// Whether anything has been written since the log was opened.
    has_written: bool,
}

/// Reads log entries, and keeps the most recently used file open.
struct LogEntryReader<'l> {
    log: &'l RaftLogInner,
    open_file: Option<(u32, File)>,
}

impl RaftLog {
    /// Writes the current format marker into the folder at `path`, so that an earlier release
    /// refuses the directory.
    pub(crate) fn prepare_format(path: &Path, options: StoreOptions) -> Result<(), StorageError> {
        format_version::verify_or_write_format(
            &new_log_folder(path, options),
            options.map_bytes_max,
        )
    }

    /// Opens the Raft log, or creates an empty one.
    pub(crate) fn open(
        path: &Path,
        options: StoreOptions,
        lock: Arc<DataDirLock>,
    ) -> Result<Self, StorageError> {
        let is_new = !path.exists();
        Self::prepare_format(path, options)?;
        let folder = new_log_folder(path, options);
        let created = if is_new {
            Some(path.to_owned())
        } else {
            folder.file_numbers()?.is_empty().then(|| folder.file_path(FIRST_FILE_NUMBER))
        };
        Self::recover(folder, created, lock)
    }

    fn recover(
        folder: RaftLogFolder,
        created_path: Option<PathBuf>,
        lock: Arc<DataDirLock>,
    ) -> Result<Self, StorageError> {
        let (index, appender) = recovery::recover_log(&folder)?;
        let inner = RaftLogInner {
            folder,
            writer: Mutex::new(RaftLogWriteState { appender, has_written: false }),
            committed: Mutex::new(index.metadata.committed.clone()),
            commit_hint_file: Mutex::default(),
            index: RwLock::new(index),
            pending_appends: PendingLogAppends::default(),
            created_path,
            _lock: lock,
        };
        Ok(Self { inner: Arc::new(inner) })
    }

    /// Appends entries with one write and one flush.
    ///
    /// # Errors
    /// [`StorageError::LogGap`] if the entries do not directly follow the last entry, or the last
    /// purged one if the log is empty. An empty log that was never purged accepts any first index.
    pub fn append(&self, entries: &[RaftLogRecord]) -> Result<(), StorageError> {
        let Some(first) = entries.first() else { return Ok(()) };
        let mut writer = self.inner.writer.lock();
        let from = self.inner.index.read().next_index().unwrap_or(first.index);
        let infos = (from..).zip(entries).map(|(expected, entry)| {
            let got = entry.bytes.len();
            let limit = ENTRY_BYTES_MAX;
            if entry.index != expected {
                return Err(StorageError::LogGap { got: entry.index, expected });
            }
            if got > limit {
                return Err(StorageError::TooLarge { table: "log", what: "value", got, limit });
            }
            Ok(LogEntryInfo {
                length: got as u32,
                checksum: entry_checksum(expected, &entry.bytes),
            })
        });
        let infos = infos.collect::<Result<_, _>>()?;
        fail::fail_point!("log-append-before-commit", |_| Err(StorageError::Injected {
            point: "log-append-before-commit"
        }));
        let metadata = self.inner.next_metadata();
        let frame = RaftLogFrame {
            action: RaftLogFrameAction::WriteFrom(from),
            marks: metadata,
            entries: infos,
        };
        self.inner.write_frame(&mut writer, frame, entries)
    }

    /// Reads the entries of an index range in order, up to `bytes_max` in total. Returns at least
    /// one if the range's first index is in the log.
    pub fn read(
        &self,
        range: Range<u64>,
        bytes_max: usize,
    ) -> Result<Vec<RaftLogRecord>, StorageError> {
        let mut locations = Vec::new();
        {
            let index = self.inner.index.read();
            let mut bytes = 0;
            for entry_index in range.start.max(index.range().start)..range.end {
                let Some(location) = index.get(entry_index) else { break };
                bytes += location.info.length as usize;
                if bytes > bytes_max && !locations.is_empty() {
                    break;
                }
                locations.push((entry_index, location));
            }
        }
        let mut reader = LogEntryReader { log: &self.inner, open_file: None };
        let mut records = Vec::with_capacity(locations.len());
        for (index, location) in locations {
            match reader.read_entry(index, location)? {
                Some(record) => records.push(record),
                // The entry was purged concurrently, and so were all earlier ones.
                None => records.clear(),
            }
        }
        Ok(records)
    }

    /// Returns up to `count_max` entries at or below `last` that `is_wanted` accepts, newest first.
    /// The filter sees only an entry's first 64 bytes, unverified, so rejected entries are not read
    /// in full.
    pub fn read_newest_matching(
        &self,
        last: u64,
        count_max: usize,
        is_wanted: impl Fn(&[u8]) -> bool,
    ) -> Result<Vec<RaftLogRecord>, StorageError> {
        let range = self.inner.index.read().range();
        let mut reader = LogEntryReader { log: &self.inner, open_file: None };
        let mut records = Vec::new();
        for index in (range.start..range.end.min(last.saturating_add(1))).rev() {
            let location = self.inner.index.read().get(index);
            let Some(location) = location.filter(|_| records.len() < count_max) else { break };
            let prefix =
                reader.read_prefix(location, location.info.length.min(FILTER_PREFIX_BYTES))?;
            if prefix.is_some_and(|prefix| is_wanted(&prefix)) {
                records.extend(reader.read_entry(index, location)?);
            }
        }
        Ok(records)
    }

    /// Returns the indices of the first and the last entry in the log.
    pub fn bounds(&self) -> Result<RaftLogBounds, StorageError> {
        Ok(self.inner.index.read().bounds())
    }

    /// Returns the total size of all entries in bytes. The files take about 60 bytes more for each
    /// write, and up to one file of purged entries.
    pub fn size_bytes(&self) -> u64 {
        self.inner.index.read().size_bytes()
    }

    /// Returns the lowest index from which the remaining entries total at most `bytes`. If the last
    /// entry alone is larger, this is the index after it. Returns `None` for an empty log.
    pub fn first_index_within_bytes(&self, bytes: u64) -> Option<u64> {
        self.inner.index.read().first_index_within_bytes(bytes)
    }

    /// Returns the number of entries, and the total size of the log's files in bytes.
    pub(crate) fn entry_count_and_file_bytes(&self) -> (u64, u64) {
        let folder = &self.inner.folder;
        let length = |number| fs::metadata(folder.file_path(number)).map_or(0, |file| file.len());
        let file_bytes = folder.file_numbers().unwrap_or_default().into_iter().map(length).sum();
        let range = self.inner.index.read().range();
        (range.end - range.start, file_bytes)
    }

    /// Returns whether the log's folder has lost all its numbered files.
    pub(crate) fn has_no_files(&self) -> bool {
        self.inner.folder.file_numbers().is_ok_and(|numbers| numbers.is_empty())
    }

    /// Whether writes wait for the disk: see [`StoreOptions::is_durable`].
    pub fn is_durable(&self) -> bool {
        self.inner.folder.is_durable
    }

    /// Durably deletes the entry at `index` and all later entries.
    pub fn truncate_from(&self, index: u64) -> Result<(), StorageError> {
        let mut writer = self.inner.writer.lock();
        self.inner.pending_appends.truncate_from(index);
        if self.bounds()?.last.is_none_or(|last| index > last) {
            return Ok(());
        }
        let action = RaftLogFrameAction::WriteFrom(index);
        let metadata = self.inner.next_metadata();
        self.inner.write_frame(
            &mut writer,
            RaftLogFrame { action, marks: metadata, entries: Vec::new() },
            &[],
        )
    }

    /// Durably drops all entries up to and including `index`, and stores `purged`, the id of that
    /// entry. If the log ends before `index` because a snapshot replaced it, the log continues
    /// after `index`. An index below the last purged one has no effect.
    /// [`Self::remove_purged_files`] frees the space.
    pub fn purge_to(&self, index: u64, purged: &[u8]) -> Result<(), StorageError> {
        let mut writer = self.inner.writer.lock();
        let mut metadata = self.inner.next_metadata();
        if metadata.purged.as_ref().is_some_and(|(before, _)| *before > index) {
            return Ok(());
        }
        let first_retained = {
            let entries = self.inner.index.read();
            entries.get(entries.range().start.max(index + 1))
        };
        metadata.first_file = first_retained
            .map_or_else(|| writer.appender.file_number(), |first| first.position.file_number);
        metadata.purged = Some((index, Bytes::copy_from_slice(purged)));
        self.inner.write_metadata(&mut writer, metadata)?;
        self.finish_snapshot_install(index)
    }

    /// Deletes the files that hold only purged entries, without blocking writes.
    pub fn remove_purged_files(&self) -> Result<(), StorageError> {
        let first_file = self.inner.index.read().metadata.first_file;
        self.inner.folder.remove_files_below(first_file)
    }

    /// Returns the encoded id of the last purged entry, as it was passed to [`Self::purge_to`].
    pub fn last_purged_id(&self) -> Option<Vec<u8>> {
        self.inner.index.read().metadata.purged.as_ref().map(|(_, id)| id.to_vec())
    }

    /// The index of the last purged entry.
    pub(crate) fn last_purged_index(&self) -> Option<u64> {
        self.inner.index.read().metadata.purged.as_ref().map(|(index, _)| *index)
    }

    /// Durably stores the encoded Raft vote.
    pub fn save_vote(&self, vote: &[u8]) -> Result<(), StorageError> {
        let mut writer = self.inner.writer.lock();
        let metadata = RaftLogMetadata {
            vote: Some(Bytes::copy_from_slice(vote)),
            ..self.inner.next_metadata()
        };
        self.inner.write_metadata(&mut writer, metadata)
    }

    /// Returns the encoded Raft vote that was last stored.
    pub fn read_vote(&self) -> Option<Vec<u8>> {
        self.inner.index.read().metadata.vote.as_deref().map(<[u8]>::to_vec)
    }

    /// Records the committed log id, which reaches the disk with the next write. Raft recovers it
    /// if it is lost.
    pub fn save_committed(&self, committed: &[u8]) -> Result<(), StorageError> {
        *self.inner.committed.lock() = Some(Bytes::copy_from_slice(committed));
        Ok(())
    }

    /// Returns the committed log id that was last passed to [`Self::save_committed`].
    pub fn read_committed(&self) -> Option<Vec<u8>> {
        self.inner.committed.lock().as_deref().map(<[u8]>::to_vec)
    }

    /// Durably stores the index that a member whose log started empty must reach before it takes
    /// part in elections.
    pub fn save_catch_up_index(&self, index: u64) -> Result<(), StorageError> {
        let mut writer = self.inner.writer.lock();
        let metadata = RaftLogMetadata { needed: Some(index), ..self.inner.next_metadata() };
        self.inner.write_metadata(&mut writer, metadata)
    }

    /// Returns the index stored by [`Self::save_catch_up_index`].
    pub fn read_catch_up_index(&self) -> Option<u64> {
        self.inner.index.read().metadata.needed
    }
}

impl RaftLogInner {
    /// Returns the metadata for the next write to the log file, with the latest committed log id.
    fn next_metadata(&self) -> RaftLogMetadata {
        let committed = self.committed.lock().clone();
        RaftLogMetadata { committed, ..self.index.read().metadata.clone() }
    }

    /// Writes a frame that changes no entry.
    fn write_metadata(
        &self,
        writer: &mut RaftLogWriteState,
        marks: RaftLogMetadata,
    ) -> Result<(), StorageError> {
        self.write_frame(writer, RaftLogFrame { marks, ..RaftLogFrame::default() }, &[])
    }

    fn write_frame(
        &self,
        writer: &mut RaftLogWriteState,
        frame: RaftLogFrame,
        entries: &[RaftLogRecord],
    ) -> Result<(), StorageError> {
        let position = writer.appender.append(&frame, entries.iter().map(|entry| &entry.bytes[..]));
        let written = position.map(|position| self.index.write().apply(frame, position));
        writer.has_written |= written.is_ok();
        self.pending_appends
            .record_write(written.as_ref().is_err_and(StorageError::is_out_of_space));
        written
    }
}

impl Drop for RaftLogInner {
    /// Appends a closing frame (write record) to the log file, so that damage in the one before it
    /// is never taken for an interrupted write.
    fn drop(&mut self) {
        self.remove_commit_hint();

        let frame = RaftLogFrame {
            marks: self.index.get_mut().metadata.clone(),
            ..RaftLogFrame::default()
        };
        let writer = self.writer.get_mut();
        if writer.has_written
            && let Err(error) = writer.appender.close(&frame)
        {
            tracing::debug!(
                %error,
                "failed to close the Raft log cleanly; the next start will run crash recovery"
            );
        }
        if let Some(created) = self.created_path.as_ref().filter(|_| !writer.has_written)
            && let Err(error) = if created.is_dir() {
                datadir::remove_folder(created, datadir::DataFolderKind::RaftLog)
            } else {
                datadir::remove_file_if_exists(created)
            }
        {
            tracing::debug!(%error, "failed to remove an empty Raft log");
        }
    }
}

impl LogEntryReader<'_> {
    /// Reads an entry and verifies its checksum. Returns `None` if its file was purged meanwhile.
    fn read_entry(
        &mut self,
        index: u64,
        location: LogEntryLocation,
    ) -> Result<Option<RaftLogRecord>, StorageError> {
        let Some(bytes) = self.read_prefix(location, location.info.length)? else {
            return Ok(None);
        };
        let got = entry_checksum(index, &bytes);
        let expected = location.info.checksum;
        if got != expected {
            let file = self.log.folder.file_path(location.position.file_number);
            let problem =
                format!("its checksum in {} is {got:08x}, expected {expected:08x}", file.display());
            return Err(StorageError::unrepairable(format!("log entry {index}"), problem));
        }
        Ok(Some(RaftLogRecord { index, bytes: bytes.into() }))
    }

    /// Reads the first `length` bytes of an entry. Returns `None` if its file was purged meanwhile.
    fn read_prefix(
        &mut self,
        location: LogEntryLocation,
        length: u32,
    ) -> Result<Option<Vec<u8>>, StorageError> {
        let number = location.position.file_number;
        let folder = &self.log.folder;
        let mut bytes = vec![0; length as usize];
        let mut read = || {
            let file = match self.open_file.take() {
                Some((open, file)) if open == number => file,
                _ => File::open(folder.file_path(number))?,
            };
            self.open_file
                .insert((number, file))
                .1
                .read_exact_at(&mut bytes, location.position.offset)
        };
        match read() {
            Ok(()) => Ok(Some(bytes)),
            Err(error)
                if error.kind() == io::ErrorKind::NotFound
                    && number < self.log.index.read().metadata.first_file =>
            {
                Ok(None)
            }
            Err(error) => Err(StorageError::io(&folder.file_path(number), error)),
        }
    }
}

/// Returns a handle to the Raft log's folder at `path`, with the store's options.
pub(crate) fn new_log_folder(path: &Path, options: StoreOptions) -> RaftLogFolder {
    RaftLogFolder {
        path: path.to_owned(),
        is_durable: options.is_durable,
        file_bytes: LOG_FILE_BYTES,
    }
}

#[cfg(test)]
pub(crate) mod crash_tests;
#[cfg(test)]
mod tests;
