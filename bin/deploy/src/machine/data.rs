//! Stops a machine's member, and sets its data aside. Nothing here deletes a chain.

use super::{files, services::Service, system::Say};
use crate::{
    bundle::{MachineIdentity, installed_datadir},
    protocol::{BackupStatus, DataDiskUsage, RESTORE_MARK_FILE},
};
use anyhow::{Context, ensure};
use blockraft_storage::{
    MarkerFile, create_dirs_durably, disk_space, rename_durably, write_file_durably,
};
use std::{ffi::OsString, fs, io::ErrorKind, os::unix::fs::MetadataExt, path::Path};

/// The beginning of the names in the data directory that are not the member's data. They are
/// inside it, because it may be a disk of its own.
const SET_ASIDE_PREFIX: &str = "set-aside-";
/// The unit in which `stat` counts a file's space.
const STAT_BLOCK_BYTES: u64 = 512;

/// Returns the names of the member's files in a data directory.
pub(super) fn entries(datadir: &Path) -> anyhow::Result<Vec<OsString>> {
    let listed = match fs::read_dir(datadir) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        listed => listed.with_context(|| format!("cannot read {}", datadir.display()))?,
    };
    let mut names = Vec::new();
    for entry in listed {
        let name = entry?.file_name();
        if name != "lost+found" && !name.to_string_lossy().starts_with(SET_ASIDE_PREFIX) {
            names.push(name);
        }
    }
    Ok(names)
}

/// Measures a data directory, which need not exist yet.
pub(super) fn disk_usage(datadir: &Path) -> anyhow::Result<DataDiskUsage> {
    let mut unread: Vec<_> = entries(datadir)?.iter().map(|name| datadir.join(name)).collect();
    let mut data_bytes = 0;
    while let Some(path) = unread.pop() {
        // A running member may delete a file meanwhile.
        let Ok(metadata) = path.symlink_metadata() else { continue };
        data_bytes += metadata.blocks() * STAT_BLOCK_BYTES;
        if metadata.is_dir() {
            let listed = fs::read_dir(path).into_iter().flatten().flatten();
            unread.extend(listed.map(|entry| entry.path()));
        }
    }

    let folder = datadir.ancestors().find(|folder| folder.exists()).unwrap_or(datadir);
    Ok(DataDiskUsage { free_bytes: disk_space(folder)?.free_bytes, data_bytes })
}

/// Stops the services that an identity has, also for the next boot.
pub(super) fn stop_services(installed: &MachineIdentity) -> anyhow::Result<()> {
    Service::of_machine(installed.node_id().is_some()).iter().rev().try_for_each(|it| it.disable())
}

/// Stops the services, with a mark that keeps `cluster apply` from starting them again.
pub(super) fn stop_for_restore(installed: &MachineIdentity, arguments: &str) -> anyhow::Result<()> {
    files::create_records_dir()?;
    write_file_durably(Path::new(RESTORE_MARK_FILE), arguments.as_bytes())?;
    stop_services(installed)
}

/// Returns the arguments of the restore that has stopped the services.
pub(super) fn restore_mark() -> anyhow::Result<Option<String>> {
    let mark = files::read_if_exists(Path::new(RESTORE_MARK_FILE))?;
    Ok(mark.map(|text| String::from_utf8_lossy(&text).into_owned()))
}

/// Moves the data into a folder that is named after its owner, so that a repetition continues it.
pub(super) fn set_aside(owner: &MachineIdentity, say: Say<'_>) -> anyhow::Result<()> {
    let datadir = installed_datadir();
    let folder = datadir.join(format!(
        "{SET_ASIDE_PREFIX}{}-generation-{}",
        owner.role(),
        owner.generation()
    ));
    let names = entries(&datadir)?;
    for name in &names {
        let target = folder.join(name);
        ensure!(
            target.symlink_metadata().is_err(),
            "{} exists already: move it away",
            target.display()
        );
        create_dirs_durably(&folder)?;
        rename_durably(&datadir.join(name), &target)?;
    }
    if !names.is_empty() {
        say(&format!("the earlier data is in {}", folder.display()));
    }
    Ok(())
}

/// Returns what the member knows of its scheduled backups.
pub(super) fn backup_status() -> Option<BackupStatus> {
    MarkerFile::BackupStatus.read(&installed_datadir())
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloy_primitives::B256;
    use blockraft_storage::write_file_durably;

    #[test]
    fn data_that_is_set_aside_does_not_count_as_the_chain() {
        let datadir = tempfile::tempdir().unwrap();
        assert_eq!(disk_usage(&datadir.path().join("missing")).unwrap().data_bytes, 0);

        // A file system may compress other content.
        let content: Vec<u8> = (0..31_250).flat_map(|_| B256::random().0).collect();
        for folder in ["state/inner", "set-aside-node-1-generation-0"] {
            create_dirs_durably(&datadir.path().join(folder)).unwrap();
            write_file_durably(&datadir.path().join(folder).join("file"), &content).unwrap();
        }
        let measured = disk_usage(datadir.path()).unwrap().data_bytes;
        assert!((1_000_000..2_000_000).contains(&measured), "{measured}");
    }
}
