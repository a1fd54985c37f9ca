//! The numbered files of the log, and the writer of the last one.

use super::frame::{LogFilePosition, RaftLogFrame, RaftLogFrameAction};
use crate::{StorageError, datadir};
use std::{
    fs::File,
    io,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
};

/// The number of a new log's first file.
pub(crate) const FIRST_FILE_NUMBER: u32 = 1;
/// The size in bytes at which a log file is sealed and the next one is started.
pub(super) const LOG_FILE_BYTES: u64 = 16 << 20;
/// The number of zero bytes that are preallocated after small writes to a Raft log file. A flush
/// within them changes neither the file's length nor its blocks, so it does not wait for the file
/// system's journal.
const PREALLOCATION_BYTES: u64 = 256 << 10;
/// Writes (frames) to the Raft log of at least this length are not followed by zero padding, which
/// would cost more than it saves.
const SMALL_FRAME_BYTES: u64 = 32 << 10;
/// Zeros are written a page at a time. A longer write makes Linux cache the file in larger units,
/// and each small frame would then dirty a whole unit.
const PAGE_BYTES: u64 = 4096;
/// The capacity in bytes to which the write buffer shrinks after a large frame.
const RETAINED_BUFFER_BYTES: usize = 2 << 20;

const LOG_FILE_EXTENSION: &str = "wal";

/// The folder that holds the Raft log's numbered files.
#[derive(Clone, Debug)]
pub(crate) struct RaftLogFolder {
    pub(super) path: PathBuf,
    /// Whether writes are flushed to disk.
    pub(super) is_durable: bool,
    /// The size at which a file is sealed: [`LOG_FILE_BYTES`], or less in tests.
    pub(super) file_bytes: u64,
}

/// Appends frames to the last file of the Raft log. A frame is one write of entries and metadata.
#[derive(Debug)]
pub(crate) struct LogFileAppender {
    folder: RaftLogFolder,
    file: File,
    /// The file position of the next write to the Raft log.
    end: LogFilePosition,
    /// The file's length. The bytes from `end` to this offset are preallocated zeros.
    preallocated_end: u64,
    /// Whether a write has failed and may have left partial data after `end`.
    is_torn: bool,
    buffer: Vec<u8>,
}

impl RaftLogFolder {
    pub(crate) fn file_path(&self, number: u32) -> PathBuf {
        self.path.join(format!("{number:010}.{LOG_FILE_EXTENSION}"))
    }

    /// Returns the numbers of the log's files in ascending order.
    pub(super) fn file_numbers(&self) -> Result<Vec<u32>, StorageError> {
        let number = |path: PathBuf| {
            let number = path.file_stem()?.to_str()?.parse().ok()?;
            (path == self.file_path(number)).then_some(number)
        };
        Ok(datadir::list_dir(&self.path)?.into_iter().filter_map(number).collect())
    }

    /// Deletes the files with a number below `first`, oldest first.
    pub(crate) fn remove_files_below(&self, first: u32) -> Result<(), StorageError> {
        let mut below = self.file_numbers()?.into_iter().take_while(|number| *number < first);
        below.try_for_each(|number| datadir::remove_file_if_exists(&self.file_path(number)))
    }

    /// Opens a file for writing, and makes it and its name durable.
    #[expect(clippy::disallowed_methods, reason = "the log syncs its own files")]
    fn open(&self, number: u32) -> Result<File, StorageError> {
        let path = self.file_path(number);
        let file = File::options().write(true).create(true).truncate(false).open(&path);
        let file = file.and_then(|file| self.flush(&file).map(|()| file));
        let file = file.map_err(|error| StorageError::io(&path, error))?;
        if self.is_durable {
            datadir::sync_dir(&self.path)?;
        }
        Ok(file)
    }

    fn flush(&self, file: &File) -> io::Result<()> {
        if self.is_durable { file.sync_data() } else { Ok(()) }
    }
}

impl LogFileAppender {
    /// Opens the log for appending at `end`, which is followed by zeros or, if `is_torn`, by a
    /// partial write. The file is flushed first, because a killed process may leave frames that are
    /// only in the page cache.
    pub(crate) fn open(
        folder: RaftLogFolder,
        end: LogFilePosition,
        is_torn: bool,
    ) -> Result<Self, StorageError> {
        let file = folder.open(end.file_number)?;
        let path = folder.file_path(end.file_number);
        let preallocated_end =
            file.metadata().map_err(|error| StorageError::io(&path, error))?.len();
        let mut appender =
            Self { folder, file, end, preallocated_end, is_torn, buffer: Vec::new() };
        appender.truncate_torn_write().map_err(|error| StorageError::io(&path, error))?;
        Ok(appender)
    }

