//! Requests to the other chain: batches, retries at the next URL, and a pace once the provider has complained.

use crate::{
    EndpointUrl, ForkError, budget,
    endpoint::{Endpoint, Outcome},
};
use blockraft_primitives::limits::{UPSTREAM_BATCH_LEN_MAX, UPSTREAM_REQUEST_COUNT_MAX};
use futures::future::join_all;
use http::{HeaderMap, HeaderName, HeaderValue};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::Value;
use std::{
    fmt,
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};
use tokio::{
    sync::{Semaphore, mpsc, oneshot},
    time::{Instant, sleep, sleep_until},
};

/// Compute units that providers charge for a read, on average.
const UNITS_PER_CALL: u32 = 17;
/// How long the pace holds after the provider's last complaint.
const PACE_DURATION: Duration = Duration::from_secs(10);
/// Longest pause between two attempts, whatever the upstream asks for.
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// A JSON-RPC call.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Call {
    /// The method.
    pub method: String,
    /// Its parameters, as an array.
    pub params: Value,
}

impl Call {
    /// Creates a call.
    pub fn new(method: &str, params: Value) -> Self {
        Self { method: method.to_owned(), params }
    }

    /// Returns the key of its result in a cache.
    pub(crate) fn name(&self) -> String {
        format!("{}{}", self.method, self.params)
    }
}

/// How the upstream is asked. The defaults are anvil's.
#[derive(Clone)]
pub struct UpstreamOptions {
    /// `Name: value` of each header that goes with every request.
    pub headers: Vec<String>,
    /// Time for one attempt.
    pub timeout: Duration,
    /// Further attempts after a transient failure.
    pub retries: u32,
    /// First pause between attempts; later ones double.
    pub backoff: Duration,
    /// The provider's compute units a second; `None` keeps no pace.
    pub units_per_second: Option<u32>,
    /// Every request fails without being made.
    pub is_offline: bool,
    /// Reads of state name the block by number, not by hash.
    pub state_by_number: bool,
}

impl Default for UpstreamOptions {
    fn default() -> Self {
        Self {
            headers: Vec::new(),
            timeout: Duration::from_secs(45),
            retries: 5,
            backoff: Duration::from_secs(1),
            units_per_second: Some(330),
            is_offline: false,
            state_by_number: false,
        }
    }
}

impl fmt::Debug for UpstreamOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("UpstreamOptions").field("timeout", &self.timeout).finish_non_exhaustive()
    }
}

/// Calls for another member's upstream, and the channel for an outcome of each.
pub type RelayedCalls = (Vec<Call>, oneshot::Sender<Vec<Outcome>>);

/// The endpoints of one chain.
pub struct Upstream {
    /// None with a relay.
    endpoints: Vec<Endpoint>,
    relay: Option<mpsc::Sender<RelayedCalls>>,
    options: UpstreamOptions,
    /// The endpoint that the next request goes to.
    preferred: AtomicUsize,
    requests: Semaphore,
    pace: Mutex<Option<Pace>>,
}

struct Pace {
    next_request: Instant,
    until: Instant,
}

impl fmt::Debug for Upstream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.urls()).finish()
    }
}

impl Upstream {
    /// Creates a client; no connection is made yet. Errors without a URL, or on a malformed header.
    pub fn new(urls: Vec<EndpointUrl>, options: UpstreamOptions) -> Result<Self, ForkError> {
        let headers: Option<HeaderMap> =
            options.headers.iter().map(|line| parse_header(line)).collect();
        let headers = headers.ok_or(ForkError::Header)?;
        if urls.is_empty() {
            return Err(ForkError::Url);
        }
        let endpoint = |url| Endpoint::new(url, headers.clone(), options.timeout);
        Ok(Self::with_endpoints(urls.into_iter().map(endpoint).collect(), options))
    }

    /// Creates the upstream of a member without a URL, and the queue of its calls, which another member has to make.
    pub fn relayed() -> (Self, mpsc::Receiver<RelayedCalls>) {
        let (relay, queue) = mpsc::channel(UPSTREAM_REQUEST_COUNT_MAX);
        (
            Self {
                relay: Some(relay),
                ..Self::with_endpoints(Vec::new(), UpstreamOptions::default())
            },
            queue,
        )
    }

    fn with_endpoints(endpoints: Vec<Endpoint>, options: UpstreamOptions) -> Self {
        Self {
            endpoints,
            relay: None,
            options,
            preferred: AtomicUsize::new(0),
            requests: Semaphore::new(UPSTREAM_REQUEST_COUNT_MAX),
            pace: Mutex::default(),
        }
    }

    /// Returns the URLs, in their order.
    pub fn urls(&self) -> impl Iterator<Item = &EndpointUrl> {
        self.endpoints.iter().map(|endpoint| &endpoint.url)
    }

    /// Returns how it is asked.
    pub fn options(&self) -> &UpstreamOptions {
        &self.options
    }

    /// Returns scheme, host and port of the endpoint in use.
    pub fn host(&self) -> String {
        let endpoint = self.endpoints.get(self.preferred.load(Ordering::Relaxed));
        endpoint.map_or_else(
            || "another member's upstream".to_owned(),
            |endpoint| endpoint.url.to_string(),
        )
    }

