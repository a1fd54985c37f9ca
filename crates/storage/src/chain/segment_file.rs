//! Segments: files that hold a range of blocks and never change.
//!
//! ```text
//! zstd frames                        each holds one part of consecutive blocks:
//!                                    length (4), value, ..
//! table of frames, its checksum (4)  postcard
//! length of the table (4)
//! ```
//! Headers, bodies and receipts are stored in separate frames. They compress better that way, and
//! reading a header does not decompress a body.
//!
//! In format 2, a large block has an empty body and empty receipts in those frames. It has one
//! frame for each of its slices instead (`block_chunks.rs`), and one for its outline, which lists
//! them. A segment without a large block is written in format 1.

use super::{
    block_chunks::{BlockSliceDirectory, SLICE_TARGET_BYTES, SlicedBlock},
    block_record::{EncodedBlockParts, StoredBlockPart},
    immutable_file::{ImmutableFileReader, ImmutableFileWriter},
    size_bounded_cache::BoundedCache,
};
use crate::{StorageError, mdbx::checksum};
use alloy_primitives::Bytes;
use blockraft_primitives::limits::{
    BLOCK_CACHE_BYTES_MAX, BLOCK_INDEX_CACHE_BYTES_MAX, OPEN_SEGMENT_COUNT_MAX,
};
use serde::{Deserialize, Serialize};
use std::{
    mem,
    path::{Path, PathBuf},
    sync::Arc,
};
use zstd::bulk::{Compressor, Decompressor};

/// Target size in bytes of a zstd frame in a segment file of blocks. A frame is closed after the
/// first value that reaches it.
const FRAME_TARGET_BYTES: usize = 64 * 1024;
const COMPRESSION_LEVEL: i32 = 3;
/// The level for the slices of a large block, which takes a third less time for the same size.
/// Level 1 misses many of the dictionary's addresses, and makes transfers up to 30 % larger.
const FAST_COMPRESSION_LEVEL: i32 = 2;
/// The largest dictionary, in bytes, in which [`FAST_COMPRESSION_LEVEL`] finds the addresses.
const FAST_DICTIONARY_BYTES_MAX: usize = 64 * 1024;
/// The identifier of segment format 1. The checksum of the frame table includes the identifier.
const SEGMENT_FORMAT_1: &[u8] = b"segment 1";
const SEGMENT_FORMAT_2: &[u8] = b"segment 2";
/// The minimum combined size of body and receipts, in bytes, at which a block is stored in slices.
const SLICED_BLOCK_BYTES_MIN: usize = 2 * SLICE_TARGET_BYTES;
/// The type code of a segment frame that holds a large block's outline: the table of contents of
/// its slices. Lower kinds are those of [`StoredBlockPart::STORED`].
const OUTLINE_FRAME: u8 = 3;
/// The type code of a segment frame that holds one slice (a group of consecutive transactions) of a
/// large block.
const SLICE_FRAME: u8 = 4;

/// The location and size of one zstd frame in a segment file.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct SegmentZstdFrame {
    part: u8,
    first_block: u64,
    offset: u64,
    stored_bytes: usize,
    plain_bytes: usize,
}

/// The table of contents of a large block that is stored in slices, with the locations of its
/// slices, as a segment frame stores it in postcard.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct StoredBlockSliceDirectory {
    pub(super) outline: BlockSliceDirectory,
    /// The zstd dictionary with which the block's slices (groups of transactions) are compressed.
    dictionary: Bytes,
    /// The location of the zstd frame of each of the block's slices (groups of transactions).
    frames: Vec<SegmentZstdFrame>,
}

/// Writes a segment (an immutable, compressed file of consecutive blocks), block by block.
pub(super) struct SegmentWriter {
    file: ImmutableFileWriter,
    compressor: Compressor<'static>,
    frames: Vec<SegmentZstdFrame>,
    /// For headers, bodies and receipts, the first block and the content of its unfinished frame.
    open_frames: [(u64, Vec<u8>); 3],
}

