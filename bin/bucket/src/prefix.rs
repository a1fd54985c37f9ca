//! A prefix of a bucket: which cluster may save there, and which backup is its newest.

use crate::{
    history::{AppliedLog, EntryPresence, LogEntryId},
    layout,
    object_files::SeriesFiles,
    object_store::ObjectStore,
    series::{BackupSeries, StoredBackup},
    writer::{BackupId, ClusterIdentity, RunningCluster, WRITER_RECORD_VERSION, WriterRecord},
};
use alloy_primitives::B256;
use anyhow::{Context, bail, ensure};
use blockraft_node::placement::{MemberPlacement, member_addresses};
use blockraft_storage::{
    StorageError,
    state_transfer::{StateMachineMetadata, backup::RemoteBackupStore},
};
use blockraft_terminal::terminal_output::shell_quote;
use std::sync::Arc;

/// The number of times that a change of the writer's record is tried while others change it too.
const WRITER_CHANGE_ATTEMPT_COUNT: usize = 4;
const CONTESTED: &str = "other commands keep changing the prefix's writer: repeat this command";
/// Describes a cluster that differs only in its log, as an image of the disks or their past does.
const LOOKALIKE: &str = "a cluster at this one's addresses and disks, but";
/// The age at which the writer's record is uploaded again, so that no lifecycle rule archives it.
const WRITER_RENEWAL_SECONDS: u64 = 6 * 3600;

/// The backups of one chain.
#[derive(Clone, Debug)]
pub(crate) struct BackupPrefix {
    pub(crate) store: Arc<dyn ObjectStore>,
    /// The prefix, without a slash at its end. It may be empty.
    key: String,
}

/// The record that names the present writer.
#[derive(Debug)]
pub(crate) struct StoredWriter {
    number: u64,
    pub(crate) record: WriterRecord,
    /// Its bytes, which may have keys of a later release.
    content: Vec<u8>,
    age_seconds: u64,
}

/// The series to which a cluster may save, and the reason why it may.
#[derive(Debug)]
pub(crate) struct SaveDestination {
    pub(crate) series: BackupSeries,
    pub(crate) right: SaveRight,
}

/// The reason why a cluster may save to a prefix.
#[derive(Debug)]
pub(crate) enum SaveRight {
    Writer(Box<StoredWriter>),
    /// The prefix has no writer, and no backup of another cluster.
    Unclaimed,
    /// The prefix has no writer, and release 0.9.0 has saved this cluster and others there.
    Shared,
}

/// The refusal of a save by a cluster that does not own the prefix.
#[derive(Debug, thiserror::Error)]
#[error(
    "{url} belongs to {owner}, so nothing was saved. To get its chain back, restore from there. Give \
     a copy or another chain its own prefix. If this cluster continues that one, as after a restore \
     by hand or a move, run `blockraft snapshot take-over {argument}` on one of its members"
)]
pub(crate) struct ForeignPrefixError {
    url: String,
    argument: String,
    owner: String,
}

/// The result of a take-over.
#[derive(Debug)]
pub(crate) struct WriterChange {
    pub(crate) record: WriterRecord,
    /// Whether the cluster was the writer already.
    pub(crate) was_writer: bool,
}

impl BackupPrefix {
    pub(crate) fn new(store: Arc<dyn ObjectStore>, key: &str) -> Self {
        Self { store, key: key.to_owned() }
    }

    pub(crate) fn url(&self) -> String {
        self.store.url(&self.key)
    }

    /// Returns the key of a name directly below the prefix.
    pub(crate) fn key_of(&self, name: &str) -> String {
        format!("{}{name}", layout::folder_key(&self.key))
    }

    pub(crate) fn series(&self, name: &str) -> BackupSeries {
        BackupSeries::new(&self.store, &self.key, name)
    }

    pub(crate) fn list_series(&self) -> anyhow::Result<Vec<BackupSeries>> {
        let folders = self.store.list(&self.key_of(""))?.folders;
        let names = folders.iter().filter(|name| layout::is_series_name(name));
        Ok(names.map(|name| self.series(name)).collect())
    }

    /// Returns the writer; `None` for an empty prefix, or one that only release 0.9.0 has used.
    pub(crate) fn read_writer(&self) -> anyhow::Result<Option<StoredWriter>> {
        let listing = self.store.list(&self.key_of(layout::WRITER_FOLDER))?;
        let Some((number, object)) = layout::numbered_records(listing.objects).pop_last() else {
            return Ok(None);
        };

        let key = self.writer_key(number);
        let failure = || format!("cannot read the prefix's writer from {}", self.store.url(&key));
        let content = self.store.get(&key).with_context(failure)?.with_context(failure)?;
        let record: WriterRecord = serde_json::from_slice(&content).with_context(failure)?;
        ensure!(
            record.version == WRITER_RECORD_VERSION && layout::is_series_name(&record.series),
            "{}: it has an unknown format, so try a newer release",
            failure()
        );
        let age_seconds = listing.listed_at.saturating_sub(object.modified_at);
        Ok(Some(StoredWriter { number, record, content, age_seconds }))
    }

