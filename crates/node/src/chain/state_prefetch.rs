//! Prefetches state pages from disk with many concurrent reads.
//!
//! A block's threads read one page after the other, and wait for the disk each time. Once the state
//! is larger than memory, that wait is most of a block's time. The prefetched values are discarded:
//! no outcome depends on it.
//!
//! The slots of a call are found by trial runs when it is admitted. Their gas budget grows with the
//! pages of the state that prefetching reads from disk. Any other page fault of the process funds
//! only a small sample, so a node whose state is in memory makes next to no trial runs.

mod speculative_calls;

use crate::clock::Stopwatch;
use alloy_consensus::Transaction as _;
use alloy_primitives::{Address, U256, map::AddressSet};
use blockraft_execution::CodeCache;
use blockraft_primitives::{LogEntry, StateDiff, StateReader, Transaction, TxAdmissionBatch};
use blockraft_raft::TaskSpawner;
use blockraft_storage::{Store, major_page_fault_count, thread_major_page_fault_count};
use parking_lot::Mutex;
use speculative_calls::PrefetchSlotReadMode;
use std::{
    collections::VecDeque,
    sync::{Arc, OnceLock},
    time::Duration,
};
use tokio::runtime::Handle;

/// Maximum number of reader threads, and thus of concurrent disk reads.
const READ_AHEAD_THREAD_COUNT_MAX: usize = 16;
/// Maximum number of queued read-ahead jobs. Further keys are read only when they are needed.
const READ_AHEAD_QUEUE_LEN_MAX: usize = 100_000;
/// Maximum number of keys or calls that a reader takes at once. They share a view and an EVM.
const READ_AHEAD_BATCH_LEN_MAX: usize = 32;
/// Interval between checks of whether pages are being read from disk.
const DISK_READ_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// Number of keys used per page read from disk above which read-ahead is off, because reading every
/// key twice then costs more than it saves.
const KEYS_PER_PAGE_MAX: u64 = 32;
/// The gas of a plain value transfer, which runs no code.
const VALUE_TRANSFER_GAS: u64 = 21_000;
/// The highest gas limit of a call whose trial run reads its slots one after the other.
const CHEAP_CALL_GAS_MAX: u64 = 500_000;
/// Maximum number of contract calls that wait for a trial run, which finds the storage slots to
/// prefetch. Further calls get none.
const TRIAL_RUN_QUEUE_LEN_MAX: usize = 16_384;
/// Gas added to the budget for prefetching trial runs of calls, for each page read from disk.
/// Executing it takes about as long as reading the page.
const TRIAL_RUN_GAS_PER_PAGE: u64 = 1 << 17;
/// Maximum gas budget of trial runs (calls executed only to find slots to prefetch), not counting
/// the runs in progress.
const TRIAL_RUN_GAS_BUDGET_MAX: u64 = 1 << 27;
/// The gas for a sample of trial runs, which shows whether page faults come from the state.
const TRIAL_RUN_SAMPLE_GAS: u64 = 1 << 21;
/// Minimum interval between two samples of trial runs.
const TRIAL_RUN_SAMPLE_INTERVAL: Duration = Duration::from_millis(500);

/// A state key to prefetch: an account, or one of its storage slots.
type StatePrefetchKey = (Address, Option<U256>);

/// A task for a read-ahead thread.
#[derive(Clone, Debug, PartialEq, Eq)]
enum ReadAheadJob {
    /// Reads an account or a storage slot.
    ReadKey(StatePrefetchKey),
    /// Reads the pages that the state root needs when a slot changes. For accounts, that would cost
    /// more than it saves.
    ReadTrieNodes(Address, U256),
    /// Executes contract calls to find the slots that they use, and discards the results.
    TrialRun(Vec<Transaction>, PrefetchSlotReadMode),
}

/// A function that runs a batch of read-ahead jobs and returns their follow-up jobs.
type ReadAheadJobFn = Box<dyn Fn(Vec<ReadAheadJob>) -> Vec<ReadAheadJob> + Send + Sync>;

/// Prefetches state into the page cache, but only while reads are reaching the disk. It is idle
/// until [`Self::start`].
#[derive(Default)]
pub(crate) struct StateReadAhead(
    OnceLock<(Arc<ReadAheadWorkers>, Arc<Mutex<ColdPageCacheDetector>>)>,
);

/// Reader threads, which are spawned when jobs are queued and exit when the queue is empty.
struct ReadAheadWorkers {
    run_job: ReadAheadJobFn,
    spawner: TaskSpawner,
    runtime: Handle,
    queue: Mutex<ReadAheadQueue>,
}

