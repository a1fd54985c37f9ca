//! The operations on a prefix that commands and the schedule run, with the bucket that the `AWS_*`
//! variables lead to.

use crate::{
    history::AppliedLog,
    layout,
    object_store::try_conditional_write,
    prefix::{BackupPrefix, WriterChange},
    retention::BackupRetention,
    s3_client::S3Client,
    save::{SavedBucketBackup, UploadedChain, save},
    series::StoredBackup,
    writer::{ClusterIdentity, RunningCluster},
};
use alloy_primitives::B64;
use anyhow::{Context, bail, ensure};
use blockraft_member::devnet_member::development_root;
use blockraft_node::{
    backup::LiveBackupSource,
    operator_api::{query_placement, send_key_command},
    placement::{PlacementReport, fetch_member_placements},
};
use blockraft_options::BucketUrl;
use blockraft_primitives::NodeId;
use blockraft_storage::{
    MarkerFile, NodeIdentity, read_datadir_identity,
    state_transfer::{
        StateTransferProgress, StateTransferSource,
        backup::{BackupSource, SavedRemoteBackup, save_backup_to_remote},
    },
};
use serde::{Serialize, de::IgnoredAny};
use std::{path::Path, sync::Arc, thread, time::Duration};

/// The polls of a member whose cluster has just moved. They outlast an election.
const PLACEMENT_POLL_COUNT: u32 = 100;
const PLACEMENT_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The result of a take-over.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct PrefixTakeOver {
    /// The name of the series to which the cluster saves.
    pub cluster: String,
    /// The URL of the backup from which it continues.
    pub continues: Option<String>,
    /// Whether it was the writer already.
    pub was_writer: bool,
}

/// Adds a backup of a running member to a prefix, and then deletes older ones.
///
/// # Errors
/// The prefix belongs to another cluster, or the save fails. No error changes an existing backup.
pub fn save_to_bucket(
    source: &mut LiveBackupSource,
    url: &BucketUrl,
    retention: BackupRetention,
    progress: &mut dyn FnMut(StateTransferProgress),
) -> anyhow::Result<SavedBucketBackup> {
    let prefix = open_prefix(url)?;
    let cluster = identify_cluster(source)?;
    save(&prefix, &cluster, retention, B64::random().into(), &mut |files, base| {
        let SavedRemoteBackup { manifest, saved } =
            save_backup_to_remote(source, files, base, progress)?;
        let last_entry = AppliedLog::at(&manifest.read_remote_position(files)?)?.last_entry();
        Ok(UploadedChain { manifest, saved, last_entry })
    })
}

/// Makes the cluster of a running member the only one that saves to a prefix. `from` names the
/// backup below it from which the cluster was restored.
pub fn take_over_prefix(
    source: &mut LiveBackupSource,
    url: &BucketUrl,
    from: Option<&BucketUrl>,
) -> anyhow::Result<PrefixTakeOver> {
    let prefix = open_prefix(url)?;
    let mut continued = None;
    if let Some(from) = from {
        let (key, series, number) = split_backup_url(from)?;
        ensure!(from.bucket == url.bucket && key == url.key, "{from} is not a backup below {url}");
        // The former writer may have deleted it since the restore.
        continued = prefix.series(series).find(number)?;
    }
    catch_up(source.datadir())?;
    let cluster = identify_cluster(source)?;
    let genesis_hash = source.fetch_summary()?.genesis;

    // A prefix without a certain newest backup is the operator's to decide.
    let newest = prefix.read_newest().ok().flatten();
    if let Some(backup) = continued.as_ref().or(newest.as_ref())
        && backup.record.manifest.genesis_hash() == genesis_hash
    {
        ensure_continues(source, &cluster.identity, backup)?;
    }
    try_writes(&prefix)?;
    let WriterChange { record, was_writer } =
        prefix.take_over(&cluster, genesis_hash, continued.as_ref(), B64::random().into())?;
    let continues = record.continues.map(|backup| prefix.series(&backup.series).url(backup.number));
    Ok(PrefixTakeOver { cluster: record.series, continues, was_writer })
}

/// Fails unless backups can be saved to a prefix: by a running member's cluster, if one is given.
pub fn check_prefix(url: &BucketUrl, source: Option<&mut LiveBackupSource>) -> anyhow::Result<()> {
    let prefix = open_prefix(url)?;
    prefix.list_series()?;
    if let Some(source) = source {
        let series = prefix.destination(&identify_cluster(source)?)?.series;
        if let Some(newest) = series.read_newest_unless_archived()? {
            catch_up(source.datadir())?;
            prefix.ensure_reached(&identify_cluster(source)?, &newest)?;
        }
    }
    try_writes(&prefix)
}

