//! Decides which calls go to an endpoint together. It does no I/O.
//!
//! Providers refuse long batches in many ways, so the error of a batch is never final. After a
//! batch fails, one of its calls is sent alone as a *probe*. If the probe succeeds, the batch was
//! at fault, and shorter ones follow. If it fails, the endpoint or the call is at fault, and the
//! batch size stays.

use crate::{Call, ForkError, Outcome};
use blockraft_primitives::limits::UPSTREAM_REQUEST_COUNT_MAX;
use std::{collections::VecDeque, time::Duration};
use tokio::time::Instant;

/// The time after which a learned limit doubles, because a transient fault may have been mistaken
/// for a limit.
const RECOVERY_INTERVAL: Duration = Duration::from_secs(120);
/// The factor by which the number of concurrent requests grows after a wave without failures.
const WIDTH_GROWTH: usize = 4;

/// The batch size that works with an endpoint.
#[derive(Debug)]
pub(crate) struct BatchLimit {
    len_max: usize,
    /// The batch size chosen after the last refusal, and the time of that refusal.
    learned: Option<(usize, Instant)>,
    longest_served: usize,
}

impl BatchLimit {
    pub(crate) fn new(len_max: usize) -> Self {
        Self { len_max, learned: None, longest_served: 0 }
    }

    fn len(&self, now: Instant) -> usize {
        self.learned.map_or(self.len_max, |(len, since)| {
            let doublings = (now - since).as_secs() / RECOVERY_INTERVAL.as_secs();
            (len << doublings.min(8)).min(self.len_max)
        })
    }
}

/// The batch size and concurrency of one request at one endpoint. It is kept across the request's
/// retries.
#[derive(Debug)]
pub(crate) struct BatchPlan {
    len: usize,
    /// The number of batches in the next wave.
    width: usize,
    needs_probe: bool,
    /// The length of the failed batch whose cause the next probe will determine.
    suspect: Option<usize>,
    has_refused_batch: bool,
}

impl BatchPlan {
    pub(crate) fn new(limit: &BatchLimit, now: Instant) -> Self {
        Self {
            len: limit.len(now),
            width: UPSTREAM_REQUEST_COUNT_MAX,
            needs_probe: false,
            suspect: None,
            has_refused_batch: false,
        }
    }
}

/// One attempt to get outcomes for some calls from one endpoint. It sends *waves* of concurrent
/// batches.
pub(crate) struct Attempt<'a> {
    calls: &'a [&'a Call],
    plan: &'a mut BatchPlan,
    /// The indices of the calls that have no final outcome, in the order in which they are sent.
    open: VecDeque<usize>,
    /// The latest outcome of each call.
    outcomes: Vec<Option<Outcome>>,
    /// The transient error that ends the attempt.
    interruption: Option<ForkError>,
    has_single_failure: bool,
}