    /// Returns the writer's newest backup, or until it has one, the backup that it continues.
    ///
    /// # Errors
    /// The prefix has backups, but nothing says which of them is meant.
    pub(crate) fn read_newest(&self) -> anyhow::Result<Option<StoredBackup>> {
        let writer = self.read_writer()?;
        if let Some(writer) = &writer
            && let Some(backup) = self.newest_of_writer(&writer.record)?
        {
            return Ok(Some(backup));
        }

        let mut candidates = self.read_newest_of_each_series()?;
        if candidates.is_empty() || (candidates.len() == 1 && writer.is_none()) {
            return Ok(candidates.pop());
        }
        let cause = match writer {
            Some(_) => "the cluster that has taken it over has saved no backup yet",
            None => "several clusters have saved there, and none has taken it over",
        };
        let lines: String = candidates.iter().map(|backup| format!("\n  {backup}")).collect();
        bail!(
            "{cause}, so it may have more than one chain. Name one of these newest backups, or \
             another from `blockraft snapshot list`:{lines}"
        )
    }

    /// Returns where a cluster saves.
    ///
    /// # Errors
    /// [`ForeignPrefixError`] if it may not.
    pub(crate) fn destination(&self, cluster: &RunningCluster) -> anyhow::Result<SaveDestination> {
        let destination = self.destination_at_any_lag(cluster)?;
        if let SaveRight::Writer(writer) = &destination.right
            && cluster.log.find(writer.record.last_entry) == EntryPresence::NotReached
        {
            bail!(self.refusal(format!("{LOOKALIKE} with a longer log than this member's")));
        }
        Ok(destination)
    }

    /// Like [`Self::destination`], but accepts a log that was read before the writer was recorded.
    fn destination_at_any_lag(&self, cluster: &RunningCluster) -> anyhow::Result<SaveDestination> {
        if let Some(writer) = self.read_writer()? {
            if !cluster.identity.is_same_as(&writer.record.cluster) {
                bail!(self.refusal(describe_writer(&writer.record)));
            }
            if cluster.log.find(writer.record.last_entry) == EntryPresence::Replaced {
                bail!(self.refusal(format!("{LOOKALIKE} with another history")));
            }
            let series = self.series(&writer.record.series);
            return Ok(SaveDestination { series, right: SaveRight::Writer(Box::new(writer)) });
        }

        let newest = self.read_newest_of_each_series()?;
        let Some(other) = newest.last() else {
            let ClusterIdentity { cluster_id, members, .. } = &cluster.identity;
            let member = *members.keys().next().expect("the source is a member");
            let series = self.series(&layout::series_name(*cluster_id, member));
            return Ok(SaveDestination { series, right: SaveRight::Unclaimed });
        };
        let Some(series) = find_unrecorded_series(cluster, &newest)? else {
            bail!(self.refusal(format!("the cluster that has saved {other}")));
        };
        let right = if newest.len() == 1 { SaveRight::Unclaimed } else { SaveRight::Shared };
        Ok(SaveDestination { series, right })
    }

    /// Returns whether a member of the writer has applied the log of the writer's newest backup.
    ///
    /// # Errors
    /// [`ForeignPrefixError`] if its log has parted from that of the backup.
    pub(crate) fn has_reached(
        &self,
        cluster: &RunningCluster,
        backup: &StoredBackup,
    ) -> anyhow::Result<bool> {
        match cluster.log.find(last_entry_of(backup)?) {
            EntryPresence::Applied => Ok(true),
            EntryPresence::NotReached => Ok(false),
            EntryPresence::Replaced => {
                let owner = format!("{LOOKALIKE} with another history, which has saved {backup}");
                bail!(self.refusal(owner))
            }
        }
    }

    /// Fails unless a member of the writer may save the successor of a backup.
    pub(crate) fn ensure_reached(
        &self,
        cluster: &RunningCluster,
        backup: &StoredBackup,
    ) -> anyhow::Result<()> {
        ensure!(
            self.has_reached(cluster, backup)?,
            "this member has applied less of the log than {backup} has. If it lags, use the leader. If \
             it leads, then its disks have gone back, or an image of them saves there: restore that \
             backup, or stop the image and run `blockraft snapshot take-over`"
        );
        Ok(())
    }

