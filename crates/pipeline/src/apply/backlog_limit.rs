//! Limits on the *backlog*: the changes that are applied, but not yet on disk.
//!
//! As it grows, the persister first begins a write, and at last the member stops applying. A cold
//! state makes writes so slow that a member which stops would fall behind and become unready. The
//! leader therefore delays its blocks before that, which spreads the wait over many of them. It
//! knows only its own backlog, so a follower with a slower disk can still reach the limit.

use crate::{chain::ReplicatedChain, clock::Stopwatch};
use blockraft_primitives::limits::{
    TEMPORARY_UNPERSISTED_BLOCK_COUNT_MAX, UNPERSISTED_BLOCK_COUNT_MAX, UNPERSISTED_BYTES_MAX,
    UNPERSISTED_STATE_KEY_COUNT_MAX,
};
use blockraft_storage::{PersistBacklog, is_state_cold};
use std::time::Duration;

/// Bytes of the trie's memory limit per key of a batch. A key stays in the trie until it is on
/// disk, and takes up to 2 KiB there, so three batches fit. Larger ones would write fewer pages,
/// but lengthen a start after a crash.
const TRIE_BYTES_PER_BATCH_KEY: usize = 8 << 10;
/// Number of changed keys that a batch may have regardless of the memory limit.
const BATCH_KEY_COUNT_MIN: usize = 10_000;
/// The trie's memory limit divided by this is the limit on the memory of unpersisted changes.
const BACKLOG_MEMORY_DIVISOR: usize = 2;
/// The memory that unpersisted changes may use regardless of the trie's limit.
const BACKLOG_BYTES_MIN: usize = 128 << 20;
/// The longest delay of a block, which applies once the backlog holds three batches.
const BLOCK_DELAY_MAX: Duration = Duration::from_secs(1);
/// The interval at which a delayed block checks whether a write has ended.
const BACKLOG_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The limit on applied but unpersisted changes: in blocks, in keys, and in bytes of memory.
#[derive(Clone, Copy, Debug)]
pub struct PersistBacklogLimit {
    /// The number of changed keys at which a write begins.
    batch_key_count: usize,
    block_count_max: usize,
    bytes_max: usize,
}

impl PersistBacklogLimit {
    /// Derives the limit from that of the trie's memory.
    pub fn new(trie_memory_bytes: usize) -> Self {
        let keys = trie_memory_bytes / TRIE_BYTES_PER_BATCH_KEY;
        let bytes = trie_memory_bytes / BACKLOG_MEMORY_DIVISOR;
        Self {
            batch_key_count: keys.clamp(BATCH_KEY_COUNT_MIN, UNPERSISTED_STATE_KEY_COUNT_MAX / 4),
            block_count_max: UNPERSISTED_BLOCK_COUNT_MAX,
            bytes_max: bytes.clamp(BACKLOG_BYTES_MIN, UNPERSISTED_BYTES_MAX),
        }
    }

    /// Returns the limit for a chain that is deleted when its process ends.
    pub const fn for_temporary_chain(self) -> Self {
        Self { block_count_max: TEMPORARY_UNPERSISTED_BLOCK_COUNT_MAX, ..self }
    }

    /// Returns whether the backlog is small enough to apply another entry.
    pub fn has_capacity(self, backlog: PersistBacklog) -> bool {
        backlog.block_count < self.block_count_max
            && backlog.key_count < UNPERSISTED_STATE_KEY_COUNT_MAX
            && backlog.memory_bytes < self.bytes_max
    }

    /// Returns whether a write should begin now, so that applying can continue while it runs.
    pub(crate) fn is_batch_full(self, backlog: PersistBacklog) -> bool {
        backlog.block_count > self.block_count_max / 2
            || backlog.key_count >= self.batch_key_count
            || backlog.memory_bytes > self.bytes_max / 2
    }

    /// Returns how long the next block waits for the persister. The delay grows from nothing at one
    /// batch and a half to [`BLOCK_DELAY_MAX`] at three batches, or from half the limit in bytes to
    /// that limit.
    fn block_delay(self, backlog: PersistBacklog) -> Duration {
        let percent_by_keys = 100 * backlog.key_count / (3 * self.batch_key_count);
        let percent_by_bytes = backlog.memory_bytes / (self.bytes_max / 100);
        let excess_percent = percent_by_keys.max(percent_by_bytes).clamp(50, 100) - 50;
        BLOCK_DELAY_MAX * excess_percent as u32 / 50
    }
}

