//! Write-once files that consist of checksummed pieces and a trailer that describes them.
//!
//! A file is valid only once the chain's catalog lists it, so it needs no temporary name.

use crate::{
    StorageError,
    datadir::sync_dir,
    mdbx::checksum::{self, CHECKSUM_BYTES},
};
use serde::{Serialize, de::DeserializeOwned};
use std::{
    fs::File,
    io::{self, BufWriter, Write},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
};

const WRITE_BUFFER_BYTES: usize = 256 * 1024;
/// The interval, in bytes, at which a long file is synced while it is written. One large sync at
/// the end would delay the Raft log's.
const SYNC_INTERVAL_BYTES: u64 = 16 << 20;
const TRAILER_LENGTH_BYTES: u64 = 4;

/// Writes an immutable, checksummed file of blocks (a segment) or of the block index (a run).
#[derive(Debug)]
pub(super) struct ImmutableFileWriter {
    path: PathBuf,
    file: BufWriter<File>,
    len: u64,
}

impl ImmutableFileWriter {
    #[expect(
        clippy::disallowed_methods,
        reason = "a segment is synced before the catalog lists it"
    )]
    pub(super) fn create(path: PathBuf) -> Result<Self, StorageError> {
        let file = File::create(&path).map_err(|error| StorageError::io(&path, error))?;
        Ok(Self { path, file: BufWriter::with_capacity(WRITE_BUFFER_BYTES, file), len: 0 })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn len(&self) -> u64 {
        self.len
    }

    pub(super) fn write(&mut self, bytes: &[u8]) -> Result<(), StorageError> {
        self.file.write_all(bytes).map_err(|error| StorageError::io(&self.path, error))?;
        let previous_len = self.len;
        self.len += bytes.len() as u64;
        if previous_len / SYNC_INTERVAL_BYTES == self.len / SYNC_INTERVAL_BYTES {
            Ok(())
        } else {
            self.sync()
        }
    }

    /// Writes the trailer and makes the file durable. Returns its size.
    pub(super) fn finish(
        mut self,
        format: &[u8],
        trailer: &impl Serialize,
    ) -> Result<u64, StorageError> {
        let trailer = checksum::encode_with_checksum(format, trailer);
        self.write(&trailer)?;
        self.write(&(trailer.len() as u32).to_be_bytes())?;
        self.sync()?;
        sync_dir(self.path.parent().unwrap_or(&self.path))?;
        Ok(self.len)
    }

    fn sync(&mut self) -> Result<(), StorageError> {
        let synced = self.file.flush().and_then(|()| self.file.get_ref().sync_data());
        synced.map_err(|error| StorageError::io(&self.path, error))
    }
}

/// Reads an immutable, checksummed file of blocks (a segment) or of the block index (a run).
#[derive(Debug)]
pub(super) struct ImmutableFileReader {
    path: PathBuf,
    file: File,
    len: u64,
}

impl ImmutableFileReader {
    /// Opens a file and reads its trailer, which may have any of `formats`.
    pub(super) fn open<T: DeserializeOwned>(
        path: PathBuf,
        formats: &[&[u8]],
    ) -> Result<(Self, T), StorageError> {
        let file = File::open(&path).map_err(|error| StorageError::io(&path, error))?;
        let len = file.metadata().map_err(|error| StorageError::io(&path, error))?.len();
        let reader = Self { path, file, len };
        let damaged_trailer = || reader.corruption_error("its end is damaged");
        let end = len.checked_sub(TRAILER_LENGTH_BYTES).ok_or_else(damaged_trailer)?;
        let length = reader.read(end, TRAILER_LENGTH_BYTES as usize)?;
        let length = length.iter().fold(0, |length, byte| length << 8 | u64::from(*byte));
        let start = end.checked_sub(length).ok_or_else(damaged_trailer)?;
        let trailer = reader.read(start, length as usize)?;
        let trailer = formats.iter().find_map(|format| checksum::decode_verified(format, &trailer));
        let trailer = trailer.ok_or_else(damaged_trailer)?;
        Ok((reader, trailer))
    }

    /// Fails unless the file has the size that the database's catalog of block files records.
    pub(super) fn verify_size(&self, expected_bytes: u64) -> Result<(), StorageError> {
        if self.len == expected_bytes {
            return Ok(());
        }
        Err(self.corruption_error(format!(
            "it has {} bytes, but should have {expected_bytes}",
            self.len
        )))
    }

    /// Reads a piece of the file, verifies its checksum, and returns it without the checksum. The
    /// checksum also covers the offset.
    pub(super) fn read_verified(&self, offset: u64, len: usize) -> Result<Vec<u8>, StorageError> {
        let mut bytes = self.read(offset, len)?;
        if checksum::verify_checksum(&offset.to_be_bytes(), &bytes).is_none() {
            return Err(self.corruption_error(format!(
                "the data at offset {offset} does not match its checksum"
            )));
        }
        bytes.truncate(len - CHECKSUM_BYTES);
        Ok(bytes)
    }

    pub(super) fn corruption_error(&self, problem: impl Into<String>) -> StorageError {
        StorageError::corrupt(self.path.display().to_string(), problem)
    }

    fn read(&self, offset: u64, len: usize) -> Result<Vec<u8>, StorageError> {
        let mut bytes = vec![0; len];
        match self.file.read_exact_at(&mut bytes, offset) {
            Ok(()) => Ok(bytes),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                Err(self.corruption_error("it is truncated"))
            }
            Err(error) => Err(StorageError::io(&self.path, error)),
        }
    }
}