    /// Makes a call and decodes its result.
    pub async fn request<T: DeserializeOwned>(
        &self,
        method: &str,
        params: Value,
    ) -> Result<T, ForkError> {
        self.decode(self.call(Call::new(method, params)).await)
    }

    /// Makes a call, and returns its result as the upstream wrote it.
    pub async fn call(&self, call: Call) -> Outcome {
        budget::spend(1)?;
        self.send(&[call]).await.pop().expect("one outcome for each call")
    }

    /// Makes calls side by side, in batches, and returns an outcome for each.
    pub async fn call_all(&self, calls: &[Call]) -> Vec<Outcome> {
        let batches = calls.chunks(UPSTREAM_BATCH_LEN_MAX).map(|batch| self.send(batch));
        join_all(batches).await.into_iter().flatten().collect()
    }

    /// Decodes the result of a call.
    pub fn decode<T: DeserializeOwned>(&self, outcome: Outcome) -> Result<T, ForkError> {
        let malformed = |error: serde_json::Error| ForkError::Malformed {
            host: self.host(),
            reason: error.to_string(),
        };
        serde_json::from_str(outcome?.get()).map_err(malformed)
    }

    /// Makes one batch of calls, and repeats those that fail for a while.
    async fn send(&self, calls: &[Call]) -> Vec<Outcome> {
        if let Some(relay) = &self.relay {
            let _permit = self.requests.acquire().await.expect("the semaphore is never closed");
            let (reply, outcomes) = oneshot::channel();
            // Without a receiver, the reply is dropped.
            let _ = relay.send((calls.to_vec(), reply)).await;
            let outcomes = outcomes.await.ok().filter(|outcomes| outcomes.len() == calls.len());
            return outcomes.unwrap_or_else(|| vec![Err(ForkError::NoRelay); calls.len()]);
        }
        let mut outcomes: Vec<Outcome> = calls.iter().map(|_| Err(ForkError::Offline)).collect();
        if self.options.is_offline {
            return outcomes;
        }
        let mut open: Vec<usize> = (0..calls.len()).collect();
        for attempt in 0.. {
            let endpoint = self.preferred.load(Ordering::Relaxed);
            let batch: Vec<&Call> = open.iter().map(|index| &calls[*index]).collect();
            for (index, outcome) in open.iter().zip(self.attempt(endpoint, &batch).await) {
                outcomes[*index] = outcome;
            }
            open.retain(|index| outcomes[*index].as_ref().is_err_and(ForkError::is_transient));
            let Some(Err(error)) = open.first().map(|index| &outcomes[*index]) else { break };
            self.preferred.store((endpoint + 1) % self.endpoints.len(), Ordering::Relaxed);
            if attempt == self.options.retries {
                break;
            }
            tracing::debug!(%error, attempt, "a request to the upstream is repeated");
            sleep(self.pause_after(error, attempt)).await;
        }
        outcomes
    }

    async fn attempt(&self, endpoint: usize, calls: &[&Call]) -> Vec<Outcome> {
        let _permit = self.requests.acquire().await.expect("the semaphore is never closed");
        if let Some(turn) = self.take_turn(calls.len() as u32) {
            sleep_until(turn).await;
        }
        let began = Instant::now();
        let outcomes = self.endpoints[endpoint].send(calls).await;
        metrics::histogram!("blockraft_fork_request_seconds").record(began.elapsed());
        for (call, outcome) in calls.iter().zip(&outcomes) {
            let outcome = if outcome.is_ok() { "ok" } else { "error" };
            metrics::counter!("blockraft_fork_calls_total", "method" => call.method.clone(), "outcome" => outcome).increment(1);
        }
        outcomes
    }

    /// Returns when a request of `count` calls may leave, while a pace holds.
    fn take_turn(&self, count: u32) -> Option<Instant> {
        let (units_per_second, now) = (self.options.units_per_second?.max(1), Instant::now());
        let mut pace = self.pace.lock();
        let pace = pace.as_mut().filter(|pace| now < pace.until)?;
        let turn = pace.next_request.clamp(now, pace.until);
        pace.next_request =
            turn + Duration::from_secs(1) * (count * UNITS_PER_CALL) / units_per_second;
        Some(turn)
    }

    /// Returns the pause before the next attempt. There is none while another endpoint has not been tried.
    fn pause_after(&self, error: &ForkError, attempt: u32) -> Duration {
        if error.is_rate_limit() {
            let now = Instant::now();
            *self.pace.lock() = Some(Pace { next_request: now, until: now + PACE_DURATION });
        }
        let count = self.endpoints.len() as u32;
        let pause = match error {
            _ if !(attempt + 1).is_multiple_of(count) => Duration::ZERO,
            ForkError::Status { retry_after: Some(asked), .. } => *asked,
            _ => self.options.backoff.saturating_mul(1 << (attempt / count).min(3)),
        };
        pause.min(PAUSE_MAX)
    }
}

fn parse_header(line: &str) -> Option<(HeaderName, HeaderValue)> {
    let (name, value) = line.split_once(':')?;
    Some((name.trim().parse().ok()?, value.trim().parse().ok()?))
}
