//! Adds the next backup to the series of a prefix's writer.

use crate::{
    history::LogEntryId,
    layout::{self, ABANDONED_ATTEMPT_SECONDS},
    object_files::SeriesFiles,
    object_store::{CreationOutcome, ListedObject, StorageTier, try_conditional_write},
    prefix::{BackupPrefix, ForeignPrefixError, SaveDestination, SaveRight},
    retention::{self, BackupRetention},
    series::{BackupRecord, BackupSeries, RECORD_VERSION, StoredBackup},
    writer::RunningCluster,
};
use anyhow::{Context, anyhow, bail, ensure};
use blockraft_storage::state_transfer::backup::{BackupManifest, RemoteBackupStore, SavedBackup};
use std::{collections::BTreeSet, sync::Arc};

/// The number of files at which everything is saved again. It bounds the size of a record and of a
/// listing, and the number of requests in a restore.
const FILE_COUNT_MAX: usize = 4096;
const OVERTAKEN: &str =
    "another save to this bucket has finished first: use its backup, or repeat this command";

/// Adds and verifies the files that the previous backup lacks, or without one, all files.
pub(crate) type ChainUpload<'a> = dyn FnMut(&Arc<dyn RemoteBackupStore>, Option<&BackupManifest>) -> anyhow::Result<UploadedChain>
    + 'a;

/// The verified files of a backup that has no record yet.
pub(crate) struct UploadedChain {
    pub(crate) manifest: BackupManifest,
    pub(crate) saved: SavedBackup,
    pub(crate) last_entry: Option<LogEntryId>,
}

/// A backup that was added to a bucket.
#[derive(Debug)]
pub struct SavedBucketBackup {
    /// The URL that names exactly this backup.
    pub url: String,
    /// Its block range, and the size of the added files.
    pub saved: SavedBackup,
    /// The problems that did not affect this backup.
    pub warnings: Vec<String>,
}

/// Adds a backup of `cluster`, and then deletes the older ones that `retention` does not keep.
/// `nonce` is a random number that names the attempt.
///
/// # Errors
/// No error changes an existing backup.
pub(crate) fn save(
    prefix: &BackupPrefix,
    cluster: &RunningCluster,
    retention: BackupRetention,
    nonce: u64,
    upload: &mut ChainUpload<'_>,
) -> anyhow::Result<SavedBucketBackup> {
    let SaveDestination { series, right } = prefix.destination(cluster)?;
    let mut warnings = Vec::new();
    if matches!(right, SaveRight::Shared) {
        warnings.push(format!(
            "several clusters have saved to {}, so a restore cannot choose its newest backup: run \
             `blockraft snapshot take-over` on a member of the one that is to keep the prefix",
            prefix.url()
        ));
    }

    let records = series.list_records()?;
    let number = records.last_key_value().map_or(1, |(previous, _)| previous + 1);
    let previous = match records.last_key_value() {
        Some((previous, listed)) => read_previous(&series, *previous, listed, &mut warnings)?,
        None => None,
    };
    if let Some(previous) = &previous {
        prefix.ensure_reached(cluster, previous)?;
    }
    let kept = retention.apply(retention::read_kept_backups(&series, &records)?, number);

    let listing = series.list_data()?;
    let saved_at = listing.listed_at;
    let abandoned = layout::abandoned_objects(&listing.objects, number - 1, saved_at);
    if let Err(error) = series.delete_data(abandoned) {
        warnings.push(format!("cannot delete the files of an interrupted save: {error:#}"));
    }
    let base = match previous {
        Some(previous) => usable_base(previous, &listing.objects, &mut warnings)?,
        None => None,
    };
    drop(listing);

    let name = layout::attempt_name(number, nonce);
    let attempt = SaveAttempt { prefix, cluster, series, number, name };
    let UploadedChain { manifest, saved, last_entry } =
        attempt.upload(upload, base.as_ref()).map_err(|error| attempt.give_up(error))?;
    let record = BackupRecord {
        version: RECORD_VERSION,
        saved_at,
        members: cluster.identity.members.keys().copied().collect(),
        manifest,
        kept: Some(kept),
        last_entry,
    };
    attempt.publish(&record)?;

    if let Err(error) = retention::delete_unkept_backups(&attempt.series, number, &record) {
        warnings.push(format!("cannot delete older backups: {error:#}"));
    }
    Ok(SavedBucketBackup { url: attempt.series.url(number), saved, warnings })
}

/// Reads the last backup of a series, or warns that its record is archived.
fn read_previous(
    series: &BackupSeries,
    number: u64,
    listed: &ListedObject,
    warnings: &mut Vec<String>,
) -> anyhow::Result<Option<StoredBackup>> {
    if series.is_record_archived(number, listed)? {
        warnings.push(archived_warning(&series.url(number)));
        return Ok(None);
    }
    series.read(number, listed)?.context(OVERTAKEN).map(Some)
}

fn archived_warning(url: &str) -> String {
    format!(
        "{url} is archived, as by a lifecycle rule, so everything was saved: exempt the prefix from \
         that rule"
    )
}

