//! The block schedule: when the next block is due, and its timestamp.

use super::{ClockReading, Head};
use blockraft_primitives::{BlockTiming, Tick};

/// The delay of a block that became due while the node was down, in milliseconds. It counts from
/// when the node starts serving clients, and is capped at the block time.
const START_PAUSE_MS: u64 = 30_000;

/// Decides when the next block is due. With block time 0, a block is due whenever there is a
/// transaction to run. Otherwise blocks follow a fixed grid that neither drifts with build time nor
/// catches up after a pause. While the pool has nothing to run, the empty block interval applies.
#[derive(Clone, Debug)]
pub(super) struct Schedule {
    timing: BlockTiming,
    /// When the next block of the grid is due; `None` while not leading.
    due: Option<Tick>,
    /// When an empty block is due; `None` if there are no empty blocks.
    empty_due: Option<Tick>,
    /// The value of `empty_due` when the last block was started.
    empty_due_before: Option<Tick>,
    /// Whether the last started block was due even without transactions.
    was_empty_due: bool,
    /// Whether the last started block is proposed even if it is empty, because it was due or a
    /// client requested it.
    keeps_empty: bool,
    /// When a failed or discarded block is built again.
    retry_at: Option<Tick>,
    /// Earliest time of an overdue block; `None` until clients can reach the node.
    first_at: Option<Tick>,
    /// Whether block production is disabled because blocks come from elsewhere.
    off: bool,
}

impl Schedule {
    pub(super) fn new(timing: BlockTiming) -> Self {
        Self {
            timing,
            due: None,
            empty_due: None,
            empty_due_before: None,
            was_empty_due: false,
            keeps_empty: false,
            retry_at: None,
            first_at: Some(Tick::default()),
            off: false,
        }
    }

    pub(super) fn turn_off(&mut self) {
        self.off = true;
    }

    /// Holds back all blocks until [`Self::serve`] is called.
    pub(super) fn wait_for_clients(&mut self) {
        self.first_at = None;
    }

    /// Records that the node has started serving clients.
    pub(super) fn serve(&mut self, now: Tick) {
        self.first_at = Some(now.after(START_PAUSE_MS.min(self.timing.block_time_ms)));
    }

    /// Changes the intervals, and reschedules the next block relative to the last one. When
    /// switching from block time 0, the first interval starts now.
    pub(super) fn set_timing(&mut self, timing: BlockTiming, now: Tick) {
        let starts_grid = self.timing.block_time_ms == 0 && timing.block_time_ms > 0;
        let last = self.due.map(|due| {
            if starts_grid { now } else { Tick(due.0.saturating_sub(self.timing.block_time_ms)) }
        });
        self.timing = timing;
        if let Some(last) = last {
            self.due_after(last);
        }
    }

    /// Returns whether the last block, which turned out empty, is proposed. If not, restores the
    /// time at which an empty one is due.
    pub(super) fn keep_empty(&mut self) -> bool {
        if !self.keeps_empty {
            self.empty_due = self.empty_due_before;
        }
        self.keeps_empty
    }

    /// Starts a term: the first block is due one interval after the last one.
    pub(super) fn start(&mut self, now: ClockReading, head: Head) {
        let Some(first_at) = self.first_at.filter(|_| !self.off) else { return };
        let elapsed_ms = now.unix_ms.saturating_sub(head.timestamp.saturating_mul(1000));
        let after = |interval_ms: u64| match interval_ms.saturating_sub(elapsed_ms) {
            0 => now.tick.max(first_at),
            left_ms => now.tick.after(left_ms),
        };
        self.due = Some(after(self.timing.block_time_ms));
        self.empty_due = self.timing.empty_interval_ms().map(after);
        self.retry_at = None;
    }

    pub(super) fn stop(&mut self) {
        self.due = None;
        self.retry_at = None;
    }

    /// Schedules a retry of a failed block, independently of the grid.
    pub(super) fn retry_at(&mut self, at: Tick) {
        self.retry_at = Some(at);
    }

    /// Returns whether to start a block at `now`, and if so advances the schedule. If
    /// `is_requested` is set, a client has requested a block, which is due immediately, with or
    /// without transactions.
    pub(super) fn begin_block(
        &mut self,
        now: Tick,
        has_executable_txs: bool,
        is_requested: bool,
    ) -> bool {
        let Some(due) = self.due.filter(|_| is_requested || !self.timing.on_demand) else {
            return false;
        };
        let should_start = match self.retry_at {
            Some(at) => now >= at,
            None => {
                let is_empty_due = self.empty_due.is_some_and(|due| now >= due);
                let should_start =
                    is_requested || (now >= due && (has_executable_txs || is_empty_due));
                if should_start {
                    self.was_empty_due = is_empty_due;
                }
                should_start
            }
        };
        if should_start {
            self.keeps_empty = is_requested || (self.was_empty_due && self.empty_due.is_some());
            self.retry_at = None;
        }
        if should_start && now >= due {
            self.empty_due_before = self.empty_due;
            let late_ms = now.0 - due.0;
            self.due_after(if late_ms < self.timing.block_time_ms { due } else { now });
        }
        should_start
    }

    /// Returns whether a transaction that arrives at `now` makes a block due immediately.
    pub(super) fn is_instant(&self, now: Tick) -> bool {
        self.timing.is_instant()
            && self.retry_at.is_none()
            && self.due.is_some_and(|due| now >= due)
    }

    /// Schedules the next block and the next empty block, given that the last one was due at
    /// `last`.
    pub(super) fn due_after(&mut self, last: Tick) {
        self.due = Some(last.after(self.timing.block_time_ms));
        self.empty_due = self.timing.empty_interval_ms().map(|interval_ms| last.after(interval_ms));
    }

    /// Returns when the timer should fire, or `None` if only an event can make a block due.
    pub(super) fn next_wake(&self, has_executable_txs: bool, is_requested: bool) -> Option<Tick> {
        if self.timing.on_demand && !is_requested {
            return None;
        }
        // After an empty block was discarded, `empty_due` may be earlier than `due`.
        let empty_due = self.due.zip(self.empty_due).map(|(due, empty_due)| due.max(empty_due));
        let due = if has_executable_txs { self.due } else { empty_due };
        self.retry_at.or(due)
    }

    /// Returns the next block's timestamp in seconds. It is never below the parent's, and is above
    /// it if the block time is at least a second.
    pub(super) fn timestamp(&self, now: ClockReading, head: Head) -> u64 {
        let floor = head.timestamp + u64::from(self.timing.block_time_ms >= 1000);
        floor.max(now.unix_ms / 1000)
    }
}
