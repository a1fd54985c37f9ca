//! Segments: files that hold a range of blocks and never change.
//!
//! ```text
//! zstd frames                        each holds one part of consecutive blocks: length (4), value, ..
//! table of frames, its checksum (4)  postcard
//! length of the table (4)
//! ```
//! Headers, bodies and receipts lie in frames of their own: they compress better so, and a header costs no body.

use super::{
    cache::Cache,
    checksum,
    file::{FileReader, FileWriter},
    record::{Part, Values},
};
use crate::StorageError;
use alloy_primitives::Bytes;
use blockraft_primitives::limits::{BLOCK_CACHE_BYTES_MAX, BLOCK_CACHE_COUNT_MAX};
use serde::{Deserialize, Serialize};
use std::{
    mem,
    path::{Path, PathBuf},
    sync::Arc,
};

/// Target frame size in bytes. A frame is closed after the first value that reaches it.
const FRAME_BYTES: usize = 64 * 1024;
const COMPRESSION_LEVEL: i32 = 3;
/// Names the format in the checksum of the table.
const FORMAT: &[u8] = b"segment 1";

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Frame {
    part: u8,
    first_block: u64,
    offset: u64,
    stored_bytes: usize,
    plain_bytes: usize,
}

/// Writes a segment, block by block.
pub(super) struct SegmentWriter {
    file: FileWriter,
    compressor: zstd::bulk::Compressor<'static>,
    frames: Vec<Frame>,
    /// For each part, the first block and the content of its unfinished frame.
    open: [(u64, Vec<u8>); 3],
}

impl SegmentWriter {
    pub(super) fn create(path: PathBuf) -> Result<Self, StorageError> {
        let compressor = zstd::bulk::Compressor::new(COMPRESSION_LEVEL)
            .map_err(|error| StorageError::io(&path, error))?;
        let file = FileWriter::create(path)?;
        Ok(Self { file, compressor, frames: Vec::new(), open: Default::default() })
    }

    /// Adds the block that follows the last one.
    pub(super) fn push(&mut self, number: u64, values: &Values) -> Result<(), StorageError> {
        for (part, value) in values.iter().enumerate() {
            let (first_block, content) = &mut self.open[part];
            if content.is_empty() {
                *first_block = number;
            }
            let length = u32::try_from(value.len()).expect("no value is longer than 1 GiB");
            content.extend(length.to_be_bytes());
            content.extend_from_slice(value);
            if content.len() >= FRAME_BYTES {
                self.end_frame(part)?;
            }
        }
        Ok(())
    }

    /// Completes the file and syncs it. Returns its size.
    pub(super) fn finish(mut self) -> Result<u64, StorageError> {
        (0..self.open.len()).try_for_each(|part| self.end_frame(part))?;
        self.frames.sort_by_key(|frame| frame.part);
        self.file.finish(FORMAT, &self.frames)
    }

    fn end_frame(&mut self, part: usize) -> Result<(), StorageError> {
        let (first_block, content) = mem::take(&mut self.open[part]);
        if content.is_empty() {
            return Ok(());
        }
        let compressed = self.compressor.compress(&content);
        let compressed = compressed.map_err(|error| StorageError::io(self.file.path(), error))?;
        let offset = self.file.len();
        let stored = checksum::append(&offset.to_be_bytes(), compressed);
        let (stored_bytes, plain_bytes) = (stored.len(), content.len());
        self.frames.push(Frame {
            part: part as u8,
            first_block,
            offset,
            stored_bytes,
            plain_bytes,
        });
        self.file.write(&stored)
    }
}

#[derive(Debug)]
struct Segment {
    file: FileReader,
    /// The frames, sorted by part and first block.
    frames: Vec<Frame>,
}

/// Reads the segments of a folder. It keeps the last used files open and the last used frames decompressed.
#[derive(Debug)]
pub(super) struct SegmentReader {
    folder: PathBuf,
    files: Cache<u64, Segment>,
    /// Cache of frames, keyed by file and offset.
    frames: Cache<(u64, u64), Bytes>,
}