impl ReplicatedChain {
    /// Delays a new block while the persister is behind on a cold state, for a second at most.
    /// Blocking.
    pub fn wait_for_persister(&self) {
        let limit = PersistBacklogLimit::new(self.trie().memory_bytes_max);
        let delay = || limit.block_delay(self.store().unpersisted_backlog());
        if delay().is_zero() || !is_state_cold() {
            return;
        }

        let stopwatch = Stopwatch::start();
        wait_for_changing_delay(delay, |interval| {
            std::thread::sleep(interval);
            stopwatch.elapsed()
        });
        stopwatch.record_stage("throttle");
    }
}

/// Waits until the current `delay` has passed. It shrinks when a write ends. `sleep` returns the
/// time since the wait began.
fn wait_for_changing_delay(delay: impl Fn() -> Duration, sleep: impl Fn(Duration) -> Duration) {
    let mut elapsed = Duration::ZERO;
    while elapsed < delay() {
        elapsed = sleep(BACKLOG_POLL_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    #[test]
    fn delayed_block_continues_when_a_write_ends_and_after_a_second_at_most() {
        let limit = PersistBacklogLimit::new(0);
        for (batches, write_end_ms, batches_left, expected_ms) in [
            (1, u128::MAX, 1, 0),
            (2, u128::MAX, 2, 320),
            (2, 95, 1, 100),
            (9, 95, 2, 320),
            (9, 500, 2, 500),
            (9, u128::MAX, 9, 1_000),
        ] {
            let now = Cell::new(Duration::ZERO);
            let delay = || {
                let is_written = now.get().as_millis() >= write_end_ms;
                let key_count =
                    BATCH_KEY_COUNT_MIN * if is_written { batches_left } else { batches };
                limit.block_delay(PersistBacklog { key_count, ..Default::default() })
            };
            wait_for_changing_delay(delay, |interval| {
                now.set(now.get() + interval);
                now.get()
            });
            assert_eq!(now.get().as_millis(), expected_ms, "{batches} batches, {write_end_ms} ms");
        }
    }

    #[test]
    fn backlog_is_limited_in_bytes_by_the_memory_of_the_trie() {
        for (trie_bytes, expected) in
            [(8 << 20, 128 << 20), (1 << 30, 512 << 20), (usize::MAX, UNPERSISTED_BYTES_MAX)]
        {
            let limit = PersistBacklogLimit::new(trie_bytes);
            let backlog = |memory_bytes| PersistBacklog { memory_bytes, ..Default::default() };
            assert!(limit.has_capacity(backlog(expected - 1)));
            assert!(!limit.has_capacity(backlog(expected)));
            assert!(!limit.is_batch_full(backlog(expected / 2)));
            assert!(limit.is_batch_full(backlog(expected / 2 + 1)));
            assert_eq!(limit.block_delay(backlog(expected / 2)), Duration::ZERO);
            assert_eq!(limit.block_delay(backlog(expected)), BLOCK_DELAY_MAX);
        }
    }

    #[test]
    fn growing_backlog_starts_a_write_then_delays_blocks_and_then_stops_applying() {
        for (trie_bytes, batch) in [(8 << 20, 10_000), (5_000 << 20, 500_000), (500 << 20, 64_000)]
        {
            let limit = PersistBacklogLimit::new(trie_bytes);
            let backlog = |key_count| PersistBacklog { key_count, ..Default::default() };
            assert!(!limit.is_batch_full(backlog(batch - 1)));
            assert!(limit.is_batch_full(backlog(batch)));

            for (percent, expected_ms) in [(0, 0), (150, 0), (180, 200), (300, 1_000), (900, 1_000)]
            {
                let delay = limit.block_delay(backlog(batch * percent / 100));
                assert_eq!(delay.as_millis(), expected_ms, "{percent} % of {batch}");
            }
            assert!(limit.has_capacity(backlog(3 * batch)));
            assert!(!limit.has_capacity(backlog(UNPERSISTED_STATE_KEY_COUNT_MAX)));
        }
    }
}
