//! Log recovery: reads the frames of all files, and distinguishes a torn last write from
//! corruption.
//!
//! Each frame is flushed before the next is written, so only the last can be incomplete, and it was
//! never acknowledged. Invalid bytes therefore mark the end of the log if no valid frame follows
//! them, and are corruption if one does. Entries are skipped here and verified when they are read.

use super::{
    files::{Appender, FIRST_FILE, Folder, file_name},
    frame::{Action, Frame, HEADER_BYTES, Header, MAGIC, Place, entry_checksum},
    index::Index,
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
pub(crate) fn recover(folder: &Folder) -> Result<(Index, Appender), StorageError> {
    let numbers = folder.numbers()?;
    // Deletions are not flushed, so a purged file may be back beyond a gap.
    let contiguous =
        numbers.chunk_by(|number, next| number + 1 == *next).next_back().unwrap_or_default();
    let (Some(&first), Some(&last)) = (contiguous.first(), contiguous.last()) else {
        let start = Place { file: FIRST_FILE, offset: 0 };
        return Ok((Index::default(), Appender::open(folder.clone(), start, false)?));
    };
    let missing =
        |number| StorageError::beyond_repair(file_name(&folder.file(number)), "it is missing");
    let mut index = Index::default();
    let mut reader = FileReader::open(folder, first)?;
    while reader.replay(&mut index)? {
        let next = reader.end.file + 1;
        if next > last {
            return Err(missing(next));
        }
        reader = FileReader::open(folder, next)?;
    }
    let is_torn = reader.has_torn_tail()?;
    if index.marks.first_file.max(FIRST_FILE) < first {
        return Err(missing(first - 1));
    }
    // A file is empty until the one before it is sealed.
    for number in reader.end.file + 1..=last {
        let path = folder.file(number);
        if fs::metadata(&path).map_err(|error| StorageError::io(&path, error))?.len() > 0 {
            return Err(reader.damage());
        }
        datadir::remove_file(&path)?;
    }
    if is_torn {
        let file = reader.path.display();
        let offset = reader.end.offset;
        tracing::warn!(
            %file, offset,
            "discarding an incomplete write at the end of the Raft log; this is expected after a crash"
        );
    }
    let appender = Appender::open(folder.clone(), reader.end, is_torn)?;
    folder.remove_below(index.marks.first_file)?;
    Ok((index, appender))
}

/// Reads the frames of one log file during log recovery.
struct FileReader {
    path: PathBuf,
    file: BufReader<File>,
    length: u64,
    /// The end of the frames that were applied.
    end: Place,
}

/// A frame that was read from a log file, with the positions of its first entry and of its end.
struct Found {
    frame: Frame,
    entries: Place,
    end: Place,
}

impl FileReader {
    fn open(folder: &Folder, number: u32) -> Result<Self, StorageError> {
        let path = folder.file(number);
        let opened = File::open(&path).and_then(|file| Ok((file.metadata()?.len(), file)));
        let (length, file) = opened.map_err(|error| StorageError::io(&path, error))?;
        let end = Place { file: number, offset: 0 };
        Ok(Self { path, file: BufReader::new(file), length, end })
    }

    /// Applies the file's complete frames to `index`. Returns whether the file is sealed.
    fn replay(&mut self, index: &mut Index) -> Result<bool, StorageError> {
        let mut next = self.read_frame(self.end).map_err(|error| self.io(error))?;
        while let Some(scanned) = next {
            if scanned.frame.action == Action::Seal {
                return Ok(true);
            }
            next = self.read_frame(scanned.end).map_err(|error| self.io(error))?;
            if next.is_none() && self.is_incomplete(&scanned).map_err(|error| self.io(error))? {
                break;
            }
            if let Action::WriteFrom(from) = scanned.frame.action
                && let Some(last) = index.bounds().last
                && from > last + 1
            {
                return Err(self.damage());
            }
            index.apply(scanned.frame, scanned.entries);
            self.end = scanned.end;
        }
        Ok(false)
    }

    /// Reads the frame at `position`, which must be the reader's current position, and skips its
    /// entries.
    fn read_frame(&mut self, position: Place) -> io::Result<Option<Found>> {
        let Some(bytes_left) = self.length.checked_sub(position.offset + HEADER_BYTES as u64)
        else {
            return Ok(None);
        };
        let mut header = [0; HEADER_BYTES];
        self.file.read_exact(&mut header)?;
        let header =
            Header::decode(&header).filter(|header| header.record_bytes as u64 <= bytes_left);
        let Some(header) = header else { return Ok(None) };
        let mut record = vec![0; header.record_bytes];
        self.file.read_exact(&mut record)?;
        let Some(frame) = Frame::decode(position, header, &record) else { return Ok(None) };
        let offset = position.offset + (HEADER_BYTES + record.len()) as u64;
        self.file.seek_relative(frame.entry_bytes().cast_signed())?;
        let end = Place { offset: offset + frame.entry_bytes(), ..position };
        Ok(Some(Found { frame, entries: Place { offset, ..position }, end }))
    }

    /// Returns whether the last frame is torn: a part of its entries is missing, or reads as zeros
    /// up to a sector boundary. An invalid entry without such a part was written and damaged later;
    /// it is kept, and reading it fails.
    fn is_incomplete(&self, scanned: &Found) -> io::Result<bool> {
        let Action::WriteFrom(from) = scanned.frame.action else { return Ok(false) };
        if scanned.end.offset > self.length {
            return Ok(true);
        }
        let bytes = self.read(scanned.entries.offset, scanned.end.offset)?;
        let mut rest = bytes.as_slice();
        let is_intact = (from..).zip(&scanned.frame.entries).all(|(index, info)| {
            let entry = rest.split_off(..info.length as usize);
            entry.is_some_and(|entry| entry_checksum(index, entry) == info.checksum)
        });
        // Entries that share a sector with the record were written with it.
        let skipped =
            scanned.entries.offset.next_multiple_of(SECTOR_BYTES) - scanned.entries.offset;
        let sectors = bytes.get(skipped as usize..).unwrap_or_default();
        Ok(!is_intact && sectors.chunks(SECTOR_BYTES as usize).any(is_zero))
    }

    /// Returns whether a partial write follows the last complete frame.
    ///
    /// # Errors
    /// Fails if a valid frame follows the invalid bytes, which are then damage and not a torn
    /// write.
    fn has_torn_tail(&self) -> Result<bool, StorageError> {
        let tail = self.read(self.end.offset, self.length).map_err(|error| self.io(error))?;
        if is_zero(&tail) {
            return Ok(false);
        }
        let frame_at = |offset: usize| {
            let (header, rest) = tail[offset..].split_first_chunk()?;
            let header = Header::decode(header)?;
            let position = Place { offset: self.end.offset + offset as u64, ..self.end };
            Frame::decode(position, header, rest.get(..header.record_bytes)?)
        };
        if (1..tail.len()).any(|offset| tail[offset] == MAGIC[0] && frame_at(offset).is_some()) {
            Err(self.damage())
        } else {
            Ok(true)
        }
    }

    fn read(&self, start: u64, end: u64) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; (end - start) as usize];
        self.file.get_ref().read_exact_at(&mut bytes, start)?;
        Ok(bytes)
    }

    fn damage(&self) -> StorageError {
        let problem =
            format!("it is damaged at byte {}, before the end of the log", self.end.offset);
        StorageError::beyond_repair(file_name(&self.path), problem)
    }

    fn io(&self, error: io::Error) -> StorageError {
        StorageError::io(&self.path, error)
    }
}

fn is_zero(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| *byte == 0)
}
