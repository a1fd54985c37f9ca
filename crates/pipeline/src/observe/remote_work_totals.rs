//! Totals of the work that this member has done for others.

use blockraft_api::WorkSharingReport;
use std::sync::atomic::{AtomicU64, Ordering};

/// Work that this member has done for others since it started.
#[derive(Debug, Default)]
pub struct WorkForPeersTotals {
    pub(crate) executed_transactions: AtomicU64,
    /// The number of senders that were recovered for others.
    pub recovered_senders: AtomicU64,
}

impl WorkForPeersTotals {
    /// Adds to one of the counters of work done for other members.
    pub fn add(counter: &AtomicU64, count: usize) {
        counter.fetch_add(count as u64, Ordering::Relaxed);
    }

    /// Returns the totals of work done for other members, for the live status page.
    pub fn report(&self) -> WorkSharingReport {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        WorkSharingReport {
            transactions: read(&self.executed_transactions),
            senders: read(&self.recovered_senders),
            subtries: 0,
        }
    }
}
