//! Instant blocks: on an idle chain without a block time, a batch and its block share one log
//! entry.
//!
//! The submission is *held* at the front of the queue while its block is built, and later ones wait
//! behind it. If the build fails, is discarded or takes too long, the queue is proposed in plain
//! `Admit` entries. An *overdue* build continues, so that a slow transaction is not executed twice:
//! the producer turns its result into an ordinary block.

use super::{BuildId, ClockReading, Command, Leader, Ticket};
use blockraft_primitives::{Tick, Transaction, limits::INSTANT_BUILD_WAIT_MS};

/// A build whose transactions come from a submission instead of the pool.
#[derive(Clone, Copy, Debug)]
pub(super) struct InstantBuild {
    pub(super) build: BuildId,
    ticket: Ticket,
    /// The time at which the submission is proposed without its block.
    deadline: Tick,
}

impl Leader {
    /// Returns whether a transaction would trigger a block at `now`, and no submission or block is
    /// in flight.
    pub fn can_begin_instant_block(&self, now: Tick) -> bool {
        self.schedule.is_instant(now)
            && self.submissions.is_idle()
            && self.pipeline.is_idle()
            && !self.ready
            && self.requested == 0
    }

    /// Returns whether `build_id` is an instant build whose submission no longer waits for it.
    /// Before the producer reports such a block, it must make the block refer to the pool.
    pub fn is_overdue(&self, build_id: BuildId) -> bool {
        self.instant.is_some_and(|instant| instant.build == build_id) && self.held().is_none()
    }

    /// Returns the current build, if its submission is still at the front of the queue.
    pub(super) fn held(&self) -> Option<InstantBuild> {
        self.instant.filter(|instant| {
            self.pipeline.is_building(instant.build)
                && self.submissions.first_ticket() == Some(instant.ticket)
        })
    }

    /// Returns the time until which no submission is proposed, if it is after `now`.
    pub(super) fn hold_deadline(&self, now: Tick) -> Option<Tick> {
        self.held().map(|held| held.deadline).filter(|deadline| now < *deadline)
    }

    /// Queues transactions like [`Self::on_submitted`], and starts an instant block for them if
    /// nothing is in flight. The pool must have no executable transaction, and the whole log must
    /// be applied.
    pub fn on_submitted_to_idle_pool(
        &mut self,
        submission_id: Ticket,
        transactions: Vec<Transaction>,
        now: ClockReading,
    ) {
        let was_idle = self.can_begin_instant_block(now.tick);
        self.on_submitted(submission_id, transactions.clone());
        let is_queued = self.submissions.first_ticket() == Some(submission_id);
        let Some(term) = self.leading_term().filter(|_| was_idle && is_queued) else { return };
        let (build_id, parent, timestamp) = self.begin_build(term, now);
        let deadline = now.tick.after(INSTANT_BUILD_WAIT_MS);
        self.instant = Some(InstantBuild { build: build_id, ticket: submission_id, deadline });
        self.commands.push(Command::BuildInstantBlock {
            build: build_id,
            parent,
            timestamp,
            transactions,
        });
    }
}
