//! Bounds the append requests that wait for Raft's core.
//!
//! The core stops taking requests when the state machine is far behind. The leader then repeats its
//! appends after each timeout, and openraft would queue thousands of them with their entries, even
//! after their connection has closed.

use crate::config::{APPEND_BACKLOG_BYTES_MAX, APPEND_PIPELINE_LEN_MAX};
use parking_lot::Mutex;

/// Counts the append requests with entries that the core has not responded to.
#[derive(Debug, Default)]
pub(crate) struct AppendBacklog(Mutex<AppendBacklogState>);

#[derive(Debug, Default)]
struct AppendBacklogState {
    submitted: AppendQueuePosition,
    processed: AppendQueuePosition,
}

/// The totals of all appends with entries up to a position in the core's queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct AppendQueuePosition {
    count: u64,
    bytes: u64,
}

impl AppendBacklog {
    /// Admits a request whose entries have this size, and returns its position; `None` if the
    /// backlog is full. Heartbeats and one full pipeline of a leader are always admitted.
    pub(super) fn try_admit(&self, entry_bytes: usize) -> Option<AppendQueuePosition> {
        let mut state = self.0.lock();
        let AppendBacklogState { submitted, processed } = &mut *state;
        if entry_bytes > 0 {
            if submitted.count - processed.count >= APPEND_PIPELINE_LEN_MAX as u64
                && submitted.bytes - processed.bytes >= APPEND_BACKLOG_BYTES_MAX as u64
            {
                return None;
            }
            submitted.count += 1;
            submitted.bytes += entry_bytes as u64;
        }
        Some(*submitted)
    }

    /// Records the core's response to a request. The core works in order, so it has also taken the
    /// earlier requests, including those whose connection has closed.
    pub(super) fn record_response(&self, position: AppendQueuePosition) {
        let mut state = self.0.lock();
        state.processed = state.processed.max(position);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unanswered_appends_are_bounded_until_the_core_responds_to_a_heartbeat() {
        let small = APPEND_BACKLOG_BYTES_MAX / 64;
        for (bytes, expected) in [(small, 64), (APPEND_BACKLOG_BYTES_MAX, APPEND_PIPELINE_LEN_MAX)]
        {
            let backlog = AppendBacklog::default();
            for _ in 0..2 {
                assert_eq!((0..1000).filter_map(|_| backlog.try_admit(bytes)).count(), expected);
                backlog.record_response(backlog.try_admit(0).unwrap());
            }
        }
    }
}
