//! The format of a backup's files.
//!
//! ```text
//! magic (7), version (1)
//! length (4), zstd of a piece of genesis.json, crc32c (4)   for each piece; from version 2 on
//! 0 (4)                                                     from version 2 on
//! length (4), part                                          for each part
//! ```
//! Version 0 is the snapshot file of `migrate/snapshot.rs`. Files without a genesis are written in
//! version 1. The first piece begins with a summary of the genesis, in a skippable frame of zstd,
//! which releases up to 0.6.0 neither write nor notice.

use super::StateTransferPart;
use crate::{
    StorageError,
    datadir::{
        DataDir,
        file_digest::{DigestingStream, FileDigest},
        genesis_summary::{GenesisSummary, stored_rules_text},
        genesis_workspace::backup_source_workspace,
    },
    error::{attribute_to_backup_file, damaged_backup_error, unreadable_backup_error},
};
use alloy_primitives::B256;
use blockraft_genesis::{ClusterGenesis, GenesisError, GenesisWorkspace};
use blockraft_input::DecompressingReader;
use std::{
    fs::File,
    io::{self, BufRead, BufReader, Cursor, Read, Write},
    path::{Path, PathBuf},
    sync::Arc,
};

const BACKUP_MAGIC: [u8; 7] = *b"BRSNAP\0";
const LEGACY_SNAPSHOT_VERSION: u8 = 0;
const VERSION_WITHOUT_GENESIS: u8 = 1;
const VERSION_WITH_GENESIS: u8 = 2;
/// The uncompressed size of each piece in which a backup file stores the genesis JSON.
const GENESIS_PIECE_BYTES: usize = 1 << 20;
const SKIPPABLE_FRAME_MAGIC: [u8; 4] = 0x184d_2a50_u32.to_le_bytes();
const COMPRESSION_LEVEL: i32 = 1;

/// A byte stream from which a backup is read.
pub(crate) type BackupInputStream = Box<dyn Read + Send>;

/// The verified genesis file of a backup's source.
#[derive(Clone)]
pub(crate) struct SourceGenesis {
    pub(crate) rules: ClusterGenesis,
    pub(crate) digest: FileDigest,
    /// The file to copy; `None` if `rules` has the accounts, and is written instead.
    path: Option<PathBuf>,
}

impl SourceGenesis {
    /// Checks that a data directory's genesis file describes the block with this hash.
    /// `destination` is the backup's path, unless it is a stream.
    pub(crate) fn verify(
        datadir: &Path,
        hash: B256,
        destination: Option<&Path>,
    ) -> Result<Self, StorageError> {
        let workspace = backup_source_workspace(datadir, destination);
        let dir = DataDir::new(datadir);
        let (rules, digest) = dir.read_genesis_for_backup(hash, workspace)?;
        if let Some(digest) = digest {
            return Ok(Self { rules, digest, path: Some(dir.genesis_path()) });
        }
        let mut output = DigestingStream::new(io::sink());
        rules.write_json(&mut output).map_err(StorageError::TemporaryFile)?;
        Ok(Self { rules, digest: output.digest, path: None })
    }
}

/// Writes a backup file: the header, an optional genesis, and length-prefixed parts.
pub(crate) struct BackupFileWriter<'a> {
    /// The path by which error messages refer to the backup's output.
    path: &'a Path,
    output: &'a mut dyn Write,
    digest: FileDigest,
}

impl<'a> BackupFileWriter<'a> {
    /// Writes the header of a backup file, with the genesis if one is given.
    pub(crate) fn begin(
        output: &'a mut dyn Write,
        path: &'a Path,
        genesis: Option<&SourceGenesis>,
    ) -> Result<Self, StorageError> {
        let mut writer = Self { path, output, digest: FileDigest::default() };
        writer.write_header(genesis).map_err(|error| StorageError::io(path, error))?;
        Ok(writer)
    }

    pub(crate) fn write_part(&mut self, part: &StateTransferPart) -> Result<(), StorageError> {
        self.write_frame(&part.encode()).map_err(|error| StorageError::io(self.path, error))
    }

    pub(crate) fn flush(&mut self) -> Result<(), StorageError> {
        self.output.flush().map_err(|error| StorageError::io(self.path, error))
    }

    /// Flushes the output, and returns the backup file's length and checksum.
    pub(crate) fn finish(mut self) -> Result<FileDigest, StorageError> {
        self.flush()?;
        Ok(self.digest)
    }

