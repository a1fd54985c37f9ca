//! Reads the parts of a backup as one sequence, across all of its files.

use super::manifest::FileList;
use crate::{
    StorageError,
    error::{blame, damaged},
    store::transfer::{Part, Plan, part_file::PartReader},
};
use blockraft_primitives::ClusterGenesis;
use std::path::Path;

/// Reads the parts of a backup in order.
#[derive(Debug)]
pub(crate) struct Backup {
    pub(crate) plan: Plan,
    pub(super) genesis: Option<ClusterGenesis>,
    /// The backup's files, or `None` for a stream.
    pub(super) files: Option<FileList>,
    /// The index of the file that is being read.
    index: usize,
    pub(super) file: PartReader,
}

impl Backup {
    /// Opens a backup that consists of a single file.
    pub(super) fn open_file(path: &Path) -> Result<Self, StorageError> {
        Self::from_files(FileList::single(path))
    }

    /// Opens the files of a backup.
    pub(super) fn from_files(files: FileList) -> Result<Self, StorageError> {
        Self::begin(files.open(0)?, Some(files), true)
    }

    /// Opens the same files again, without parsing the genesis. Returns `None` for a stream.
    pub(super) fn reopen(&self) -> Result<Option<Self>, StorageError> {
        let reopen = |files: FileList| Self::begin(files.open(0)?, Some(files), false);
        self.files.clone().map(reopen).transpose()
    }

    /// Reads the genesis and the plan from the start of a backup's first file.
    pub(super) fn begin(
        mut file: PartReader,
        files: Option<FileList>,
        parses_genesis: bool,
    ) -> Result<Self, StorageError> {
        let genesis = if parses_genesis { file.genesis()? } else { None };
        let mut index = 0;
        let Some(Part::Plan(mut plan)) = next_part(&mut file, &mut index, files.as_ref())? else {
            return Err(damaged(file.path(), "the first part of the backup is missing"));
        };
        if let Some(first_block) = files.as_ref().and_then(|files| files.first_block) {
            plan.first_block = first_block;
        }
        Ok(Self { plan, genesis, files, index, file })
    }

    /// Returns the next part; `None` after the last.
    pub(crate) fn next(&mut self) -> Result<Option<Part>, StorageError> {
        next_part(&mut self.file, &mut self.index, self.files.as_ref())
    }

    /// Attributes malformed content to the file that was read last.
    pub(super) fn blame(&self, error: StorageError) -> StorageError {
        blame(self.file.path(), error)
    }
}

fn next_part(
    file: &mut PartReader,
    index: &mut usize,
    files: Option<&FileList>,
) -> Result<Option<Part>, StorageError> {
    loop {
        if let Some(part) = file.next()? {
            return Ok(Some(part));
        }
        let Some(files) = files else { return Ok(None) };
        files.check_digest(*index, file)?;
        if *index + 1 == files.count() {
            return Ok(None);
        }
        *index += 1;
        *file = files.open(*index)?;
    }
}
