//! Sets a machine's data aside, and gives it the chain of a restored cluster. Nothing here deletes
//! a chain.

use super::{
    services::Service,
    system::{self, Say},
};
use crate::{
    bundle::{MachineIdentity, installed_datadir},
    protocol::{BackupSource, BackupStatus, DataDiskUsage},
};
use anyhow::{Context, ensure};
use blockraft_storage::{
    MarkerFile, create_dirs_durably, datadir_has_chain, disk_space, rename_durably,
};
use serde_json::Value;
use std::{
    env, ffi::OsString, fs, io::ErrorKind, os::unix::fs::MetadataExt, path::Path, process::Command,
};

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

/// Returns the term and the index of the stopped member's last log entry, if it has a chain.
pub(super) fn log_end() -> anyhow::Result<Option<(u64, u64)>> {
    if !datadir_has_chain(&installed_datadir()) {
        return Ok(None);
    }
    let summary =
        json_of(own_command(&["recover"])?.arg("--datadir").arg(installed_datadir()), &|_| {})?;
    let last = &summary["lastLogEntry"];
    Ok(last["term"].as_u64().zip(last["index"].as_u64().filter(|index| *index > 0)))
}

/// Returns what the member knows of its scheduled backups.
pub(super) fn backup_status() -> Option<BackupStatus> {
    MarkerFile::BackupStatus.read(&installed_datadir())
}

/// Checks that a backup restores, and that it has this genesis.
pub(super) fn verify_backup(
    backup: &BackupSource,
    genesis: &Path,
    say: Say<'_>,
) -> anyhow::Result<Value> {
    let mut verify = own_command(&["snapshot", "verify"])?;
    verify.arg("--genesis").arg(genesis).args(["--", &backup.location]);
    let _authority = backup.access.lend_to(&mut verify)?;
    json_of(&mut verify, say)
}

pub(super) fn restore_backup(
    backup: &BackupSource,
    genesis: &Path,
    member: &str,
    cluster_name: &str,
    say: Say<'_>,
) -> anyhow::Result<()> {
    let mut restore =
        own_command(&["snapshot", "restore", "--member", member, "--cluster-name", cluster_name])?;
    restore.arg("--genesis").arg(genesis).arg("--datadir").arg(installed_datadir());
    let _authority = backup.access.lend_to(&mut restore)?;
    let restored = json_of(restore.args(["--", &backup.location]), say)?;

    let keys = restored["keys"].as_array().into_iter().flatten();
    let keys = keys.filter_map(Value::as_str).collect::<Vec<_>>().join(", ");
    if !keys.is_empty() {
        say(&format!(
            "warning: the backup's keys work again: {keys}. If one has been revoked since, run \
             `blockraft cluster run --dir FOLDER key revoke NAME`"
        ));
    }
    Ok(())
}

/// Makes the stopped member the only one of a new cluster.
pub(super) fn recover(cluster_name: &str, say: Say<'_>) -> anyhow::Result<()> {
    let mut recover =
        own_command(&["recover", "--force-new-cluster", "--cluster-name", cluster_name])?;
    json_of(recover.arg("--datadir").arg(installed_datadir()), say).map(drop)
}

fn own_command(arguments: &[&str]) -> anyhow::Result<Command> {
    let mut command = system::command(&env::current_exe()?.to_string_lossy(), arguments);
    command.args(["--output", "json"]);
    Ok(command)
}

fn json_of(command: &mut Command, say: Say<'_>) -> anyhow::Result<Value> {
    let error_in =
        |line: &str| Some(serde_json::from_str::<Value>(line).ok()?["error"].as_str()?.to_owned());
    let progress = |line: &str| {
        if error_in(line).is_none() {
            say(line);
        }
    };
    match system::output_of(command, &progress) {
        Ok(output) => Ok(serde_json::from_str(&output)?),
        Err(error) => {
            Err(error.to_string().lines().find_map(error_in).map_or(error, anyhow::Error::msg))
        }
    }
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
