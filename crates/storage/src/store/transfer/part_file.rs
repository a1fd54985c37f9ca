//! A file of parts: `magic (8)`, then `length (4), part` for each.

use super::Part;
use crate::{StorageError, datadir};
use std::{
    fs::File,
    io::{self, BufRead, BufReader, Read, Write},
    path::{Path, PathBuf},
};

/// The last byte is the version. Earlier releases have 0 there, see `snapshot.rs`.
const MAGIC: [u8; 8] = *b"BRSNAP\0\x01";

/// Writes a file under a temporary name. Dropped without [`Self::finish`], it leaves nothing.
#[derive(Debug)]
pub(crate) struct PartWriter {
    path: PathBuf,
    temporary: PathBuf,
    file: File,
    bytes: u64,
}

impl PartWriter {
    pub(crate) fn create(path: &Path) -> Result<Self, StorageError> {
        let mut temporary = path.as_os_str().to_owned();
        temporary.push(datadir::TEMPORARY);
        let file = File::create(&temporary).map_err(|error| StorageError::io(path, error))?;
        let mut writer =
            Self { path: path.to_owned(), temporary: temporary.into(), file, bytes: 0 };
        writer.put(&MAGIC)?;
        Ok(writer)
    }

    pub(crate) fn write(&mut self, part: &Part) -> Result<(), StorageError> {
        let bytes = part.encode();
        let length = u32::try_from(bytes.len()).expect("limits keep a part far below 4 GiB");
        self.put(&length.to_be_bytes())?;
        self.put(&bytes)
    }

    /// Syncs the file and gives it its name. Returns its length.
    pub(crate) fn finish(self) -> Result<u64, StorageError> {
        self.file.sync_all().map_err(|error| StorageError::io(&self.path, error))?;
        let path = std::path::absolute(&self.path).map_err(|e| StorageError::io(&self.path, e))?;
        datadir::rename(&self.temporary, &path)?;
        Ok(self.bytes)
    }

    fn put(&mut self, bytes: &[u8]) -> Result<(), StorageError> {
        self.bytes += bytes.len() as u64;
        self.file.write_all(bytes).map_err(|error| StorageError::io(&self.path, error))
    }
}

impl Drop for PartWriter {
    fn drop(&mut self) {
        // After a failure, its cause says more than why the file stays.
        let _ = std::fs::remove_file(&self.temporary);
    }
}

/// Reads the parts of a file in order.
#[derive(Debug)]
pub(crate) struct PartReader {
    path: PathBuf,
    file: BufReader<File>,
}

impl PartReader {
    /// Opens a file; `None` if it is of another kind.
    pub(crate) fn open(path: &Path) -> Result<Option<Self>, StorageError> {
        let file = File::open(path).map_err(|error| StorageError::io(path, error))?;
        let mut reader = Self { path: path.to_owned(), file: BufReader::new(file) };
        Ok((reader.read(MAGIC.len() as u64)? == MAGIC).then_some(reader))
    }

    /// The next part; `None` at the end of the file.
    pub(crate) fn next(&mut self) -> Result<Option<Part>, StorageError> {
        if self.file.fill_buf().map_err(|error| StorageError::io(&self.path, error))?.is_empty() {
            return Ok(None);
        }
        let place = format!("snapshot {}", self.path.display());
        let short = || StorageError::corrupt(&place, "it ends too early");
        let length = u32::from_be_bytes(self.read(4)?.try_into().map_err(|_| short())?);
        let bytes = self.read(length.into())?;
        if bytes.len() != length as usize {
            return Err(short());
        }
        Part::decode(&bytes, &place).map(Some)
    }

    /// Up to `length` bytes: memory follows the file, not a damaged length.
    fn read(&mut self, length: u64) -> Result<Vec<u8>, StorageError> {
        let mut bytes = Vec::new();
        let read: io::Result<_> = self.file.by_ref().take(length).read_to_end(&mut bytes);
        read.map(|_| bytes).map_err(|error| StorageError::io(&self.path, error))
    }
}
