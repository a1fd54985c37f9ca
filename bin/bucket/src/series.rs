//! A series of backups, and their records.

use crate::{
    history::LogEntryId,
    layout::{self, folder_key},
    object_store::{BucketListing, ListedObject, ObjectStore, StorageTier},
    writer::BackupId,
};
use anyhow::{Context, ensure};
use blockraft_primitives::NodeId;
use blockraft_storage::state_transfer::backup::{BackupManifest, format_utc_time};
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
};

pub(crate) const RECORD_VERSION: u32 = 1;

/// The backups of one writer.
#[derive(Clone, Debug)]
pub(crate) struct BackupSeries {
    pub(crate) store: Arc<dyn ObjectStore>,
    pub(crate) name: String,
    /// The start of all of its keys.
    folder: String,
}

/// The description of one backup, whose creation completes the save.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct BackupRecord {
    pub(crate) version: u32,
    /// The time at which the save began, in Unix seconds.
    pub(crate) saved_at: u64,
    /// The Raft ids of the cluster's members.
    pub(crate) members: BTreeSet<NodeId>,
    pub(crate) manifest: BackupManifest,
    /// The backups of the series that this save has kept, with its own; `None` in release 0.9.0.
    pub(crate) kept: Option<KeptBackups>,
    /// The last log entry that the backup includes; `None` in release 0.9.0.
    pub(crate) last_entry: Option<LogEntryId>,
}

/// The origin of each backup of a series, by its number.
pub(crate) type KeptBackups = BTreeMap<u64, BackupOrigin>;

/// The origin of a save.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum BackupOrigin {
    /// A member's schedule. Release 0.9.0 has treated all of its backups as such.
    Schedule,
    /// An operator's command.
    Command,
}

/// A backup that a bucket holds.
#[derive(Debug)]
pub(crate) struct StoredBackup {
    pub(crate) series: BackupSeries,
    pub(crate) number: u64,
    /// The time at which the record was created, by the server's clock.
    pub(crate) completed_at: u64,
    pub(crate) record: BackupRecord,
}

impl BackupSeries {
    pub(crate) fn new(store: &Arc<dyn ObjectStore>, prefix: &str, name: &str) -> Self {
        let folder = format!("{}{name}/", folder_key(prefix));
        Self { store: store.clone(), name: name.to_owned(), folder }
    }

    /// Returns the URL of a name in this series.
    pub(crate) fn url(&self, name: impl fmt::Display) -> String {
        self.store.url(&format!("{}{name}", self.folder))
    }

    pub(crate) fn record_key(&self, number: u64) -> String {
        format!("{}{}", self.record_folder(), layout::record_name(number))
    }

    pub(crate) fn record_folder(&self) -> String {
        format!("{}backups/", self.folder)
    }

    pub(crate) fn data_key(&self, name: &str) -> String {
        format!("{}data/{name}", self.folder)
    }

    pub(crate) fn list_data(&self) -> anyhow::Result<BucketListing> {
        self.store.list(&self.data_key(""))
    }

    pub(crate) fn delete_data(&self, names: Vec<&str>) -> anyhow::Result<()> {
        names.into_iter().try_for_each(|name| self.store.delete(&self.data_key(name)))
    }

    /// Returns the object of each backup's record, by its number.
    pub(crate) fn list_records(&self) -> anyhow::Result<BTreeMap<u64, ListedObject>> {
        Ok(layout::numbered_records(self.store.list(&self.record_folder())?.objects))
    }

    /// Returns whether a listed record can be downloaded only after the provider has restored it.
    pub(crate) fn is_record_archived(
        &self,
        number: u64,
        listed: &ListedObject,
    ) -> anyhow::Result<bool> {
        Ok(listed.tier != StorageTier::Online
            && !self.store.is_readable(&self.record_key(number))?)
    }

    /// Reads a backup that was listed; `None` if a later save has deleted it since.
    pub(crate) fn read(
        &self,
        number: u64,
        listed: &ListedObject,
    ) -> anyhow::Result<Option<StoredBackup>> {
        let key = self.record_key(number);
        let Some(json) = self.store.get(&key)? else { return Ok(None) };
        let record: BackupRecord = serde_json::from_slice(&json).with_context(|| {
            format!("the object {key} is damaged: delete it, or choose another backup")
        })?;
        ensure!(
            record.version == RECORD_VERSION,
            "{} has an unknown format version: try a newer release",
            self.url(number)
        );
        let completed_at = listed.modified_at;
        Ok(Some(StoredBackup { series: self.clone(), number, completed_at, record }))
    }

    /// Reads the backup with a number, if it exists.
    pub(crate) fn find(&self, number: u64) -> anyhow::Result<Option<StoredBackup>> {
        match self.list_records()?.get(&number) {
            Some(listed) => self.read(number, listed),
            None => Ok(None),
        }
    }

    pub(crate) fn read_newest(&self) -> anyhow::Result<Option<StoredBackup>> {
        let Some((number, listed)) = self.list_records()?.pop_last() else { return Ok(None) };
        let backup = self.read(number, &listed)?;
        backup.context("another save has just replaced the newest backup: try again").map(Some)
    }

    /// Reads the newest backup; `None` also if its record is archived, or has just been replaced.
    pub(crate) fn read_newest_unless_archived(&self) -> anyhow::Result<Option<StoredBackup>> {
        match self.list_records()?.pop_last() {
            Some((number, listed)) if !self.is_record_archived(number, &listed)? => {
                self.read(number, &listed)
            }
            _ => Ok(None),
        }
    }
}

impl StoredBackup {
    pub(crate) fn id(&self) -> BackupId {
        BackupId { series: self.series.name.clone(), number: self.number }
    }

    pub(crate) fn url(&self) -> String {
        self.series.url(self.number)
    }

    /// Returns when the save began. Release 0.9.0 has recorded that by the member's clock, which
    /// may have been fast.
    pub(crate) fn saved_at(&self) -> u64 {
        self.record.saved_at.min(self.completed_at)
    }
}

impl fmt::Display for StoredBackup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let block = self.record.manifest.head().0;
        write!(f, "{} (block {block}, {})", self.url(), format_utc_time(self.saved_at()))
    }
}
