//! The restore that the operator asks for, and whether it repeats an earlier one.

use crate::cluster_folder::{UnfinishedRestore, backup_argument};
use alloy_primitives::keccak256;
use anyhow::ensure;
use blockraft_bucket::is_url;
use blockraft_options::ClusterRestoreArgs;
use std::{os::unix::fs::MetadataExt, path::Path};

pub(super) struct RequestedRestore<'a> {
    pub(super) args: &'a ClusterRestoreArgs,
    /// The arguments that decide the result, as they may be printed.
    pub(super) arguments: String,
    /// A value that changes with a backup whose argument does not. `None` if there is no backup,
    /// or its file is gone.
    pub(super) backup_stamp: Option<String>,
}

impl<'a> RequestedRestore<'a> {
    pub(super) fn new(args: &'a ClusterRestoreArgs) -> anyhow::Result<Self> {
        let backup = args.backup.as_deref().map(Path::new);
        let mut words = Vec::from_iter(backup.map(backup_argument));
        words.extend(args.target.to_arguments());
        words.extend(args.drop_keys.then(|| "--drop-keys".to_owned()));

        let request =
            Self { args, arguments: words.join(" "), backup_stamp: backup.and_then(stamp_of) };
        ensure!(
            !(args.drop_keys && request.is_recovery()),
            "a recovery brings no key back, so --drop-keys needs a backup, --to-block or --to-time. \
             Revoke keys afterwards with `blockraft cluster run key revoke`"
        );
        Ok(request)
    }

    /// Returns whether the chain continues from the survivors' logs.
    pub(super) fn is_recovery(&self) -> bool {
        self.args.backup.is_none() && !self.args.target.is_set()
    }

    pub(super) fn repeats(&self, record: &UnfinishedRestore) -> bool {
        let stamps = self.backup_stamp.as_ref().zip(record.backup_stamp.as_ref());
        self.arguments == record.arguments && stamps.is_none_or(|(own, recorded)| own == recorded)
    }
}

fn stamp_of(backup: &Path) -> Option<String> {
    if is_url(backup) {
        return Some(keccak256(backup.as_os_str().as_encoded_bytes()).to_string());
    }
    // A save into a folder adds files, and so changes its time too.
    let metadata = backup.metadata().ok()?;
    Some(format!("{} {}.{}", metadata.len(), metadata.mtime(), metadata.mtime_nsec()))
}