/// Deletes one backup. The next save of its cluster deletes the files that no other backup uses.
pub fn delete_backup(url: &BucketUrl) -> anyhow::Result<()> {
    let (key, series, number) = split_backup_url(url)?;
    let series = BackupPrefix::new(Arc::new(S3Client::from_env(&url.bucket)?), key).series(series);
    let records = series.list_records()?;
    ensure!(
        records.contains_key(&number),
        "there is no such backup: `blockraft snapshot list` shows those of a prefix"
    );
    ensure!(
        records.range(number + 1..).next().is_some(),
        "it is the newest backup of its cluster, on which the next one builds: save another first. If \
         that cluster no longer saves here, delete the folder {} with your provider's tools",
        series.url("")
    );
    series.store.delete(&series.record_key(number))
}

/// Fails if a destination names a series or a backup, below which no restore would look.
pub(crate) fn ensure_is_prefix(url: &BucketUrl) -> anyhow::Result<()> {
    if let (prefix, Some(_), _) = layout::split_key(&url.key) {
        bail!("{url} names existing backups: use the prefix s3://{}/{prefix}", url.bucket);
    }
    Ok(())
}

pub(crate) fn open_prefix(url: &BucketUrl) -> anyhow::Result<BackupPrefix> {
    ensure_is_prefix(url)?;
    Ok(BackupPrefix::new(Arc::new(S3Client::from_env(&url.bucket)?), &url.key))
}

/// Returns the cluster of a running member.
pub(crate) fn identify_cluster(source: &mut LiveBackupSource) -> anyhow::Result<RunningCluster> {
    let datadir = source.datadir().to_owned();
    let NodeIdentity { cluster_id, node_id } = read_datadir_identity(&datadir)?;
    let report = await_placement(&datadir, node_id)?;
    let mut members = fetch_member_placements(source, &report)?;

    if development_root(&datadir).is_some() {
        // `dev` and `devnet` may choose other ports at each start.
        for member in members.values_mut() {
            member.raft_addr = None;
        }
    }
    Ok(RunningCluster {
        identity: ClusterIdentity { cluster_id, chain_id: report.chain_id, members },
        log: AppliedLog::at(&source.fetch_position()?)?,
    })
}

/// Fails for a cluster that was founded from the genesis, and so only looks like that of a backup.
fn ensure_continues(
    source: &mut LiveBackupSource,
    cluster: &ClusterIdentity,
    backup: &StoredBackup,
) -> anyhow::Result<()> {
    let is_moved = backup.record.members.iter().any(|id| cluster.members.contains_key(id));
    // A restore may have gone back before the backup's end, and so may a development chain.
    let may_have_gone_back = development_root(source.datadir()).is_some()
        || MarkerFile::ClusterFounding.read::<IgnoredAny>(source.datadir()).is_some();
    let (number, hash) = backup.record.manifest.head();
    ensure!(
        is_moved || may_have_gone_back || source.fetch_block_hash(number)? == Some(hash),
        "this chain was not restored, and lacks the last block of {backup}. To get that chain back, \
         run `blockraft cluster restore` or `blockraft snapshot restore`. Give another chain its own \
         prefix"
    );
    Ok(())
}

/// Waits until a follower has applied every committed entry, so that it is behind no backup of its
/// own cluster. Listing the keys does that.
fn catch_up(datadir: &Path) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    // A member without a leader is judged by the log that it has.
    let _ = runtime.block_on(send_key_command(datadir, None));
    Ok(())
}

/// Returns a member's report once the membership has its present address. Until then, a copy has
/// the addresses of its original.
fn await_placement(datadir: &Path, member: NodeId) -> anyhow::Result<PlacementReport> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    for _ in 0..PLACEMENT_POLL_COUNT {
        let report = runtime.block_on(query_placement(datadir))?;
        if !report.moving_members.contains(&member) {
            return Ok(report);
        }
        thread::sleep(PLACEMENT_POLL_INTERVAL);
    }
    bail!(
        "this cluster was moved or copied, and has not recorded its new addresses: start a majority \
         of its members, and repeat this command"
    )
}

/// Returns the prefix, the series and the number in the URL of one backup.
fn split_backup_url(url: &BucketUrl) -> anyhow::Result<(&str, &str, u64)> {
    let (prefix, series, number) = layout::split_key(&url.key);
    let (series, number) = series.zip(number).with_context(|| {
        format!("{url} does not name one backup: take its URL from `blockraft snapshot list`")
    })?;
    Ok((prefix, series, number))
}

/// Creates, reads and deletes an object below the prefix.
fn try_writes(prefix: &BackupPrefix) -> anyhow::Result<()> {
    let key = prefix.key_of(&format!("trial-{:x}", B64::random()));
    let written = try_conditional_write(&*prefix.store, &key);
    let deleted = prefix.store.delete(&key);
    written.and(deleted)
}