impl SegmentWriter {
    pub(super) fn create(path: PathBuf) -> Result<Self, StorageError> {
        let compressor =
            Compressor::new(COMPRESSION_LEVEL).map_err(|error| StorageError::io(&path, error))?;
        let file = ImmutableFileWriter::create(path)?;
        Ok(Self { file, compressor, frames: Vec::new(), open_frames: Default::default() })
    }

    /// Appends the next block to the segment. See [`SlicedBlock::new`] for `hash_tags`.
    pub(super) fn push(
        &mut self,
        number: u64,
        values: &EncodedBlockParts,
        hash_tags: Option<Bytes>,
    ) -> Result<(), StorageError> {
        let is_large = is_stored_in_slices(values);
        let [header, body, receipts] = values;
        let mut values: [&[u8]; 3] = [header, body, receipts];
        // A damaged block cannot be split into slices, and is stored unchanged.
        if is_large && let Ok(block) = SlicedBlock::new(number, body, receipts, hash_tags) {
            self.write_slices(number, block)?;
            values[1..].fill(&[]);
        }
        for (part, value) in values.iter().enumerate() {
            let (first_block, content) = &mut self.open_frames[part];
            if content.is_empty() {
                *first_block = number;
            }
            let length = u32::try_from(value.len()).expect("no value is longer than 1 GiB");
            content.extend(length.to_be_bytes());
            content.extend_from_slice(value);
            if content.len() >= FRAME_TARGET_BYTES {
                self.finish_frame(part)?;
            }
        }
        Ok(())
    }

    /// Completes the file and syncs it. Returns its size.
    pub(super) fn finish(mut self) -> Result<u64, StorageError> {
        (0..self.open_frames.len()).try_for_each(|part| self.finish_frame(part))?;
        self.frames.sort_by_key(|frame| frame.part);
        let has_slices = self.frames.last().is_some_and(|frame| frame.part == OUTLINE_FRAME);
        self.file.finish(if has_slices { SEGMENT_FORMAT_2 } else { SEGMENT_FORMAT_1 }, &self.frames)
    }

    fn finish_frame(&mut self, part: usize) -> Result<(), StorageError> {
        let (first_block, content) = mem::take(&mut self.open_frames[part]);
        if content.is_empty() {
            return Ok(());
        }
        self.frames.push(write_frame(
            &mut self.file,
            &mut self.compressor,
            part as u8,
            first_block,
            &content,
        )?);
        Ok(())
    }

    fn write_slices(&mut self, number: u64, block: SlicedBlock) -> Result<(), StorageError> {
        let dictionary = block.compression_dictionary();
        let level = if dictionary.len() <= FAST_DICTIONARY_BYTES_MAX {
            FAST_COMPRESSION_LEVEL
        } else {
            COMPRESSION_LEVEL
        };
        let mut compressor = Compressor::with_dictionary(level, &dictionary)
            .map_err(|error| StorageError::io(self.file.path(), error))?;
        let write = |slice: &Bytes| {
            write_frame(&mut self.file, &mut compressor, SLICE_FRAME, number, slice)
        };
        let frames = block.slices.iter().map(write).collect::<Result<_, _>>()?;
        let stored = StoredBlockSliceDirectory { outline: block.outline, dictionary, frames };
        let content = postcard::to_vec(&stored).expect("numbers and bytes always serialise");
        self.frames.push(write_frame(
            &mut self.file,
            &mut self.compressor,
            OUTLINE_FRAME,
            number,
            &content,
        )?);
        Ok(())
    }
}

/// Returns whether a block is large enough for a segment to store it in slices.
pub(super) fn is_stored_in_slices([_, body, receipts]: &EncodedBlockParts) -> bool {
    body.len() + receipts.len() >= SLICED_BLOCK_BYTES_MIN
}

