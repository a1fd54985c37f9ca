//! A JSON-RPC client of another chain, with failover between endpoints and retries.

use crate::{
    Anchor, Call, EndpointUrl, ForkError, Outcome, Retry, UpstreamOptions,
    batching::{Attempt, BatchPlan},
    budget,
    endpoint::Endpoint,
    error::printable,
    throttle::Throttle,
};
use blockraft_primitives::limits::{UPSTREAM_BATCH_LEN_MAX, UPSTREAM_REQUEST_COUNT_MAX};
use futures::{
    future::{BoxFuture, join_all},
    stream::BoxStream,
};
use http::{HeaderMap, HeaderName, HeaderValue};
use serde::de::DeserializeOwned;
use serde_json::{Value, value::RawValue};
use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};
use tokio::{
    sync::{Semaphore, mpsc, oneshot},
    time::{Instant, sleep, sleep_until},
};

/// The longest delay between two attempts, even if the upstream requests a longer one.
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// Calls for another member's upstream, and the channel for an outcome of each.
pub type RelayedCalls = (Vec<Call>, oneshot::Sender<Vec<Outcome>>);

/// A JSON-RPC client for the endpoints of another chain, with batching, failover and retries.
pub struct Upstream {
    shared: Arc<Shared>,
    pub(crate) anchor: Option<Anchor>,
}

/// The connections and limits that an upstream shares with its pinned copies.
struct Shared {
    /// The endpoints; empty if calls are relayed through another member.
    endpoints: Vec<Endpoint>,
    relay: Option<mpsc::Sender<RelayedCalls>>,
    options: UpstreamOptions,
    /// The index of the endpoint that the next request tries first.
    preferred: AtomicUsize,
    requests: Semaphore,
    throttle: Throttle,
}

/// The calls of one request and their latest results, kept across retries.
struct Request<'a> {
    calls: &'a [Call],
    outcomes: Vec<Outcome>,
    /// The indices of the calls that the next round sends.
    open: Vec<usize>,
    /// One plan for each endpoint.
    plans: Vec<BatchPlan>,
}

/// The result of offering a request's pending calls to each endpoint once.
#[derive(Default)]
struct Round {
    has_progress: bool,
    /// Whether a call that was sent alone has failed. The failure of a batch does not count as an
    /// attempt.
    has_single_failure: bool,
    /// The transient error that determines the retry delay; `None` if there is nothing to retry.
    error: Option<ForkError>,
}

impl fmt::Debug for Upstream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.urls()).finish()
    }
}

impl Upstream {
    /// Creates a client; no connection is made yet. Fails if there is no URL or a header is
    /// malformed.
    pub fn new(urls: Vec<EndpointUrl>, options: UpstreamOptions) -> Result<Self, ForkError> {
        let headers: Option<HeaderMap> =
            options.headers.iter().map(|line| parse_header(line)).collect();
        let headers = headers.ok_or(ForkError::Header)?;
        if urls.is_empty() {
            return Err(ForkError::Url);
        }
        let endpoints = urls.into_iter().map(|url| Endpoint::new(url, headers.clone(), &options));
        Ok(Self::with_endpoints(endpoints.collect::<Result<_, _>>()?, None, options))
    }

    /// Creates the upstream of a member without a URL, and the queue of its calls, which another
    /// member has to make.
    pub fn relayed() -> (Self, mpsc::Receiver<RelayedCalls>) {
        let (relay, queue) = mpsc::channel(UPSTREAM_REQUEST_COUNT_MAX);
        (Self::with_endpoints(Vec::new(), Some(relay), UpstreamOptions::default()), queue)
    }

    fn with_endpoints(
        endpoints: Vec<Endpoint>,
        relay: Option<mpsc::Sender<RelayedCalls>>,
        options: UpstreamOptions,
    ) -> Self {
        let shared = Shared {
            endpoints,
            relay,
            preferred: AtomicUsize::new(0),
            requests: Semaphore::new(UPSTREAM_REQUEST_COUNT_MAX),
            throttle: Throttle::new(options.units_per_second),
            options,
        };
        Self { shared: Arc::new(shared), anchor: None }
    }

    /// Returns a client on the same connections that uses only the endpoints which match
    /// `identity`.
    pub fn pinned(&self, identity: Anchor) -> Self {
        Self { shared: self.shared.clone(), anchor: Some(identity) }
    }

    /// Returns a client on the same connections that checks no endpoint.
    pub(crate) fn unpinned(&self) -> Self {
        Self { shared: self.shared.clone(), anchor: None }
    }

    pub(crate) fn endpoints(&self) -> &[Endpoint] {
        &self.shared.endpoints
    }

    /// Returns the endpoints' URLs in the configured order.
    pub fn urls(&self) -> impl Iterator<Item = &EndpointUrl> {
        self.endpoints().iter().map(|endpoint| &endpoint.url)
    }

    /// Returns the options that this client was created with.
    pub fn options(&self) -> &UpstreamOptions {
        &self.shared.options
    }

    /// Returns scheme, host and port of the endpoint in use.
    pub fn host(&self) -> String {
        let endpoint = self.endpoints().get(self.shared.preferred.load(Ordering::Relaxed));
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
        self.decode(self.call(Call::new(method, params), Retry::Full).await)
    }

