//! Instant blocks: on an idle chain without a block time, a batch and its block share one log
//! entry.
//!
//! The submission is *held* at the front of the queue while its block is built, and later ones wait
//! behind it. If the build fails, is discarded or takes too long, the queue is proposed in plain
//! `Admit` entries. An *overdue* build continues, so that a slow transaction is not executed twice:
//! the producer turns its result into an ordinary block.

use super::{BlockBuildId, ClockReading, LeaderCommand, LeaderStateMachine, TxSubmissionId};
use blockraft_primitives::{MonotonicMillis, Transaction, limits::INSTANT_BLOCK_BUILD_TIMEOUT_MS};

/// A block build whose transactions come directly from a submitted batch instead of the pool.
#[derive(Clone, Copy, Debug)]
pub(super) struct InstantBlockBuild {
    pub(super) build_id: BlockBuildId,
    submission_id: TxSubmissionId,
    /// The time at which the submitted transaction batch stops waiting for its block, and is
    /// proposed without it.
    deadline: MonotonicMillis,
}

impl LeaderStateMachine {
    /// Returns whether a transaction would trigger a block at `now`, and no submission or block is
    /// in flight.
    pub fn can_start_instant_block(&self, now: MonotonicMillis) -> bool {
        self.schedule.is_instant_block_due(now)
            && self.submissions.is_idle()
            && self.pipeline.is_idle()
            && !self.has_executable_txs
            && self.requested_block_count == 0
    }

    /// Returns whether `build_id` builds a block directly from a submitted batch that no longer
    /// waits for it. Before the producer reports such a block, it must make the block refer to the
    /// pool.
    pub fn is_instant_build_overdue(&self, build_id: BlockBuildId) -> bool {
        self.instant_build.is_some_and(|instant| instant.build_id == build_id)
            && self.held_instant_build().is_none()
    }

    /// Returns the instant block build in progress, if the transaction batch that it builds from is
    /// still at the front of the queue.
    pub(super) fn held_instant_build(&self) -> Option<InstantBlockBuild> {
        self.instant_build.filter(|instant| {
            self.pipeline.is_building(instant.build_id)
                && self.submissions.first_submission_id() == Some(instant.submission_id)
        })
    }

    /// Returns the time until which submitted batches are held back for an instant block's build,
    /// if that time is after `now`.
    pub(super) fn submission_hold_deadline(&self, now: MonotonicMillis) -> Option<MonotonicMillis> {
        self.held_instant_build().map(|held| held.deadline).filter(|deadline| now < *deadline)
    }

    /// Queues transactions like [`Self::on_transactions_submitted`], and starts an instant block
    /// for them if nothing is in flight. The pool must have no executable transaction, and the
    /// whole log must be applied.
    pub fn on_submitted_to_idle_pool(
        &mut self,
        submission_id: TxSubmissionId,
        transactions: Vec<Transaction>,
        now: ClockReading,
    ) {
        let was_idle = self.can_start_instant_block(now.monotonic);
        self.on_transactions_submitted(submission_id, transactions.clone());
        let is_queued = self.submissions.first_submission_id() == Some(submission_id);
        if !was_idle || !is_queued {
            return;
        }

        let Some(term) = self.leading_term() else { return };
        let (build_id, parent, timestamp) = self.start_build(term, now);
        let deadline = now.monotonic.plus_millis(INSTANT_BLOCK_BUILD_TIMEOUT_MS);
        self.instant_build = Some(InstantBlockBuild { build_id, submission_id, deadline });
        self.pending_commands.push(LeaderCommand::BuildInstantBlock {
            build_id,
            parent,
            timestamp,
            transactions,
        });
    }
}
