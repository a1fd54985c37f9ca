//! Prefetches state pages from disk with many concurrent reads.
//!
//! A block's threads read one page after the other, and wait for the disk each time. Once the state is larger than memory, that
//! wait is most of a block's time. The prefetched values are discarded: no outcome depends on it.

use crate::clock::Stopwatch;
use alloy_consensus::Transaction as _;
use alloy_primitives::{Address, U256};
use blockraft_primitives::{AdmitBatch, LogEntry, StateDiff, StateReader, Transaction};
use blockraft_raft::Spawner;
use blockraft_storage::{Store, page_read_count};
use parking_lot::Mutex;
use std::{
    collections::VecDeque,
    sync::{Arc, OnceLock},
    time::Duration,
};
use tokio::runtime::Handle;

/// Reads that wait for the disk at once.
const READER_COUNT_MAX: usize = 16;
/// Keys that wait for a reader. Further ones are read when they are needed.
const QUEUE_LEN_MAX: usize = 100_000;
/// Interval between checks of whether pages are being read from disk.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// With more keys for each page from disk, reading every key twice costs more than it saves.
const KEYS_PER_PAGE_MAX: u64 = 32;

/// An account, or one of its slots.
type Key = (Address, Option<U256>);

/// Reads ahead while pages come from disk; else it does nothing. It is idle until [`Self::start`].
#[derive(Default)]
pub(crate) struct ReadAhead(OnceLock<(Arc<Readers>, Mutex<DiskGauge>)>);

/// Reader threads, which are spawned when keys are queued and exit when the queue is empty.
struct Readers {
    read: Box<dyn Fn(Key) + Send + Sync>,
    spawner: Spawner,
    runtime: Handle,
    queue: Mutex<Queue>,
}

#[derive(Default)]
struct Queue {
    keys: VecDeque<Key>,
    reader_count: usize,
}

/// Detects a cold page cache by comparing the process's recent page reads with the number of keys used.
struct DiskGauge {
    checked: Stopwatch,
    /// The process's count at the last check.
    page_count: u64,
    /// Keys since then.
    key_count: u64,
    is_reading: bool,
}

impl ReadAhead {
    /// Begins to read from this store. Call it within the runtime.
    pub(crate) fn start(&self, store: Store, spawner: Spawner) {
        let read = move |(address, slot): Key| {
            // Errors are ignored, because the real read will report them. A fork's base state is not on this disk.
            let Ok(view) = store.view(store.head_number()) else { return };
            let _ = match slot {
                None => view.without_base().account(address).map(drop),
                Some(slot) => view.without_base().storage(address, slot).map(drop),
            };
        };
        let gauge = DiskGauge::at(page_read_count(), false);
        self.0.get_or_init(|| (Readers::new(Box::new(read), spawner), Mutex::new(gauge)));
    }

    /// Reads the senders of transactions but the first, which the caller is about to read itself.
    pub(super) fn senders(&self, transactions: &[Transaction]) {
        let runs = transactions.chunk_by(|a, b| a.signer() == b.signer());
        let keys = runs.skip(1).map(|run| (run[0].signer(), None));
        self.request(transactions.len(), keys);
    }

    /// Reads the senders and recipients of the transactions that an entry admits.
    pub(super) fn entry(&self, entry: &LogEntry) {
        let LogEntry::Admit(AdmitBatch { transactions }) = entry else { return };
        self.senders(transactions);
        let recipients = transactions.iter().filter_map(|tx| Some((tx.to()?, None)));
        self.request(transactions.len(), recipients);
    }

    /// Reads the keys that a block changes.
    pub(super) fn diff(&self, diff: &StateDiff) {
        let keys = diff.accounts.iter().flat_map(|account| {
            let slots = account.storage.iter().map(|change| Some(change.slot));
            [None].into_iter().chain(slots).map(|slot| (account.address, slot))
        });
        self.request(diff.key_count(), keys);
    }

    /// Queues keys for prefetching if it is active. `count` estimates their number; otherwise `keys` is not iterated.
    fn request(&self, count: usize, keys: impl Iterator<Item = Key>) {
        if let Some((readers, gauge)) = self.0.get()
            && gauge.lock().add_keys(count)
        {
            readers.add(keys);
        }
    }
}

