//! Remembers the filter polls whose attempts the forwarder has abandoned.
//!
//! After a partition, a filter's owner may have served such an attempt without seeing its retry.
//! Later polls of that filter therefore name the attempt, and the owner repeats its events.

use crate::{
    context::proxy_retry::idempotency_key::{AbandonedAttempt, ForwardedRequestId},
    dispatch::idempotent_requests::polled_filter_ids,
};
use alloy_primitives::U128;
use blockraft_primitives::limits::{RPC_FILTER_COUNT_MAX, RPC_FILTER_IDLE_TIMEOUT_MS};
use parking_lot::Mutex;
use std::{
    collections::{BTreeSet, VecDeque},
    time::Duration,
};
use tokio::time::Instant;

/// The maximum number of attempts that one request names. They fit into a WebSocket's control line.
const ATTEMPTS_PER_REQUEST_MAX: usize = 16;
/// The maximum number of polls that are remembered.
const POLL_COUNT_MAX: usize = ATTEMPTS_PER_REQUEST_MAX * RPC_FILTER_COUNT_MAX;
/// How long a poll is remembered. An owner that receives no polls keeps the filter for one idle
/// timeout, and a late attempt starts another.
const RETENTION: Duration = Duration::from_millis(2 * RPC_FILTER_IDLE_TIMEOUT_MS);

/// The abandoned polls of all filters, oldest first.
#[derive(Default)]
pub(super) struct AbandonedPolls(Mutex<VecDeque<AbandonedPoll>>);

struct AbandonedPoll {
    filter: U128,
    attempt: AbandonedAttempt,
    abandoned_at: Instant,
}

impl AbandonedPolls {
    /// Records the polls in the body of an abandoned attempt.
    pub(super) fn record(&self, id: ForwardedRequestId, body: &[u8]) {
        let filters = polled_filter_ids(body);
        let mut polls = self.0.lock();
        for filter in filters {
            if polls.len() == POLL_COUNT_MAX {
                polls.pop_front();
            }
            let attempt = (id.sequence, id.attempt);
            polls.push_back(AbandonedPoll { filter, attempt, abandoned_at: Instant::now() });
        }
    }

    /// Returns the last abandoned attempt of each recent request that has polled the same filters
    /// as `body`.
    pub(super) fn attempts_for(&self, body: &[u8]) -> Vec<AbandonedAttempt> {
        if self.0.lock().back().is_none_or(AbandonedPoll::is_expired) {
            return Vec::new();
        }
        let filters = polled_filter_ids(body);
        if filters.is_empty() {
            return Vec::new();
        }

        let mut polls = self.0.lock();
        let expired_count = polls.partition_point(AbandonedPoll::is_expired);
        polls.drain(..expired_count);

        let mut sequences = BTreeSet::new();
        polls
            .iter()
            .rev()
            .filter(|poll| filters.contains(&poll.filter))
            .map(|poll| poll.attempt)
            .filter(|(sequence, _)| sequences.insert(*sequence))
            .take(ATTEMPTS_PER_REQUEST_MAX)
            .collect()
    }
}

impl AbandonedPoll {
    fn is_expired(&self) -> bool {
        self.abandoned_at.elapsed() >= RETENTION
    }
}
