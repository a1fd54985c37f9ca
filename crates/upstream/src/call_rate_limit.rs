//! A shared rate limit on the upstream calls that a group of clients causes.

use crate::UpstreamError;
use blockraft_primitives::limits::{
    FORK_UNAUTHENTICATED_CALL_BURST_MAX, FORK_UNAUTHENTICATED_CALLS_PER_SECOND,
};
use parking_lot::Mutex;
use std::{sync::Arc, time::Duration};
use tokio::time::Instant;

/// The interval at which the rate limit on upstream calls allows one more call.
const BUDGET_REFILL_INTERVAL: Duration =
    Duration::from_millis(1000 / FORK_UNAUTHENTICATED_CALLS_PER_SECOND as u64);

tokio::task_local! {
    static BUDGET: UpstreamCallBudget;
}

/// A rate-limited budget of upstream calls for a group of clients. Clones share it.
#[derive(Clone, Debug)]
pub struct UpstreamCallBudget {
    /// The time at which the budget is full again.
    full_at: Arc<Mutex<Instant>>,
}

impl Default for UpstreamCallBudget {
    fn default() -> Self {
        Self { full_at: Arc::new(Mutex::new(Instant::now())) }
    }
}

impl UpstreamCallBudget {
    /// Runs `work`, whose calls and fetches are charged to this budget.
    pub fn run_charged<F: Future>(&self, work: F) -> impl Future<Output = F::Output> + use<F> {
        BUDGET.scope(self.clone(), work)
    }

    /// Returns whether the current task has a budget of upstream calls and has exhausted it.
    pub fn is_exhausted() -> bool {
        spend_call_budget(0).is_err()
    }
}

/// Charges upstream calls to the current task's budget, if it has one. The last request may
/// overdraw it.
pub(crate) fn spend_call_budget(calls: usize) -> Result<(), UpstreamError> {
    let spend = |budget: &UpstreamCallBudget| {
        let mut full_at = budget.full_at.lock();
        let now = Instant::now();
        if *full_at > now + BUDGET_REFILL_INTERVAL * FORK_UNAUTHENTICATED_CALL_BURST_MAX {
            return Err(UpstreamError::Budget);
        }
        *full_at = (*full_at).max(now) + BUDGET_REFILL_INTERVAL * calls as u32;
        Ok(())
    };
    BUDGET.try_with(spend).unwrap_or(Ok(()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn exhausted_upstream_request_quota_does_not_block_callers_exempt_from_it() {
        let budget = UpstreamCallBudget::default();
        let all = FORK_UNAUTHENTICATED_CALL_BURST_MAX as usize;
        assert!(
            budget
                .run_charged(async {
                    spend_call_budget(all - 1).and_then(|()| spend_call_budget(all))
                })
                .await
                .is_ok()
        );
        assert!(budget.run_charged(async { UpstreamCallBudget::is_exhausted() }).await);
        assert!(spend_call_budget(10 * all).and_then(|()| spend_call_budget(1)).is_ok());
    }
}
