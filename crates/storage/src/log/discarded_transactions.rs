//! Saves the transactions of discarded log entries in the folder `evidence/`.
//!
//! Such entries are normally uncommitted. A member cannot know that, because its stored commit
//! index lags behind acknowledgements.

use super::RaftLog;
use crate::{
    StorageError,
    datadir::{self, DataDir, layout::parse_number_suffix},
};
use alloy_eips::Encodable2718;
use alloy_primitives::hex;
use blockraft_primitives::{Transaction, limits::DISCARDED_TX_FILES_BYTES_MAX};
use std::{
    fs,
    path::{Path, PathBuf},
};

/// The prefix of the names of files with discarded transactions. An ascending number and `.txt`
/// follow.
pub(crate) const LOG_TAIL_PREFIX: &str = "log-tail-";
/// The minimum size in bytes that a file of discarded transactions counts for against the size
/// limit. It bounds the number of files.
const EVIDENCE_FILE_BYTES_MIN: u64 = 4096;

impl RaftLog {
    /// Durably writes raw transactions to a new file, one per line, and evicts the oldest such
    /// files beyond their limit. It writes nothing if there are none.
    pub fn save_discarded_transactions(
        &self,
        transactions: impl Iterator<Item = Transaction>,
    ) -> Result<(), StorageError> {
        let root = self.inner.folder.path.parent().expect("the log is in a data directory");
        let lines = transactions.map(|tx| hex::encode_prefixed(tx.encoded_2718()) + "\n");
        save_log_tail(&DataDir::new(root), lines, DISCARDED_TX_FILES_BYTES_MAX)
    }
}

impl DataDir {
    /// Durably creates the folder for diagnostic files about divergence and discarded log entries,
    /// and returns its path.
    pub(crate) fn create_evidence_folder(&self) -> Result<PathBuf, StorageError> {
        let folder = self.evidence_folder();
        fs::create_dir_all(&folder).map_err(|error| StorageError::io(&folder, error))?;
        datadir::sync_dir(self.root())?;
        Ok(folder)
    }
}

fn save_log_tail(
    dir: &DataDir,
    lines: impl Iterator<Item = String>,
    bytes_max: u64,
) -> Result<(), StorageError> {
    let mut text = String::new();
    let mut omitted = 0;
    // The first entries of a tail are the likeliest to have been acknowledged.
    for line in lines {
        if omitted == 0 && (text.len() + line.len()) as u64 <= bytes_max {
            text += &line;
        } else {
            omitted += 1;
        }
    }
    if omitted > 0 {
        tracing::warn!(
            omitted,
            "some discarded transactions were not saved, because the `evidence` directory has \
             reached its size limit"
        );
    }
    if text.is_empty() {
        return Ok(());
    }
    let folder = dir.create_evidence_folder()?;
    let paths = datadir::list_dir(&folder)?;
    let mut numbers: Vec<u64> =
        paths.iter().filter_map(|path| parse_log_tail_number(path)).collect();
    numbers.sort_unstable();
    let path_of = |number: u64| folder.join(format!("{LOG_TAIL_PREFIX}{number}.txt"));
    let last = numbers.last().copied().unwrap_or(0);
    // A truncation is repeated after a crash, and while the disk is full.
    if fs::read(path_of(last)).is_ok_and(|bytes| bytes == text.as_bytes()) {
        return datadir::sync_dir(&folder);
    }
    let path = path_of(last + 1);
    datadir::write_file_durably(&path, text.as_bytes())?;
    tracing::info!(
        transactions = text.lines().count(),
        "discarding Raft log entries that the cluster may lack, as is normal after an election; their transactions are in {}",
        path.display()
    );
    let mut bytes = (text.len() as u64).max(EVIDENCE_FILE_BYTES_MIN);
    for older in numbers.into_iter().rev().map(path_of) {
        bytes += older.metadata().map_or(0, |file| file.len()).max(EVIDENCE_FILE_BYTES_MIN);
        if bytes > bytes_max {
            datadir::remove_file_if_exists(&older)?;
            tracing::info!(
                "deleted {} to keep the `evidence` directory within its size limit",
                older.display()
            );
        }
    }
    Ok(())
}

fn parse_log_tail_number(path: &Path) -> Option<u64> {
    parse_number_suffix(LOG_TAIL_PREFIX, Path::new(path.to_str()?.strip_suffix(".txt")?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_tails_evict_only_the_oldest_log_tails() {
        let root = tempfile::tempdir().unwrap();
        let dir = DataDir::new(root.path());
        let save_and_list = |letters: &str| {
            let lines = letters.chars().map(|letter| letter.to_string().repeat(4095) + "\n");
            save_log_tail(&dir, lines, 3 * 4096).unwrap();
            let describe = |path: &PathBuf| {
                let text = fs::read_to_string(path).unwrap();
                let letters: String = text.lines().map(|line| &line[..1]).collect();
                format!("{} {letters}", path.file_stem().unwrap().display())
            };
            datadir::list_dir(&dir.evidence_folder())
                .unwrap()
                .iter()
                .map(describe)
                .collect::<Vec<_>>()
        };
        let other = dir.create_evidence_folder().unwrap().join("other-chain-1.txt");
        datadir::write_file_durably(&other, b"x").unwrap();
        for (letters, expected) in [
            ("", &[][..]),
            ("ab", &["log-tail-1 ab"]),
            ("ab", &["log-tail-1 ab"]),
            ("c", &["log-tail-1 ab", "log-tail-2 c"]),
            ("d", &["log-tail-2 c", "log-tail-3 d"]),
            ("efgh", &["log-tail-4 efg"]),
        ] {
            assert_eq!(save_and_list(letters), [expected, &["other-chain-1 x"][..]].concat());
        }
    }
}