#[derive(Default)]
struct ReadAheadQueue {
    jobs: VecDeque<ReadAheadJob>,
    /// Contract calls to execute for finding the slots to prefetch, once no other job waits.
    calls: VecDeque<Transaction>,
    reader_count: usize,
}

/// Detects a cold page cache by comparing the process's recent page reads with the number of keys
/// used.
struct ColdPageCacheDetector {
    since_last_check: Stopwatch,
    /// Number of pages that the process had read from disk at the last check.
    page_count: u64,
    /// Number of state keys used since the last check.
    key_count: u64,
    is_cache_cold: bool,
    /// The gas that prefetching trial runs may still use. It outlasts `is_cache_cold`, because
    /// calls are admitted between the reads of blocks.
    trial_gas_budget: u64,
    since_last_sample: Stopwatch,
}

impl StateReadAhead {
    /// Enables read-ahead on `store`. Must be called within the tokio runtime.
    pub(crate) fn start(&self, store: Store, code_cache: CodeCache, spawner: TaskSpawner) {
        let detector = Arc::new(Mutex::new(ColdPageCacheDetector::new(major_page_fault_count())));
        let shared = detector.clone();
        let run = move |jobs| {
            run_read_ahead_jobs(&store, &code_cache, &shared, jobs, &thread_major_page_fault_count)
        };
        self.0.get_or_init(|| (ReadAheadWorkers::new(Box::new(run), spawner), detector));
    }

    /// Prefetches the accounts of all senders except the first, which the caller is about to read
    /// itself.
    pub(super) fn prefetch_senders(&self, transactions: &[Transaction]) {
        let runs = transactions.chunk_by(|a, b| a.signer() == b.signer());
        let keys = runs.skip(1).map(|run| (run[0].signer(), None));
        self.prefetch_keys(transactions.len(), keys);
    }

    /// Prefetches the senders and recipients of the transactions that an entry admits, and the
    /// slots of its calls.
    pub(super) fn prefetch_for_entry(&self, entry: &LogEntry) {
        let LogEntry::Admit(TxAdmissionBatch { transactions }) = entry else { return };
        let mut seen = AddressSet::default();
        let accounts = transactions.iter().flat_map(|tx| [Some(tx.signer()), tx.to()]).flatten();
        let keys = accounts.filter(|address| seen.insert(*address)).map(|address| (address, None));
        self.prefetch_keys(2 * transactions.len(), keys);
        if let Some((readers, detector)) = self.0.get()
            && detector.lock().trial_gas_budget > 0
        {
            readers.enqueue(std::iter::empty(), transactions);
        }
    }

    /// Prefetches the state keys that a block changes.
    pub(super) fn prefetch_changed_keys(&self, diff: &StateDiff) {
        let keys = diff.accounts.iter().flat_map(|account| {
            let slots = account.storage.iter().map(|change| Some(change.slot));
            [None].into_iter().chain(slots).map(|slot| (account.address, slot))
        });
        self.prefetch_keys(diff.key_count(), keys);
    }

    /// Queues `keys` for prefetching if the page cache is cold; otherwise they are not iterated.
    /// `count` estimates their number.
    fn prefetch_keys(&self, count: usize, keys: impl Iterator<Item = StatePrefetchKey>) {
        if let Some((readers, detector)) = self.0.get()
            && detector.lock().record_keys(count)
        {
            readers.enqueue(keys.map(ReadAheadJob::ReadKey), &[]);
        }
    }
}

/// Runs a batch of read-ahead jobs and returns their follow-up jobs. `page_count` returns how many
/// pages the calling thread has read from disk.
fn run_read_ahead_jobs(
    store: &Store,
    code_cache: &CodeCache,
    detector: &Mutex<ColdPageCacheDetector>,
    jobs: Vec<ReadAheadJob>,
    page_count: &dyn Fn() -> u64,
) -> Vec<ReadAheadJob> {
    // Errors are ignored, because the real read will report them.
    let Ok(view) = store.state_view(store.head_number()) else { return Vec::new() };
    // A fork's base state is not on this disk.
    let view = view.without_fork_base();
    let trie_store = store.trie_store();

    let pages_before = page_count();
    let mut follow_ups = Vec::new();
    let mut gas = 0;
    for job in jobs {
        match job {
            ReadAheadJob::ReadKey((address, Some(slot))) => drop(view.storage(address, slot)),
            ReadAheadJob::ReadKey((address, None)) => drop(view.account(address)),
            ReadAheadJob::ReadTrieNodes(address, slot) => {
                drop(trie_store.prefetch_path(&address, slot))
            }
            ReadAheadJob::TrialRun(calls, mode)
                if mode == PrefetchSlotReadMode::RepeatAfterReads
                    || detector.lock().trial_gas_budget > 0 =>
            {
                let run = speculative_calls::execute_trial_run(store, code_cache, calls, mode);
                follow_ups.extend(run.0);
                gas += run.1;
            }
            ReadAheadJob::TrialRun(..) => {}
        }
    }

    let pages = page_count().saturating_sub(pages_before);
    detector.lock().settle_trial_gas(pages, gas);
    follow_ups
}