    fn write_header(&mut self, genesis: Option<&SourceGenesis>) -> io::Result<()> {
        self.write_bytes(&BACKUP_MAGIC)?;
        let Some(genesis) = genesis else { return self.write_bytes(&[VERSION_WITHOUT_GENESIS]) };
        self.write_bytes(&[VERSION_WITH_GENESIS])?;

        let SourceGenesis { rules, digest, path } = genesis;
        let state_root = rules.header.state_root;
        let summary =
            GenesisSummary { digest: *digest, state_root, rules: stored_rules_text(rules) }
                .encode();
        let prefix =
            [&SKIPPABLE_FRAME_MAGIC[..], &(summary.len() as u32).to_le_bytes(), &summary].concat();
        let mut pieces = CompressedGenesisWriter { file: self, prefix, piece: Vec::new() };
        if let Some(path) = path {
            if FileDigest::of_copy(&mut File::open(path)?, &mut pieces)? != *digest {
                return Err(io::Error::other(format!(
                    "{} changed while it was copied",
                    path.display()
                )));
            }
        } else {
            rules.write_json(&mut pieces)?;
        }
        pieces.flush()?;
        self.write_frame(&[])
    }

    fn write_frame(&mut self, bytes: &[u8]) -> io::Result<()> {
        let length = u32::try_from(bytes.len()).expect("limits keep a part far below 4 GiB");
        self.write_bytes(&length.to_be_bytes())?;
        self.write_bytes(bytes)
    }

    fn write_bytes(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.digest.update(bytes);
        self.output.write_all(bytes)
    }
}

/// Writes the genesis JSON to a backup file, in separately compressed pieces.
struct CompressedGenesisWriter<'a, 'b> {
    file: &'a mut BackupFileWriter<'b>,
    /// The bytes that precede the next compressed piece in its record.
    prefix: Vec<u8>,
    piece: Vec<u8>,
}

impl Write for CompressedGenesisWriter<'_, '_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = bytes.len().min(GENESIS_PIECE_BYTES - self.piece.len());
        self.piece.extend_from_slice(&bytes[..count]);
        if self.piece.len() == GENESIS_PIECE_BYTES {
            self.flush()?;
        }
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.piece.is_empty() {
            return Ok(());
        }
        let mut frame = std::mem::take(&mut self.prefix);
        frame.extend(zstd::bulk::compress(&self.piece, COMPRESSION_LEVEL)?);
        frame.extend(crc32c::crc32c(&frame).to_be_bytes());
        self.piece.clear();
        self.file.write_frame(&frame)
    }
}

/// Returns whether a file, which may be compressed, begins as a backup does.
pub fn is_backup_file(path: &Path) -> bool {
    let mut start = [0; BACKUP_MAGIC.len()];
    let content = File::open(path).and_then(DecompressingReader::new);
    content.and_then(|mut content| content.read_exact(&mut start)).is_ok() && start == BACKUP_MAGIC
}

/// An opened backup file, in the format that its first bytes indicate.
pub(crate) enum OpenedBackupFile {
    Parts(BackupFileReader),
    /// A snapshot file of an earlier release, from its first byte.
    LegacySnapshot(BackupInputStream),
}

/// Reads the genesis and the parts of one backup file, in order.
pub(crate) struct BackupFileReader {
    path: PathBuf,
    input: BufReader<BackupInputStream>,
    digest: FileDigest,
    /// Whether the backup file's next length-prefixed record is a piece of the genesis.
    is_in_genesis: bool,
    /// The first piece of the genesis, if only its summary has been used.
    first_piece: Option<Vec<u8>>,
}

impl BackupFileReader {
    /// Opens a backup file and detects its format.
    pub(crate) fn open(path: &Path) -> Result<OpenedBackupFile, StorageError> {
        let file = File::open(path).map_err(|error| unreadable_backup_error(path, error))?;
        Self::from_input(Box::new(file), path)
    }

