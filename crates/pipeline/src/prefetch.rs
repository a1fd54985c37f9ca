//! Prefetches state pages from disk, just before they are needed.
//!
//! A block's threads read one page after the other, and wait for the disk each time. Once the state
//! is larger than memory, that wait is most of a block's time. Known keys are therefore requested
//! in batches, and `TrialRunner` finds the slots of calls. No outcome depends on either.

pub(crate) mod account_prefetch;
mod trial_runs;

pub(crate) use trial_runs::TrialRunner;

use alloy_consensus::Transaction as _;
use blockraft_primitives::{StateDiff, Transaction};
use blockraft_storage::{StateKey, Store, TrieStore, state_page_read_count};
use parking_lot::Mutex;

/// The fewest keys that are prefetched as a batch.
const BATCH_KEY_COUNT_MIN: usize = 16;
/// Number of keys used per page read from disk above which prefetching is off, because looking up
/// every key twice then costs more than it saves.
const KEYS_PER_PAGE_MAX: u64 = 32;
/// Maximum number of keys for which prefetching stays on after the last read from disk.
const KEY_BUDGET_MAX: u64 = 1 << 15;
/// The fewest changed keys of which a sample is prefetched while the page cache counts as warm.
const SAMPLED_DIFF_KEY_COUNT_MIN: usize = 512;
/// The number of keys in such a sample.
const SAMPLE_KEY_COUNT: usize = 8;

/// There is one for the process, because the system counts page faults by process.
static DETECTOR: Mutex<ColdPageCacheDetector> = Mutex::new(ColdPageCacheDetector::new());

/// Prefetches the senders of transactions, if the page cache is cold.
pub(crate) fn prefetch_senders(store: &Store, transactions: &[Transaction]) {
    let senders = transactions.iter().map(|tx| (tx.signer(), None));
    if let Some(keys) = collect_if_cold(transactions.len(), senders) {
        store.prefetch_values(&keys);
    }
}

/// Prefetches the senders and recipients of transactions, if the page cache is cold.
pub fn prefetch_accounts(store: &Store, transactions: &[Transaction]) {
    let count = 2 * transactions.len();
    let senders = transactions.iter().map(|tx| tx.signer());
    let accounts = senders.chain(transactions.iter().filter_map(|tx| tx.to()));
    if let Some(keys) = collect_if_cold(count, accounts.map(|address| (address, None))) {
        store.prefetch_values(&keys);
    }
}

/// Prefetches the pages that the state root needs for a diff, if the page cache is cold.
pub(crate) fn prefetch_changed_keys(store: &TrieStore, diff: &StateDiff) {
    let keys = diff.accounts.iter().flat_map(|account| {
        let slots = account.storage.iter().map(|change| Some(change.slot));
        [None].into_iter().chain(slots).map(|slot| (account.address, slot))
    });
    if let Some(keys) = collect_if_cold(diff.key_count(), keys.clone()) {
        store.prefetch_paths(&keys);
        return;
    }

    // A follower has not executed the block, so it may not have read any of its pages yet.
    prefetch_if_sample_is_cold(diff.key_count(), keys, |keys| {
        let pages_before = state_page_read_count();
        store.prefetch_paths(keys);
        state_page_read_count().saturating_sub(pages_before)
    });
}

/// Prefetches a sample of many keys, and then all of them if at least half as many pages came from
/// disk. `prefetch` returns the number of such pages.
fn prefetch_if_sample_is_cold(
    count: usize,
    keys: impl Iterator<Item = StateKey> + Clone,
    mut prefetch: impl FnMut(&[StateKey]) -> u64,
) {
    if count < SAMPLED_DIFF_KEY_COUNT_MIN {
        return;
    }

    let sample: Vec<_> = keys.clone().step_by(count.div_ceil(SAMPLE_KEY_COUNT)).collect();
    if prefetch(&sample) >= SAMPLE_KEY_COUNT as u64 / 2 {
        let keys: Vec<_> = keys.collect();
        count_prefetched_keys(&keys);
        prefetch(&keys);
    }
}

/// Returns `keys` if they are worth prefetching. `count` estimates their number.
fn collect_if_cold(count: usize, keys: impl Iterator<Item = StateKey>) -> Option<Vec<StateKey>> {
    if count < BATCH_KEY_COUNT_MIN || !DETECTOR.lock().record_keys(count, state_page_read_count()) {
        return None;
    }

    let keys: Vec<_> = keys.collect();
    count_prefetched_keys(&keys);
    Some(keys)
}

fn count_prefetched_keys(keys: &[StateKey]) {
    metrics::counter!("blockraft_storage_read_ahead_keys_total").increment(keys.len() as u64);
}

/// Detects a cold page cache by comparing recent page reads with the number of keys used.
struct ColdPageCacheDetector {
    /// Number of pages that the process had read from disk at the last check.
    page_count: u64,
    /// Number of keys that may be prefetched without a further read from disk.
    key_budget: u64,
}

impl ColdPageCacheDetector {
    const fn new() -> Self {
        Self { page_count: 0, key_budget: 0 }
    }

    /// Records the use of `count` state keys, and returns whether to prefetch them.
    fn record_keys(&mut self, count: usize, page_count: u64) -> bool {
        let pages = page_count.saturating_sub(self.page_count);
        let budget = self.key_budget + pages * KEYS_PER_PAGE_MAX;
        self.page_count = page_count;
        self.key_budget = budget.saturating_sub(count as u64).min(KEY_BUDGET_MAX);
        self.key_budget > 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_diff_is_prefetched_if_its_sample_is_cold() {
        for (count, pages, expected) in [
            (511, 100, &[][..]),
            (512, 3, &[8]),
            (512, 4, &[8, 512]),
            (9_999, 0, &[8]),
            (9_999, 30, &[8, 9_999]),
        ] {
            let mut batches: Vec<usize> = Vec::new();
            let keys = std::iter::repeat_n(StateKey::default(), count);
            prefetch_if_sample_is_cold(count, keys, |keys| {
                batches.push(keys.len());
                pages
            });
            assert_eq!(batches, expected, "{count}, {pages}");
        }
    }

    #[test]
    fn prefetch_runs_only_while_many_reads_hit_disk() {
        let mut detector = ColdPageCacheDetector::new();
        for (keys, pages, is_cold) in [
            (16, 0, false),
            (2_000, 10, false),
            (2_000, 400, true),
            (2_000, 0, true),
            (100_000, 1_000_000, true),
            (30_000, 0, true),
            (3_000, 0, false),
        ] {
            let page_count = detector.page_count + pages;
            assert_eq!(detector.record_keys(keys, page_count), is_cold, "{keys}, {pages}");
        }
    }
}
