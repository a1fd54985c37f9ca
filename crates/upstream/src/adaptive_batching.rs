//! Decides which calls go to an endpoint together. It does no I/O.
//!
//! Providers refuse long batches in many ways, so the error of a batch is never final. After a
//! batch fails, one of its calls is sent alone as a *probe*. If the probe succeeds, the batch was
//! at fault, and shorter ones follow. If it fails, the endpoint or the call is at fault, and the
//! batch size stays.

use crate::{UpstreamCall, UpstreamCallResult, UpstreamError};
use blockraft_primitives::limits::UPSTREAM_REQUEST_COUNT_MAX;
use std::{collections::VecDeque, time::Duration};
use tokio::time::Instant;

/// The time after which an endpoint's learned JSON-RPC batch size limit doubles, because a
/// transient fault may have been mistaken for a limit.
const BATCH_LIMIT_DOUBLING_INTERVAL: Duration = Duration::from_secs(120);
/// The factor by which the number of concurrent requests grows after a wave of concurrent JSON-RPC
/// batches without failures.
const CONCURRENCY_GROWTH_FACTOR: usize = 4;

/// The JSON-RPC batch size that an upstream endpoint has been found to accept.
#[derive(Debug)]
pub(crate) struct EndpointBatchLimit {
    len_max: usize,
    /// The batch size chosen after the last refusal, and the time of that refusal.
    learned_limit: Option<(usize, Instant)>,
    longest_served_len: usize,
}

impl EndpointBatchLimit {
    pub(crate) fn new(len_max: usize) -> Self {
        Self { len_max, learned_limit: None, longest_served_len: 0 }
    }

    fn current_len(&self, now: Instant) -> usize {
        self.learned_limit.map_or(self.len_max, |(len, since)| {
            let doublings = (now - since).as_secs() / BATCH_LIMIT_DOUBLING_INTERVAL.as_secs();
            (len << doublings.min(8)).min(self.len_max)
        })
    }
}

/// The batch size and concurrency of one request at one endpoint. It is kept across the request's
/// retries.
#[derive(Debug)]
pub(crate) struct RequestBatchingState {
    batch_len: usize,
    /// The number of JSON-RPC batches to send concurrently next.
    concurrent_batches: usize,
    needs_probe: bool,
    /// The length of a JSON-RPC batch that failed, until the next request shows whether its size
    /// was the cause.
    failed_batch_len: Option<usize>,
    has_refused_batch: bool,
}

impl RequestBatchingState {
    pub(crate) fn new(limit: &EndpointBatchLimit, now: Instant) -> Self {
        Self {
            batch_len: limit.current_len(now),
            concurrent_batches: UPSTREAM_REQUEST_COUNT_MAX,
            needs_probe: false,
            failed_batch_len: None,
            has_refused_batch: false,
        }
    }
}

/// One attempt to get outcomes for some calls from one endpoint. It sends *waves* of concurrent
/// batches.
pub(crate) struct EndpointRequestAttempt<'a> {
    calls: &'a [&'a UpstreamCall],
    batching: &'a mut RequestBatchingState,
    /// The indices of the calls that have no final outcome, in the order in which they are sent.
    pending_calls: VecDeque<usize>,
    /// The latest outcome of each call.
    outcomes: Vec<Option<UpstreamCallResult>>,
    /// The transient error that ends the attempt.
    transient_error: Option<UpstreamError>,
    has_unbatched_failure: bool,
}

