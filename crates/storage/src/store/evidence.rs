//! Stores the evidence of a node's divergence from the chain, for the operator to inspect.

use crate::{StorageError, Store};
use blockraft_primitives::limits::EVIDENCE_FILE_COUNT_MAX;
use std::{fs, path::PathBuf};

impl Store {
    /// Writes `text` to the file `name` in the `evidence` directory and returns its path. Returns `None` if the directory is at its
    /// limit, because the earliest evidence is the most useful.
    pub fn keep_evidence(&self, name: &str, text: &str) -> Result<Option<PathBuf>, StorageError> {
        let dir = self.dir().evidence();
        let failed = |error| StorageError::io(&dir, error);
        fs::create_dir_all(&dir).map_err(failed)?;
        if fs::read_dir(&dir).map_err(failed)?.count() >= EVIDENCE_FILE_COUNT_MAX {
            return Ok(None);
        }
        let path = dir.join(name);
        fs::write(&path, text).map_err(|error| StorageError::io(&path, error))?;
        Ok(Some(path))
    }
}
