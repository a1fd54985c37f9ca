//! Saves the data that the installation of a download would replace, in the folder `retired/`.

use super::Staged;
use crate::{
    PendingFile, StorageError, Store, datadir,
    store::transfer::{TransferError, backup::save_to_file},
};
use alloy_consensus::{Header, Sealed};
use std::{fs, io::Write, path::PathBuf};

/// The known reasons why a pulled chain may lack this store's head.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HeadStatus {
    /// The pulled state continues this store's log or its head, so the head is only pruned, or an entry of the log has unwound it.
    Continued,
    /// An entry may have unwound the head, or the pulled chain may be another one.
    Unverified,
    /// No entry can have unwound the head.
    Final,
}

impl Store {
    /// Saves the data that `staged` lacks, and returns the file. That data is a head which the log is not known to have unwound, and
    /// the history of a store that keeps all blocks or all states.
    pub fn retire_for(
        &self,
        staged: &Staged,
        status: HeadStatus,
    ) -> Result<Option<PathBuf>, TransferError> {
        let (next, head) = (staged.store(), self.head());
        // The reset of a fork replaces the genesis, and discards the history.
        let is_reset = next.genesis().hash() != self.genesis().hash();
        let stored = self.database().chain.blocks.range()?;
        let first_block = next.database().chain.blocks.range()?.start;
        let loses_blocks = self.blocks_kept() == u64::MAX && stored.start < first_block;
        let loses_states =
            self.history_blocks() == u64::MAX && self.oldest_state() < next.oldest_state();
        if !is_reset && !stored.is_empty() && (loses_blocks || loses_states) {
            return self.save_backup(&head).map(Some);
        }
        let loses_head = if is_reset {
            head.number > self.genesis().header.number
        } else if head.number > next.head_number() {
            // The log may have brought this member beyond the pulled position.
            self.applied_index() <= next.applied_index()
        } else if head.number < first_block {
            // The pulled blocks cannot show that they descend from this head.
            head.number > self.genesis().header.number
        } else {
            next.database().hash(head.number)? != Some(head.hash())
        };
        if !loses_head || status == HeadStatus::Continued {
            return Ok(None);
        }
        // Such a head was probably unwound, so the smallest file that can restore it is saved.
        if status == HeadStatus::Unverified && head.number >= first_block && self.is_importable()? {
            return Ok(Some(self.save_blocks(&head, next)?));
        }
        self.save_backup(&head).map(Some)
    }

    /// Returns whether an import can rebuild the chain. It needs every block, and has neither the effects of test methods nor the
    /// state of a fork's upstream.
    fn is_importable(&self) -> Result<bool, StorageError> {
        let genesis = self.genesis();
        Ok(self.development().index == 0
            && genesis.options.fork.is_none()
            && self.first_block()? == genesis.header.number)
    }

    fn save_backup(&self, head: &Sealed<Header>) -> Result<PathBuf, TransferError> {
        let file = self.retired_file("block", head, "backup")?;
        if !file.exists() {
            save_to_file(&mut self.donor().for_backup(), &file, &mut |_| {})?;
        }
        Ok(file)
    }

    /// Writes the blocks up to `head` that `next` lacks, in the format of an export.
    fn save_blocks(&self, head: &Sealed<Header>, next: &Self) -> Result<PathBuf, StorageError> {
        let oldest = self.first_block()?.max(self.genesis().header.number + 1);
        let mut first = head.number;
        while first > oldest
            && self.database().hash(first - 1)? != next.database().hash(first - 1)?
        {
            first -= 1;
        }
        let path = self.retired_file(&format!("blocks-{first}"), head, "rlp")?;
        let mut file = PendingFile::create(&path)?;
        for number in first..=head.number {
            let missing = || StorageError::corrupt("blocks", format!("block {number} is missing"));
            let block = self.block(number)?.ok_or_else(missing)?;
            file.write_all(&block.rlp()).map_err(|error| StorageError::io(&path, error))?;
        }
        file.publish()?;
        Ok(path)
    }

    /// Creates the folder, removes the files that a crash left unfinished, and returns a path that is named after `head`.
    fn retired_file(
        &self,
        prefix: &str,
        head: &Sealed<Header>,
        extension: &str,
    ) -> Result<PathBuf, StorageError> {
        let folder = self.dir().retired_folder();
        fs::create_dir_all(&folder).map_err(|error| StorageError::io(&folder, error))?;
        datadir::sync_dir(self.dir().root())?;
        for path in datadir::list(&folder)? {
            if path.file_name().and_then(|name| name.to_str()).is_some_and(is_unfinished) {
                datadir::remove_file(&path)?;
            }
        }
        let hash = alloy_primitives::hex::encode(&head.hash()[..4]);
        Ok(folder.join(format!("{prefix}-{}-{hash}.{extension}", head.number)))
    }
}

/// Returns whether a name is that of the temporary file of a saved head.
fn is_unfinished(name: &str) -> bool {
    let Some((stem, extension)) =
        name.strip_suffix(datadir::TEMPORARY).and_then(|it| it.split_once('.'))
    else {
        return false;
    };
    let position = match extension {
        "backup" => stem.strip_prefix("block-"),
        "rlp" => stem.strip_prefix("blocks-"),
        _ => None,
    };
    position.is_some_and(|it| it.chars().all(|c| c == '-' || c.is_ascii_hexdigit()))
}
