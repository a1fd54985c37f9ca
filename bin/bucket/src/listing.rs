//! Lists the backups below a URL.

use crate::{
    layout,
    prefix::BackupPrefix,
    retention::read_kept_backups,
    s3_client::S3Client,
    series::{BackupOrigin, BackupSeries, StoredBackup},
};
use alloy_primitives::B256;
use blockraft_options::BucketUrl;
use serde::Serialize;
use std::sync::Arc;

/// The content of a prefix.
#[derive(Debug, Serialize)]
pub struct PrefixListing {
    /// The only cluster that may save there.
    pub writer: Option<ListedWriter>,
    /// The backups, oldest first. Those of the writer come last.
    pub backups: Vec<ListedBackup>,
}

/// The writer of a prefix.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ListedWriter {
    /// The name of its series.
    pub cluster: String,
    /// The chain id of its genesis.
    pub chain_id: Option<u64>,
    /// The Raft addresses of its members; empty for `dev` and `devnet`.
    pub members: Vec<String>,
    /// The URL of the backup from which it has continued.
    pub continues: Option<String>,
}

/// A backup in the listing of a bucket. Its content is unknown if its record is archived.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ListedBackup {
    /// The URL that names exactly this backup.
    pub url: String,
    /// The name of its cluster's series.
    pub cluster: String,
    /// Its last block.
    pub block: Option<u64>,
    /// The hash of its genesis block.
    pub genesis_hash: Option<B256>,
    /// The time at which its save began, in Unix seconds.
    pub saved_at: u64,
    /// The seconds since then.
    pub age_seconds: u64,
    /// The size of its files, most of which it shares with other backups.
    pub bytes: Option<u64>,
    /// Whether the schedule deletes it in time.
    pub is_scheduled: bool,
}

/// Returns the backups of a prefix or of a series, or one backup.
pub fn list_backups(url: &BucketUrl) -> anyhow::Result<PrefixListing> {
    let (key, series, number) = layout::split_key(&url.key);
    let prefix = BackupPrefix::new(Arc::new(S3Client::from_env(&url.bucket)?), key);
    let all_series = match series {
        Some(name) => vec![prefix.series(name)],
        None => prefix.list_series()?,
    };
    let writer = prefix.read_writer()?.map(|writer| writer.record);

    let mut groups = Vec::new();
    for series in &all_series {
        groups.push(list_series(series, number)?);
    }
    groups.sort_by_key(|backups| {
        let last = backups.last()?;
        let is_writer = writer.as_ref().is_some_and(|writer| writer.series == last.cluster);
        Some((is_writer, last.saved_at))
    });

    let writer = writer.map(|writer| ListedWriter {
        members: writer.cluster.addresses(),
        chain_id: writer.cluster.chain_id,
        continues: writer.continues.map(|backup| prefix.series(&backup.series).url(backup.number)),
        cluster: writer.series,
    });
    Ok(PrefixListing { writer, backups: groups.into_iter().flatten().collect() })
}

fn list_series(series: &BackupSeries, chosen: Option<u64>) -> anyhow::Result<Vec<ListedBackup>> {
    let listing = series.store.list(&series.record_folder())?;
    let records = layout::numbered_records(listing.objects);
    let kept = read_kept_backups(series, &records)?;

    let mut backups = Vec::new();
    for (&number, listed) in &records {
        if chosen.is_some_and(|chosen| chosen != number) {
            continue;
        }
        let mut backup = None;
        if !series.is_record_archived(number, listed)? {
            let Some(read) = series.read(number, listed)? else { continue };
            backup = Some(read);
        }

        let saved_at = backup.as_ref().map_or(listed.modified_at, StoredBackup::saved_at);
        let manifest = backup.as_ref().map(|backup| &backup.record.manifest);
        backups.push(ListedBackup {
            url: series.url(number),
            cluster: series.name.clone(),
            block: manifest.map(|manifest| manifest.head().0),
            genesis_hash: manifest.map(|manifest| manifest.genesis_hash()),
            saved_at,
            age_seconds: listing.listed_at.saturating_sub(saved_at),
            bytes: manifest.map(|manifest| manifest.files().map(|(_, bytes)| bytes).sum()),
            is_scheduled: kept.get(&number) != Some(&BackupOrigin::Command),
        });
    }
    Ok(backups)
}