impl SegmentReader {
    pub(super) fn new(folder: &Path) -> Self {
        Self {
            folder: folder.to_owned(),
            files: Cache::new(BLOCK_CACHE_COUNT_MAX / 4, usize::MAX),
            frames: Cache::new(BLOCK_CACHE_COUNT_MAX, BLOCK_CACHE_BYTES_MAX),
        }
    }

    pub(super) fn folder(&self) -> &Path {
        &self.folder
    }

    pub(super) fn path(&self, id: u64) -> PathBuf {
        self.folder.join(format!("{id:010}.blocks"))
    }

    /// Closes the open files, so that the space of deleted ones is freed.
    pub(super) fn close_files(&self) {
        self.files.clear();
    }

    /// Returns a part of a block, with its checksum.
    pub(super) fn value(&self, id: u64, number: u64, part: Part) -> Result<Bytes, StorageError> {
        let segment = self.open(id)?;
        let missing = || segment.file.corrupt(format!("it does not hold block {number}"));
        let target = (part as u8, number);
        let after = segment.frames.partition_point(|f| (f.part, f.first_block) <= target);
        let frame = segment.frames[..after].last().filter(|frame| frame.part == target.0);
        let frame = frame.ok_or_else(missing)?;
        let content = match self.frames.get(&(id, frame.offset)) {
            Some(content) => content,
            None => self.frames.insert((id, frame.offset), segment.read(frame)?, frame.plain_bytes),
        };
        let mut rest = &content[..];
        let mut values = std::iter::from_fn(|| {
            let (length, after) = rest.split_first_chunk()?;
            let value;
            (value, rest) = after.split_at_checked(u32::from_be_bytes(*length) as usize)?;
            Some(value)
        });
        let value = values.nth((number - frame.first_block) as usize).ok_or_else(missing)?;
        Ok(content.slice_ref(value))
    }

    /// Fails unless the file is there with its listed size, and its table of frames is intact.
    pub(super) fn check(&self, id: u64, bytes: u64) -> Result<(), StorageError> {
        self.open(id)?.file.check_size(bytes).inspect_err(|_| self.close_files())
    }

    /// Reads every frame of a file, bypassing the caches.
    pub(super) fn verify(&self, id: u64) -> Result<(), StorageError> {
        let (file, frames) = FileReader::open(self.path(id), FORMAT)?;
        let segment = Segment { file, frames };
        segment.frames.iter().try_for_each(|frame| segment.read(frame).map(drop))
    }

    fn open(&self, id: u64) -> Result<Arc<Segment>, StorageError> {
        if let Some(segment) = self.files.get(&id) {
            return Ok(segment);
        }
        let (file, frames) = FileReader::open(self.path(id), FORMAT)?;
        Ok(self.files.insert(id, Segment { file, frames }, 0))
    }
}

impl Segment {
    fn read(&self, frame: &Frame) -> Result<Bytes, StorageError> {
        let stored = self.file.read_checked(frame.offset, frame.stored_bytes)?;
        let content = zstd::bulk::decompress(&stored, frame.plain_bytes);
        content.map(Bytes::from).map_err(|error| self.file.corrupt(error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The compressor's output may change with its version, so the format is frozen by a file that must stay readable.
    #[test]
    fn bytes_of_a_segment_are_frozen() {
        let file = concat!(
            "28b52ffd200a51000000000006686561646572ca3842c728b52ffd200841000000000004626f6479",
            "f066b70428b52ffd200c610000000000087265636569707473f552a0ed03000700170a0107171508",
            "02072c190cd9fa5fe800000014",
        );
        let dir = tempfile::tempdir().unwrap();
        let reader = SegmentReader::new(dir.path());
        std::fs::write(reader.path(1), alloy_primitives::hex::decode(file).unwrap()).unwrap();
        let values = Part::STORED.map(|part| reader.value(1, 7, part).unwrap().to_vec());
        assert_eq!(values, ["header", "body", "receipts"].map(str::as_bytes));
        assert!(reader.value(1, 8, Part::Body).is_err());
    }
}
