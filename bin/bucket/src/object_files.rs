//! Stores the files of a backup as objects.
//!
//! A file is cut into pieces, each an ordinary object. Unlike a multipart upload, that sets no
//! limit on its size, and the remains of a killed save are listed and deleted like other objects.

use crate::{http_client::to_io_error, layout::piece_name, series::BackupSeries};
use blockraft_storage::state_transfer::backup::RemoteBackupStore;
use std::{
    io::{self, BufRead, Cursor, Read, Write},
    mem,
    path::PathBuf,
};

/// The size of a piece, which is held in memory so that its transfer can be repeated.
const PIECE_BYTES: usize = 8 << 20;

/// The files of one series.
#[derive(Debug)]
pub(crate) struct SeriesFiles {
    pub(crate) series: BackupSeries,
    /// The attempt that adds files. It is empty if they are only read.
    pub(crate) attempt: String,
}

impl SeriesFiles {
    pub(crate) fn reader(series: &BackupSeries) -> Self {
        Self { series: series.clone(), attempt: String::new() }
    }
}

impl RemoteBackupStore for SeriesFiles {
    fn path(&self, name: &str) -> PathBuf {
        self.series.url(format!("data/{name}")).into()
    }

    fn open(&self, name: &str, bytes: u64) -> Box<dyn Read + Send> {
        let file = PieceSequence { series: self.series.clone(), file: name.to_owned(), index: 0 };
        Box::new(PieceReader { file, piece: Cursor::default() }.take(bytes))
    }

    fn create(&self, name: &str) -> (String, Box<dyn Write>) {
        let name = format!("{}-{name}", self.attempt);
        let file = PieceSequence { series: self.series.clone(), file: name.clone(), index: 0 };
        (name, Box::new(PieceWriter { file, piece: Vec::new() }))
    }
}

/// A file, and the index of its next piece.
struct PieceSequence {
    series: BackupSeries,
    file: String,
    index: u64,
}

impl PieceSequence {
    fn next_key(&self) -> String {
        self.series.data_key(&piece_name(&self.file, self.index))
    }
}

struct PieceReader {
    file: PieceSequence,
    piece: Cursor<Vec<u8>>,
}

impl Read for PieceReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.piece.fill_buf()?.is_empty() {
            let key = self.file.next_key();
            let piece = self.file.series.store.get(&key).map_err(to_io_error)?;
            let missing = || io::Error::other(format!("the bucket lacks the object {key}"));
            self.piece = Cursor::new(piece.ok_or_else(missing)?);
            self.file.index += 1;
        }
        self.piece.read(buffer)
    }
}

struct PieceWriter {
    file: PieceSequence,
    piece: Vec<u8>,
}

impl Write for PieceWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = bytes.len().min(PIECE_BYTES - self.piece.len());
        self.piece.extend_from_slice(&bytes[..count]);
        if self.piece.len() == PIECE_BYTES {
            self.flush()?;
        }
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        if !self.piece.is_empty() {
            let piece = mem::take(&mut self.piece).into();
            self.file.series.store.put(&self.file.next_key(), piece).map_err(to_io_error)?;
            self.file.index += 1;
        }
        Ok(())
    }
}
