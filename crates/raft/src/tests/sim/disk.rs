//! Simulated disks: their latency, and a log that guarantees only what the contract of
//! [`RaftLogDevice`] requires.

use super::{
    SimHostId,
    executor::{self, now},
    history, rng,
};
use crate::{RaftLogDevice, tests::in_memory};
use blockraft_storage::{RaftLogBounds, RaftLogRecord, StorageError};
use parking_lot::Mutex;
use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    ops::Range,
    time::Duration,
};

thread_local! {
    static STALL_PERMILLE: Cell<u64> = const { Cell::new(0) };
    static DISKS: RefCell<BTreeMap<SimHostId, SimDiskFaults>> = RefCell::default();
}

/// Sets how many operations of a thousand stall.
pub(super) fn set_stall_permille(permille: u64) {
    STALL_PERMILLE.set(permille);
}

/// The faults of one machine's disk.
#[derive(Default)]
struct SimDiskFaults {
    slow_end: Duration,
    /// The time until which each worker hangs, indexed by [`RaftWorkerKind`].
    hang_ends: [Duration; 2],
    worker_count: usize,
}

/// The worker threads of a process, in the order in which it starts them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RaftWorkerKind {
    LogWriter,
    StateMachine,
}

fn with_disk<T>(host: SimHostId, visit: impl FnOnce(&mut SimDiskFaults) -> T) -> T {
    DISKS.with_borrow_mut(|disks| visit(disks.entry(host).or_default()))
}

/// Makes every operation on `host` take up to 150 ms.
pub(super) fn slow_down(host: SimHostId, duration: Duration) {
    with_disk(host, |disk| disk.slow_end = now() + duration);
}

/// Makes the jobs of a worker on `host` wait.
pub(super) fn hang(host: SimHostId, worker: RaftWorkerKind, duration: Duration) {
    with_disk(host, |disk| disk.hang_ends[worker as usize] = now() + duration);
}

/// Returns the remaining time for which this machine's `worker` hangs.
pub(crate) fn remaining_hang(worker: RaftWorkerKind) -> Duration {
    with_disk(executor::host(), |disk| disk.hang_ends[worker as usize].saturating_sub(now()))
}

/// Counts a newly started worker thread of this machine, and returns its kind.
pub(crate) fn next_worker() -> RaftWorkerKind {
    let count = with_disk(executor::host(), |disk| {
        disk.worker_count += 1;
        disk.worker_count
    });
    if count == 1 { RaftWorkerKind::LogWriter } else { RaftWorkerKind::StateMachine }
}

/// Resets the count of this machine's worker threads, when a new process starts.
pub(super) fn reset_worker_count() {
    with_disk(executor::host(), |disk| disk.worker_count = 0);
}

/// Returns a random latency for one disk operation.
pub(crate) fn latency() -> Duration {
    let usual_ms = if with_disk(executor::host(), |disk| disk.slow_end > now()) { 150 } else { 3 };
    rng::millis(0..=if rng::chance(STALL_PERMILLE.get()) { 400 } else { usual_ms })
}

/// The simulated log device of one machine.
#[derive(Default)]
pub(super) struct SimLogDevice(Mutex<SimLogState>);

#[derive(Default)]
struct SimLogState {
    content: DurableLogContent,
    /// The commit mark that the next append or vote writes.
    committed: Option<Vec<u8>>,
    /// The number of writes before the one during which the power fails.
    writes_before_power_failure: Option<u64>,
    /// The log's content at the moment of the power failure.
    content_at_power_failure: Option<DurableLogContent>,
}

#[derive(Clone, Default)]
struct DurableLogContent {
    records: Vec<RaftLogRecord>,
    vote: Option<Vec<u8>>,
    committed: Option<Vec<u8>>,
    purged: Option<(u64, Vec<u8>)>,
    catch_up_index: Option<u64>,
    installing_snapshot_index: Option<u64>,
    is_quarantined: bool,
}

impl SimLogDevice {
    /// Stops the machine in the write that follows `write_count` others. The caller then ends its
    /// process.
    pub(super) fn fail_power_after(&self, write_count: u64) {
        self.0.lock().writes_before_power_failure = Some(write_count);
    }

    /// Discards unsynced writes.
    pub(super) fn crash(&self) {
        let mut log = self.0.lock();
        let content = log.content_at_power_failure.take().unwrap_or_else(|| log.content.clone());
        *log =
            SimLogState { committed: content.committed.clone(), content, ..SimLogState::default() };
    }

    /// Drops the last records, although they were synced.
    pub(super) fn lose_tail(&self, count: usize) {
        let records = &mut self.0.lock().content.records;
        records.truncate(records.len().saturating_sub(count).max(1));
    }

    /// Drops the records from `index` on and the commit mark, although they were synced.
    pub(super) fn lose_from(&self, index: u64) {
        let mut log = self.0.lock();
        log.content.records.retain(|record| record.index < index);
        log.committed = None;
        log.content.committed = None;
    }

