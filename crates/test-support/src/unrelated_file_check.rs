//! Plants unrelated files in every folder that a node writes to, to check that the node leaves them
//! intact.

use std::{
    fs,
    path::{Path, PathBuf},
};

/// File names that resemble the node's own, with which tests check that it leaves other files
/// alone.
const FOREIGN_FILE_NAMES: [&str; 10] = [
    "notes.tmp",
    "1.wal",
    "0.blocks",
    "old.index",
    "1.snapshot",
    "state-old.parts",
    "mdbx.dat.bak",
    "state-backup/mdbx.dat",
    "generation-01/chain/mdbx.dat",
    "snapshots/upload.tmp",
];
const FOREIGN_FILE_CONTENT: &str = "not written by the node";

/// Files that a test has planted in a node's directories, and that the node must not touch. It
/// holds their canonical paths.
#[derive(Debug)]
pub struct CanaryFiles(Vec<PathBuf>);

impl CanaryFiles {
    /// Creates decoy files and folders in `root` and in every folder below it, also behind links.
    pub fn plant(root: &Path) -> Self {
        let root = root.canonicalize().unwrap();
        let mut planted = Vec::new();
        for entry in fs::read_dir(&root).unwrap().map(Result::unwrap) {
            let is_planted = FOREIGN_FILE_NAMES
                .iter()
                .any(|name| Path::new(name).starts_with(entry.file_name()));
            if entry.path().is_dir() && !is_planted {
                planted.extend(Self::plant(&entry.path()).0);
            }
        }
        for path in FOREIGN_FILE_NAMES.map(|name| root.join(name)) {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, FOREIGN_FILE_CONTENT).unwrap();
            planted.push(path);
        }
        Self(planted)
    }

    /// Fails if one of the planted files was deleted, moved or changed.
    pub fn verify_intact(&self) -> Result<(), String> {
        let lost = self
            .0
            .iter()
            .find(|path| fs::read_to_string(path).ok().as_deref() != Some(FOREIGN_FILE_CONTENT));
        lost.map_or(Ok(()), |path| Err(format!("the foreign file {} is lost", path.display())))
    }
}
