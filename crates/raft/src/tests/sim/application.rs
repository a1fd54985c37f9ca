//! The simulated state machine: the list of all entries, persisted with a delay, which other
//! members can pull in ranges.

use super::{
    SimHostId,
    disk::SimLogDevice,
    history::{self, SimAppliedEntry},
    rng,
};
use crate::{
    CommittedEntry, CommittedEntryPayload, PeerHandlerError, RaftApplication, StateMachineError,
    StateMachineResponse,
    codec::{decode_postcard, encode_postcard},
};
use blockraft_primitives::{AppliedLogPosition, NodeId};
use bytes::{Buf, Bytes};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The maximum number of items in one state transfer response.
const PULL_ITEM_COUNT_MAX: usize = 8;

/// The simulated state machine, and the log that its entries come from.
pub(super) struct SimStateMachine(Mutex<SimStateStore>, Arc<SimLogDevice>);

#[derive(Default)]
struct SimStateStore {
    live: SimAppliedState,
    durable: SimAppliedState,
    /// The items that a state transfer has pulled. They survive a crash.
    downloaded_items: Vec<SimAppliedEntry>,
    donor: Option<SimHostId>,
}

#[derive(Clone, Default)]
pub(super) struct SimAppliedState {
    pub(super) applied: AppliedLogPosition,
    /// The applied entries, by log index.
    pub(super) items: Vec<SimAppliedEntry>,
}

/// A request of a simulated state transfer.
#[derive(Serialize, Deserialize)]
pub(super) enum StatePullRequest {
    Position,
    Items(usize),
}

impl SimStateMachine {
    pub(super) fn new(log: Arc<SimLogDevice>) -> Self {
        Self(Mutex::default(), log)
    }

    /// Returns a copy of the persisted state, on top of a copy of the log.
    pub(super) fn durable_copy(&self, log: Arc<SimLogDevice>) -> Self {
        let durable = self.0.lock().durable.clone();
        Self(
            Mutex::new(SimStateStore {
                live: durable.clone(),
                durable,
                ..SimStateStore::default()
            }),
            log,
        )
    }

    /// Persists `live`, unless its last entry is not durable in the log yet.
    fn persist(&self, live: &SimAppliedState, durable: &mut SimAppliedState) {
        if live.applied.position.is_some_and(|position| self.1.is_durable_up_to(position.index)) {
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
    pub(super) fn donor(&self) -> Option<SimHostId> {
        self.0.lock().donor
    }

    pub(super) fn set_donor(&self, donor: Option<SimHostId>) {
        self.0.lock().donor = donor;
    }

    pub(super) fn downloaded_len(&self) -> usize {
        self.0.lock().downloaded_items.len()
    }

    pub(super) fn append_downloaded(&self, range: Vec<SimAppliedEntry>) {
        self.0.lock().downloaded_items.extend(range);
    }

    pub(super) fn downloaded_prefix(&self, len: usize) -> Vec<SimAppliedEntry> {
        self.0.lock().downloaded_items[..len].to_vec()
    }

    pub(super) fn install(&self, state: SimAppliedState) {
        history::record_event("transfer installed", state.items.len());
        for (index, item) in state.items.iter().enumerate() {
            history::check_entry(index, *item);
        }
        let mut store = self.0.lock();
        assert!(state.items.len() >= store.live.items.len(), "the state does not go back");
        *store = SimStateStore { live: state.clone(), durable: state, ..SimStateStore::default() };
    }
}

impl RaftApplication for SimStateMachine {
    fn applied_position(&self) -> AppliedLogPosition {
        self.0.lock().live.applied.clone()
    }

    fn apply(
        &self,
        entries: Vec<CommittedEntry>,
    ) -> Result<Vec<StateMachineResponse>, StateMachineError> {
        let SimStateStore { live, durable, .. } = &mut *self.0.lock();
        let responses = entries.iter().map(|_| StateMachineResponse::default()).collect();
        for CommittedEntry { position, payload } in entries {
            assert_eq!(position.index, live.items.len() as u64, "entries are contiguous");
            let mut item = SimAppliedEntry { term: position.term, write: None };
            match payload {
                CommittedEntryPayload::Blank => {}
                CommittedEntryPayload::Membership(bytes) => {
                    history::check_membership(decode_postcard(&bytes).unwrap());
                    live.applied.membership = bytes;
                }
                CommittedEntryPayload::ApplicationData(mut bytes) => {
                    item.write = Some(bytes.get_u64())
                }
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
    fn may_defer_commit_notification(&self, mut entry: &[u8]) -> bool {
        entry.get_u64().is_multiple_of(2)
    }

    fn persisted_position(&self) -> AppliedLogPosition {
        self.0.lock().durable.applied.clone()
    }

    fn serve_state_transfer(
        &self,
        _peer: NodeId,
        request: &[u8],
    ) -> Result<Bytes, PeerHandlerError> {
        let SimStateStore { live, durable, .. } = &mut *self.0.lock();
        Ok(match decode_postcard(request).unwrap() {
            StatePullRequest::Position => {
                self.persist(live, durable);
                encode_postcard(&durable.applied).into()
            }
            StatePullRequest::Items(from) if from < durable.items.len() => encode_postcard(
                &durable.items[from..].iter().take(PULL_ITEM_COUNT_MAX).collect::<Vec<_>>(),
            )
            .into(),
            StatePullRequest::Items(from) => {
                return Err(PeerHandlerError(format!("item {from} is not there")));
            }
        })
    }
}
