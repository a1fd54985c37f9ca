//! The commit hint: a file that names the last committed entry between two appends. With it, a
//! member whose process has crashed applies that entry again without a leader.
//!
//! The file is never flushed. It holds the entry's index and checksum, so a hint that is torn, or
//! that belongs to another log, is ignored. It is not a frame, because recovery relies on each
//! frame being flushed before the next.

use super::{RaftLog, RaftLogInner};
use crate::datadir;
use std::{
    fs::{self, File},
    io,
    os::unix::fs::FileExt,
    path::PathBuf,
};

impl RaftLog {
    /// Records that the entry at `index` is committed, if the log has it. A failure is harmless,
    /// because the next leader reports the commit again.
    pub fn save_commit_hint(&self, index: u64) {
        if let Some(hint) = self.inner.encode_commit_hint(index)
            && let Err(error) = self.inner.write_commit_hint(&hint)
        {
            tracing::debug!(%error, "failed to write the Raft log's commit hint");
        }
    }

    /// Returns the index of the last [`Self::save_commit_hint`], if the log still has that entry.
    pub fn read_commit_hint(&self) -> Option<u64> {
        let hint = fs::read(self.inner.commit_hint_path()).ok()?;
        let index = u64::from_be_bytes(*hint.first_chunk()?);
        hint.starts_with(&self.inner.encode_commit_hint(index)?).then_some(index)
    }
}

impl RaftLogInner {
    /// Removes the hint that this process has written. A clean stop persists all applied entries.
    pub(super) fn remove_commit_hint(&mut self) {
        if self.commit_hint_file.get_mut().take().is_some()
            && let Err(error) = datadir::remove_file_if_exists(&self.commit_hint_path())
        {
            tracing::debug!(%error, "failed to remove the Raft log's commit hint");
        }
    }

    #[expect(clippy::disallowed_methods, reason = "the hint need not survive a loss of power")]
    fn write_commit_hint(&self, hint: &[u8]) -> io::Result<()> {
        let mut slot = self.commit_hint_file.lock();
        let file = match slot.take() {
            Some(file) => file,
            None => File::options()
                .write(true)
                .create(true)
                .truncate(false)
                .open(self.commit_hint_path())?,
        };
        slot.insert(file).write_all_at(hint, 0)
    }

    fn encode_commit_hint(&self, index: u64) -> Option<Vec<u8>> {
        let checksum = self.index.read().get(index)?.info.checksum;
        Some([&index.to_be_bytes()[..], &checksum.to_be_bytes()].concat())
    }

    fn commit_hint_path(&self) -> PathBuf {
        self.folder.path.join("COMMITTED")
    }
}