    /// Returns a copy of the synced content.
    pub(super) fn durable_copy(&self) -> Self {
        let content = self.0.lock().content.clone();
        Self(Mutex::new(SimLogState {
            committed: content.committed.clone(),
            content,
            ..SimLogState::default()
        }))
    }

    /// Whether the log is durable up to `index`.
    pub(super) fn is_durable_up_to(&self, index: u64) -> bool {
        let log = &self.0.lock().content;
        let purged = log.purged.as_ref().map(|(index, _)| *index);
        log.records.last().map(|record| record.index).or(purged) >= Some(index)
    }

    fn write(&self, change: impl FnOnce(&mut DurableLogContent)) -> Result<(), StorageError> {
        let mut log = self.0.lock();
        let before = (log.writes_before_power_failure == Some(0)).then(|| log.content.clone());
        log.writes_before_power_failure =
            log.writes_before_power_failure.and_then(|count| count.checked_sub(1));
        change(&mut log.content);
        if let Some(mut torn) = before {
            let appended = log.content.records.get(torn.records.len()..).unwrap_or_default();
            torn.records.extend_from_slice(&appended[..rng::index(appended.len() + 1)]);
            log.content_at_power_failure =
                Some(if rng::chance(300) { log.content.clone() } else { torn });
            history::record_event("write torn", "");
            executor::pause(executor::host(), Duration::from_secs(3600));
        }
        Ok(())
    }
}

impl RaftLogDevice for SimLogDevice {
    fn append(&self, records: &[RaftLogRecord]) -> Result<(), StorageError> {
        let committed = self.read_committed();
        self.write(|log| {
            let purged = log.purged.as_ref().map(|(index, _)| *index);
            for record in records {
                let last = log.records.last().map(|record| record.index).or(purged);
                assert!(last.is_none_or(|last| last + 1 == record.index), "a gap behind {last:?}");
                log.records.push(record.clone());
            }
            log.committed = committed;
        })
    }

    fn read(
        &self,
        range: Range<u64>,
        _bytes_max: usize,
    ) -> Result<Vec<RaftLogRecord>, StorageError> {
        let records = &self.0.lock().content.records;
        Ok(records.iter().filter(|record| range.contains(&record.index)).cloned().collect())
    }

    fn bounds(&self) -> Result<RaftLogBounds, StorageError> {
        let records = &self.0.lock().content.records;
        let index = |record: &RaftLogRecord| record.index;
        Ok(RaftLogBounds { first: records.first().map(index), last: records.last().map(index) })
    }

    fn truncate_from(&self, index: u64) -> Result<(), StorageError> {
        history::record_event("log truncated", index);
        self.write(|log| log.records.retain(|record| record.index < index))
    }

    fn purge_to(&self, index: u64, mark: &[u8]) -> Result<(), StorageError> {
        history::record_event("log purged", index);
        self.write(|log| {
            log.records.retain(|record| record.index > index);
            log.purged = log.purged.take().max(Some((index, mark.to_vec())));
            log.installing_snapshot_index.take_if(|installing| *installing <= index);
        })
    }

    fn size_bytes(&self) -> u64 {
        in_memory::total_record_bytes(&self.0.lock().content.records)
    }

    fn first_index_within_bytes(&self, bytes: u64) -> Option<u64> {
        in_memory::first_index_within_bytes(&self.0.lock().content.records, bytes)
    }

    fn last_purged_id(&self) -> Option<Vec<u8>> {
        self.0.lock().content.purged.clone().map(|(_, mark)| mark)
    }

    fn save_vote(&self, vote: &[u8]) -> Result<(), StorageError> {
        let committed = self.read_committed();
        self.write(|log| {
            log.vote = Some(vote.to_vec());
            log.committed = committed;
        })
    }

    fn read_vote(&self) -> Option<Vec<u8>> {
        self.0.lock().content.vote.clone()
    }

    fn save_committed(&self, committed: &[u8]) -> Result<(), StorageError> {
        self.0.lock().committed = Some(committed.to_vec());
        Ok(())
    }

    fn read_committed(&self) -> Option<Vec<u8>> {
        self.0.lock().committed.clone()
    }

    fn save_catch_up_index(&self, index: u64) -> Result<(), StorageError> {
        self.write(|log| log.catch_up_index = Some(index))
    }

    fn read_catch_up_index(&self) -> Option<u64> {
        self.0.lock().content.catch_up_index
    }

    fn start_snapshot_install(&self, index: u64) -> Result<(), StorageError> {
        self.write(|log| log.installing_snapshot_index = Some(index))
    }

    fn installing_snapshot_index(&self) -> Option<u64> {
        self.0.lock().content.installing_snapshot_index
    }

    fn set_quarantined(&self, is_quarantined: bool) -> Result<(), StorageError> {
        history::record_event("quarantine stored", is_quarantined);
        self.write(|log| log.is_quarantined = is_quarantined)
    }

    fn is_quarantined(&self) -> bool {
        self.0.lock().content.is_quarantined
    }
}
