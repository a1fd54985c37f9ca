//! A correct in-memory application, and a log device with fault injection.

use crate::{
    Application, ApplicationError, AppliedEntry, HandlerError, LogDevice, Output, Payload,
    PulledState,
};
use blockraft_primitives::{AppliedPosition, NodeId};
use blockraft_storage::{LogBounds, LogRecord, StorageError};
use bytes::Bytes;
use parking_lot::{Condvar, Mutex};
use serde::{Deserialize, Serialize};
use std::{
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

/// How many entries are applied in memory before they reach the "disk".
const WRITE_BEHIND: u64 = 7;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct State {
    pub(super) applied: AppliedPosition,
    pub(super) items: Vec<Bytes>,
}

/// An in-memory state machine that stores all entries in order. Like the real one, it persists with
/// a delay, so a restart loses the last few entries.
#[derive(Debug)]
pub(super) struct MemoryApplication {
    live: Mutex<State>,
    disk: Arc<Mutex<State>>,
    /// The number of pulled states installed since startup.
    pub(super) installed: AtomicU64,
    /// Whether applying entries fails.
    pub(super) broken: AtomicBool,
    /// Whether entries may have gaps and are persisted at once. openraft's suite needs both,
    /// although the contract rules out gaps.
    gaps: bool,
}

impl MemoryApplication {
    pub(super) fn new() -> Self {
        Self::over(Arc::default())
    }

    pub(super) fn with_gaps() -> Self {
        Self { gaps: true, ..Self::new() }
    }

    fn over(disk: Arc<Mutex<State>>) -> Self {
        let live = Mutex::new(disk.lock().clone());
        let installed = AtomicU64::default();
        let broken = AtomicBool::default();
        Self { live, disk, installed, broken, gaps: false }
    }

    /// Returns the application as it restarts from the same disk after a crash.
    pub(super) fn restarted(&self) -> Self {
        Self::over(Arc::clone(&self.disk))
    }

    pub(super) fn items(&self) -> Vec<Bytes> {
        self.live.lock().items.clone()
    }

    pub(super) fn state(&self) -> State {
        self.live.lock().clone()
    }

    /// Another member's state, ready to be installed here.
    pub(super) fn pulled(self: &Arc<Self>, state: State) -> PulledState {
        let application = Arc::clone(self);
        let applied = state.applied.clone();
        let install = Box::new(move || {
            application.install(state);
            Ok(())
        });
        PulledState { applied, install }
    }

    fn install(&self, state: State) {
        *self.disk.lock() = state.clone();
        *self.live.lock() = state;
        self.installed.fetch_add(1, Ordering::Relaxed);
    }
}

impl Application for MemoryApplication {
    fn applied(&self) -> AppliedPosition {
        self.live.lock().applied.clone()
    }

    fn apply(&self, entries: Vec<AppliedEntry>) -> Result<Vec<Output>, ApplicationError> {
        if self.broken.load(Ordering::Relaxed) {
            return Err(ApplicationError::new("apply", "broken on purpose"));
        }
        let mut live = self.live.lock();
        let mut responses = Vec::new();
        for entry in entries {
            if let Some(before) = live.applied.position.filter(|_| !self.gaps) {
                assert_eq!(entry.position.index, before.index + 1, "entries are contiguous");
            }
            live.applied.position = Some(entry.position);
            responses.push(match entry.payload {
                Payload::Blank => Output::default(),
                Payload::Membership(bytes) => {
                    live.applied.membership = bytes;
                    Output::default()
                }
                Payload::Entry(bytes) => {
                    live.items.push(bytes.clone());
                    Output::new(bytes)
                }
            });
            if self.gaps || entry.position.index % WRITE_BEHIND == 0 {
                *self.disk.lock() = live.clone();
            }
        }
        Ok(responses)
    }

    fn persisted(&self) -> AppliedPosition {
        self.disk.lock().applied.clone()
    }

    fn serve_transfer(&self, _peer: NodeId, request: &[u8]) -> Result<Bytes, HandlerError> {
        if !request.is_empty() {
            return Err(HandlerError("the only request is the empty one".to_owned()));
        }
        Ok(postcard::to_stdvec(&self.state()).unwrap().into())
    }
}

/// An in-memory log device that records each write, and can block or fail writes.
#[derive(Debug, Default)]
pub(crate) struct MemoryLog {
    records: Mutex<Vec<LogRecord>>,
    vote: Mutex<Option<Vec<u8>>>,
    needed: Mutex<Option<u64>>,
    installing: Mutex<Option<u64>>,
    is_quarantined: AtomicBool,
    /// A description of each write, in order.
    pub(super) writes: Mutex<Vec<String>>,
    held: Mutex<bool>,
    released: Condvar,
    /// Whether appends fail.
    pub(super) broken: AtomicBool,
    /// The number of writes that find the disk full.
    pub(super) full_count: AtomicU64,
    /// Whether the device reports that its writes do not wait for a disk.
    is_volatile: bool,
}

/// Returns the total size of these records, for [`LogDevice::size_bytes`].
pub(super) fn size_bytes(records: &[LogRecord]) -> u64 {
    records.iter().map(|record| record.bytes.len() as u64).sum()
}

/// Returns the first index of the longest suffix that fits into `bytes`, for
/// [`LogDevice::start_of_last`].
pub(super) fn start_of_last(records: &[LogRecord], bytes: u64) -> Option<u64> {
    let mut total = 0;
    let fitting = records.iter().rev().take_while(|record| {
        total += record.bytes.len() as u64;
        total <= bytes
    });
    Some(records.last()?.index + 1 - fitting.count() as u64)
}

impl MemoryLog {
    pub(super) fn volatile() -> Self {
        Self { is_volatile: true, ..Self::default() }
    }

    /// Blocks all writes until [`Self::release`].
    pub(super) fn hold(&self) {
        *self.held.lock() = true;
    }

    pub(super) fn release(&self) {
        *self.held.lock() = false;
        self.released.notify_all();
    }

    fn note(&self, write: String) -> Result<(), StorageError> {
        let mut held = self.held.lock();
        self.released.wait_while(&mut held, |held| *held);
        drop(held);
        let is_full = self.full_count.load(Ordering::Relaxed) > 0;
        if is_full {
            self.full_count.fetch_sub(1, Ordering::Relaxed);
            self.writes.lock().push(format!("no room to {write}"));
            return Err(StorageError::DiskFull { path: "test log".into() });
        }
        self.writes.lock().push(write);
        Ok(())
    }
}

impl LogDevice for MemoryLog {
    fn append(&self, records: &[LogRecord]) -> Result<(), StorageError> {
        let indices: Vec<u64> = records.iter().map(|record| record.index).collect();
        self.note(format!("append {indices:?}"))?;
        if self.broken.load(Ordering::Relaxed) {
            return Err(StorageError::Corrupt {
                place: "test log".to_owned(),
                problem: "broken on purpose".to_owned(),
            });
        }
        self.records.lock().extend_from_slice(records);
        Ok(())
    }

    fn read(&self, range: Range<u64>, _bytes_max: usize) -> Result<Vec<LogRecord>, StorageError> {
        let records = self.records.lock();
        Ok(records.iter().filter(|record| range.contains(&record.index)).cloned().collect())
    }

    fn bounds(&self) -> Result<LogBounds, StorageError> {
        let records = self.records.lock();
        let index = |record: &LogRecord| record.index;
        Ok(LogBounds { first: records.first().map(index), last: records.last().map(index) })
    }

    fn truncate_from(&self, index: u64) -> Result<(), StorageError> {
        self.note(format!("truncate from {index}"))?;
        self.records.lock().retain(|record| record.index < index);
        Ok(())
    }

    fn purge_to(&self, index: u64, _mark: &[u8]) -> Result<(), StorageError> {
        self.note(format!("purge to {index}"))?;
        self.records.lock().retain(|record| record.index > index);
        Ok(())
    }

    fn is_durable(&self) -> bool {
        !self.is_volatile
    }

    fn size_bytes(&self) -> u64 {
        size_bytes(&self.records.lock())
    }

    fn start_of_last(&self, bytes: u64) -> Option<u64> {
        start_of_last(&self.records.lock(), bytes)
    }

    fn purged(&self) -> Option<Vec<u8>> {
        None
    }

    fn save_vote(&self, vote: &[u8]) -> Result<(), StorageError> {
        self.note("vote".to_owned())?;
        *self.vote.lock() = Some(vote.to_vec());
        Ok(())
    }

    fn read_vote(&self) -> Option<Vec<u8>> {
        self.vote.lock().clone()
    }

    fn save_committed(&self, _committed: &[u8]) -> Result<(), StorageError> {
        Ok(())
    }

    fn read_committed(&self) -> Option<Vec<u8>> {
        None
    }

    fn save_needed(&self, index: u64) -> Result<(), StorageError> {
        *self.needed.lock() = Some(index);
        Ok(())
    }

    fn read_needed(&self) -> Option<u64> {
        *self.needed.lock()
    }

    fn begin_install(&self, index: u64) -> Result<(), StorageError> {
        *self.installing.lock() = Some(index);
        Ok(())
    }

    fn installing(&self) -> Option<u64> {
        *self.installing.lock()
    }

    fn set_quarantined(&self, is_quarantined: bool) -> Result<(), StorageError> {
        self.is_quarantined.store(is_quarantined, Ordering::Relaxed);
        Ok(())
    }

    fn is_quarantined(&self) -> bool {
        self.is_quarantined.load(Ordering::Relaxed)
    }
}
