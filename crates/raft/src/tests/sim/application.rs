//! The simulated state machine: the list of all entries, persisted with a delay, which other
//! members can pull in ranges.

use super::{
    Host,
    disk::Log,
    history::{self, Item},
    rng,
};
use crate::{
    Application, ApplicationError, AppliedEntry, HandlerError, Output, Payload,
    codec::{decode, encode},
};
use blockraft_primitives::{AppliedPosition, NodeId};
use bytes::{Buf, Bytes};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The maximum number of items in one state transfer response.
const RANGE_LEN: usize = 8;

/// The simulated state machine, and the log that its entries come from.
pub(super) struct Ledger(Mutex<Store>, Arc<Log>);

#[derive(Default)]
struct Store {
    live: State,
    durable: State,
    /// The items that a state transfer has pulled. They survive a crash.
    download: Vec<Item>,
    donor: Option<Host>,
}

#[derive(Clone, Default)]
pub(super) struct State {
    pub(super) applied: AppliedPosition,
    /// The applied entries, by log index.
    pub(super) items: Vec<Item>,
}

/// A request of a simulated state transfer.
#[derive(Serialize, Deserialize)]
pub(super) enum Pull {
    Position,
    Items(usize),
}

impl Ledger {
    pub(super) fn new(log: Arc<Log>) -> Self {
        Self(Mutex::default(), log)
    }

    /// Returns a copy of the persisted state, on top of a copy of the log.
    pub(super) fn image(&self, log: Arc<Log>) -> Self {
        let durable = self.0.lock().durable.clone();
        Self(Mutex::new(Store { live: durable.clone(), durable, ..Store::default() }), log)
    }

    /// Persists `live`, unless its last entry is not durable in the log yet.
    fn persist(&self, live: &State, durable: &mut State) {
        if live.applied.position.is_some_and(|position| self.1.reaches(position.index)) {
            *durable = live.clone();
        }
    }

    pub(super) fn persisted_len(&self) -> usize {
        self.0.lock().durable.items.len()
    }

    /// Discards the state that was not persisted.
    pub(super) fn crash(&self) {
        let mut store = self.0.lock();
        store.live = store.durable.clone();
        store.donor = None;
    }

    pub(super) fn entry_count(&self) -> usize {
        self.0.lock().live.items.len()
    }

    /// Returns the donor of the running state transfer, if there is one.
    pub(super) fn donor(&self) -> Option<Host> {
        self.0.lock().donor
    }

    pub(super) fn set_donor(&self, donor: Option<Host>) {
        self.0.lock().donor = donor;
    }

    pub(super) fn downloaded(&self) -> usize {
        self.0.lock().download.len()
    }

    pub(super) fn download(&self, range: Vec<Item>) {
        self.0.lock().download.extend(range);
    }

    pub(super) fn download_prefix(&self, len: usize) -> Vec<Item> {
        self.0.lock().download[..len].to_vec()
    }

    pub(super) fn install(&self, state: State) {
        history::event("transfer installed", state.items.len());
        for (index, item) in state.items.iter().enumerate() {
            history::check_entry(index, *item);
        }
        let mut store = self.0.lock();
        assert!(state.items.len() >= store.live.items.len(), "the state does not go back");
        *store = Store { live: state.clone(), durable: state, ..Store::default() };
    }
}

impl Application for Ledger {
    fn applied(&self) -> AppliedPosition {
        self.0.lock().live.applied.clone()
    }

    fn apply(&self, entries: Vec<AppliedEntry>) -> Result<Vec<Output>, ApplicationError> {
        let Store { live, durable, .. } = &mut *self.0.lock();
        let responses = entries.iter().map(|_| Output::default()).collect();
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
                self.persist(live, durable);
            }
        }
        Ok(responses)
    }

    /// Defers the commit of even writes.
    fn may_defer_commit(&self, mut entry: &[u8]) -> bool {
        entry.get_u64().is_multiple_of(2)
    }

    fn persisted(&self) -> AppliedPosition {
        self.0.lock().durable.applied.clone()
    }

    fn serve_transfer(&self, _peer: NodeId, request: &[u8]) -> Result<Bytes, HandlerError> {
        let Store { live, durable, .. } = &mut *self.0.lock();
        Ok(match decode(request).unwrap() {
            Pull::Position => {
                self.persist(live, durable);
                encode(&durable.applied).into()
            }
            Pull::Items(from) if from < durable.items.len() => {
                encode(&durable.items[from..].iter().take(RANGE_LEN).collect::<Vec<_>>()).into()
            }
            Pull::Items(from) => return Err(HandlerError(format!("item {from} is not there"))),
        })
    }
}
