//! The block schedule: when the next block is due, and its timestamp.

use super::{ClockReading, ParentBlockRef};
use crate::next_block_attributes::earliest_block_timestamp;
use blockraft_primitives::{BlockTiming, MonotonicMillis};

/// The delay of a block that became due while the node was down, in milliseconds. It counts from
/// when the node starts serving clients, and is capped at the block time.
const STARTUP_BLOCK_DELAY_MS: u64 = 30_000;

/// Decides when the next block is due. With block time 0, a block is due whenever there is a
/// transaction to run. Otherwise blocks follow a fixed grid that neither drifts with build time nor
/// catches up after a pause. While the pool has nothing to run, the empty block interval applies.
#[derive(Clone, Debug)]
pub(super) struct BlockProductionSchedule {
    timing: BlockTiming,
    /// When the next block is due by the fixed block interval; `None` while not leading.
    next_block_at: Option<MonotonicMillis>,
    /// When an empty block is due; `None` if there are no empty blocks.
    empty_block_at: Option<MonotonicMillis>,
    /// The value of `empty_block_at` when the last block was started.
    previous_empty_block_at: Option<MonotonicMillis>,
    /// Whether the last started block was due even without transactions.
    was_empty_due: bool,
    /// Whether the last started block is proposed even if it is empty, because it was due or a
    /// client requested it.
    proposes_if_empty: bool,
    /// When a failed or discarded block is built again.
    retry_at: Option<MonotonicMillis>,
    /// Earliest time of an overdue block; `None` until clients can reach the node.
    earliest_block_at: Option<MonotonicMillis>,
    /// Whether block production is disabled because blocks come from elsewhere.
    is_disabled: bool,
}

impl BlockProductionSchedule {
    pub(super) fn new(timing: BlockTiming) -> Self {
        Self {
            timing,
            next_block_at: None,
            empty_block_at: None,
            previous_empty_block_at: None,
            was_empty_due: false,
            proposes_if_empty: false,
            retry_at: None,
            earliest_block_at: Some(MonotonicMillis::default()),
            is_disabled: false,
        }
    }

    pub(super) fn disable(&mut self) {
        self.is_disabled = true;
    }

    /// Suspends block production until [`Self::on_serving_clients`] is called.
    pub(super) fn wait_for_clients(&mut self) {
        self.earliest_block_at = None;
    }

    /// Records that the node has started serving clients.
    pub(super) fn on_serving_clients(&mut self, now: MonotonicMillis) {
        self.earliest_block_at =
            Some(now.plus_millis(STARTUP_BLOCK_DELAY_MS.min(self.timing.block_time_ms)));
    }

    /// Changes the block intervals, and reschedules the next block relative to the last one. When
    /// switching from block time 0, the first interval starts now.
    pub(super) fn set_timing(&mut self, timing: BlockTiming, now: MonotonicMillis) {
        let starts_grid = self.timing.block_time_ms == 0 && timing.block_time_ms > 0;
        let last = self.next_block_at.map(|due| {
            if starts_grid {
                now
            } else {
                MonotonicMillis(due.0.saturating_sub(self.timing.block_time_ms))
            }
        });
        self.timing = timing;
        if let Some(last) = last {
            self.schedule_after(last);
        }
    }

    /// Returns whether the last block, which turned out empty, is proposed. If not, restores the
    /// time at which an empty one is due.
    pub(super) fn on_empty_block_built(&mut self) -> bool {
        if !self.proposes_if_empty {
            self.empty_block_at = self.previous_empty_block_at;
        }
        self.proposes_if_empty
    }

    /// Starts the block schedule of a new Raft term: the first block is due one interval after the
    /// last one.
    pub(super) fn start_term(&mut self, now: ClockReading, head: ParentBlockRef) {
        let Some(first_at) = self.earliest_block_at.filter(|_| !self.is_disabled) else { return };
        let elapsed_ms = now.unix_ms.saturating_sub(head.timestamp.saturating_mul(1000));
        let after = |interval_ms: u64| match interval_ms.saturating_sub(elapsed_ms) {
            0 => now.monotonic.max(first_at),
            left_ms => now.monotonic.plus_millis(left_ms),
        };
        self.next_block_at = Some(after(self.timing.block_time_ms));
        self.empty_block_at = self.timing.empty_block_interval_ms().map(after);
        self.retry_at = None;
    }

    pub(super) fn end_term(&mut self) {
        self.next_block_at = None;
        self.retry_at = None;
    }

    /// Schedules a retry of a failed block, independently of the fixed block interval.
    pub(super) fn schedule_retry(&mut self, at: MonotonicMillis) {
        self.retry_at = Some(at);
    }

    /// Returns whether to start a block at `now`, and if so advances the schedule. If
    /// `is_requested` is set, a client has requested a block, which is due immediately, with or
    /// without transactions.
    pub(super) fn start_block_if_due(
        &mut self,
        now: MonotonicMillis,
        has_executable_txs: bool,
        is_requested: bool,
    ) -> bool {
        let Some(due) = self.next_block_at.filter(|_| is_requested || !self.timing.mines_on_demand)
        else {
            return false;
        };
        let should_start = match self.retry_at {
            Some(at) => now >= at,
            None => {
                let is_empty_due = self.empty_block_at.is_some_and(|due| now >= due);
                let should_start =
                    is_requested || (now >= due && (has_executable_txs || is_empty_due));
                if should_start {
                    self.was_empty_due = is_empty_due;
                }
                should_start
            }
        };
        if should_start {
            self.proposes_if_empty =
                is_requested || (self.was_empty_due && self.empty_block_at.is_some());
            self.retry_at = None;
        }
        if should_start && now >= due {
            self.previous_empty_block_at = self.empty_block_at;
            let late_ms = now.0 - due.0;
            self.schedule_after(if late_ms < self.timing.block_time_ms { due } else { now });
        }
        should_start
    }

    /// Returns whether a transaction that arrives at `now` makes a block due immediately.
    pub(super) fn is_instant_block_due(&self, now: MonotonicMillis) -> bool {
        self.timing.is_instant_mining()
            && self.retry_at.is_none()
            && self.next_block_at.is_some_and(|due| now >= due)
    }

    /// Schedules the next block and the next empty block, given that the last one was due at
    /// `last`.
    pub(super) fn schedule_after(&mut self, last: MonotonicMillis) {
        self.next_block_at = Some(last.plus_millis(self.timing.block_time_ms));
        self.empty_block_at =
            self.timing.empty_block_interval_ms().map(|interval_ms| last.plus_millis(interval_ms));
    }

    /// Returns when the timer should fire, or `None` if only an event can make a block due.
    pub(super) fn next_timer_at(
        &self,
        has_executable_txs: bool,
        is_requested: bool,
    ) -> Option<MonotonicMillis> {
        if self.timing.mines_on_demand && !is_requested {
            return None;
        }
        // After an empty block was discarded, `empty_block_at` may be earlier than `due`.
        let empty_due =
            self.next_block_at.zip(self.empty_block_at).map(|(due, empty_due)| due.max(empty_due));
        let due = if has_executable_txs { self.next_block_at } else { empty_due };
        self.retry_at.or(due)
    }

    /// Returns the next block's timestamp in seconds. It is never below the parent's, and is above
    /// it if the block time is at least a second.
    pub(super) fn next_block_timestamp(&self, now: ClockReading, head: ParentBlockRef) -> u64 {
        earliest_block_timestamp(head.timestamp, self.timing.block_time_ms).max(now.unix_ms / 1000)
    }
}
