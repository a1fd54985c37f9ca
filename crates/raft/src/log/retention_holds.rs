//! The requests of other members to retain the log, and the index up to which it is purged.

use crate::runtime_abstraction::Instant;
use blockraft_primitives::{NodeId, RaftLogPosition};
use parking_lot::Mutex;
use std::{collections::BTreeMap, time::Duration};

/// The positions after which other members need the log retained. They are kept only in memory.
#[derive(Debug)]
pub(crate) struct LogRetentionHolds {
    pub(crate) lifetime: Duration,
    pub(crate) state: Mutex<LogRetentionState>,
}

#[derive(Debug, Default)]
pub(crate) struct LogRetentionState {
    holds: BTreeMap<NodeId, (RaftLogPosition, Instant)>,
    /// The index of the last entry that is purged, or about to be.
    pub(crate) purge_index: Option<u64>,
    /// The index of the last entry that was too large to send.
    pub(crate) oversized_index: Option<u64>,
}

impl LogRetentionHolds {
    pub(crate) fn new(lifetime: Duration) -> Self {
        Self { lifetime, state: Mutex::default() }
    }

    /// Sets or renews a member's request to retain the log after `position`.
    pub(crate) fn renew(&self, member: NodeId, position: RaftLogPosition) {
        self.state.lock().holds.insert(member, (position, Instant::now()));
    }

    /// Records that an entry exceeds a frame. Only a lone member can commit such an entry. It is
    /// purged once it is persisted, so that the members that were added later pull the state.
    pub(crate) fn record_oversized_entry(&self, index: u64) {
        let mut state = self.state.lock();
        state.oversized_index = state.oversized_index.max(Some(index));
    }

    /// Returns the index of the last entry that is purged, or about to be.
    pub(crate) fn purge_index(&self) -> Option<u64> {
        self.state.lock().purge_index
    }

    /// Returns the lowest position after which a member needs the log retained, and whose following
    /// entries are still in the log.
    pub(crate) fn lowest_held_position(&self) -> Option<RaftLogPosition> {
        self.state.lock().lowest_held_position(self.lifetime)
    }
}

impl LogRetentionState {
    pub(crate) fn lowest_held_position(&mut self, lifetime: Duration) -> Option<RaftLogPosition> {
        self.holds.retain(|_, (_, renewed_at)| renewed_at.elapsed() < lifetime);
        let positions = self.holds.values().map(|(position, _)| *position);
        positions.filter(|position| Some(position.index) >= self.purge_index).min()
    }
}
