//! Log recovery: reads the frames of all files, and distinguishes a torn last write from
//! corruption.
//!
//! Each frame is flushed before the next is written, so only the last can be incomplete, and it was
//! never acknowledged. Invalid bytes therefore mark the end of the log if no valid frame follows
//! them, and are corruption if one does. Entries are skipped here and verified when they are read.

use super::{
    files::{FIRST_FILE_NUMBER, LogFileAppender, RaftLogFolder, describe_log_file},
    frame::{
        FRAME_HEADER_BYTES, FRAME_MAGIC, LogFilePosition, RaftLogFrame, RaftLogFrameAction,
        RaftLogFrameHeader, entry_checksum,
    },
    index::LogEntryLocationIndex,
};
use crate::{StorageError, datadir};
use std::{
    fs::{self, File},
    io::{self, BufReader, Read},
    os::unix::fs::FileExt,
    path::PathBuf,
};

/// The unit that a disk writes completely or not at all.
const SECTOR_BYTES: u64 = 512;

/// Reads the log in `folder`, and removes a torn last write and purged files.
pub(crate) fn recover_log(
    folder: &RaftLogFolder,
) -> Result<(LogEntryLocationIndex, LogFileAppender), StorageError> {
    let numbers = folder.file_numbers()?;
    // Deletions are not flushed, so a purged file may be back beyond a gap.
    let contiguous =
        numbers.chunk_by(|number, next| number + 1 == *next).next_back().unwrap_or_default();
    let (Some(&first), Some(&last)) = (contiguous.first(), contiguous.last()) else {
        let start = LogFilePosition { file_number: FIRST_FILE_NUMBER, offset: 0 };
        return Ok((
            LogEntryLocationIndex::default(),
            LogFileAppender::open(folder.clone(), start, false)?,
        ));
    };
    let missing = |number| {
        StorageError::unrepairable(describe_log_file(&folder.file_path(number)), "it is missing")
    };
    let mut index = LogEntryLocationIndex::default();
    let mut reader = LogFileScanner::open(folder, first)?;
    while reader.apply_frames(&mut index)? {
        let next = reader.end.file_number + 1;
        if next > last {
            return Err(missing(next));
        }
        reader = LogFileScanner::open(folder, next)?;
    }
    let is_torn = reader.has_torn_tail()?;
    if index.metadata.first_file.max(FIRST_FILE_NUMBER) < first {
        return Err(missing(first - 1));
    }
    // A file is empty until the one before it is sealed.
    for number in reader.end.file_number + 1..=last {
        let path = folder.file_path(number);
        if fs::metadata(&path).map_err(|error| StorageError::io(&path, error))?.len() > 0 {
            return Err(reader.damage_error());
        }
        datadir::remove_file_if_exists(&path)?;
    }
    if is_torn {
        let file = reader.path.display();
        let offset = reader.end.offset;
        tracing::warn!(
            %file, offset,
            "discarding an incomplete write at the end of the Raft log; this is expected after a crash"
        );
    }
    let appender = LogFileAppender::open(folder.clone(), reader.end, is_torn)?;
    folder.remove_files_below(index.metadata.first_file)?;
    Ok((index, appender))
}

/// Reads the frames of one log file during log recovery.
struct LogFileScanner {
    path: PathBuf,
    file: BufReader<File>,
    length: u64,
    /// The file position after the last write (frame) that log recovery has accepted.
    end: LogFilePosition,
}

/// A frame (one write) that was read from a Raft log file, with the positions of its first entry
/// and of its end.
struct ScannedLogFrame {
    frame: RaftLogFrame,
    entries_start: LogFilePosition,
    end: LogFilePosition,
}

impl LogFileScanner {
    fn open(folder: &RaftLogFolder, number: u32) -> Result<Self, StorageError> {
        let path = folder.file_path(number);
        let opened = File::open(&path).and_then(|file| Ok((file.metadata()?.len(), file)));
        let (length, file) = opened.map_err(|error| StorageError::io(&path, error))?;
        let end = LogFilePosition { file_number: number, offset: 0 };
        Ok(Self { path, file: BufReader::new(file), length, end })
    }