    /// Makes a call, and returns its result as the upstream wrote it.
    pub async fn call(&self, call: Call, retry: Retry) -> Outcome {
        budget::spend(1)?;
        self.call_all(&[call], retry).await.pop().expect("one outcome for each call")
    }

    /// Makes calls concurrently, in batches where the endpoint takes them, and returns an outcome
    /// for each.
    pub async fn call_all(&self, calls: &[Call], retry: Retry) -> Vec<Outcome> {
        match &self.shared.relay {
            Some(relay) => {
                let batches =
                    calls.chunks(UPSTREAM_BATCH_LEN_MAX).map(|batch| self.relay(relay, batch));
                join_all(batches).await.into_iter().flatten().collect()
            }
            None if self.options().is_offline => vec![Err(ForkError::Offline); calls.len()],
            None => self.send_boxed(calls, retry).await,
        }
    }

    /// Subscribes to the headers of new blocks at the first endpoint. Returns `None` if that is no
    /// WebSocket, or refuses.
    pub fn subscribe_to_heads(&self) -> BoxFuture<'_, Option<BoxStream<'static, Box<RawValue>>>> {
        Box::pin(async { self.endpoints().first()?.subscribe_to_heads().await })
    }

    /// Decodes the result of a call.
    pub fn decode<T: DeserializeOwned>(&self, outcome: Outcome) -> Result<T, ForkError> {
        serde_json::from_str(outcome?.get()).map_err(|error| {
            // The parser quotes the result, which may contain an API key.
            let reason = self
                .endpoints()
                .iter()
                .fold(error.to_string(), |text, endpoint| endpoint.redact(&text));
            ForkError::Malformed { host: self.host(), reason: printable(&reason) }
        })
    }

    async fn relay(&self, relay: &mpsc::Sender<RelayedCalls>, calls: &[Call]) -> Vec<Outcome> {
        let _permit = self.shared.requests.acquire().await.expect("the semaphore is never closed");
        let (response_sender, outcomes) = oneshot::channel();
        // Without a receiver, the response channel is dropped.
        let _ = relay.send((calls.to_vec(), response_sender)).await;
        let outcomes = outcomes.await.ok().filter(|outcomes| outcomes.len() == calls.len());
        outcomes.unwrap_or_else(|| vec![Err(ForkError::NoRelay); calls.len()])
    }

    /// Hides the future's type. Otherwise every crate that makes a call would compile the
    /// transports again.
    fn send_boxed<'a>(&'a self, calls: &'a [Call], retry: Retry) -> BoxFuture<'a, Vec<Outcome>> {
        Box::pin(self.send_with_retries(calls, retry))
    }

    async fn send_with_retries(&self, calls: &[Call], retry: Retry) -> Vec<Outcome> {
        let plan =
            |endpoint: &Endpoint| BatchPlan::new(&endpoint.batch_limit.lock(), Instant::now());
        let mut request = Request {
            calls,
            outcomes: vec![Err(ForkError::Offline); calls.len()],
            open: (0..calls.len()).collect(),
            plans: self.endpoints().iter().map(plan).collect(),
        };
        let mut failures = 0_u32;
        let mut outages = 0_u32;
        loop {
            let round = self.send_round(&mut request).await;
            let Some(error) = round.error else { break };
            if round.has_progress {
                failures = 0;
                outages = 0;
            } else if round.has_single_failure {
                failures += 1;
                outages += u32::from(error.is_outage());
            }
            if failures > self.options().retries || (retry == Retry::Brief && outages > 1) {
                break;
            }
            tracing::debug!(%error, failures, "retrying a request to the upstream");
            // A call that always fails must not block the others as their probe.
            request.open.rotate_left(1);
            let backoff =
                self.options().backoff.saturating_mul(1 << failures.saturating_sub(1).min(3));
            sleep(error.retry_after().unwrap_or(backoff).min(PAUSE_MAX)).await;
        }
        request.outcomes
    }

    /// Sends the pending calls to the preferred endpoint, and those that fail to the next one. A
    /// call stays pending if no endpoint served it and at least one failed transiently.
    async fn send_round(&self, request: &mut Request<'_>) -> Round {
        let first = self.shared.preferred.load(Ordering::Relaxed);
        let count = self.endpoints().len();
        let mut round = Round::default();
        let mut is_retried = vec![false; request.calls.len()];
        for (attempt, at) in (first..first + count).map(|at| at % count).enumerate() {
            if request.open.is_empty() {
                break;
            }
            let offered = std::mem::take(&mut request.open);
            let calls: Vec<&Call> = offered.iter().map(|index| &request.calls[*index]).collect();
            let (outcomes, has_single_failure) =
                self.attempt(&self.endpoints()[at], &mut request.plans[at], &calls).await;
            round.has_single_failure |= has_single_failure;
            for (index, outcome) in offered.into_iter().zip(outcomes) {
                let Some(error) = outcome.as_ref().err().filter(|error| !error.is_revert()) else {
                    round.has_progress = true;
                    if attempt > 0 {
                        self.shared.preferred.store(at, Ordering::Relaxed);
                    }
                    request.outcomes[index] = outcome;
                    continue;
                };
                request.open.push(index);
                if error.is_transient() {
                    is_retried[index] = true;
                    round.error = Some(error.clone());
                }
                // Keep the first JSON-RPC error, which is more informative than another endpoint's
                // failure.
                if attempt == 0
                    || request.outcomes[index].as_ref().is_err_and(|first| first.remote().is_none())
                {
                    request.outcomes[index] = outcome;
                }
            }
        }
        request.open.retain(|index| is_retried[*index]);
        round.error = round.error.filter(|_| !request.open.is_empty());
        round
    }

