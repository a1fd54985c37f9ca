//! Shares the immutable files of a chain with the next generation.

use super::{block_location_catalog, blocks::BlockStore};
use crate::{StorageError, datadir::sync_dir, mdbx::env::MdbxReadTx};
use std::{
    fs::{self, File},
    io,
    path::Path,
};

impl BlockStore {
    /// Hard-links the catalog's segment files and index runs into the chain folder `to`, and
    /// returns the read transaction whose catalog lists them.
    ///
    /// Unlisted files are left out: both the old and the new database may write a file of that name
    /// later.
    pub(crate) fn link_files(&self, to: &Path) -> Result<MdbxReadTx<'_>, StorageError> {
        let _guard = self.maintenance.lock();
        let tx = self.env.begin_read()?;
        let folder = to.join(self.segments.folder().file_name().unwrap_or_default());
        fs::create_dir_all(&folder).map_err(|error| StorageError::io(&folder, error))?;
        let segments = block_location_catalog::read_segment_entries(&tx, 0)?
            .into_iter()
            .map(|s| self.segments.path(s.id));
        let runs = block_location_catalog::read_run_entries(&tx)?
            .into_iter()
            .flatten()
            .map(|run| self.run_path(run.id));
        // A missing file is repaired later, as it would have been in this generation.
        for file in segments.chain(runs).filter(|file| file.exists()) {
            let link = folder.join(file.file_name().unwrap_or_default());
            link_or_copy(&file, &link).map_err(|error| StorageError::io(&link, error))?;
        }
        sync_dir(&folder)?;
        Ok(tx)
    }
}

/// Creates a hard link, or a synced copy where the file system allows no link.
#[expect(clippy::disallowed_methods, reason = "the caller syncs the folder once for all files")]
fn link_or_copy(file: &Path, link: &Path) -> io::Result<()> {
    if fs::hard_link(file, link).is_ok() {
        return Ok(());
    }
    let mut copy = File::create_new(link)?;
    io::copy(&mut File::open(file)?, &mut copy)?;
    copy.sync_all()
}
