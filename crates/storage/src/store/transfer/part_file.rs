//! The format of a backup's files.
//!
//! ```text
//! magic (7), version (1)
//! length (4), zstd of a piece of genesis.json, crc32c (4)   for each piece; from version 2 on
//! 0 (4)                                                     from version 2 on
//! length (4), part                                          for each part
//! ```
//! Version 0 is the snapshot file of `migrate/snapshot.rs`. Files without a genesis are written in
//! version 1.

use super::Part;
use crate::{
    StorageError,
    error::{blame, damaged, unreadable},
};
use blockraft_primitives::ClusterGenesis;
use std::{
    fmt,
    fs::File,
    io::{self, BufRead, BufReader, Cursor, Read, Write},
    path::{Path, PathBuf},
};

const MAGIC: [u8; 7] = *b"BRSNAP\0";
const SNAPSHOT_VERSION: u8 = 0;
const PARTS_VERSION: u8 = 1;
const GENESIS_VERSION: u8 = 2;
/// The size of a piece of the genesis before compression.
const PIECE_BYTES: usize = 1 << 20;
const COMPRESSION_LEVEL: i32 = 1;

/// A byte stream from which a backup is read.
pub(crate) type Input = Box<dyn Read + Send>;

/// The length and the crc32c of a file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Digest {
    pub(crate) bytes: u64,
    pub(crate) checksum: u32,
}

impl Digest {
    fn add(&mut self, bytes: &[u8]) {
        self.bytes += bytes.len() as u64;
        self.checksum = crc32c::crc32c_append(self.checksum, bytes);
    }
}

/// Writes a backup file: the header, an optional genesis, and length-prefixed parts.
pub(crate) struct PartWriter<'a> {
    /// Names the output in errors.
    path: &'a Path,
    output: &'a mut dyn Write,
    digest: Digest,
}

impl<'a> PartWriter<'a> {
    /// Writes the start of a file, with the genesis if one is given.
    pub(crate) fn begin(
        output: &'a mut dyn Write,
        path: &'a Path,
        genesis: Option<&ClusterGenesis>,
    ) -> Result<Self, StorageError> {
        let mut writer = Self { path, output, digest: Digest::default() };
        writer.write_start(genesis).map_err(|error| StorageError::io(path, error))?;
        Ok(writer)
    }

    pub(crate) fn write(&mut self, part: &Part) -> Result<(), StorageError> {
        self.put_frame(&part.encode()).map_err(|error| StorageError::io(self.path, error))
    }

    pub(crate) fn flush(&mut self) -> Result<(), StorageError> {
        self.output.flush().map_err(|error| StorageError::io(self.path, error))
    }

    /// Flushes the output, and returns its digest.
    pub(crate) fn finish(mut self) -> Result<Digest, StorageError> {
        self.flush()?;
        Ok(self.digest)
    }

    fn write_start(&mut self, genesis: Option<&ClusterGenesis>) -> io::Result<()> {
        self.put(&MAGIC)?;
        let Some(genesis) = genesis else { return self.put(&[PARTS_VERSION]) };
        self.put(&[GENESIS_VERSION])?;
        let mut pieces = GenesisWriter { file: self, piece: Vec::new() };
        genesis.write_json(&mut pieces)?;
        pieces.flush()?;
        self.put_frame(&[])
    }

    fn put_frame(&mut self, bytes: &[u8]) -> io::Result<()> {
        let length = u32::try_from(bytes.len()).expect("limits keep a part far below 4 GiB");
        self.put(&length.to_be_bytes())?;
        self.put(bytes)
    }

    fn put(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.digest.add(bytes);
        self.output.write_all(bytes)
    }
}

/// Writes the genesis JSON to a backup file, in separately compressed pieces.
struct GenesisWriter<'a, 'b> {
    file: &'a mut PartWriter<'b>,
    piece: Vec<u8>,
}

impl Write for GenesisWriter<'_, '_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = bytes.len().min(PIECE_BYTES - self.piece.len());
        self.piece.extend_from_slice(&bytes[..count]);
        if self.piece.len() == PIECE_BYTES {
            self.flush()?;
        }
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.piece.is_empty() {
            return Ok(());
        }
        let mut frame = zstd::bulk::compress(&self.piece, COMPRESSION_LEVEL)?;
        frame.extend(crc32c::crc32c(&frame).to_be_bytes());
        self.piece.clear();
        self.file.put_frame(&frame)
    }
}

/// An opened backup file, in the format that its first bytes indicate.
pub(crate) enum Format {
    Parts(PartReader),
    /// A snapshot file of an earlier release, from its first byte.
    Snapshot(Input),
}

/// Reads the genesis and the parts of one backup file, in order.
pub(crate) struct PartReader {
    path: PathBuf,
    input: BufReader<Input>,
    digest: Digest,
    /// Whether the next frame belongs to the genesis.
    is_in_genesis: bool,
}

impl PartReader {
    /// Opens a backup file and detects its format.
    pub(crate) fn open(path: &Path) -> Result<Format, StorageError> {
        let file = File::open(path).map_err(|error| unreadable(path, error))?;
        Self::from_input(Box::new(file), path)
    }