    /// Checks again that a cluster may save, and records its present members as the writer. Returns
    /// its series.
    pub(crate) fn confirm_writer(&self, cluster: &RunningCluster) -> anyhow::Result<BackupSeries> {
        for _ in 0..WRITER_CHANGE_ATTEMPT_COUNT {
            let SaveDestination { series, right } = self.destination_at_any_lag(cluster)?;
            let is_recorded = match right {
                SaveRight::Shared => true,
                SaveRight::Unclaimed => {
                    self.create_writer(1, &new_record(&series, cluster, None))?
                }
                SaveRight::Writer(writer) => self.update_writer(*writer, cluster)?,
            };
            if is_recorded {
                return Ok(series);
            }
        }
        bail!(CONTESTED)
    }

    /// Makes a cluster with this genesis block the writer. It continues `from`, or else the newest
    /// backup, and saves to a new series, so that it never deletes its predecessors' backups.
    /// `nonce` is a random number that names the series.
    pub(crate) fn take_over(
        &self,
        cluster: &RunningCluster,
        genesis_hash: B256,
        from: Option<&StoredBackup>,
        nonce: u64,
    ) -> anyhow::Result<WriterChange> {
        for _ in 0..WRITER_CHANGE_ATTEMPT_COUNT {
            let writer = self.read_writer()?;
            let mut newest = match &writer {
                Some(writer) if self.is_writer(cluster, &writer.record)? => {
                    return Ok(WriterChange { record: writer.record.clone(), was_writer: true });
                }
                Some(writer) => Vec::from_iter(self.newest_of_writer(&writer.record)?),
                None => Vec::new(),
            };
            if newest.is_empty() {
                newest = self.read_newest_of_each_series()?;
            }
            self.ensure_same_chain(cluster, genesis_hash, writer.as_ref(), &newest)?;

            // If the backup that would prove it is unreadable, a new series is the safe choice.
            let own = writer.is_none().then(|| find_unrecorded_series(cluster, &newest).ok());
            let series = own.flatten().flatten().unwrap_or_else(|| {
                self.series(&layout::series_name(cluster.identity.cluster_id, nonce))
            });
            let only = newest.first().filter(|_| newest.len() == 1);
            let record = new_record(&series, cluster, from.or(only).map(StoredBackup::id));
            if self.create_writer(writer.map_or(1, |writer| writer.number + 1), &record)? {
                return Ok(WriterChange { record, was_writer: false });
            }
        }
        bail!(CONTESTED)
    }

    /// Returns whether a cluster is the recorded one, and has the log that its series has saved.
    fn is_writer(&self, cluster: &RunningCluster, writer: &WriterRecord) -> anyhow::Result<bool> {
        if !cluster.identity.is_same_as(&writer.cluster) {
            return Ok(false);
        }
        let newest = self.series(&writer.series).read_newest_unless_archived()?;
        let saved = newest.as_ref().map(last_entry_of).transpose()?.flatten();
        let entries = [writer.last_entry, saved];
        Ok(entries.into_iter().all(|entry| cluster.log.find(entry) == EntryPresence::Applied))
    }

    /// Fails if the prefix has backups, and they are of another chain.
    fn ensure_same_chain(
        &self,
        cluster: &RunningCluster,
        genesis_hash: B256,
        writer: Option<&StoredWriter>,
        newest: &[StoredBackup],
    ) -> anyhow::Result<()> {
        if newest.is_empty() {
            return Ok(());
        }
        let url = self.url();
        ensure!(
            newest.iter().any(|backup| backup.record.manifest.genesis_hash() == genesis_hash),
            "{url} has the backups of a chain with another genesis: give this chain its own prefix"
        );
        let recorded = writer.and_then(|writer| writer.record.cluster.chain_id);
        if let Some((recorded, own)) = recorded.zip(cluster.identity.chain_id) {
            ensure!(
                recorded == own,
                "{url} has the backups of chain {recorded}, and this is chain {own}: give it its own \
                 prefix"
            );
        }
        Ok(())
    }

    fn newest_of_writer(&self, writer: &WriterRecord) -> anyhow::Result<Option<StoredBackup>> {
        match (self.series(&writer.series).read_newest()?, &writer.continues) {
            (None, Some(continued)) => self.series(&continued.series).find(continued.number),
            (newest, _) => Ok(newest),
        }
    }

    /// Returns the last backup of each series, in the order of their completion.
    fn read_newest_of_each_series(&self) -> anyhow::Result<Vec<StoredBackup>> {
        let mut newest = Vec::new();
        for series in self.list_series()? {
            newest.extend(series.read_newest()?);
        }
        newest.sort_by_key(|backup| backup.completed_at);
        Ok(newest)
    }

