//! The attachments of a development chain's backup: the names of its contracts, and which secrets
//! it was started with. They hold no secret, and no path of this machine.

use crate::artifact_upload::into_requests;
use alloy_primitives::keccak256;
use anyhow::Context;
use blockraft_member::{
    artifact_store::{ArtifactDirectories, UPLOAD_DIR_NAME},
    last_run_settings::LastRunSettings,
};
use blockraft_options::accounts::DEV_ACCOUNT_COUNT;
use blockraft_primitives::limits::ARTIFACT_FILE_BYTES_MAX;
use blockraft_storage::{
    create_dirs_durably, state_transfer::BackupAttachment, write_file_durably,
};
use blockraft_terminal::terminal_output::print_warning;
use serde::{Deserialize, Serialize};
use std::{collections::BTreeSet, fs, io, path::Path};

/// The kind of the attachment that holds a [`DevnetAccess`].
const ACCESS_KIND: &str = "access";
/// The kind of each attachment that holds a file of uploaded artifacts.
const ARTIFACTS_KIND: &str = "artifacts";

/// The ways in which a chain's accounts and their protection differ from the defaults.
#[derive(Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct DevnetAccess {
    pub(crate) has_test_key: bool,
    pub(crate) has_own_mnemonic: bool,
    pub(crate) account_count: Option<u32>,
}

impl DevnetAccess {
    /// Returns the record of a backup. A chain with the defaults has none, and neither has a backup
    /// of an earlier release.
    pub(crate) fn from_attachments(
        attachments: &[BackupAttachment],
    ) -> anyhow::Result<Option<Self>> {
        let record = attachments.iter().find(|attachment| attachment.kind == ACCESS_KIND);
        Ok(record.map(|record| serde_json::from_slice(&record.content)).transpose()?)
    }
}

/// Returns the attachments for a backup of the chain in `root`.
pub fn collect_attachments(root: &Path) -> anyhow::Result<Vec<BackupAttachment>> {
    let run = LastRunSettings::read(root);
    let access = DevnetAccess {
        has_test_key: LastRunSettings::may_have_had_test_key(root),
        has_own_mnemonic: run.has_custom_mnemonic_keys(),
        account_count: Some(run.keys.len() as u32)
            .filter(|it| ![0, DEV_ACCOUNT_COUNT].contains(it)),
    };

    let uploads = root.join(UPLOAD_DIR_NAME);
    let mut files =
        read_uploads(&uploads).with_context(|| format!("cannot read {}", uploads.display()))?;
    // The machine that restores the backup may lack the project.
    let (built, skipped) = ArtifactDirectories::read_once(run.artifact_dirs);
    if let Some(warning) = skipped {
        print_warning(&warning);
    }
    for upload in into_requests(&built)? {
        files.insert(serde_json::to_vec(&upload)?);
    }

    let attach = |kind: &str, content: Vec<u8>| BackupAttachment {
        kind: kind.to_owned(),
        content: content.into(),
    };
    let mut attachments: Vec<_> = files.into_iter().map(|it| attach(ARTIFACTS_KIND, it)).collect();
    if access != DevnetAccess::default() {
        attachments.push(attach(ACCESS_KIND, serde_json::to_vec(&access)?));
    }
    Ok(attachments)
}

/// Stores the artifacts of a backup as uploads of the chain in `root`.
pub(crate) fn restore_artifacts(
    root: &Path,
    attachments: &[BackupAttachment],
) -> anyhow::Result<()> {
    let uploads = root.join(UPLOAD_DIR_NAME);
    for attachment in attachments.iter().filter(|attachment| attachment.kind == ARTIFACTS_KIND) {
        create_dirs_durably(&uploads)?;
        let name = format!("{:x}.json", keccak256(&attachment.content));
        write_file_durably(&uploads.join(name), &attachment.content)?;
    }
    Ok(())
}

/// Returns the content of each file that a node reads as an upload.
fn read_uploads(dir: &Path) -> io::Result<BTreeSet<Vec<u8>>> {
    let mut files = BTreeSet::new();
    if !dir.try_exists()? {
        return Ok(files);
    }
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "json")
            && path.is_file()
            && path.metadata()?.len() <= ARTIFACT_FILE_BYTES_MAX
        {
            files.insert(fs::read(path)?);
        }
    }
    Ok(files)
}