    /// Detects the format of a backup from its first bytes. `path` names the input in errors.
    pub(crate) fn from_input(
        input: BackupInputStream,
        path: &Path,
    ) -> Result<OpenedBackupFile, StorageError> {
        let content = DecompressingReader::new(input)
            .map_err(|error| unreadable_backup_error(path, error))?;
        let path = path.to_owned();
        let input = BufReader::new(Box::new(content) as BackupInputStream);
        let mut reader = Self {
            path,
            input,
            digest: FileDigest::default(),
            is_in_genesis: false,
            first_piece: None,
        };
        let start = reader.read_up_to(BACKUP_MAGIC.len() as u64 + 1)?;
        let problem = match (start.strip_prefix(&BACKUP_MAGIC[..]), &start[..]) {
            (Some([LEGACY_SNAPSHOT_VERSION]), _) => {
                let whole = Cursor::new(start.clone()).chain(reader.input);
                return Ok(OpenedBackupFile::LegacySnapshot(Box::new(whole)));
            }
            (Some([version @ (VERSION_WITHOUT_GENESIS | VERSION_WITH_GENESIS)]), _) => {
                reader.is_in_genesis = *version == VERSION_WITH_GENESIS;
                return Ok(OpenedBackupFile::Parts(reader));
            }
            (Some([_]), _) => "it has an unknown format version: try a newer release",
            (_, []) => "it is empty",
            (_, [0xff, 0xfe, ..]) => "a shell has converted it to UTF-16 text",
            _ => "it is not a BlockRaFT backup file, or is compressed with neither gzip nor zstd",
        };
        Err(damaged_backup_error(&reader.path, problem))
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// The length and checksum of the bytes that were read so far.
    pub(crate) fn digest(&self) -> FileDigest {
        self.digest
    }

    /// Returns the genesis; `None` if the file has none. Must be called before [`Self::read_part`].
    /// Without a summary, the accounts are parsed, and sorted in `workspace`.
    pub(crate) fn read_genesis(
        &mut self,
        workspace: Arc<dyn GenesisWorkspace>,
    ) -> Result<Option<ClusterGenesis>, StorageError> {
        self.read_summary_or_else(|text| ClusterGenesis::from_stored_json_in(text, workspace))
    }

    /// Like [`Self::read_genesis`], but skips the accounts, which are known to have `state_root`.
    pub(crate) fn read_genesis_rules(
        &mut self,
        state_root: B256,
    ) -> Result<Option<ClusterGenesis>, StorageError> {
        self.read_summary_or_else(|text| {
            ClusterGenesis::from_stored_json_without_accounts(text, state_root)
        })
    }

    fn read_summary_or_else(
        &mut self,
        parse: impl FnOnce(&mut dyn Read) -> Result<ClusterGenesis, GenesisError>,
    ) -> Result<Option<ClusterGenesis>, StorageError> {
        if !self.is_in_genesis {
            return Ok(None);
        }
        self.first_piece = self.read_genesis_piece()?;
        let Some(GenesisSummary { state_root, rules, .. }) = self.unread_genesis() else {
            return self.parse_genesis_with(parse).map(Some);
        };
        let rules = ClusterGenesis::from_stored_json_without_accounts(rules.as_bytes(), state_root);
        rules.map(Some).map_err(|error| damaged_backup_error(&self.path, error))
    }

    /// Returns the summary of the genesis file that [`Self::read_genesis`] has left unread.
    pub(crate) fn unread_genesis(&self) -> Option<GenesisSummary> {
        let frame = self.first_piece.as_ref()?.strip_prefix(&SKIPPABLE_FRAME_MAGIC)?;
        let (length, rest) = frame.split_first_chunk()?;
        GenesisSummary::decode(rest.get(..u32::from_le_bytes(*length) as usize)?)
    }

    /// Parses the unread genesis file with its accounts.
    pub(crate) fn parse_genesis(
        &mut self,
        workspace: Arc<dyn GenesisWorkspace>,
    ) -> Result<ClusterGenesis, StorageError> {
        self.parse_genesis_with(|text| ClusterGenesis::from_stored_json_in(text, workspace))
    }

    fn parse_genesis_with(
        &mut self,
        parse: impl FnOnce(&mut dyn Read) -> Result<ClusterGenesis, GenesisError>,
    ) -> Result<ClusterGenesis, StorageError> {
        let mut pieces =
            CompressedGenesisReader { file: self, piece: Cursor::default(), failure: None };
        let parsed = parse(&mut pieces);
        match (pieces.failure, parsed) {
            (Some(failure), _) => Err(failure),
            (None, Err(GenesisError::Workspace(error))) => Err(StorageError::TemporaryFile(error)),
            (None, parsed) => parsed.map_err(|error| damaged_backup_error(&self.path, error)),
        }
    }

    /// Copies the unread genesis file, and checks it against its summary. `name` identifies the
    /// output in errors.
    pub(crate) fn copy_genesis(
        &mut self,
        output: &mut dyn Write,
        name: &Path,
    ) -> Result<(), StorageError> {
        let expected = self.unread_genesis().map(|summary| summary.digest);
        let mut pieces =
            CompressedGenesisReader { file: self, piece: Cursor::default(), failure: None };
        let digest = FileDigest::of_copy(&mut pieces, output)
            .map_err(|error| StorageError::io(name, error))?;
        match pieces.failure {
            Some(failure) => Err(failure),
            None if Some(digest) == expected => Ok(()),
            None => {
                Err(damaged_backup_error(&self.path, "the genesis does not match its checksum"))
            }
        }
    }

    /// Returns the backup file's next record; `None` at the end of the file.
    pub(crate) fn read_part(&mut self) -> Result<Option<StateTransferPart>, StorageError> {
        if self.first_piece.is_some() {
            self.copy_genesis(&mut io::sink(), &self.path.clone())?;
        }
        while self.read_genesis_piece()?.is_some() {}
        if self
            .input
            .fill_buf()
            .map_err(|error| unreadable_backup_error(&self.path, error))?
            .is_empty()
        {
            return Ok(None);
        }
        let frame = self.read_frame()?;
        StateTransferPart::decode(&frame, "")
            .map(Some)
            .map_err(|error| attribute_to_backup_file(&self.path, error))
    }

    /// Returns the next piece of the genesis, still compressed.
    fn read_genesis_piece(&mut self) -> Result<Option<Vec<u8>>, StorageError> {
        if self.first_piece.is_some() || !self.is_in_genesis {
            return Ok(self.first_piece.take());
        }
        let frame = self.read_frame()?;
        self.is_in_genesis = !frame.is_empty();
        match frame.split_last_chunk() {
            _ if frame.is_empty() => Ok(None),
            Some((piece, crc)) if crc32c::crc32c(piece).to_be_bytes() == *crc => {
                Ok(Some(piece.to_vec()))
            }
            _ => Err(damaged_backup_error(&self.path, "the genesis does not match its checksum")),
        }
    }

    fn read_frame(&mut self) -> Result<Vec<u8>, StorageError> {
        if let Ok(length) = self.read_up_to(4)?.try_into().map(u32::from_be_bytes) {
            let bytes = self.read_up_to(length.into())?;
            if bytes.len() == length as usize {
                return Ok(bytes);
            }
        }
        Err(damaged_backup_error(&self.path, "the file is truncated"))
    }

    /// Reads up to `length` bytes. The buffer grows with the input, because the length may be
    /// damaged.
    fn read_up_to(&mut self, length: u64) -> Result<Vec<u8>, StorageError> {
        let mut bytes = Vec::new();
        let read = self.input.by_ref().take(length).read_to_end(&mut bytes);
        read.map_err(|error| unreadable_backup_error(&self.path, error))?;
        self.digest.update(&bytes);
        Ok(bytes)
    }
}

/// Reads the genesis JSON from the compressed pieces in a backup file.
struct CompressedGenesisReader<'a> {
    file: &'a mut BackupFileReader,
    piece: Cursor<Vec<u8>>,
    /// The error that interrupted reading the genesis from the backup file.
    failure: Option<StorageError>,
}

impl Read for CompressedGenesisReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.failure.is_none() && self.piece.fill_buf()?.is_empty() {
            match self.file.read_genesis_piece() {
                Ok(Some(piece)) => {
                    self.piece = Cursor::new(zstd::bulk::decompress(&piece, GENESIS_PIECE_BYTES)?);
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
        let opened = BackupFileReader::from_input(Box::new(Cursor::new(file)), Path::new("test"));
        let Ok(OpenedBackupFile::Parts(mut reader)) = opened else { panic!("not a file of parts") };
        let workspace = crate::backup_check_workspace(Path::new("."));
        assert_eq!(reader.read_genesis(workspace).unwrap().unwrap().spec.chain_id, 7);
        assert_eq!(reader.read_part().unwrap(), Some(StateTransferPart::Hash(None)));
        assert_eq!(reader.read_part().unwrap(), None);
    }
}
