//! Serves this member's state to members that pull it, and retains the state history while their
//! requests continue.

use crate::peers::{
    pull::{Pull, chunk},
    wire,
};
use blockraft_primitives::{
    NodeId,
    limits::{LEADER_DISK_BYTES_MIN, TRANSFER_HOLD_MS},
    node_number,
};
use blockraft_raft::HandlerError;
use blockraft_storage::{StorageError, Store, transfer::Donor};
use bytes::Bytes;
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::time::Instant;

/// Free disk space below which the state history is pruned even during a state transfer.
const HOLD_DISK_BYTES_MIN: u64 = 4 * LEADER_DISK_BYTES_MIN;

/// Serves the state transfer requests of other members.
#[derive(Debug)]
pub(crate) struct DonorService {
    store: Store,
    session: Mutex<Option<Session>>,
    /// Set while this member itself waits for a state transfer, because no log continues its
    /// current state.
    is_suspended: AtomicBool,
}

/// A donor session, which lasts from a request until none has arrived for [`TRANSFER_HOLD_MS`].
#[derive(Debug)]
struct Session {
    donor: Arc<Donor>,
    asked_at: Instant,
    /// The part that each member is fetching, by node number, if it is longer than one chunk.
    long_parts: BTreeMap<u64, Bytes>,
}

impl Session {
    fn begin(store: &Store) -> Self {
        Self {
            donor: Arc::new(store.donor()),
            asked_at: Instant::now(),
            long_parts: BTreeMap::new(),
        }
    }
}

impl DonorService {
    /// Creates the service. If this member was a donor when it stopped, the state history is
    /// retained from the start.
    pub(crate) fn new(store: Store) -> Self {
        let session = Mutex::new(store.was_donating().then(|| Session::begin(&store)));
        Self { store, session, is_suspended: AtomicBool::new(false) }
    }

    /// Sets whether all state transfer requests are refused.
    pub(crate) fn set_suspended(&self, is_suspended: bool) {
        self.is_suspended.store(is_suspended, Ordering::Relaxed);
    }

    /// Responds to a member's state transfer request. Blocks the calling thread.
    pub(crate) fn serve(&self, peer: NodeId, request: &[u8]) -> Result<Bytes, HandlerError> {
        if self.is_suspended.load(Ordering::Relaxed) {
            return Err(HandlerError("this member waits for the state itself".to_owned()));
        }
        let Pull { request, offset } = wire::from_postcard(request)?;
        let peer = node_number(peer);
        let part = if offset == 0 {
            let donor = self.with_session(|session| session.donor.clone());
            donor.serve(&request).map_err(|error| HandlerError(error.to_string()))?.encode().into()
        } else {
            let partly_sent = self.with_session(|session| session.long_parts.remove(&peer));
            partly_sent.ok_or_else(|| HandlerError("no part is begun".to_owned()))?
        };
        let (response, has_more) = chunk(&part, offset);
        if has_more {
            self.with_session(|session| session.long_parts.insert(peer, part));
        }
        metrics::counter!("blockraft_transfer_served_bytes_total").increment(response.len() as u64);
        Ok(response)
    }

    /// Ends the session, and with it the retention of history, if requests have stopped or the disk
    /// is nearly full. Blocks the calling thread.
    pub(crate) fn expire(&self) -> Result<(), StorageError> {
        let mut session = self.session.lock();
        let Some(last_request_at) = session.as_ref().map(|session| session.asked_at) else {
            return Ok(());
        };
        if last_request_at.elapsed() < Duration::from_millis(TRANSFER_HOLD_MS) {
            if self.store.disk_space()?.free >= HOLD_DISK_BYTES_MIN {
                return Ok(());
            }
            tracing::warn!(
                "the disk is nearly full, so this node stopped retaining the old state that another member is \
                 downloading, and that download may restart; free up disk space"
            );
        }
        *session = None;
        self.store.set_donating(false)
    }

    fn with_session<T>(&self, action: impl FnOnce(&mut Session) -> T) -> T {
        let mut slot = self.session.lock();
        slot.take_if(|session| !session.donor.is_current());
        let session = slot.get_or_insert_with(|| {
            if let Err(error) = self.store.set_donating(true) {
                tracing::warn!(
                    %error,
                    "failed to record the outgoing state transfer on disk; avoid restarting \
                     this node until the transfer has finished"
                );
            }
            Session::begin(&self.store)
        });
        session.asked_at = Instant::now();
        action(session)
    }
}
