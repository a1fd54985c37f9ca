//! Stores the evidence of a node's divergence from the chain, for the operator to inspect.

use crate::{StorageError, Store, datadir, log::discarded_transactions::LOG_TAIL_PREFIX};
use blockraft_primitives::limits::DIVERGENCE_EVIDENCE_FILE_COUNT_MAX;
use std::path::PathBuf;

impl Store {
    /// Durably writes `text` to the file `name` in the `evidence` directory and returns its path.
    /// Returns `None` if the directory is at its limit, because the earliest evidence is the most
    /// useful. Discarded log tails have a limit of their own.
    pub fn write_evidence_file(
        &self,
        name: &str,
        text: &str,
    ) -> Result<Option<PathBuf>, StorageError> {
        let folder = self.dir().create_evidence_folder()?;
        let paths = datadir::list_dir(&folder)?;
        let names = paths.iter().filter_map(|path| path.file_name()?.to_str());
        if names.filter(|file_name| !file_name.starts_with(LOG_TAIL_PREFIX)).count()
            >= DIVERGENCE_EVIDENCE_FILE_COUNT_MAX
        {
            return Ok(None);
        }
        let path = folder.join(name);
        datadir::write_file_durably(&path, text.as_bytes())?;
        Ok(Some(path))
    }
}