    /// Applies a log file's complete writes (frames) to `index`. Returns whether the file is
    /// sealed, which means that the log continues in the next file.
    fn apply_frames(&mut self, index: &mut LogEntryLocationIndex) -> Result<bool, StorageError> {
        let mut next = self.read_frame(self.end).map_err(|error| self.io_error(error))?;
        while let Some(scanned) = next {
            if scanned.frame.action == RaftLogFrameAction::Seal {
                return Ok(true);
            }
            next = self.read_frame(scanned.end).map_err(|error| self.io_error(error))?;
            if next.is_none()
                && self.is_incomplete(&scanned).map_err(|error| self.io_error(error))?
            {
                break;
            }
            if let RaftLogFrameAction::WriteFrom(from) = scanned.frame.action
                && let Some(last) = index.bounds().last
                && from > last + 1
            {
                return Err(self.damage_error());
            }
            index.apply(scanned.frame, scanned.entries_start);
            self.end = scanned.end;
        }
        Ok(false)
    }

    /// Reads the frame at `position`, which must be the reader's current position, and skips its
    /// entries.
    fn read_frame(&mut self, position: LogFilePosition) -> io::Result<Option<ScannedLogFrame>> {
        let Some(bytes_left) = self.length.checked_sub(position.offset + FRAME_HEADER_BYTES as u64)
        else {
            return Ok(None);
        };
        let mut header = [0; FRAME_HEADER_BYTES];
        self.file.read_exact(&mut header)?;
        let header = RaftLogFrameHeader::decode(&header)
            .filter(|header| header.record_bytes as u64 <= bytes_left);
        let Some(header) = header else { return Ok(None) };
        let mut record = vec![0; header.record_bytes];
        self.file.read_exact(&mut record)?;
        let Some(frame) = RaftLogFrame::decode(position, header, &record) else { return Ok(None) };
        let offset = position.offset + (FRAME_HEADER_BYTES + record.len()) as u64;
        self.file.seek_relative(frame.entry_bytes().cast_signed())?;
        let end = LogFilePosition { offset: offset + frame.entry_bytes(), ..position };
        Ok(Some(ScannedLogFrame {
            frame,
            entries_start: LogFilePosition { offset, ..position },
            end,
        }))
    }

    /// Returns whether the last frame is torn: a part of its entries is missing, or reads as zeros
    /// up to a sector boundary. An invalid entry without such a part was written and damaged later;
    /// it is kept, and reading it fails.
    fn is_incomplete(&self, scanned: &ScannedLogFrame) -> io::Result<bool> {
        let RaftLogFrameAction::WriteFrom(from) = scanned.frame.action else { return Ok(false) };
        if scanned.end.offset > self.length {
            return Ok(true);
        }
        let bytes = self.read_range(scanned.entries_start.offset, scanned.end.offset)?;
        let mut rest = bytes.as_slice();
        let is_intact = (from..).zip(&scanned.frame.entries).all(|(index, info)| {
            let entry = rest.split_off(..info.length as usize);
            entry.is_some_and(|entry| entry_checksum(index, entry) == info.checksum)
        });
        // Entries that share a sector with the record were written with it.
        let skipped = scanned.entries_start.offset.next_multiple_of(SECTOR_BYTES)
            - scanned.entries_start.offset;
        let sectors = bytes.get(skipped as usize..).unwrap_or_default();
        Ok(!is_intact && sectors.chunks(SECTOR_BYTES as usize).any(is_all_zeros))
    }

    /// Returns whether a partial write follows the last complete frame.
    ///
    /// # Errors
    /// Fails if a valid frame follows the invalid bytes, which are then damage and not a torn
    /// write.
    fn has_torn_tail(&self) -> Result<bool, StorageError> {
        let tail =
            self.read_range(self.end.offset, self.length).map_err(|error| self.io_error(error))?;
        if is_all_zeros(&tail) {
            return Ok(false);
        }
        let frame_at = |offset: usize| {
            let (header, rest) = tail[offset..].split_first_chunk()?;
            let header = RaftLogFrameHeader::decode(header)?;
            let position = LogFilePosition { offset: self.end.offset + offset as u64, ..self.end };
            RaftLogFrame::decode(position, header, rest.get(..header.record_bytes)?)
        };
        if (1..tail.len())
            .any(|offset| tail[offset] == FRAME_MAGIC[0] && frame_at(offset).is_some())
        {
            Err(self.damage_error())
        } else {
            Ok(true)
        }
    }

    fn read_range(&self, start: u64, end: u64) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; (end - start) as usize];
        self.file.get_ref().read_exact_at(&mut bytes, start)?;
        Ok(bytes)
    }

    fn damage_error(&self) -> StorageError {
        let problem =
            format!("it is damaged at byte {}, before the end of the log", self.end.offset);
        StorageError::unrepairable(describe_log_file(&self.path), problem)
    }

    fn io_error(&self, error: io::Error) -> StorageError {
        StorageError::io(&self.path, error)
    }
}

fn is_all_zeros(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| *byte == 0)
}
