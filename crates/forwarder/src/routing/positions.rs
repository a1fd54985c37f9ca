//! Tracks the log position that clients have seen, so that no later request sees an earlier one.
//!
//! Everything that the forwarder has passed on is covered by that position, or by any read barrier
//! that began in the current epoch.

use super::ForwarderRouting;
use blockraft_rpc_transport::protocol::VisibleLogPosition;

impl ForwarderRouting {
    /// Returns the log index that a member must apply before it serves a request. There is none
    /// once the primary has failed to catch up without a leader.
    pub(crate) fn min_index(&self, reads_pool: bool) -> Option<u64> {
        let VisibleLogPosition { chain, pool } = self.shown_position;
        let profile = self.members[self.primary].profile();
        let reads_pool = reads_pool || profile.is_some_and(|it| it.defaults_to_pending);
        (!self.is_position_waived).then_some(if reads_pool { pool } else { chain })
    }

    /// Records the position of a response or a notification, before a client gets it. `min_index`
    /// is the index that the request has required.
    pub(crate) fn record_position(
        &mut self,
        member: usize,
        position: Option<VisibleLogPosition>,
        min_index: Option<u64>,
    ) {
        // A primary of an earlier release cannot wait for a position.
        let is_enforced = position.is_some() && self.members[self.primary].profile().is_some();
        if member != self.primary && !is_enforced {
            self.epoch += 1;
        }
        let Some(position) = position else { return };

        // The member has passed a read barrier instead, so the log no longer has that entry.
        if min_index.is_some_and(|index| position.pool < index && index <= self.shown_position.pool)
        {
            self.discard_position();
        }
        self.members[member].reported_index = position.pool;
        self.shown_position.raise_to(position);
    }

    /// Records a member's position after a read barrier that began in `epoch`.
    pub(crate) fn record_barrier(&mut self, epoch: u64, position: VisibleLogPosition) {
        if epoch == self.epoch {
            self.shown_position.raise_to(position);
            self.barrier_epoch = Some(epoch);
        }
    }

    /// Replaces the position by the next read barrier, which covers all that was recorded so far.
    pub(super) fn discard_position(&mut self) {
        self.shown_position = VisibleLogPosition::default();
        self.epoch += 1;
        for member in &mut self.members {
            member.missed_index = 0;
        }
    }
}
