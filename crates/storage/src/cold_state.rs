//! The one signal that says whether the state is *cold*: so much of it lies outside the page cache
//! that reading ahead pays. Admission, trial runs, the state root and the shard writers all use it.
//!
//! It compares the pages that the process reads from disk with the state keys that it uses.

use crate::datadir::system_resources::{major_page_fault_count, thread_page_read_count};
use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

/// The state is cold while a page is read from disk for fewer keys than this. With more, looking
/// up every key twice costs more than it saves.
const KEYS_PER_PAGE_MAX: u64 = 32;
/// The most keys for which the state stays cold after the last read from disk.
const KEY_BUDGET_MAX: u64 = 1 << 16;

/// There is one for the process, because the system counts page faults by process.
static DETECTOR: Mutex<ColdStateDetector> = Mutex::new(ColdStateDetector::new());
/// The number of pages that reading ahead has fetched from disk. They cause no page fault.
static REQUESTED_PAGE_COUNT: AtomicU64 = AtomicU64::new(0);

/// Returns whether the state is cold.
pub fn is_state_cold() -> bool {
    let page_count = read_page_count();
    DETECTOR.lock().is_cold(page_count)
}

/// Records that `count` state keys are about to be used. The state stops being cold when enough of
/// them are used without a read from disk.
pub fn record_used_state_keys(count: usize) {
    let page_count = read_page_count();
    DETECTOR.lock().record_keys(count, page_count);
}

/// Returns the number of pages that the process has read from disk.
fn read_page_count() -> u64 {
    major_page_fault_count() + REQUESTED_PAGE_COUNT.load(Ordering::Relaxed)
}

/// Runs `request`, which reads ahead, and counts each page that it fetches from disk `weight`
/// times. A sample of one key in N has the weight N.
pub(crate) fn count_requested_pages(weight: u64, request: impl FnOnce()) {
    let pages_before = thread_page_read_count();
    request();
    let pages = thread_page_read_count().saturating_sub(pages_before);
    REQUESTED_PAGE_COUNT.fetch_add(pages * weight, Ordering::Relaxed);
}

struct ColdStateDetector {
    /// The number of pages that the process had read from disk at the last check.
    page_count: u64,
    /// The number of keys for which the state stays cold without a further read from disk.
    key_budget: u64,
}

impl ColdStateDetector {
    const fn new() -> Self {
        Self { page_count: 0, key_budget: 0 }
    }

    fn is_cold(&self, page_count: u64) -> bool {
        self.key_budget > 0 || page_count > self.page_count
    }

    /// Records the use of `count` state keys. Another thread may have reported a later `page_count`
    /// already.
    fn record_keys(&mut self, count: usize, page_count: u64) {
        let pages = page_count.saturating_sub(self.page_count);
        let budget = self.key_budget + pages * KEYS_PER_PAGE_MAX;
        self.page_count += pages;
        self.key_budget = budget.saturating_sub(count as u64).min(KEY_BUDGET_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_is_cold_only_while_many_keys_come_from_disk() {
        let mut detector = ColdStateDetector::new();
        for (keys, pages, is_cold) in [
            (16, 0, false),
            (2_000, 10, false),
            (2_000, 400, true),
            (2_000, 0, true),
            (100_000, 1_000_000, true),
            (60_000, 0, true),
            (6_000, 0, false),
        ] {
            let page_count = detector.page_count + pages;
            detector.record_keys(keys, page_count);
            assert_eq!(detector.is_cold(page_count), is_cold, "{keys}, {pages}");
        }
    }

    #[test]
    fn page_makes_the_state_cold_until_keys_are_recorded() {
        let mut detector = ColdStateDetector::new();
        assert!(!detector.is_cold(0));
        assert!(detector.is_cold(1));
        detector.record_keys(KEYS_PER_PAGE_MAX as usize, 1);
        assert!(!detector.is_cold(1));
    }

    #[test]
    fn outdated_page_count_does_not_make_pages_count_twice() {
        let mut detector = ColdStateDetector::new();
        for (keys, page_count) in [(3_200, 100), (1, 50), (1, 100)] {
            detector.record_keys(keys, page_count);
            assert!(!detector.is_cold(page_count), "{keys}, {page_count}");
        }
    }
}
