//! The numbered files of the log, and the writer of the last one.

use super::frame::{Action, Frame, Place};
use crate::{StorageError, datadir};
use std::{
    fs::File,
    io,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
};

/// The number of a new log's first file.
pub(crate) const FIRST_FILE: u32 = 1;
/// The size in bytes at which a log file is sealed and the next one is started.
pub(super) const FILE_BYTES: u64 = 16 << 20;
/// The number of zero bytes that are preallocated after small frames. A flush within them changes
/// neither the file's length nor its blocks, so it does not wait for the file system's journal.
const ROOM_BYTES: u64 = 256 << 10;
/// Frames of at least this length are not followed by zero padding, which would cost more than it
/// saves.
const SMALL_FRAME_BYTES: u64 = 32 << 10;
/// Zeros are written a page at a time. A longer write makes Linux cache the file in larger units,
/// and each small frame would then dirty a whole unit.
const PAGE_BYTES: u64 = 4096;
/// The capacity in bytes to which the write buffer shrinks after a large frame.
const BUFFER_BYTES_KEPT: usize = 2 << 20;

const EXTENSION: &str = "wal";

/// The folder that holds the Raft log's numbered files.
#[derive(Clone, Debug)]
pub(crate) struct Folder {
    pub(super) path: PathBuf,
    /// Whether writes are flushed to disk.
    pub(super) is_durable: bool,
    /// The size at which a file is sealed: [`FILE_BYTES`], or less in tests.
    pub(super) file_bytes: u64,
}

/// Appends frames to the last file of the Raft log.
#[derive(Debug)]
pub(crate) struct Appender {
    folder: Folder,
    file: File,
    /// The position at which the next frame is written.
    end: Place,
    /// The file's length. The bytes from `end` to this offset are preallocated zeros.
    room_end: u64,
    /// Whether a write has failed and may have left partial data after `end`.
    is_torn: bool,
    buffer: Vec<u8>,
}

impl Folder {
    pub(crate) fn file(&self, number: u32) -> PathBuf {
        self.path.join(format!("{number:010}.{EXTENSION}"))
    }

    /// Returns the numbers of the log's files in ascending order.
    pub(super) fn numbers(&self) -> Result<Vec<u32>, StorageError> {
        let number = |path: PathBuf| {
            let number = path.file_stem()?.to_str()?.parse().ok()?;
            (path == self.file(number)).then_some(number)
        };
        Ok(datadir::list(&self.path)?.into_iter().filter_map(number).collect())
    }

    /// Deletes the files with a number below `first`, oldest first.
    pub(crate) fn remove_below(&self, first: u32) -> Result<(), StorageError> {
        let mut below = self.numbers()?.into_iter().take_while(|number| *number < first);
        below.try_for_each(|number| datadir::remove_file(&self.file(number)))
    }

    /// Opens a file for writing, and makes it and its name durable.
    #[expect(clippy::disallowed_methods, reason = "the log syncs its own files")]
    fn open(&self, number: u32) -> Result<File, StorageError> {
        let path = self.file(number);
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

impl Appender {
    /// Opens the log for appending at `end`, which is followed by zeros or, if `is_torn`, by a
    /// partial write. The file is flushed first, because a killed process may leave frames that are
    /// only in the page cache.
    pub(crate) fn open(folder: Folder, end: Place, is_torn: bool) -> Result<Self, StorageError> {
        let file = folder.open(end.file)?;
        let path = folder.file(end.file);
        let preallocated_end =
            file.metadata().map_err(|error| StorageError::io(&path, error))?.len();
        let mut appender =
            Self { folder, file, end, room_end: preallocated_end, is_torn, buffer: Vec::new() };
        appender.cut_torn_write().map_err(|error| StorageError::io(&path, error))?;
        Ok(appender)
    }

    /// Returns the number of the file that is being appended to.
    pub(super) fn file_number(&self) -> u32 {
        self.end.file
    }

    /// Writes and flushes a frame, and returns the position of its first entry. After an error the
    /// log is unchanged, and the call may be repeated.
    pub(crate) fn append<'e>(
        &mut self,
        frame: &Frame,
        entries: impl Iterator<Item = &'e [u8]>,
    ) -> Result<Place, StorageError> {
        if self.end.offset >= self.folder.file_bytes {
            self.begin_next_file()?;
        }
        self.write(frame, entries, true)
    }

    /// Writes a last frame without waiting for the disk. It shows that the frame before it was
    /// complete.
    pub(super) fn close(&mut self, frame: &Frame) -> Result<(), StorageError> {
        self.write(frame, [].into_iter(), false).map(drop)
    }

    /// Starts the next file. It is created before the current one is sealed, so a sealed file
    /// without a successor proves that a file was lost.
    fn begin_next_file(&mut self) -> Result<(), StorageError> {
        let number = self.end.file + 1;
        let next = self.folder.open(number)?;
        fail::fail_point!("log-next-file-created");
        self.write(&Frame { action: Action::Seal, ..Frame::default() }, [].into_iter(), true)?;
        fail::fail_point!("log-file-sealed");
        self.file = next;
        self.end = Place { file: number, offset: 0 };
        self.room_end = 0;
        Ok(())
    }

    fn write<'e>(
        &mut self,
        frame: &Frame,
        entries: impl Iterator<Item = &'e [u8]>,
        is_flushed: bool,
    ) -> Result<Place, StorageError> {
        frame.encode(self.end, &mut self.buffer);
        let first_entry = Place { offset: self.end.offset + self.buffer.len() as u64, ..self.end };
        entries.for_each(|entry| self.buffer.extend_from_slice(entry));
        let written = self.write_buffer(is_flushed);
        self.buffer.clear();
        self.buffer.shrink_to(BUFFER_BYTES_KEPT);
        if let Err(error) = written {
            // After a failed flush the system's cache may hold bytes that never reach the disk: a
            // restart must not find them. If this fails too, the next write tries again.
            self.is_torn = true;
            let _ = self.cut_torn_write();
            return Err(StorageError::io(&self.folder.file(self.end.file), error));
        }
        Ok(first_entry)
    }

    fn write_buffer(&mut self, is_flushed: bool) -> io::Result<()> {
        self.cut_torn_write()?;
        self.file.write_all_at(&self.buffer, self.end.offset)?;
        let length = self.buffer.len() as u64;
        let end = self.end.offset + length;
        if end > self.room_end {
            self.room_end = end;
            if is_flushed && self.folder.is_durable && length < SMALL_FRAME_BYTES {
                self.make_room();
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
    fn make_room(&mut self) {
        let target_end = self.room_end.next_multiple_of(ROOM_BYTES).min(self.folder.file_bytes);
        while self.room_end < target_end {
            let length = PAGE_BYTES - self.room_end % PAGE_BYTES;
            let zeros = &[0; PAGE_BYTES as usize][..length as usize];
            if self.file.write_all_at(zeros, self.room_end).is_err() {
                return;
            }
            self.room_end += length;
        }
    }

    fn cut_torn_write(&mut self) -> io::Result<()> {
        if self.is_torn {
            self.file.set_len(self.end.offset)?;
            self.room_end = self.end.offset;
            self.folder.flush(&self.file)?;
            self.is_torn = false;
        }
        Ok(())
    }
}

/// Returns the description of a log file for an error message.
pub(super) fn file_name(path: &Path) -> String {
    format!("log file {}", path.display())
}