    /// Detects the format of a backup from its first bytes. `path` names the input in errors.
    pub(crate) fn from_input(input: Input, path: &Path) -> Result<Format, StorageError> {
        let path = path.to_owned();
        let input = BufReader::new(input);
        let mut reader = Self { path, input, digest: Digest::default(), is_in_genesis: false };
        let start = reader.read(MAGIC.len() as u64 + 1)?;
        let problem = match (start.strip_prefix(&MAGIC[..]), &start[..]) {
            (Some([SNAPSHOT_VERSION]), _) => {
                let whole = Cursor::new(start.clone()).chain(reader.input);
                return Ok(Format::Snapshot(Box::new(whole)));
            }
            (Some([version @ (PARTS_VERSION | GENESIS_VERSION)]), _) => {
                reader.is_in_genesis = *version == GENESIS_VERSION;
                return Ok(Format::Parts(reader));
            }
            (Some([_]), _) => "it has an unknown version, which a newer release may read",
            (_, []) => "it is empty",
            (_, [0x1f, 0x8b, ..]) => "it is compressed with gzip and must be unpacked first",
            (_, [0x28, 0xb5, 0x2f, 0xfd, ..]) => {
                "it is compressed with zstd and must be unpacked first"
            }
            (_, [0xff, 0xfe, ..]) => "a shell has converted it to UTF-16 text",
            _ => "it does not begin like a backup",
        };
        Err(damaged(&reader.path, problem))
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// The digest of the bytes that were read so far.
    pub(crate) fn digest(&self) -> Digest {
        self.digest
    }

    /// Parses the genesis; `None` if the file has none. Must be called before [`Self::next`].
    pub(crate) fn genesis(&mut self) -> Result<Option<ClusterGenesis>, StorageError> {
        if !self.is_in_genesis {
            return Ok(None);
        }
        let mut pieces = GenesisReader { file: self, piece: Cursor::default(), failure: None };
        let parsed = ClusterGenesis::from_stored_json(&mut pieces);
        match pieces.failure {
            Some(failure) => Err(failure),
            None => parsed.map(Some).map_err(|error| damaged(&self.path, error)),
        }
    }

    /// Returns the next part; `None` at the end of the file.
    pub(crate) fn next(&mut self) -> Result<Option<Part>, StorageError> {
        while self.next_piece()?.is_some() {}
        if self.input.fill_buf().map_err(|error| unreadable(&self.path, error))?.is_empty() {
            return Ok(None);
        }
        let frame = self.frame()?;
        Part::decode(&frame, "").map(Some).map_err(|error| blame(&self.path, error))
    }

    /// Returns the next piece of the genesis, still compressed.
    fn next_piece(&mut self) -> Result<Option<Vec<u8>>, StorageError> {
        if !self.is_in_genesis {
            return Ok(None);
        }
        let frame = self.frame()?;
        self.is_in_genesis = !frame.is_empty();
        match frame.split_last_chunk() {
            _ if frame.is_empty() => Ok(None),
            Some((piece, crc)) if crc32c::crc32c(piece).to_be_bytes() == *crc => {
                Ok(Some(piece.to_vec()))
            }
            _ => Err(damaged(&self.path, "the genesis does not match its checksum")),
        }
    }

    fn frame(&mut self) -> Result<Vec<u8>, StorageError> {
        if let Ok(length) = self.read(4)?.try_into().map(u32::from_be_bytes) {
            let bytes = self.read(length.into())?;
            if bytes.len() == length as usize {
                return Ok(bytes);
            }
        }
        Err(damaged(&self.path, "the file is truncated"))
    }

    /// Reads up to `length` bytes. The buffer grows with the input, because the length may be
    /// damaged.
    fn read(&mut self, length: u64) -> Result<Vec<u8>, StorageError> {
        let mut bytes = Vec::new();
        let read = self.input.by_ref().take(length).read_to_end(&mut bytes);
        read.map_err(|error| unreadable(&self.path, error))?;
        self.digest.add(&bytes);
        Ok(bytes)
    }
}

impl fmt::Debug for PartReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PartReader").field("path", &self.path).finish_non_exhaustive()
    }
}

/// Reads the genesis JSON from the compressed pieces in a backup file.
struct GenesisReader<'a> {
    file: &'a mut PartReader,
    piece: Cursor<Vec<u8>>,
    /// The error that ended the reading of pieces early.
    failure: Option<StorageError>,
}

impl Read for GenesisReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.failure.is_none() && self.piece.fill_buf()?.is_empty() {
            match self.file.next_piece() {
                Ok(Some(piece)) => {
                    self.piece = Cursor::new(zstd::bulk::decompress(&piece, PIECE_BYTES)?);
                }
                Ok(None) => {}
                Err(failure) => self.failure = Some(failure),
            }
        }
        self.piece.read(buffer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloy_primitives::hex;

    /// The compressor's output may change with its version, so the format is frozen by a file that
    /// must stay readable.
    #[test]
    fn backup_file_format_with_genesis_is_stable() {
        let file = hex::decode(concat!(
            "4252534e415000020000002528b52ffd2018c100007b22636f6e666967223a7b22636861696e4964",
            "223a377d2cf3b953290000002e28b52ffd2021090100226761734c696d6974223a22307831303030",
            "3030222c22616c6c6f63223a7b7d7d86a1fb9c00000000000000060100e2c3efa5",
        ))
        .unwrap();
        let opened = PartReader::from_input(Box::new(Cursor::new(file)), Path::new("test"));
        let Ok(Format::Parts(mut reader)) = opened else { panic!("not a file of parts") };
        assert_eq!(reader.genesis().unwrap().unwrap().spec.chain_id, 7);
        assert_eq!(reader.next().unwrap(), Some(Part::Hash(None)));
        assert_eq!(reader.next().unwrap(), None);
    }
}
