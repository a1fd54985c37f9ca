//! Runs forwarded requests under the deadlines that their forwarder sets and extends.

use blockraft_api::{RequestContext, RequestDeadline};
use blockraft_rpc_transport::protocol::{DeadlineExtension, RequestStamp};
use parking_lot::Mutex;
use std::{collections::BTreeMap, time::Duration};
use tokio::time::{Instant, sleep};

/// How long a forwarded request that arrives after its deadline, such as a large one, waits for the
/// next probe to extend it.
const DEADLINE_EXTENSION_TIMEOUT: Duration = Duration::from_millis(500);
/// Interval between checks of whether an expired deadline has been extended.
const DEADLINE_CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// The deadlines of a port's running requests, by forwarder, sequence number and attempt.
#[derive(Debug, Default)]
pub(crate) struct RequestDeadlines(Mutex<BTreeMap<(u64, u64, u32), RequestDeadline>>);

/// Removes a deadline from [`RequestDeadlines`] when it is dropped.
struct DeadlineRegistration<'a> {
    deadlines: &'a RequestDeadlines,
    key: (u64, u64, u32),
}

impl RequestDeadlines {
    /// Adds a forwarded request's deadline to its context, and runs its calls with that context.
    /// Returns `None`, and runs nothing, if its deadline has passed.
    pub(crate) async fn run<F: Future + Send>(
        &self,
        stamp: &RequestStamp,
        mut context: RequestContext,
        calls: impl FnOnce(RequestContext) -> F + Send,
    ) -> Option<F::Output> {
        let RequestStamp { id, deadline, .. } = *stamp;
        context.has_enforced_deadline = deadline.is_some();
        let Some(deadline) = deadline.map(RequestDeadline::expiring_at) else {
            return Some(calls(context).await);
        };

        let registration =
            DeadlineRegistration { deadlines: self, key: (id.forwarder, id.sequence, id.attempt) };
        self.0.lock().insert(registration.key, deadline.clone());
        let arrived_at = Instant::now();
        while deadline.is_expired() {
            if arrived_at.elapsed() > DEADLINE_EXTENSION_TIMEOUT {
                return None;
            }
            sleep(DEADLINE_CHECK_INTERVAL).await;
        }

        context.deadline = Some(deadline);
        Some(calls(context).await)
    }

    pub(crate) fn extend(&self, extension: &DeadlineExtension) {
        let deadlines = self.0.lock();
        for sequence in &extension.sequences {
            let key = |attempt| (extension.forwarder, *sequence, attempt);
            if let Some((_, deadline)) = deadlines.range(key(0)..=key(u32::MAX)).next_back() {
                deadline.extend_to(extension.until);
            }
        }
    }
}

impl Drop for DeadlineRegistration<'_> {
    fn drop(&mut self) {
        self.deadlines.0.lock().remove(&self.key);
    }
}
