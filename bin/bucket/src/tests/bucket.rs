//! A bucket in memory, and clients whose requests the simulation orders and ends.

use crate::object_store::{BucketListing, CreationOutcome, ListedObject, ObjectStore, StorageTier};
use anyhow::ensure;
use bytes::Bytes;
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        mpsc::{Receiver, Sender},
    },
};

#[derive(Debug, Default)]
pub(super) struct SimulatedBucket {
    /// The content and the time of each object.
    pub(super) objects: BTreeMap<String, (Bytes, u64)>,
    pub(super) now: u64,
    /// The changes that the simulation has not checked yet.
    pub(super) changes: Vec<ObjectChange>,
}

#[derive(Debug)]
pub(super) enum ObjectChange {
    Created(String),
    Deleted(String),
}

/// The fate of a client's next request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RequestFate {
    Served,
    KilledBefore,
    /// The request takes effect, but the client does not learn of it.
    KilledAfter,
}

/// The channels by which a client reports a request, and waits for its turn.
#[derive(Debug)]
pub(super) struct RequestTurns {
    pub(super) waiting: Sender<()>,
    pub(super) fates: Receiver<RequestFate>,
    pub(super) is_killed: bool,
}

#[derive(Debug)]
pub(super) struct SimulatedClient {
    pub(super) bucket: Arc<Mutex<SimulatedBucket>>,
    /// `None` for a client that is served at once.
    pub(super) turns: Option<Mutex<RequestTurns>>,
}

impl SimulatedBucket {
    fn insert(&mut self, key: &str, content: Bytes) {
        match self.objects.insert(key.to_owned(), (content.clone(), self.now)) {
            Some((earlier, _)) => assert_eq!(earlier, content, "{key} was changed"),
            None => self.changes.push(ObjectChange::Created(key.to_owned())),
        }
    }
}

impl SimulatedClient {
    fn request<T>(&self, serve: impl FnOnce(&mut SimulatedBucket) -> T) -> anyhow::Result<T> {
        let mut fate = RequestFate::Served;
        if let Some(turns) = &self.turns {
            let mut turns = turns.lock();
            ensure!(!turns.is_killed, "killed");
            turns.waiting.send(())?;
            fate = turns.fates.recv()?;
            turns.is_killed = fate != RequestFate::Served;
        }

        ensure!(fate != RequestFate::KilledBefore, "killed");
        let response = serve(&mut self.bucket.lock());
        ensure!(fate == RequestFate::Served, "killed");
        Ok(response)
    }
}

impl ObjectStore for SimulatedClient {
    fn url(&self, key: &str) -> String {
        format!("s3://bucket/{key}")
    }

    fn get(&self, key: &str) -> anyhow::Result<Option<Vec<u8>>> {
        self.request(|bucket| Some(bucket.objects.get(key)?.0.to_vec()))
    }

    fn is_readable(&self, key: &str) -> anyhow::Result<bool> {
        self.request(|bucket| bucket.objects.contains_key(key))
    }

    fn put(&self, key: &str, content: Bytes) -> anyhow::Result<()> {
        self.request(|bucket| bucket.insert(key, content))
    }

    fn put_new(&self, key: &str, content: Bytes) -> anyhow::Result<CreationOutcome> {
        self.request(|bucket| {
            if bucket.objects.contains_key(key) {
                return CreationOutcome::Exists;
            }
            bucket.insert(key, content);
            CreationOutcome::Created
        })
    }

    fn delete(&self, key: &str) -> anyhow::Result<()> {
        self.request(|bucket| {
            if bucket.objects.remove(key).is_some() {
                bucket.changes.push(ObjectChange::Deleted(key.to_owned()));
            }
        })
    }

    fn list(&self, prefix: &str) -> anyhow::Result<BucketListing> {
        self.request(|bucket| {
            let mut objects = Vec::new();
            let mut folders = BTreeSet::new();
            for (key, (content, modified_at)) in bucket.objects.range(prefix.to_owned()..) {
                let Some(name) = key.strip_prefix(prefix) else { break };
                if let Some((folder, _)) = name.split_once('/') {
                    folders.insert(folder.to_owned());
                    continue;
                }
                objects.push(ListedObject {
                    name: name.to_owned(),
                    bytes: content.len() as u64,
                    modified_at: *modified_at,
                    tier: StorageTier::Online,
                });
            }
            BucketListing { objects, folders: Vec::from_iter(folders), listed_at: bucket.now }
        })
    }
}