impl ReadAheadWorkers {
    fn new(run_job: ReadAheadJobFn, spawner: TaskSpawner) -> Arc<Self> {
        Arc::new(Self { run_job, spawner, runtime: Handle::current(), queue: Mutex::default() })
    }

    /// Queues `jobs` and the contract calls among `transactions`, up to the queue's limits, and
    /// spawns readers for them.
    fn enqueue(
        self: &Arc<Self>,
        jobs: impl Iterator<Item = ReadAheadJob>,
        transactions: &[Transaction],
    ) {
        let is_call = |tx: &&Transaction| {
            (VALUE_TRANSFER_GAS + 1..=speculative_calls::TRIAL_RUN_GAS_LIMIT_MAX)
                .contains(&tx.gas_limit())
                && tx.to().is_some()
        };
        let mut queue = self.queue.lock();
        let job_count = queue.jobs.len();
        let call_count = queue.calls.len();
        queue.jobs.extend(jobs.take(READ_AHEAD_QUEUE_LEN_MAX - job_count));
        let calls = transactions.iter().filter(is_call).take(TRIAL_RUN_QUEUE_LEN_MAX - call_count);
        queue.calls.extend(calls.cloned());
        let keys = queue
            .jobs
            .range(job_count..)
            .filter(|job| matches!(job, ReadAheadJob::ReadKey(_)))
            .count();
        let added = queue.jobs.len() + queue.calls.len() - job_count - call_count;
        let new_readers = added.min(READ_AHEAD_THREAD_COUNT_MAX - queue.reader_count);
        queue.reader_count += new_readers;
        drop(queue);
        metrics::counter!("blockraft_storage_read_ahead_keys_total").increment(keys as u64);
        for _ in 0..new_readers {
            let readers = self.clone();
            self.spawner.tasks.spawn_blocking_on(move || readers.run(), &self.runtime);
        }
    }

    fn run(self: &Arc<Self>) {
        while let Some(jobs) = self.next_batch() {
            let follow_ups = (self.run_job)(jobs);
            if !follow_ups.is_empty() {
                self.enqueue(follow_ups.into_iter(), &[]);
            }
        }
    }

    /// Returns a reader's next jobs. If there are none, the reader is no longer counted and must
    /// exit.
    fn next_batch(&self) -> Option<Vec<ReadAheadJob>> {
        let mut queue = self.queue.lock();
        let batch = queue.take_batch().filter(|_| !self.spawner.shutdown.is_cancelled());
        queue.reader_count -= usize::from(batch.is_none());
        batch
    }
}

impl ReadAheadQueue {
    /// Removes one reader's share of the jobs, or else of the calls.
    fn take_batch(&mut self) -> Option<Vec<ReadAheadJob>> {
        let share =
            |len: usize| len.div_ceil(READ_AHEAD_THREAD_COUNT_MAX).min(READ_AHEAD_BATCH_LEN_MAX);
        if !self.jobs.is_empty() {
            return Some(self.jobs.drain(..share(self.jobs.len())).collect());
        }

        // A call with much gas may read hundreds of slots, which all readers share. Cheap calls
        // keep the readers busy by their number.
        let is_cheap = |call: &&Transaction| call.gas_limit() <= CHEAP_CALL_GAS_MAX;
        let count = self.calls.iter().take(share(self.calls.len())).take_while(is_cheap).count();
        let (calls, mode) = if count == 0 {
            (vec![self.calls.pop_front()?], PrefetchSlotReadMode::AssumeZeroSlots)
        } else {
            (self.calls.drain(..count).collect(), PrefetchSlotReadMode::ReadStoredSlots)
        };
        Some(vec![ReadAheadJob::TrialRun(calls, mode)])
    }
}