fn write_frame(
    file: &mut ImmutableFileWriter,
    compressor: &mut Compressor<'_>,
    part: u8,
    first_block: u64,
    content: &[u8],
) -> Result<SegmentZstdFrame, StorageError> {
    let compressed =
        compressor.compress(content).map_err(|error| StorageError::io(file.path(), error))?;
    let offset = file.len();
    let stored = checksum::append_checksum(&offset.to_be_bytes(), compressed);
    file.write(&stored)?;
    Ok(SegmentZstdFrame {
        part,
        first_block,
        offset,
        stored_bytes: stored.len(),
        plain_bytes: content.len(),
    })
}

/// An open segment file with its frame table.
#[derive(Debug)]
struct SegmentFile {
    file: ImmutableFileReader,
    /// The file's zstd frames, sorted by block part (header, body or receipts) and first block.
    frames: Vec<SegmentZstdFrame>,
}

/// Reads the segment files of a folder. It keeps the last used files open and the last used frames
/// decompressed.
#[derive(Debug)]
pub(super) struct SegmentReader {
    folder: PathBuf,
    files: BoundedCache<u64, SegmentFile>,
    /// Cache of decompressed zstd frames, keyed by file and offset.
    pub(super) frames: BoundedCache<(u64, u64), Bytes>,
    /// Cache of the tables of contents of large blocks, keyed by file and block.
    pub(super) outlines: BoundedCache<(u64, u64), StoredBlockSliceDirectory>,
}