    /// Returns the number of the file that is being appended to.
    pub(super) fn file_number(&self) -> u32 {
        self.end.file_number
    }

    /// Writes and flushes a frame (one write of entries and metadata), and returns the position of
    /// its first entry. After an error the log is unchanged, and the call may be repeated.
    pub(crate) fn append<'e>(
        &mut self,
        frame: &RaftLogFrame,
        entries: impl Iterator<Item = &'e [u8]>,
    ) -> Result<LogFilePosition, StorageError> {
        if self.end.offset >= self.folder.file_bytes {
            self.start_next_file()?;
        }
        self.write(frame, entries, true)
    }

    /// Appends a closing frame (write record) to the log file without waiting for the disk. It
    /// shows that the frame before it was complete.
    pub(super) fn close(&mut self, frame: &RaftLogFrame) -> Result<(), StorageError> {
        self.write(frame, [].into_iter(), false).map(drop)
    }

    /// Starts the Raft log's next file. It is created before the current one is sealed, so a sealed
    /// file without a successor proves that a file was lost.
    fn start_next_file(&mut self) -> Result<(), StorageError> {
        let number = self.end.file_number + 1;
        let next = self.folder.open(number)?;
        fail::fail_point!("log-next-file-created");
        self.write(
            &RaftLogFrame { action: RaftLogFrameAction::Seal, ..RaftLogFrame::default() },
            [].into_iter(),
            true,
        )?;
        fail::fail_point!("log-file-sealed");
        self.file = next;
        self.end = LogFilePosition { file_number: number, offset: 0 };
        self.preallocated_end = 0;
        Ok(())
    }

    fn write<'e>(
        &mut self,
        frame: &RaftLogFrame,
        entries: impl Iterator<Item = &'e [u8]>,
        is_flushed: bool,
    ) -> Result<LogFilePosition, StorageError> {
        frame.encode(self.end, &mut self.buffer);
        let first_entry =
            LogFilePosition { offset: self.end.offset + self.buffer.len() as u64, ..self.end };
        entries.for_each(|entry| self.buffer.extend_from_slice(entry));
        let written = self.write_buffer(is_flushed);
        self.buffer.clear();
        self.buffer.shrink_to(RETAINED_BUFFER_BYTES);
        if let Err(error) = written {
            // After a failed flush the system's cache may hold bytes that never reach the disk: a
            // restart must not find them. If this fails too, the next write tries again.
            self.is_torn = true;
            let _ = self.truncate_torn_write();
            return Err(StorageError::io(&self.folder.file_path(self.end.file_number), error));
        }
        Ok(first_entry)
    }

    fn write_buffer(&mut self, is_flushed: bool) -> io::Result<()> {
        self.truncate_torn_write()?;
        self.file.write_all_at(&self.buffer, self.end.offset)?;
        let length = self.buffer.len() as u64;
        let end = self.end.offset + length;
        if end > self.preallocated_end {
            self.preallocated_end = end;
            if is_flushed && self.folder.is_durable && length < SMALL_FRAME_BYTES {
                self.preallocate();
            }
        }
        if is_flushed {
            self.folder.flush(&self.file)?;
        }
        self.end.offset = end;
        Ok(())
    }

    /// Preallocates zeros after the last frame. Errors are ignored, so that a full disk does not
    /// fail a frame that fits.
    fn preallocate(&mut self) {
        let target_end =
            self.preallocated_end.next_multiple_of(PREALLOCATION_BYTES).min(self.folder.file_bytes);
        while self.preallocated_end < target_end {
            let length = PAGE_BYTES - self.preallocated_end % PAGE_BYTES;
            let zeros = &[0; PAGE_BYTES as usize][..length as usize];
            if self.file.write_all_at(zeros, self.preallocated_end).is_err() {
                return;
            }
            self.preallocated_end += length;
        }
    }

    fn truncate_torn_write(&mut self) -> io::Result<()> {
        if self.is_torn {
            self.file.set_len(self.end.offset)?;
            self.preallocated_end = self.end.offset;
            self.folder.flush(&self.file)?;
            self.is_torn = false;
        }
        Ok(())
    }
}

/// Returns the description of a log file for an error message.
pub(super) fn describe_log_file(path: &Path) -> String {
    format!("log file {}", path.display())
}