/// Returns the files of the previous backup if a save may build on them, and else warns why not.
fn usable_base(
    previous: StoredBackup,
    objects: &[ListedObject],
    warnings: &mut Vec<String>,
) -> anyhow::Result<Option<BackupManifest>> {
    let url = previous.url();
    let StoredBackup { series, record: BackupRecord { manifest, .. }, completed_at, .. } = previous;
    if let Some(file) = layout::find_incomplete_file(manifest.files(), objects, completed_at) {
        warnings.push(format!("{file} of {url} is missing or changed, so everything was saved"));
        return Ok(None);
    }
    let files: BTreeSet<_> = manifest.files().map(|(name, _)| name).collect();
    for piece in layout::file_pieces(objects).filter(|piece| files.contains(piece.file)) {
        let is_readable = match piece.object.tier {
            StorageTier::Online => true,
            StorageTier::Archived => false,
            StorageTier::Unknown => {
                series.store.is_readable(&series.data_key(&piece.object.name))?
            }
        };
        if !is_readable {
            warnings.push(archived_warning(&url));
            return Ok(None);
        }
    }
    Ok((files.len() < FILE_COUNT_MAX).then_some(manifest))
}

/// One run of a save, which competes with others for the next number of a series.
struct SaveAttempt<'a> {
    prefix: &'a BackupPrefix,
    cluster: &'a RunningCluster,
    series: BackupSeries,
    number: u64,
    name: String,
}

impl SaveAttempt<'_> {
    /// Adds and verifies the files, and checks that the record may be created.
    fn upload(
        &self,
        upload: &mut ChainUpload<'_>,
        base: Option<&BackupManifest>,
    ) -> anyhow::Result<UploadedChain> {
        if base.is_none() {
            // The object has the name of an unused piece, and is deleted as such.
            let trial = layout::piece_name(&format!("{}-trial", self.name), 0);
            try_conditional_write(&*self.series.store, &self.series.data_key(&trial))?;
        }
        let files: Arc<dyn RemoteBackupStore> =
            Arc::new(SeriesFiles { series: self.series.clone(), attempt: self.name.clone() });
        let backup = upload(&files, base)?;

        let listing = self.series.list_data()?;
        let objects = listing.objects;
        if let Some(file) =
            layout::find_incomplete_file(backup.manifest.files(), &objects, u64::MAX)
        {
            bail!("{file} was deleted from the bucket during the save: repeat this command");
        }
        let soon = listing.listed_at + ABANDONED_ATTEMPT_SECONDS / 2;
        let abandoned = layout::abandoned_objects(&objects, self.number - 1, soon);
        ensure!(
            !abandoned.iter().any(|name| name.starts_with(&self.name)),
            "the last upload is so old that another save may delete it: repeat this command"
        );

        // The prefix may have changed hands during the upload.
        let series = self.prefix.confirm_writer(self.cluster)?;
        ensure!(series.name == self.series.name && !self.is_overtaken()?, OVERTAKEN);
        Ok(backup)
    }

    /// Creates the record, unless another attempt has won.
    fn publish(&self, record: &BackupRecord) -> anyhow::Result<()> {
        let key = self.series.record_key(self.number);
        // After an error the record may exist, so the files must stay.
        match self.series.store.put_new(&key, serde_json::to_vec(record)?.into())? {
            CreationOutcome::Created => {}
            CreationOutcome::Exists => return Err(self.give_up(anyhow!(OVERTAKEN))),
            CreationOutcome::Refused(error) => return Err(self.give_up(error)),
        }

        // Later saves may have deleted the record of an attempt that won this number earlier.
        let records = self.series.list_records()?;
        if records.range(self.number + 1..).next().is_none() {
            return Ok(());
        }
        let is_kept =
            retention::read_kept_backups(&self.series, &records)?.contains_key(&self.number);
        let objects = self.series.list_data()?.objects;
        if !is_kept
            || layout::find_incomplete_file(record.manifest.files(), &objects, u64::MAX).is_some()
        {
            self.series.store.delete(&key)?;
            bail!(OVERTAKEN);
        }
        Ok(())
    }

    fn is_overtaken(&self) -> anyhow::Result<bool> {
        Ok(self.series.list_records()?.range(self.number..).next().is_some())
    }

    /// Deletes the files of this attempt if the bucket can be reached, and returns the cause of its
    /// failure.
    fn give_up(&self, error: anyhow::Error) -> anyhow::Error {
        let Ok(listing) = self.series.list_data() else { return error };
        let own = layout::file_pieces(&listing.objects).filter(|piece| piece.attempt == self.name);
        // A later save deletes any that remain.
        let _ = self.series.delete_data(own.map(|piece| piece.object.name.as_str()).collect());

        // The winner deletes this attempt's files, which causes other errors.
        if !error.is::<ForeignPrefixError>() && self.is_overtaken().unwrap_or(false) {
            return anyhow!(OVERTAKEN);
        }
        error
    }
}