impl<'a> EndpointRequestAttempt<'a> {
    pub(crate) fn new(
        calls: &'a [&'a UpstreamCall],
        batching: &'a mut RequestBatchingState,
    ) -> Self {
        let pending_calls = (0..calls.len()).collect();
        let outcomes = vec![None; calls.len()];
        Self {
            calls,
            batching,
            pending_calls,
            outcomes,
            transient_error: None,
            has_unbatched_failure: false,
        }
    }

    /// Returns the indices of the calls in each of the JSON-RPC batches to send concurrently next;
    /// `None` when the attempt is over.
    pub(crate) fn next_wave(&mut self) -> Option<Vec<Vec<usize>>> {
        if self.pending_calls.is_empty() || self.transient_error.is_some() {
            return None;
        }
        let count = if self.batching.needs_probe {
            1
        } else {
            self.batching.batch_len * self.batching.concurrent_batches
        };
        let wave: Vec<usize> =
            self.pending_calls.drain(..count.min(self.pending_calls.len())).collect();
        Some(wave.chunks(self.batching.batch_len).map(<[_]>::to_vec).collect())
    }

    /// Records the outcomes of JSON-RPC batches that were sent concurrently.
    pub(crate) fn record_wave(
        &mut self,
        wave: impl IntoIterator<Item = (Vec<usize>, Vec<UpstreamCallResult>)>,
        limit: &mut EndpointBatchLimit,
        now: Instant,
    ) {
        let was_probe = std::mem::take(&mut self.batching.needs_probe);
        let suspect = self.batching.failed_batch_len.take();
        for (batch, mut outcomes) in wave {
            match batch[..] {
                [index] => {
                    let outcome = outcomes.remove(0);
                    if let Some(len) = suspect.filter(|_| outcome.is_ok()) {
                        self.lower_batch_limit(len, limit, now);
                    }
                    self.record_single(index, outcome);
                }
                _ => self.record_batch(&batch, outcomes, limit),
            }
        }
        self.batching.concurrent_batches = if was_probe || self.batching.needs_probe {
            1
        } else {
            (self.batching.concurrent_batches * CONCURRENCY_GROWTH_FACTOR)
                .min(UPSTREAM_REQUEST_COUNT_MAX)
        };
    }

    /// Returns an outcome for each call, and whether a call that was sent alone has failed
    /// transiently.
    pub(crate) fn finish(mut self) -> (Vec<UpstreamCallResult>, bool) {
        for index in self.pending_calls {
            self.outcomes[index] = self.transient_error.clone().map(Err);
        }
        let outcomes =
            self.outcomes.into_iter().map(|outcome| outcome.expect("the attempt is over"));
        (outcomes.collect(), self.has_unbatched_failure)
    }

    /// Stores the reduced batch size as the endpoint's limit after a batch of `len` calls has
    /// failed. The first failure at a length that has succeeded before is treated as transient and
    /// ignored.
    fn lower_batch_limit(&mut self, len: usize, limit: &mut EndpointBatchLimit, now: Instant) {
        if std::mem::replace(&mut self.batching.has_refused_batch, true)
            || len > limit.longest_served_len
        {
            limit.learned_limit = Some((self.batching.batch_len, now));
            limit.longest_served_len = limit.longest_served_len.min(self.batching.batch_len);
        }
    }

    fn record_single(&mut self, index: usize, outcome: UpstreamCallResult) {
        match (&outcome, &self.outcomes[index]) {
            (Err(error), _) if error.is_transient() => {
                self.pending_calls.push_back(index);
                self.transient_error = Some(error.clone());
                self.has_unbatched_failure = true;
                self.batching.needs_probe = true;
            }
            (Err(unbatched), Some(Err(in_batch))) if unbatched.has_same_cause(in_batch) => {
                // The batch reported this method's true errors, so its other calls need no probe.
                let calls = self.calls;
                let outcomes = &self.outcomes;
                self.pending_calls.retain(|other| {
                    calls[*other].method != calls[index].method
                        || !matches!(&outcomes[*other], Some(Err(error)) if !error.is_transient())
                });
            }
            _ => {}
        }
        self.outcomes[index] = Some(outcome);
    }

    fn record_batch(
        &mut self,
        batch: &[usize],
        outcomes: Vec<UpstreamCallResult>,
        limit: &mut EndpointBatchLimit,
    ) {
        let served = outcomes.iter().filter(|outcome| outcome.is_ok()).count();
        limit.longest_served_len = limit.longest_served_len.max(served);
        if let Some(error) = outcomes.iter().find_map(|outcome| outcome.as_ref().err()) {
            self.batching.batch_len =
                self.batching.batch_len.min(if served > 0 { served } else { batch.len() / 2 });
            self.batching.needs_probe = true;
            if served == 0 || !error.is_transient() {
                self.batching.failed_batch_len = Some(batch.len());
            }
            if error.is_rate_limit() {
                self.transient_error = Some(error.clone());
            }
        }
        for (index, outcome) in batch.iter().zip(outcomes).rev() {
            if outcome.is_err() {
                self.pending_calls.push_front(*index);
            }
            self.outcomes[*index] = Some(outcome);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{json, value::RawValue};

    fn status(status: u16) -> UpstreamCallResult {
        let host = String::new();
        let reason = String::new();
        Err(UpstreamError::Status { host, status, retry_after: None, reason })
    }

    fn served() -> UpstreamCallResult {
        Ok(RawValue::NULL.to_owned())
    }

    /// Runs one attempt. `respond` gets a batch's length and a call's place in it. Returns the
    /// lengths of the requests, and the number of served calls.
    fn run(
        limit: &mut EndpointBatchLimit,
        count: usize,
        respond: impl Fn(usize, usize) -> UpstreamCallResult,
    ) -> (Vec<usize>, usize) {
        let call = UpstreamCall::new("m", json!([]));
        let now = Instant::now();
        let calls = vec![&call; count];
        let mut plan = RequestBatchingState::new(limit, now);
        let mut lens = Vec::new();
        let mut attempt = EndpointRequestAttempt::new(&calls, &mut plan);
        while let Some(wave) = attempt.next_wave() {
            lens.extend(wave.iter().map(Vec::len));
            let respond = |batch: Vec<usize>| {
                let outcomes = (0..batch.len()).map(|at| respond(batch.len(), at)).collect();
                (batch, outcomes)
            };
            attempt.record_wave(wave.into_iter().map(respond), limit, now);
        }
        (lens, attempt.finish().0.iter().filter(|outcome| outcome.is_ok()).count())
    }

    #[test]
    fn provider_batch_limit_is_discovered_in_few_requests_and_cached() {
        for len_max in 1..100 {
            for (code, serves_first_calls) in [(400, false), (500, false), (400, true)] {
                let respond = |len, at| {
                    if len <= len_max || (serves_first_calls && at < len_max) {
                        served()
                    } else {
                        status(code)
                    }
                };
                let mut limit = EndpointBatchLimit::new(100);
                let (lens, count) = run(&mut limit, 200, respond);
                assert!(count == 200 && lens.iter().sum::<usize>() <= 500, "{len_max}: {lens:?}");
                let (lens, count) = run(&mut limit, 200, respond);
                assert!(count == 200 && lens[0] <= len_max && 2 * lens[0] >= len_max, "{lens:?}");
                assert_eq!(
                    limit.current_len(Instant::now() + 7 * BATCH_LIMIT_DOUBLING_INTERVAL),
                    100
                );
            }
        }
    }

    #[test]
    fn provider_outage_or_unknown_method_costs_one_extra_request_and_keeps_the_batch_size() {
        for code in [503, 404] {
            let mut limit = EndpointBatchLimit::new(100);
            assert_eq!(run(&mut limit, 50, |_, _| status(code)), (vec![50, 1], 0));
            assert_eq!(run(&mut limit, 50, |_, _| served()), (vec![50], 50));
        }
    }

    #[test]
    fn rate_limit_stops_the_batch_and_keeps_partial_results() {
        let respond = |_, at| if at < 15 { served() } else { status(429) };
        assert_eq!(run(&mut EndpointBatchLimit::new(100), 50, respond), (vec![50], 15));
    }
}
