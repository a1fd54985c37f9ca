//! The simulated state machine: the list of all entries, written behind, with snapshots in simulated files.

use super::{
    disk, executor,
    history::{self, Item},
    rng,
};
use crate::{
    Application, ApplicationError, AppliedEntry, ApplyResponse, Payload, SnapshotHandle,
    codec::{decode, encode},
};
use alloy_primitives::keccak256;
use blockraft_primitives::AppliedPosition;
use bytes::Buf;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};

#[derive(Default)]
pub(super) struct Ledger(Mutex<Store>);

#[derive(Default)]
struct Store {
    live: State,
    durable: State,
    snapshot: Option<SnapshotHandle>,
    is_receiving: bool,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct State {
    applied: AppliedPosition,
    /// By log index.
    items: Vec<Item>,
}

impl Ledger {
    /// Drops what was not written behind.
    pub(super) fn crash(&self) {
        let mut store = self.0.lock();
        store.live = store.durable.clone();
        store.is_receiving = false;
    }

    pub(super) fn entry_count(&self) -> usize {
        self.0.lock().live.items.len()
    }

    /// Whether a snapshot has begun to arrive and is not installed.
    pub(super) fn is_receiving(&self) -> bool {
        self.0.lock().is_receiving
    }
}

impl Store {
    fn keep_snapshot(&mut self) {
        self.durable = self.live.clone();
        let mut file = encode(&self.live);
        let hash = keccak256(&file);
        file.extend_from_slice(hash.as_slice());
        let path = PathBuf::from(format!("{}/{}", executor::host(), self.live.items.len()));
        if let Some(old) = &self.snapshot {
            disk::remove_file(&old.path);
        }
        let (applied, bytes) = (self.live.applied.clone(), file.len() as u64);
        disk::write_file(&path, file);
        self.snapshot = Some(SnapshotHandle { applied, path, bytes, hash });
    }
}

impl Application for Ledger {
    fn applied(&self) -> AppliedPosition {
        self.0.lock().live.applied.clone()
    }

    fn apply(&self, entries: Vec<AppliedEntry>) -> Result<Vec<ApplyResponse>, ApplicationError> {
        let Store { live, durable, .. } = &mut *self.0.lock();
        let responses = vec![ApplyResponse::None; entries.len()];
        for AppliedEntry { position, payload } in entries {
            assert_eq!(position.index, live.items.len() as u64, "entries are contiguous");
            let mut item = Item { term: position.term, write: None };
            match payload {
                Payload::Blank => {}
                Payload::Membership(bytes) => {
                    history::check_membership(decode(&bytes).unwrap());
                    live.applied.membership = bytes;
                }
                Payload::Entry(mut bytes) => item.write = Some(bytes.get_u64()),
            }
            history::check_entry(live.items.len(), item);
            live.applied.position = Some(position);
            live.items.push(item);
            if rng::chance(100) {
                *durable = live.clone();
            }
        }
        Ok(responses)
    }

    fn build_snapshot(&self) -> Result<Option<SnapshotHandle>, ApplicationError> {
        history::event("snapshot built", self.entry_count());
        self.0.lock().keep_snapshot();
        self.current_snapshot()
    }

    fn current_snapshot(&self) -> Result<Option<SnapshotHandle>, ApplicationError> {
        Ok(self.0.lock().snapshot.clone())
    }

    fn receive_snapshot_path(&self, bytes: u64) -> Result<PathBuf, ApplicationError> {
        history::event("snapshot begun", format_args!("{bytes} bytes"));
        self.0.lock().is_receiving = true;
        Ok(format!("{}/incoming", executor::host()).into())
    }

    fn install_snapshot(&self, file: &Path) -> Result<AppliedPosition, ApplicationError> {
        let file = disk::read_file(file).unwrap();
        let (body, hash) = file.split_last_chunk::<32>().expect("the file is whole");
        assert_eq!(keccak256(body).0, *hash, "the file is whole");
        let state: State = decode(body).unwrap();
        history::event("snapshot installed", state.items.len());
        for (index, item) in state.items.iter().enumerate() {
            history::check_entry(index, *item);
        }
        let mut store = self.0.lock();
        assert!(state.items.len() >= store.live.items.len(), "the state does not go back");
        (store.live, store.is_receiving) = (state, false);
        store.keep_snapshot();
        Ok(store.live.applied.clone())
    }
}
