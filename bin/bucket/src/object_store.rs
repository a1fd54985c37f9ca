//! The operations that backups need of a bucket.

use anyhow::ensure;
use bytes::Bytes;
use std::fmt::Debug;

/// The advice for an object that a lifecycle rule has archived.
pub(crate) const ARCHIVE_REMEDY: &str = "the object is archived, as by a lifecycle rule: have the provider restore the prefix's \
     objects, and repeat this command";

/// A bucket: an S3 server's, or the simulator's.
pub(crate) trait ObjectStore: Debug + Send + Sync {
    /// Returns the URL of a key, for messages.
    fn url(&self, key: &str) -> String;

    /// Returns the content of an object; `None` if it does not exist.
    fn get(&self, key: &str) -> anyhow::Result<Option<Vec<u8>>>;

    /// Returns whether an object can be downloaded now.
    fn is_readable(&self, key: &str) -> anyhow::Result<bool>;

    fn put(&self, key: &str, content: Bytes) -> anyhow::Result<()>;

    /// Creates an object with unique content, unless its key exists. After an error, the object may
    /// exist.
    fn put_new(&self, key: &str, content: Bytes) -> anyhow::Result<CreationOutcome>;

    fn delete(&self, key: &str) -> anyhow::Result<()>;

    /// Lists a prefix, which is empty or ends with a slash.
    fn list(&self, prefix: &str) -> anyhow::Result<BucketListing>;
}

/// The definite outcome of a conditional write.
#[derive(Debug)]
pub(crate) enum CreationOutcome {
    Created,
    /// The key has other content.
    Exists,
    /// The server has refused the write, and no attempt of it can still take effect.
    Refused(anyhow::Error),
}

/// An object in a listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ListedObject {
    /// The key, without the prefix of the listing.
    pub(crate) name: String,
    pub(crate) bytes: u64,
    /// The time of the upload in Unix seconds, by the server's clock.
    pub(crate) modified_at: u64,
    pub(crate) tier: StorageTier,
}

/// Whether an object's storage class permits a download.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StorageTier {
    Online,
    /// The provider has to restore the object first, and does so only for some days.
    Archived,
    /// Only a request can tell.
    Unknown,
}

/// The objects and the folders directly below a prefix.
#[derive(Debug, Default)]
pub(crate) struct BucketListing {
    pub(crate) objects: Vec<ListedObject>,
    pub(crate) folders: Vec<String>,
    /// The time of the listing in Unix seconds, by the server's clock.
    pub(crate) listed_at: u64,
}

impl CreationOutcome {
    /// Returns whether the object was created, or the server's refusal.
    pub(crate) fn into_created(self) -> anyhow::Result<bool> {
        match self {
            Self::Created => Ok(true),
            Self::Exists => Ok(false),
            Self::Refused(error) => Err(error),
        }
    }
}

impl StorageTier {
    /// Classifies the `StorageClass` of a listing. Other providers use the same name for classes
    /// that can and cannot be read, and Amazon's `INTELLIGENT_TIERING` may be either.
    pub(crate) fn from_class(class: Option<&str>) -> Self {
        match class.unwrap_or_default().to_ascii_uppercase().as_str() {
            "" | "STANDARD" | "STANDARD_IA" | "ONEZONE_IA" | "GLACIER_IR"
            | "REDUCED_REDUNDANCY" | "EXPRESS_ONEZONE" => Self::Online,
            "GLACIER" | "DEEP_ARCHIVE" => Self::Archived,
            _ => Self::Unknown,
        }
    }
}

/// Fails unless the server stores an object and obeys the condition of a write. The caller deletes
/// the object at `key`, which must be new.
pub(crate) fn try_conditional_write(store: &dyn ObjectStore, key: &str) -> anyhow::Result<()> {
    let is_created = store.put_new(key, "first".into())?.into_created()?;
    ensure!(is_created, "the server does not return a new object as it was uploaded");

    let is_replaced = store.put_new(key, "second".into())?.into_created()?;
    ensure!(
        !is_replaced,
        "the server ignores conditional writes (If-None-Match), so two saves could damage each \
         other: use another provider, or save to a folder"
    );
    Ok(())
}