impl ColdPageCacheDetector {
    /// Creates the detector for a process that has read `page_count` pages from disk. A start with
    /// a cold page cache is followed by cold calls, so it funds a sample of trial runs.
    fn new(page_count: u64) -> Self {
        Self {
            since_last_check: Stopwatch::start(),
            page_count,
            key_count: 0,
            is_cache_cold: false,
            trial_gas_budget: if page_count > 0 { TRIAL_RUN_SAMPLE_GAS } else { 0 },
            since_last_sample: Stopwatch::start(),
        }
    }

    /// Adds gas for the pages that a job has read from disk, and subtracts the gas that it used.
    fn settle_trial_gas(&mut self, pages: u64, gas: u64) {
        let budget = self.trial_gas_budget + pages * TRIAL_RUN_GAS_PER_PAGE;
        self.trial_gas_budget = budget.saturating_sub(gas).min(TRIAL_RUN_GAS_BUDGET_MAX);
    }

    /// Records the use of `count` state keys, and returns whether to prefetch them.
    fn record_keys(&mut self, count: usize) -> bool {
        if self.since_last_check.elapsed() >= DISK_READ_CHECK_INTERVAL {
            self.update(major_page_fault_count());
        }
        self.key_count += count as u64;
        self.is_cache_cold
    }