impl<'a> Attempt<'a> {
    pub(crate) fn new(calls: &'a [&'a Call], plan: &'a mut BatchPlan) -> Self {
        let open = (0..calls.len()).collect();
        let outcomes = vec![None; calls.len()];
        Self { calls, plan, open, outcomes, interruption: None, has_single_failure: false }
    }

    /// Returns the indices of the calls in each batch of the next wave; `None` when the attempt is
    /// over.
    pub(crate) fn next_wave(&mut self) -> Option<Vec<Vec<usize>>> {
        if self.open.is_empty() || self.interruption.is_some() {
            return None;
        }
        let count = if self.plan.needs_probe { 1 } else { self.plan.len * self.plan.width };
        let wave: Vec<usize> = self.open.drain(..count.min(self.open.len())).collect();
        Some(wave.chunks(self.plan.len).map(<[_]>::to_vec).collect())
    }

    /// Records the outcomes of each batch of a wave.
    pub(crate) fn record(
        &mut self,
        wave: impl IntoIterator<Item = (Vec<usize>, Vec<Outcome>)>,
        limit: &mut BatchLimit,
        now: Instant,
    ) {
        let was_probe = std::mem::take(&mut self.plan.needs_probe);
        let suspect = self.plan.suspect.take();
        for (batch, mut outcomes) in wave {
            match batch[..] {
                [index] => {
                    let outcome = outcomes.remove(0);
                    if let Some(len) = suspect.filter(|_| outcome.is_ok()) {
                        self.blame_batch(len, limit, now);
                    }
                    self.record_single(index, outcome);
                }
                _ => self.record_batch(&batch, outcomes, limit),
            }
        }
        self.plan.width = if was_probe || self.plan.needs_probe {
            1
        } else {
            (self.plan.width * WIDTH_GROWTH).min(UPSTREAM_REQUEST_COUNT_MAX)
        };
    }

    /// Returns an outcome for each call, and whether a call that was sent alone has failed
    /// transiently.
    pub(crate) fn finish(mut self) -> (Vec<Outcome>, bool) {
        for index in self.open {
            self.outcomes[index] = self.interruption.clone().map(Err);
        }
        let outcomes =
            self.outcomes.into_iter().map(|outcome| outcome.expect("the attempt is over"));
        (outcomes.collect(), self.has_single_failure)
    }

    /// Stores the reduced batch size as the endpoint's limit after a batch of `len` calls has
    /// failed. The first failure at a length that has succeeded before is treated as transient and
    /// ignored.
    fn blame_batch(&mut self, len: usize, limit: &mut BatchLimit, now: Instant) {
        if std::mem::replace(&mut self.plan.has_refused_batch, true) || len > limit.longest_served {
            limit.learned = Some((self.plan.len, now));
            limit.longest_served = limit.longest_served.min(self.plan.len);
        }
    }

    fn record_single(&mut self, index: usize, outcome: Outcome) {
        match (&outcome, &self.outcomes[index]) {
            (Err(error), _) if error.is_transient() => {
                self.open.push_back(index);
                self.interruption = Some(error.clone());
                self.has_single_failure = true;
                self.plan.needs_probe = true;
            }
            (Err(unbatched), Some(Err(in_batch))) if unbatched.has_same_cause(in_batch) => {
                // The batch reported this method's true errors, so its other calls need no probe.
                let calls = self.calls;
                let outcomes = &self.outcomes;
                self.open.retain(|other| {
                    calls[*other].method != calls[index].method
                        || !matches!(&outcomes[*other], Some(Err(error)) if !error.is_transient())
                });
            }
            _ => {}
        }
        self.outcomes[index] = Some(outcome);
    }

    fn record_batch(&mut self, batch: &[usize], outcomes: Vec<Outcome>, limit: &mut BatchLimit) {
        let served = outcomes.iter().filter(|outcome| outcome.is_ok()).count();
        limit.longest_served = limit.longest_served.max(served);
        if let Some(error) = outcomes.iter().find_map(|outcome| outcome.as_ref().err()) {
            self.plan.len = self.plan.len.min(if served > 0 { served } else { batch.len() / 2 });
            self.plan.needs_probe = true;
            if served == 0 || !error.is_transient() {
                self.plan.suspect = Some(batch.len());
            }
            if error.is_rate_limit() {
                self.interruption = Some(error.clone());
            }
        }
        for (index, outcome) in batch.iter().zip(outcomes).rev() {
            if outcome.is_err() {
                self.open.push_front(*index);
            }
            self.outcomes[*index] = Some(outcome);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{json, value::RawValue};

    fn status(status: u16) -> Outcome {
        let host = String::new();
        let reason = String::new();
        Err(ForkError::Status { host, status, retry_after: None, reason })
    }

    fn served() -> Outcome {
        Ok(RawValue::NULL.to_owned())
    }

    /// Runs one attempt. `respond` gets a batch's length and a call's place in it. Returns the
    /// lengths of the requests, and the number of served calls.
    fn run(
        limit: &mut BatchLimit,
        count: usize,
        respond: impl Fn(usize, usize) -> Outcome,
    ) -> (Vec<usize>, usize) {
        let call = Call::new("m", json!([]));
        let now = Instant::now();
        let calls = vec![&call; count];
        let mut plan = BatchPlan::new(limit, now);
        let mut lens = Vec::new();
        let mut attempt = Attempt::new(&calls, &mut plan);
        while let Some(wave) = attempt.next_wave() {
            lens.extend(wave.iter().map(Vec::len));
            let respond = |batch: Vec<usize>| {
                let outcomes = (0..batch.len()).map(|at| respond(batch.len(), at)).collect();
                (batch, outcomes)
            };
            attempt.record(wave.into_iter().map(respond), limit, now);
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
                let mut limit = BatchLimit::new(100);
                let (lens, count) = run(&mut limit, 200, respond);
                assert!(count == 200 && lens.iter().sum::<usize>() <= 500, "{len_max}: {lens:?}");
                let (lens, count) = run(&mut limit, 200, respond);
                assert!(count == 200 && lens[0] <= len_max && 2 * lens[0] >= len_max, "{lens:?}");
                assert_eq!(limit.len(Instant::now() + 7 * RECOVERY_INTERVAL), 100);
            }
        }
    }

    #[test]
    fn provider_outage_or_unknown_method_costs_one_extra_request_and_keeps_the_batch_size() {
        for code in [503, 404] {
            let mut limit = BatchLimit::new(100);
            assert_eq!(run(&mut limit, 50, |_, _| status(code)), (vec![50, 1], 0));
            assert_eq!(run(&mut limit, 50, |_, _| served()), (vec![50], 50));
        }
    }

    #[test]
    fn rate_limit_stops_the_batch_and_keeps_partial_results() {
        let respond = |_, at| if at < 15 { served() } else { status(429) };
        assert_eq!(run(&mut BatchLimit::new(100), 50, respond), (vec![50], 15));
    }
}
