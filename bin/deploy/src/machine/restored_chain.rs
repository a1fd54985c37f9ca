//! Gives a machine the chain of a restored cluster. A backup is restored beside the member's data,
//! which therefore stays usable until its replacement is complete.

use super::{
    data,
    own_program::{self, json_of, json_with_bucket},
    present_chain,
    services::remove_if_exists,
    system::Say,
};
use crate::{
    bundle::installed_datadir,
    deadline::Deadline,
    protocol::{BackupSource, STAGED_CHAINS_DIR, StagedChain, StagingOrder},
};
use anyhow::{Context, ensure};
use blockraft_host::datadir_owner::DatadirOwnerGuard;
use blockraft_options::RestoreTargetArgs;
use blockraft_storage::{datadir_has_chain, rename_durably};
use serde_json::Value;
use std::{
    fs::DirBuilder,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

/// The time for a request that only lists a prefix, or changes its writer.
const BUCKET_WAIT: Duration = Duration::from_secs(30);

/// Checks that a backup restores, that it has this genesis, and that it reaches the target.
pub(super) fn verify(
    backup: &BackupSource,
    target: RestoreTargetArgs,
    genesis: &Path,
    say: Say<'_>,
) -> anyhow::Result<Value> {
    let mut verify = own_program::command(&["snapshot", "verify"])?;
    json_with_bucket(verify.arg("--genesis").arg(genesis).args(target.to_arguments()), backup, say)
}

/// Restores a backup into a folder of its own, in place of any that was staged earlier.
pub(super) fn stage(
    order: &StagingOrder,
    genesis: &Path,
    say: Say<'_>,
) -> anyhow::Result<StagedChain> {
    let datadir = installed_datadir();
    let folder = datadir.join(STAGED_CHAINS_DIR);
    discard_staged()?;
    let created = DirBuilder::new().recursive(true).mode(0o700).create(&folder);
    created.with_context(|| format!("cannot create {}", folder.display()))?;

    let staged = staged_path(&order.cluster_name);
    let mut restore = own_program::command(&["snapshot", "restore", "--member", &order.member])?;
    restore.args(["--cluster-name", &order.cluster_name]);
    restore.arg("--genesis").arg(genesis).arg("--datadir").arg(&staged);
    restore.args(RestoreTargetArgs { to_block: order.to_block, to_time: None }.to_arguments());
    restore.args(order.drops_keys.then_some("--drop-keys"));
    let protection_file = tempfile::NamedTempFile::new_in(&folder)?;
    if let Some(protection) = &order.protection {
        serde_json::to_writer(protection_file.as_file(), protection)?;
        restore.arg("--protection").arg(protection_file.path());
    }
    let mut restored = json_with_bucket(&mut restore, &order.backup, say)?;

    if let Some(file) = restored["droppedTransactionsFile"].as_str()
        && let Ok(relative) = Path::new(file).strip_prefix(&staged)
    {
        restored["droppedTransactionsFile"] = datadir.join(relative).to_string_lossy().into();
    }
    let common = datadir_has_chain(&datadir)
        .then(|| present_chain::read_disk(&["common-block".as_ref(), staged.as_ref()], &|_| {}));
    Ok(StagedChain { restored, common_block: common.and_then(|common| common.ok()?.as_u64()) })
}

pub(super) fn is_staged(cluster_name: &str) -> bool {
    staged_path(cluster_name).exists()
}

/// Moves the staged chain into the data directory, from which the earlier data has been set aside.
pub(super) fn move_into_place(cluster_name: &str) -> anyhow::Result<()> {
    let datadir = installed_datadir();
    let staged = staged_path(cluster_name);
    let _owner = DatadirOwnerGuard::for_datadir(&datadir);
    for name in data::entries(&staged)? {
        rename_durably(&staged.join(&name), &datadir.join(&name))?;
    }
    ensure!(datadir_has_chain(&datadir), "the restored chain is gone from {}", staged.display());
    discard_staged()
}

pub(super) fn discard_staged() -> anyhow::Result<()> {
    remove_if_exists(&installed_datadir().join(STAGED_CHAINS_DIR))
}

/// Returns the term and the index of the stopped member's last log entry, if it has a chain.
pub(super) fn log_end() -> anyhow::Result<Option<(u64, u64)>> {
    if !datadir_has_chain(&installed_datadir()) {
        return Ok(None);
    }
    let mut recover = own_program::command(&["recover"])?;
    let summary = json_of(recover.arg("--datadir").arg(installed_datadir()), &|_| {})?;
    let last = &summary["lastLogEntry"];
    Ok(last["term"].as_u64().zip(last["index"].as_u64().filter(|index| *index > 0)))
}

/// Makes the stopped member the only one of a new cluster.
pub(super) fn recover(cluster_name: &str, say: Say<'_>) -> anyhow::Result<()> {
    let mut recover =
        own_program::command(&["recover", "--force-new-cluster", "--cluster-name", cluster_name])?;
    json_of(recover.arg("--datadir").arg(installed_datadir()), say).map(drop)
}

pub(super) fn list_prefix(prefix: &BackupSource) -> anyhow::Result<Value> {
    let mut list = own_program::command_within(BUCKET_WAIT, &["snapshot", "list"])?;
    ask_bucket(&mut list, prefix)
}

/// Makes the running member's cluster the writer of a prefix. `from` is the backup there that the
/// cluster continues.
pub(super) fn take_over_prefix(prefix: &BackupSource, from: Option<&str>) -> anyhow::Result<()> {
    let mut take_over = own_program::command_within(BUCKET_WAIT, &["snapshot", "take-over"])?;
    take_over.arg("--datadir").arg(installed_datadir());
    if let Some(backup) = from {
        take_over.args(["--from", backup]);
    }
    ask_bucket(&mut take_over, prefix).map(drop)
}

/// Runs a command that ends after [`BUCKET_WAIT`].
fn ask_bucket(command: &mut Command, prefix: &BackupSource) -> anyhow::Result<Value> {
    let deadline = Deadline::after(BUCKET_WAIT);
    let result = json_with_bucket(command, prefix, &|_| {});
    ensure!(
        result.is_ok() || !deadline.has_passed(),
        "the bucket has not responded within {} s",
        BUCKET_WAIT.as_secs()
    );
    result
}

fn staged_path(cluster_name: &str) -> PathBuf {
    installed_datadir().join(STAGED_CHAINS_DIR).join(cluster_name)
}