    fn update(&mut self, page_count: u64) {
        let pages = page_count.saturating_sub(self.page_count);
        self.is_cache_cold = pages * KEYS_PER_PAGE_MAX > self.key_count;
        self.since_last_check = Stopwatch::start();
        self.page_count = page_count;
        self.key_count = 0;

        if pages > 0 && self.since_last_sample.elapsed() >= TRIAL_RUN_SAMPLE_INTERVAL {
            self.trial_gas_budget = self.trial_gas_budget.max(TRIAL_RUN_SAMPLE_GAS);
            self.since_last_sample = Stopwatch::start();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use parking_lot::RwLock;
    use tokio::sync::mpsc;

    /// Adds more keys than fit while the disk hangs, and returns those that were read after it
    /// resumed.
    async fn keys_read_after_disk_stall(
        spawner: TaskSpawner,
        meanwhile: impl FnOnce(),
    ) -> Vec<StatePrefetchKey> {
        let disk = Arc::new(RwLock::new(()));
        let (started, mut reads) = mpsc::unbounded_channel();
        let hanging = disk.clone();
        let read = move |jobs| {
            for job in jobs {
                let ReadAheadJob::ReadKey(key) = job else { unreachable!("only keys are queued") };
                started.send(key).unwrap();
                drop(hanging.read());
            }
            Vec::new()
        };
        let readers = ReadAheadWorkers::new(Box::new(read), spawner.clone());
        let mut keys = tokio::task::block_in_place(|| {
            let _hang = disk.write();
            let keys =
                (0..2 * READ_AHEAD_QUEUE_LEN_MAX).map(|n| (Address::ZERO, Some(U256::from(n))));
            readers.enqueue(keys.map(ReadAheadJob::ReadKey), &[]);
            let keys: Vec<StatePrefetchKey> =
                (0..READ_AHEAD_THREAD_COUNT_MAX).map(|_| reads.blocking_recv().unwrap()).collect();
            assert_eq!(readers.queue.lock().reader_count, READ_AHEAD_THREAD_COUNT_MAX);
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
    async fn prefetch_reads_keys_concurrently_once_and_within_its_limit() {
        let mut keys = keys_read_after_disk_stall(TaskSpawner::default(), || {}).await;
        keys.sort_unstable();
        assert!(
            keys.iter()
                .map(|(_, slot)| slot.unwrap().to::<usize>())
                .eq(0..READ_AHEAD_QUEUE_LEN_MAX)
        );
    }

    #[test]
    fn cheap_calls_share_a_trial_run_and_a_costly_one_runs_alone() {
        let call = |gas_limit| speculative_calls::tests::contract_call(3, gas_limit);
        let mut calls = VecDeque::from(vec![call(CHEAP_CALL_GAS_MAX); 1000]);
        calls[40] = call(CHEAP_CALL_GAS_MAX + 1);
        let mut queue = ReadAheadQueue { calls, ..ReadAheadQueue::default() };
        let runs: Vec<_> = std::iter::from_fn(|| match &queue.take_batch()?[..] {
            [ReadAheadJob::TrialRun(calls, mode)] => Some((calls.len(), *mode)),
            other => panic!("{other:?}"),
        })
        .collect();

        let stored = PrefetchSlotReadMode::ReadStoredSlots;
        assert_eq!(
            runs[..3],
            [(32, stored), (8, stored), (1, PrefetchSlotReadMode::AssumeZeroSlots)]
        );
        assert_eq!(runs.iter().map(|(len, _)| len).sum::<usize>(), 1000);
    }

    #[test]
    fn prefetch_runs_only_while_many_reads_hit_disk() {
        let mut detector = ColdPageCacheDetector::new(500);
        for (keys, pages, is_reading) in
            [(0, 0, false), (2_000, 10, false), (2_000, 400, true), (2, 1, true), (2, 0, false)]
        {
            detector.key_count += keys;
            detector.update(detector.page_count + pages);
            assert_eq!(detector.is_cache_cold, is_reading, "{pages} pages for {keys} keys");
        }
    }

    #[test]
    fn trial_runs_are_funded_by_their_own_disk_reads_and_not_by_other_page_faults() {
        let dir = tempfile::tempdir().unwrap();
        let store = speculative_calls::tests::store_with_contract(&dir);
        let calls_run = |process_pages: u64, pages_per_job: u64| {
            let detector = Mutex::new(ColdPageCacheDetector::new(process_pages));
            let thread_pages = std::cell::Cell::new(0);
            let page_count = || thread_pages.replace(thread_pages.get() + pages_per_job);
            let runs = |number: &u64| {
                detector.lock().update(process_pages * (2 + number));
                let mut jobs = vec![ReadAheadJob::TrialRun(
                    vec![speculative_calls::tests::contract_call(3, 100_000)],
                    PrefetchSlotReadMode::AssumeZeroSlots,
                )];
                let mut count = 0;
                while let Some(job) = jobs.pop() {
                    jobs.extend(run_read_ahead_jobs(
                        &store,
                        &CodeCache::default(),
                        &detector,
                        vec![job],
                        &page_count,
                    ));
                    count += 1;
                }
                // The test covers one interval between samples, however slow the machine is.
                detector.lock().since_last_sample = Stopwatch::start();
                count > 1
            };
            (0..100).filter(runs).count()
        };

        // The two runs of a call use about 95,000 gas, so a sample covers some twenty calls.
        assert_eq!(calls_run(0, 0), 0);
        assert!((15..30).contains(&calls_run(1_000, 0)));
        assert_eq!(calls_run(1, 1), 100);

        let mut detector = ColdPageCacheDetector::new(0);
        detector.settle_trial_gas(u32::MAX.into(), 0);
        assert_eq!(detector.trial_gas_budget, TRIAL_RUN_GAS_BUDGET_MAX);
    }

    #[tokio::test]
    async fn cache_prewarming_queues_a_bounded_number_of_contract_calls_only_after_disk_reads() {
        let call = |gas_limit| speculative_calls::tests::contract_call(3, gas_limit);
        let others =
            [call(VALUE_TRANSFER_GAS), call(speculative_calls::TRIAL_RUN_GAS_LIMIT_MAX + 1)];
        let calls = std::iter::repeat_n(call(50_000), TRIAL_RUN_QUEUE_LEN_MAX + 1);
        let transactions = others.into_iter().chain(calls).collect();
        let entry = LogEntry::Admit(TxAdmissionBatch { transactions });
        for (trial_gas_budget, expected) in [(0, 0), (1, TRIAL_RUN_QUEUE_LEN_MAX)] {
            let readers = ReadAheadWorkers::new(Box::new(|_| Vec::new()), TaskSpawner::default());
            // All readers count as busy, so the queue is left as it is filled.
            readers.queue.lock().reader_count = READ_AHEAD_THREAD_COUNT_MAX;
            let detector = ColdPageCacheDetector {
                trial_gas_budget,
                ..ColdPageCacheDetector::new(u64::from(u32::MAX))
            };
            StateReadAhead((readers.clone(), Arc::new(Mutex::new(detector))).into())
                .prefetch_for_entry(&entry);
            let queue = readers.queue.lock();
            assert_eq!(queue.calls.len(), expected);
            assert!(queue.calls.iter().all(|tx| tx.gas_limit() == 50_000));
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn shutdown_does_not_wait_for_the_prefetch_queue() {
        let spawner = TaskSpawner::default();
        let keys = keys_read_after_disk_stall(spawner.clone(), || spawner.shutdown.cancel()).await;
        assert_eq!(keys.len(), READ_AHEAD_THREAD_COUNT_MAX * READ_AHEAD_BATCH_LEN_MAX);
    }
}