    /// Records a change of the members. Returns false if another change came first.
    fn update_writer(
        &self,
        writer: StoredWriter,
        cluster: &RunningCluster,
    ) -> anyhow::Result<bool> {
        let cluster = cluster.identity.completed_from(&writer.record.cluster);
        if cluster != writer.record.cluster {
            return self
                .create_writer(writer.number + 1, &WriterRecord { cluster, ..writer.record });
        }
        if writer.age_seconds >= WRITER_RENEWAL_SECONDS {
            self.store.put(&self.writer_key(writer.number), writer.content.into())?;
        }
        Ok(true)
    }

    fn create_writer(&self, number: u64, record: &WriterRecord) -> anyhow::Result<bool> {
        let content = serde_json::to_vec(record)?;
        self.store.put_new(&self.writer_key(number), content.into())?.into_created()
    }

    fn writer_key(&self, number: u64) -> String {
        self.key_of(&format!("{}{}", layout::WRITER_FOLDER, layout::record_name(number)))
    }

    fn refusal(&self, owner: String) -> ForeignPrefixError {
        let url = self.url();
        let argument = shell_quote(&url);
        ForeignPrefixError { url, argument, owner }
    }
}

fn new_record(
    series: &BackupSeries,
    cluster: &RunningCluster,
    continues: Option<BackupId>,
) -> WriterRecord {
    WriterRecord {
        version: WRITER_RECORD_VERSION,
        series: series.name.clone(),
        cluster: cluster.identity.clone(),
        continues,
        last_entry: cluster.log.last_entry(),
    }
}

fn describe_writer(writer: &WriterRecord) -> String {
    let mut text = format!("another cluster ({}", writer.series);
    if let Some(chain_id) = writer.cluster.chain_id {
        text += &format!(", chain {chain_id}");
    }
    let addresses = writer.cluster.addresses();
    if !addresses.is_empty() {
        text += &format!(", at {}", addresses.join(" "));
    }
    text + ")"
}

/// Returns the last log entry of a backup. Release 0.9.0 has it only in the backup's last file, and
/// `None` means that this is lost or archived.
fn last_entry_of(backup: &StoredBackup) -> anyhow::Result<Option<LogEntryId>> {
    let StoredBackup { series, record, .. } = backup;
    if record.last_entry.is_some() {
        return Ok(record.last_entry);
    }
    let (file, _) = record.manifest.files().last().expect("a backup has a position");
    if !series.store.is_readable(&series.data_key(&layout::piece_name(file, 0)))? {
        return Ok(None);
    }
    match read_position(backup) {
        Err(StorageError::Corrupt { .. }) => Ok(None),
        position => Ok(AppliedLog::at(&position?)?.last_entry()),
    }
}

fn read_position(backup: &StoredBackup) -> Result<StateMachineMetadata, StorageError> {
    let files: Arc<dyn RemoteBackupStore> = Arc::new(SeriesFiles::reader(&backup.series));
    backup.record.manifest.read_remote_position(&files)
}

/// Returns a cluster's series in a prefix without a writer. The last backup of each series has the
/// addresses and the log of the cluster that has saved it.
fn find_unrecorded_series(
    cluster: &RunningCluster,
    newest: &[StoredBackup],
) -> anyhow::Result<Option<BackupSeries>> {
    let RunningCluster { identity: cluster, log } = cluster;
    let name_start = layout::series_name_start(cluster.cluster_id);
    for backup in newest.iter().rev() {
        let ids = &backup.record.members;
        if !backup.series.name.starts_with(&name_start)
            || !ids.iter().any(|id| cluster.members.contains_key(id))
            || is_copied_since(cluster, backup)
        {
            continue;
        }

        let position = read_position(backup).with_context(|| {
            format!(
                "cannot tell which cluster has saved {}: if it was this one, run `blockraft snapshot \
                 take-over`",
                backup.url()
            )
        })?;
        if log.find(AppliedLog::at(&position)?.last_entry()) != EntryPresence::Applied {
            continue;
        }
        let mut addresses = member_addresses(&position)?;
        let members = ids
            .iter()
            .map(|id| (*id, MemberPlacement { raft_addr: addresses.remove(id), directory: None }));
        if cluster.is_same_as(&ClusterIdentity { members: members.collect(), ..cluster.clone() }) {
            return Ok(Some(backup.series.clone()));
        }
    }
    Ok(None)
}

/// Returns whether each member that a backup lists has a directory that was created after it. That
/// tells a copy of the files from its original if both have the same addresses.
fn is_copied_since(cluster: &ClusterIdentity, backup: &StoredBackup) -> bool {
    let saved_until = backup.completed_at.max(backup.record.saved_at);
    let mut listed = backup.record.members.iter().filter_map(|id| cluster.members.get(id));
    // A fingerprint is a time in microseconds, or an inode, which is far lower.
    listed.all(|member| member.directory.is_some_and(|us| us / 1_000_000 > saved_until))
}