    /// Sends calls to one endpoint until each has an outcome, or a transient error requires a
    /// backoff. See [`Attempt::finish`].
    async fn attempt(
        &self,
        endpoint: &Endpoint,
        plan: &mut BatchPlan,
        calls: &[&Call],
    ) -> (Vec<Outcome>, bool) {
        if let Err(error) = self.check(endpoint).await {
            return (vec![Err(error); calls.len()], true);
        }
        let mut attempt = Attempt::new(calls, plan);
        while let Some(wave) = attempt.next_wave() {
            let mut requests = Vec::new();
            for batch in &wave {
                requests.push(
                    self.send_once(endpoint, batch.iter().map(|index| calls[*index]).collect()),
                );
            }
            let outcomes = join_all(requests).await;
            attempt.record(
                wave.into_iter().zip(outcomes),
                &mut endpoint.batch_limit.lock(),
                Instant::now(),
            );
        }
        attempt.finish()
    }

    /// Sends one request, subject to the concurrency limit and throttling.
    pub(crate) async fn send_once(&self, endpoint: &Endpoint, calls: Vec<&Call>) -> Vec<Outcome> {
        let Shared { requests, throttle, .. } = &*self.shared;
        let _permit = requests.acquire().await.expect("the semaphore is never closed");
        if let Some(start) = throttle.reserve(calls.len() as u32, Instant::now()) {
            sleep_until(start).await;
        }
        let started_at = Instant::now();
        let outcomes = endpoint.send(&calls).await;
        metrics::histogram!("blockraft_fork_request_seconds").record(started_at.elapsed());
        for (call, outcome) in calls.iter().zip(&outcomes) {
            if outcome.as_ref().is_err_and(ForkError::is_rate_limit) {
                throttle.start(Instant::now());
            }
            let outcome = if outcome.is_ok() { "ok" } else { "error" };
            metrics::counter!("blockraft_fork_calls_total", "method" => call.method.clone(), "outcome" => outcome).increment(1);
        }
        outcomes
    }
}

fn parse_header(line: &str) -> Option<(HeaderName, HeaderValue)> {
    let (name, value) = line.split_once(':')?;
    Some((name.trim().parse().ok()?, value.trim().parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use blockraft_primitives::limits::UPSTREAM_RESPONSE_BYTES_MAX;
    use serde_json::json;
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::{TcpListener, TcpStream},
    };

    async fn provider() -> (TcpListener, Upstream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap()).parse().unwrap();
        let options = UpstreamOptions {
            uses_proxy: false,
            backoff: Duration::ZERO,
            ..UpstreamOptions::default()
        };
        (listener, Upstream::new(vec![url], options).unwrap())
    }

    /// Reads a call without parameters, and responds with a body that declares the given length.
    async fn respond(mut stream: TcpStream, length: usize, body: &str) {
        while stream.read_u8().await.unwrap() != b'}' {}
        let response = format!(
            "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{body}"
        );
        stream.write_all(response.as_bytes()).await.unwrap();
    }

    #[tokio::test]
    async fn concurrent_requests_are_limited() {
        let (listener, upstream) = provider().await;
        let calls = (0..2 * UPSTREAM_REQUEST_COUNT_MAX)
            .map(|_| upstream.request::<u8>("eth_chainId", json!([])));
        let serve = async {
            for _ in 0..2 {
                let mut open = Vec::new();
                for _ in 0..UPSTREAM_REQUEST_COUNT_MAX {
                    open.push(listener.accept().await.unwrap().0);
                }
                assert_eq!(upstream.shared.requests.available_permits(), 0);
                let body = r#"{"id":0,"result":7}"#;
                join_all(open.into_iter().map(|stream| respond(stream, body.len(), body))).await;
            }
        };
        let (results, ()) = tokio::join!(join_all(calls), serve);
        assert!(results.into_iter().all(|result| result.unwrap() == 7));
    }

    #[tokio::test]
    async fn an_oversized_response_is_refused_without_a_retry() {
        let (listener, upstream) = provider().await;
        let serve = async {
            respond(listener.accept().await.unwrap().0, UPSTREAM_RESPONSE_BYTES_MAX + 1, "").await;
            listener.accept().await
        };
        let error = tokio::select! {
            result = upstream.request::<Value>("eth_getLogs", json!([])) => result.unwrap_err(),
            _ = serve => panic!("the request was retried"),
        };
        assert!(error.to_string().contains("256 MiB"), "{error}");
    }
}