impl Readers {
    fn new(read: Box<dyn Fn(Key) + Send + Sync>, spawner: Spawner) -> Arc<Self> {
        Arc::new(Self { read, spawner, runtime: Handle::current(), queue: Mutex::default() })
    }

    fn add(self: &Arc<Self>, keys: impl Iterator<Item = Key>) {
        let mut queue = self.queue.lock();
        let before = queue.keys.len();
        queue.keys.extend(keys.take(QUEUE_LEN_MAX - before));
        let added = queue.keys.len() - before;
        let new_readers = added.min(READER_COUNT_MAX - queue.reader_count);
        queue.reader_count += new_readers;
        drop(queue);
        metrics::counter!("blockraft_storage_read_ahead_keys_total").increment(added as u64);
        for _ in 0..new_readers {
            let readers = self.clone();
            self.spawner.tasks.spawn_blocking_on(move || readers.run(), &self.runtime);
        }
    }

    fn run(&self) {
        while let Some(key) = self.next() {
            (self.read)(key);
        }
    }

    /// The next key for a reader. Without one, the reader counts as gone.
    fn next(&self) -> Option<Key> {
        let mut queue = self.queue.lock();
        let key = queue.keys.pop_front().filter(|_| !self.spawner.stop.is_cancelled());
        queue.reader_count -= usize::from(key.is_none());
        key
    }
}

impl DiskGauge {
    fn at(page_count: u64, is_reading: bool) -> Self {
        Self { checked: Stopwatch::start(), page_count, key_count: 0, is_reading }
    }

    /// Counts keys, and returns whether to read them ahead.
    fn add_keys(&mut self, count: usize) -> bool {
        if self.checked.elapsed() >= CHECK_INTERVAL {
            self.check(page_read_count());
        }
        self.key_count += count as u64;
        self.is_reading
    }

    fn check(&mut self, page_count: u64) {
        let pages = page_count.saturating_sub(self.page_count);
        *self = Self::at(page_count, pages * KEYS_PER_PAGE_MAX > self.key_count);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use parking_lot::RwLock;
    use tokio::sync::mpsc;

    /// Adds more keys than fit while the disk hangs, and returns those that were read once it went on.
    async fn read_after_a_hang(spawner: Spawner, meanwhile: impl FnOnce()) -> Vec<Key> {
        let (disk, (begun, mut reads)) = (Arc::new(RwLock::new(())), mpsc::unbounded_channel());
        let hanging = disk.clone();
        let read = move |key| {
            begun.send(key).unwrap();
            drop(hanging.read());
        };
        let readers = Readers::new(Box::new(read), spawner.clone());
        let mut keys = tokio::task::block_in_place(|| {
            let _hang = disk.write();
            readers.add((0..2 * QUEUE_LEN_MAX).map(|n| (Address::ZERO, Some(U256::from(n)))));
            let keys: Vec<Key> =
                (0..READER_COUNT_MAX).map(|_| reads.blocking_recv().unwrap()).collect();
            assert_eq!(readers.queue.lock().reader_count, READER_COUNT_MAX);
            meanwhile();
            keys
        });
        spawner.tasks.close();
        spawner.tasks.wait().await;
        assert_eq!(readers.queue.lock().reader_count, 0);
        keys.extend(std::iter::from_fn(|| reads.try_recv().ok()));
        keys
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn reads_overlap_and_the_first_keys_that_fit_are_read_once() {
        let mut keys = read_after_a_hang(Spawner::default(), || {}).await;
        keys.sort_unstable();
        assert!(keys.iter().map(|(_, slot)| slot.unwrap().to::<usize>()).eq(0..QUEUE_LEN_MAX));
    }

    #[test]
    fn keys_are_read_ahead_only_while_many_of_them_come_from_disk() {
        let mut gauge = DiskGauge::at(500, false);
        for (keys, pages, is_reading) in
            [(0, 0, false), (2_000, 10, false), (2_000, 400, true), (2, 1, true), (2, 0, false)]
        {
            gauge.key_count += keys;
            gauge.check(gauge.page_count + pages);
            assert_eq!(gauge.is_reading, is_reading, "{pages} pages for {keys} keys");
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_stop_does_not_wait_for_the_queue() {
        let spawner = Spawner::default();
        let keys = read_after_a_hang(spawner.clone(), || spawner.stop.cancel()).await;
        assert_eq!(keys.len(), READER_COUNT_MAX);
    }
}