impl SegmentReader {
    pub(super) fn new(folder: &Path) -> Self {
        Self {
            folder: folder.to_owned(),
            files: BoundedCache::with_count_limit(OPEN_SEGMENT_COUNT_MAX),
            frames: BoundedCache::within_budget(BLOCK_CACHE_BYTES_MAX),
            outlines: BoundedCache::within_budget(BLOCK_INDEX_CACHE_BYTES_MAX),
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

    /// Returns the header, body and receipts of a block, with their checksums.
    pub(super) fn read_parts(
        &self,
        id: u64,
        number: u64,
    ) -> Result<EncodedBlockParts, StorageError> {
        // The empty values of a sliced block are read too, so that a scrub covers every frame.
        let [header, body, receipts] =
            StoredBlockPart::STORED.map(|part| self.read_part(id, number, part));
        let mut values = [header?, body?, receipts?];
        if let Some(stored) = self.read_outline(id, number)? {
            [values[1], values[2]] = self.open(id)?.join_slices(&stored)?;
        }
        Ok(values)
    }

    /// Returns the table of contents of a large block that is stored in slices (groups of
    /// transactions).
    pub(super) fn read_outline(
        &self,
        id: u64,
        number: u64,
    ) -> Result<Option<Arc<StoredBlockSliceDirectory>>, StorageError> {
        let segment = self.open(id)?;
        let frame =
            segment.find_frame(OUTLINE_FRAME, number).filter(|frame| frame.first_block == number);
        let Some(frame) = frame else { return Ok(None) };
        let load = || segment.read_outline(frame).map(|stored| (stored, frame.plain_bytes));
        self.outlines.get_or_load((id, number), load).map(Some)
    }

    /// Reads one slice (a group of transactions with their receipts) of a large block.
    pub(super) fn read_slice(
        &self,
        id: u64,
        stored: &StoredBlockSliceDirectory,
        slice_index: usize,
    ) -> Result<Bytes, StorageError> {
        self.frame_content(id, &stored.frames[slice_index], &stored.dictionary)
    }

    /// Returns the header, body or receipts of a block, with the checksum. Body and receipts are
    /// empty if the block is stored in slices.
    pub(super) fn read_part(
        &self,
        id: u64,
        number: u64,
        part: StoredBlockPart,
    ) -> Result<Bytes, StorageError> {
        let segment = self.open(id)?;
        let missing = || segment.file.corruption_error(format!("it does not hold block {number}"));
        let frame = segment.find_frame(part as u8, number).ok_or_else(missing)?;
        let content = self.frame_content(id, frame, &[])?;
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

    /// Fails unless the segment file exists, has the size in the catalog, and has an intact frame
    /// table.
    pub(super) fn verify_size(&self, id: u64, bytes: u64) -> Result<(), StorageError> {
        self.open(id)?.file.verify_size(bytes).inspect_err(|_| self.close_files())
    }

    /// Reads every frame of a file, bypassing the caches, and checks that slices restore their
    /// blocks.
    pub(super) fn verify_frames(&self, id: u64) -> Result<(), StorageError> {
        let segment = SegmentFile::open(self.path(id))?;
        for frame in &segment.frames {
            if frame.part == OUTLINE_FRAME {
                let [body, receipts] = segment.join_slices(&segment.read_outline(frame)?)?;
                StoredBlockPart::Body.verify_checksum(frame.first_block, &body)?;
                StoredBlockPart::Receipts.verify_checksum(frame.first_block, &receipts)?;
            } else {
                segment.read_frame(frame, &[])?;
            }
        }
        Ok(())
    }

    fn frame_content(
        &self,
        id: u64,
        frame: &SegmentZstdFrame,
        dictionary: &[u8],
    ) -> Result<Bytes, StorageError> {
        let load = || {
            self.open(id)?.read_frame(frame, dictionary).map(|content| (content, frame.plain_bytes))
        };
        self.frames.get_or_load((id, frame.offset), load).map(Arc::unwrap_or_clone)
    }

    fn open(&self, id: u64) -> Result<Arc<SegmentFile>, StorageError> {
        self.files.get_or_load(id, || Ok((SegmentFile::open(self.path(id))?, 0)))
    }
}

impl SegmentFile {
    fn open(path: PathBuf) -> Result<Self, StorageError> {
        let (file, frames) =
            ImmutableFileReader::open(path, &[SEGMENT_FORMAT_1, SEGMENT_FORMAT_2])?;
        Ok(Self { file, frames })
    }

    /// Returns the last zstd frame of headers, bodies or another block part that begins at or
    /// before a block.
    fn find_frame(&self, part: u8, number: u64) -> Option<&SegmentZstdFrame> {
        let after = self.frames.partition_point(|f| (f.part, f.first_block) <= (part, number));
        self.frames[..after].last().filter(|frame| frame.part == part)
    }

    fn read_frame(
        &self,
        frame: &SegmentZstdFrame,
        dictionary: &[u8],
    ) -> Result<Bytes, StorageError> {
        self.decompress_frame(frame, &mut self.decompressor(dictionary)?)
    }

    fn decompressor(&self, dictionary: &[u8]) -> Result<Decompressor<'static>, StorageError> {
        Decompressor::with_dictionary(dictionary)
            .map_err(|error| self.file.corruption_error(error.to_string()))
    }

    fn decompress_frame(
        &self,
        frame: &SegmentZstdFrame,
        decompressor: &mut Decompressor<'_>,
    ) -> Result<Bytes, StorageError> {
        let stored = self.file.read_verified(frame.offset, frame.stored_bytes)?;
        let content = decompressor.decompress(&stored, frame.plain_bytes);
        content.map(Bytes::from).map_err(|error| self.file.corruption_error(error.to_string()))
    }

    fn read_outline(
        &self,
        frame: &SegmentZstdFrame,
    ) -> Result<StoredBlockSliceDirectory, StorageError> {
        let stored =
            postcard::from_bytes::<StoredBlockSliceDirectory>(&self.read_frame(frame, &[])?).ok();
        let stored = stored.filter(|stored| stored.frames.len() == stored.outline.slices.len());
        stored.ok_or_else(|| {
            self.file.corruption_error(format!(
                "the layout record of block {} is malformed",
                frame.first_block
            ))
        })
    }

    /// Restores the body and the receipts of a block from its slices.
    fn join_slices(&self, stored: &StoredBlockSliceDirectory) -> Result<[Bytes; 2], StorageError> {
        let mut decompressor = self.decompressor(&stored.dictionary)?;
        let slices =
            stored.frames.iter().map(|frame| self.decompress_frame(frame, &mut decompressor));
        Ok(stored.outline.join_slices(&slices.collect::<Result<Vec<_>, _>>()?))
    }
}

#[cfg(test)]
mod tests;
