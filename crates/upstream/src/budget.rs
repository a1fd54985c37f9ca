//! A shared rate limit on the upstream calls that a group of clients causes.

use crate::ForkError;
use blockraft_primitives::limits::{FORK_GUEST_CALL_COUNT_MAX, FORK_GUEST_CALLS_PER_SECOND};
use parking_lot::Mutex;
use std::{sync::Arc, time::Duration};
use tokio::time::Instant;

/// The time in which the budget regains one call.
const CALL_TIME: Duration = Duration::from_millis(1000 / FORK_GUEST_CALLS_PER_SECOND as u64);

tokio::task_local! {
    static BUDGET: Budget;
}

/// A rate-limited budget of upstream calls for a group of clients. Clones share it.
#[derive(Clone, Debug)]
pub struct Budget {
    /// The time at which the budget is full again.
    full_at: Arc<Mutex<Instant>>,
}

impl Default for Budget {
    fn default() -> Self {
        Self { full_at: Arc::new(Mutex::new(Instant::now())) }
    }
}

impl Budget {
    /// Runs `work`, whose calls and fetches are charged to this budget.
    pub fn charge<F: Future>(&self, work: F) -> impl Future<Output = F::Output> + use<F> {
        BUDGET.scope(self.clone(), work)
    }

    /// Returns whether the current task has a budget and has exhausted it.
    pub fn is_used_up() -> bool {
        spend(0).is_err()
    }
}

/// Charges calls to the current task's budget, if it has one. The last request may overdraw it.
pub(crate) fn spend(calls: usize) -> Result<(), ForkError> {
    let spend = |budget: &Budget| {
        let mut full_at = budget.full_at.lock();
        let now = Instant::now();
        if *full_at > now + CALL_TIME * FORK_GUEST_CALL_COUNT_MAX {
            return Err(ForkError::Budget);
        }
        *full_at = (*full_at).max(now) + CALL_TIME * calls as u32;
        Ok(())
    };
    BUDGET.try_with(spend).unwrap_or(Ok(()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn exhausted_upstream_request_quota_does_not_block_callers_exempt_from_it() {
        let budget = Budget::default();
        let all = FORK_GUEST_CALL_COUNT_MAX as usize;
        assert!(budget.charge(async { spend(all - 1).and_then(|()| spend(all)) }).await.is_ok());
        assert!(budget.charge(async { Budget::is_used_up() }).await);
        assert!(spend(10 * all).and_then(|()| spend(1)).is_ok());
    }
}
