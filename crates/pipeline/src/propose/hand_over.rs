//! Hands over the leadership of a member that cannot make progress.

use super::fitness::ProducerFitness;
use blockraft_primitives::node_number_from_raft_id;
use blockraft_raft::RaftNode;
use parking_lot::Mutex;
use std::{sync::Arc, time::Duration};
use tokio::time::Instant;

/// The interval between log messages about the attempts of one term.
const REMINDER_INTERVAL: Duration = Duration::from_secs(60);

/// Transfers leadership to a fit member. Callers repeat an attempt every second, so few are logged.
#[derive(Debug)]
pub(super) struct LeadershipHandOver {
    raft: RaftNode,
    fitness: Arc<dyn ProducerFitness>,
    log: Mutex<AttemptLogThrottle>,
}

impl LeadershipHandOver {
    pub(super) fn new(raft: RaftNode, fitness: Arc<dyn ProducerFitness>) -> Self {
        Self { raft, fitness, log: Mutex::default() }
    }

    /// Tries once to transfer leadership, if another member is fit to lead.
    pub(super) async fn attempt(&self) {
        let Some(successor) = self.fitness.best_successor() else { return };
        let term = self.raft.status().borrow().term;
        let should_log = self.log.lock().admit(term, Instant::now());
        if should_log {
            tracing::warn!(
                term,
                to = node_number_from_raft_id(successor),
                "transferring leadership because this node cannot make progress as leader; check it with `blockraft status`"
            );
        }

        if let Err(error) = self.raft.transfer_leadership(Some(successor)).await
            && should_log
        {
            tracing::warn!(
                %error,
                "failed to transfer leadership, and retrying; check the other members with `blockraft status`"
            );
        }
    }
}

/// Admits the first attempt of each term to the log, and then one in each [`REMINDER_INTERVAL`].
#[derive(Debug, Default)]
struct AttemptLogThrottle {
    /// The term and the time of the last attempt that was logged.
    last_logged: Option<(u64, Instant)>,
}

impl AttemptLogThrottle {
    fn admit(&mut self, term: u64, now: Instant) -> bool {
        let is_repeat = self
            .last_logged
            .is_some_and(|(logged_term, at)| logged_term == term && now - at < REMINDER_INTERVAL);
        if !is_repeat {
            self.last_logged = Some((term, now));
        }
        !is_repeat
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_attempts_are_logged_once_a_minute_and_in_each_new_term() {
        let start = Instant::now();
        let mut throttle = AttemptLogThrottle::default();
        let logged: Vec<u64> = (0..150)
            .filter(|second| throttle.admit(second / 130, start + Duration::from_secs(*second)))
            .collect();
        assert_eq!(logged, [0, 60, 120, 130]);
    }
}
