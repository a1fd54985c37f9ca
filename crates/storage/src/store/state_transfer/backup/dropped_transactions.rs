//! Saves the transactions that a restore drops in the folder `evidence/`, one on each line.

use crate::{
    AtomicFileWriter, StorageError,
    datadir::{DataDir, rename_durably},
};
use alloy_consensus::{Header, Sealed};
use alloy_eips::Encodable2718;
use alloy_primitives::hex;
use blockraft_primitives::Transaction;
use std::{
    io::{BufWriter, Write},
    path::{Path, PathBuf},
};

/// The name of the file while it is written. It is the same for every target, so that a repeated
/// restore replaces what an interrupted one has left.
const UNFINISHED_FILE_NAME: &str = "dropped-transactions.txt";
const WRITE_BUFFER_BYTES: usize = 1 << 20;

/// The unfinished file of a restore's dropped transactions. Dropping it leaves nothing behind.
#[derive(Debug)]
pub struct DroppedTransactionsFile {
    datadir: PathBuf,
    output: BufWriter<AtomicFileWriter>,
    is_empty: bool,
}

impl DroppedTransactionsFile {
    /// Begins the file in a data directory whose lock the caller holds.
    pub fn begin(datadir: &Path) -> Result<Self, StorageError> {
        let file = AtomicFileWriter::create_exclusive(&datadir.join(UNFINISHED_FILE_NAME))?;
        let output = BufWriter::with_capacity(WRITE_BUFFER_BYTES, file);
        Ok(Self { datadir: datadir.to_owned(), output, is_empty: true })
    }

    /// Returns the path of the file for a restore that ends at the block `last`.
    pub fn published_path(datadir: &Path, last: &Sealed<Header>) -> PathBuf {
        let name = format!("after-block-{}-{:.8}.txt", last.number, hex::encode(last.hash()));
        DataDir::new(datadir).evidence_folder().join(name)
    }

    /// Moves the file to its place durably, and returns that. Writes nothing without a transaction.
    pub fn publish(self, last: &Sealed<Header>) -> Result<Option<PathBuf>, StorageError> {
        if self.is_empty {
            return Ok(None);
        }
        let unfinished = self.datadir.join(UNFINISHED_FILE_NAME);
        let file = self.output.into_inner();
        file.map_err(|error| StorageError::io(&unfinished, error.into_error()))?.publish()?;

        let path = Self::published_path(&self.datadir, last);
        DataDir::new(&self.datadir).create_evidence_folder()?;
        rename_durably(&unfinished, &path)?;
        Ok(Some(path))
    }

    pub(super) fn append(&mut self, transaction: &Transaction) -> Result<(), StorageError> {
        self.is_empty = false;
        writeln!(self.output, "{}", hex::encode_prefixed(transaction.encoded_2718()))
            .map_err(|error| StorageError::io(&self.datadir.join(UNFINISHED_FILE_NAME), error))
    }
}
