//! Finds the backup that a URL names, and opens it.

use crate::{
    http_client::{BlockingHttpClient, ResponseReader},
    layout,
    object_files::SeriesFiles,
    prefix::BackupPrefix,
    s3_client::S3Client,
    series::StoredBackup,
};
use anyhow::{Context, anyhow, ensure};
use blockraft_genesis::GenesisWorkspace;
use blockraft_options::BucketUrl;
use blockraft_storage::{
    AtomicFileWriter,
    state_transfer::backup::{BackupReader, copy_remote_backup_to_folder},
};
use reqwest::{Url, redirect::Policy};
use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

const REDIRECT_COUNT_MAX: usize = 10;

/// A backup in a bucket or on a web server.
#[derive(Debug)]
pub struct RemoteBackup {
    /// The URL of exactly this backup, as far as it is safe to print.
    pub name: PathBuf,
    content: RemoteContent,
}

#[derive(Debug)]
enum RemoteContent {
    File(Box<ResponseReader>),
    Series(Box<StoredBackup>),
}

/// Returns whether an argument is a URL, and not a path.
pub fn is_url(location: &Path) -> bool {
    let text = location.to_string_lossy();
    let scheme = text.split_once("://").map_or("", |(scheme, _)| scheme);
    !scheme.is_empty() && scheme.chars().all(|c| c.is_ascii_alphanumeric())
}

/// Returns the form of a path or a URL that is safe to print. The path and the query of a web
/// server's URL may hold a key.
pub fn displayed_location(location: &Path) -> String {
    let text = location.to_string_lossy();
    if !is_url(location) {
        return text.into_owned();
    }
    match (text.parse::<BucketUrl>(), Url::parse(&text)) {
        (Ok(url), _) => url.to_string(),
        (_, Ok(url)) if url.origin().is_tuple() => {
            format!("{}/...", url.origin().ascii_serialization())
        }
        _ => "the given URL".to_owned(),
    }
}

impl RemoteBackup {
    /// Finds the backup at a URL: a file, a numbered backup, or the newest below a prefix.
    pub fn find(location: &Path) -> anyhow::Result<Self> {
        let text = location.to_string_lossy();
        let name = displayed_location(location);
        let content = if BucketUrl::has_scheme(&text) {
            find_in_bucket(&text.parse::<BucketUrl>().map_err(anyhow::Error::msg)?)
        } else {
            request_file(&text)
        };

        let content = content.with_context(|| format!("cannot read {name}"))?;
        let name = match &content {
            RemoteContent::File(_) => name,
            RemoteContent::Series(backup) => backup.url(),
        };
        Ok(Self { name: name.into(), content })
    }

    /// Opens the backup, which is downloaded while it is read.
    pub fn into_reader(self, workspace: Arc<dyn GenesisWorkspace>) -> anyhow::Result<BackupReader> {
        Ok(match self.content {
            RemoteContent::File(body) => BackupReader::from_stream(body, &self.name, workspace)?,
            RemoteContent::Series(backup) => {
                let files = SeriesFiles::reader(&backup.series);
                BackupReader::from_remote(Arc::new(files), &backup.record.manifest, workspace)?
            }
        })
    }

    /// Copies the backup to `path`, which becomes a file or a folder.
    pub fn download(self, path: &Path) -> anyhow::Result<()> {
        match self.content {
            RemoteContent::File(mut body) => {
                let mut file = AtomicFileWriter::create(path)?;
                io::copy(&mut body, &mut file)?;
                file.publish()?;
            }
            RemoteContent::Series(backup) => {
                let files = SeriesFiles::reader(&backup.series);
                copy_remote_backup_to_folder(&files, &backup.record.manifest, path)?;
            }
        }
        Ok(())
    }
}

fn find_in_bucket(url: &BucketUrl) -> anyhow::Result<RemoteContent> {
    let client = Arc::new(S3Client::from_env(&url.bucket)?);
    // A key that is limited to the objects below a prefix may not read the prefix's own name, so a
    // refusal counts only if there is no series.
    let file = if url.key.is_empty() { Ok(None) } else { client.open(&url.key) };
    let refusal = match file {
        // Some servers return a folder as an empty object.
        Ok(Some(file)) if file.response.content_length() != Some(0) => {
            return Ok(RemoteContent::File(Box::new(file)));
        }
        file => file.err(),
    };

    let (key, series, number) = layout::split_key(&url.key);
    let prefix = BackupPrefix::new(client, key);
    let found = match (series, number) {
        (None, _) => prefix.read_newest()?,
        (Some(series), None) => prefix.series(series).read_newest()?,
        (Some(series), Some(number)) => prefix.series(series).find(number)?,
    };
    let Some(backup) = found else {
        let missing = "there is no backup: `blockraft snapshot list` shows those of a prefix";
        return Err(refusal.unwrap_or_else(|| anyhow!(missing)));
    };
    Ok(RemoteContent::Series(Box::new(backup)))
}

fn request_file(text: &str) -> anyhow::Result<RemoteContent> {
    let url = Url::parse(text).ok().filter(|url| ["https", "http"].contains(&url.scheme()));
    let url = url.context("expected a path, or a URL that begins with s3:// or https://")?;
    let is_tls = url.scheme() == "https";
    let client = BlockingHttpClient::new(
        &url,
        Policy::custom(move |redirect| {
            if redirect.previous().len() > REDIRECT_COUNT_MAX {
                redirect.error("the server redirects too often")
            } else if is_tls && redirect.url().scheme() != "https" {
                redirect.error("the server redirects to an unencrypted URL")
            } else {
                redirect.follow()
            }
        }),
    )?;

    let file = client.send(client.requests.get(url), None);
    let file = file.map_err(|error| client.explain_failure("the URL", &error))?;
    let status = file.response.status();
    ensure!(status.is_success(), "the server responded with {status}: check the URL");
    Ok(RemoteContent::File(Box::new(file)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn displayed_location_has_no_secret() {
        for (location, expected) in [
            ("backups/https://a", "backups/https://a"),
            ("s3://backups/chain/", "s3://backups/chain"),
            ("s3://key:secret@backups/chain", "the given URL"),
            ("https://user:secret@example.org/secret?secret", "https://example.org/..."),
            ("https://user:secret@", "the given URL"),
        ] {
            assert_eq!(displayed_location(Path::new(location)), expected);
        }
    }
}
