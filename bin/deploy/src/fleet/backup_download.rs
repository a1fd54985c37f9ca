//! Saves a backup of a running member into a file on the operator's computer.

use super::{session::say, ssh};
use anyhow::Context;
use blockraft_host::network_names::HostName;
use blockraft_storage::{
    AtomicFileWriter,
    state_transfer::backup::{BackupReader, VerifiedBackup},
};
use blockraft_terminal::progress_bar::copy_progress_printer;
use std::{io::Write, path::Path};

const SAVE_BACKUP: &str = r#"echo "$1"; exec blockraft snapshot save - --datadir "$2""#;

/// Saves a backup of the member in `datadir`. The file gets its name only once it is verified.
pub(super) fn download_backup(
    host: &HostName,
    datadir: &str,
    path: &Path,
) -> anyhow::Result<VerifiedBackup> {
    let mut file = AtomicFileWriter::create_with_mode(path, 0o600)?;
    let command = ssh::command(host, SAVE_BACKUP, &[ssh::OUTPUT_MARK, datadir]);
    ssh::download(command, &mut file, &|line| say(host, line))?;
    file.flush()?;
    let verified = verify_backup(file.temporary_path()).context("it has arrived damaged")?;
    file.publish()?;
    Ok(verified)
}

fn verify_backup(path: &Path) -> anyhow::Result<VerifiedBackup> {
    let backup = BackupReader::open(path)?;
    let genesis = backup.genesis().cloned();
    Ok(backup.verify(genesis.as_ref(), &mut copy_progress_printer("verified"))?)
}
