//! A JSON-RPC client of another chain, with failover between endpoints and retries.

use crate::{
    EndpointUrl, UpstreamCall, UpstreamCallResult, UpstreamChainIdentity, UpstreamError,
    UpstreamOptions, UpstreamRetryPolicy,
    adaptive_batching::{EndpointRequestAttempt, RequestBatchingState},
    call_rate_limit,
    endpoint::UpstreamEndpoint,
    error::sanitize_provider_message,
    request_throttle::RateLimitThrottle,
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
const RETRY_DELAY_MAX: Duration = Duration::from_secs(60);

/// JSON-RPC calls that another member relays to its upstream on this member's behalf, and the
/// channel for an outcome of each.
pub type RelayedUpstreamRequest = (Vec<UpstreamCall>, oneshot::Sender<Vec<UpstreamCallResult>>);

/// A JSON-RPC client for the endpoints of another chain, with batching, failover and retries.
pub struct UpstreamClient {
    shared: Arc<SharedUpstreamState>,
    pub(crate) expected_identity: Option<UpstreamChainIdentity>,
}

/// The connections and limits that an upstream client shares with its copies that are pinned to a
/// chain identity.
struct SharedUpstreamState {
    /// The endpoints; empty if calls are relayed through another member.
    endpoints: Vec<UpstreamEndpoint>,
    relay: Option<mpsc::Sender<RelayedUpstreamRequest>>,
    options: UpstreamOptions,
    /// The index of the endpoint that the next request tries first.
    preferred_endpoint: AtomicUsize,
    request_permits: Semaphore,
    throttle: RateLimitThrottle,
}

/// The calls of one request and their latest results, kept across retries.
struct RetriedUpstreamRequest<'a> {
    calls: &'a [UpstreamCall],
    outcomes: Vec<UpstreamCallResult>,
    /// The indices of the calls that the next round sends.
    pending_calls: Vec<usize>,
    /// The request's batch size and concurrency at each endpoint.
    batching_by_endpoint: Vec<RequestBatchingState>,
}

/// The result of offering a request's pending calls to each endpoint once.
#[derive(Default)]
struct EndpointFailoverResult {
    has_progress: bool,
    /// Whether a call that was sent alone has failed. The failure of a batch does not count as an
    /// attempt.
    has_unbatched_failure: bool,
    /// The transient error that determines the retry delay; `None` if there is nothing to retry.
    transient_error: Option<UpstreamError>,
}

impl fmt::Debug for UpstreamClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.urls()).finish()
    }
}

impl UpstreamClient {
    /// Creates a client; no connection is made yet. Fails if there is no URL or a header is
    /// malformed.
    pub fn new(urls: Vec<EndpointUrl>, options: UpstreamOptions) -> Result<Self, UpstreamError> {
        let headers: Option<HeaderMap> =
            options.headers.iter().map(|line| parse_header(line)).collect();
        let headers = headers.ok_or(UpstreamError::Header)?;
        if urls.is_empty() {
            return Err(UpstreamError::Url);
        }
        let endpoints =
            urls.into_iter().map(|url| UpstreamEndpoint::new(url, headers.clone(), &options));
        Ok(Self::with_endpoints(endpoints.collect::<Result<_, _>>()?, None, options))
    }

    /// Creates the upstream client of a member that has no upstream URL, and the queue of its
    /// calls, which another member has to make.
    pub fn new_relayed() -> (Self, mpsc::Receiver<RelayedUpstreamRequest>) {
        let (relay, queue) = mpsc::channel(UPSTREAM_REQUEST_COUNT_MAX);
        (Self::with_endpoints(Vec::new(), Some(relay), UpstreamOptions::default()), queue)
    }

    fn with_endpoints(
        endpoints: Vec<UpstreamEndpoint>,
        relay: Option<mpsc::Sender<RelayedUpstreamRequest>>,
        options: UpstreamOptions,
    ) -> Self {
        let shared = SharedUpstreamState {
            endpoints,
            relay,
            preferred_endpoint: AtomicUsize::new(0),
            request_permits: Semaphore::new(UPSTREAM_REQUEST_COUNT_MAX),
            throttle: RateLimitThrottle::new(options.compute_units_per_second),
            options,
        };
        Self { shared: Arc::new(shared), expected_identity: None }
    }

    /// Returns a client on the same connections that uses only the endpoints which match
    /// `identity`.
    pub fn pinned_to_chain(&self, identity: UpstreamChainIdentity) -> Self {
        Self { shared: self.shared.clone(), expected_identity: Some(identity) }
    }

    /// Returns a client on the same connections that does not verify the endpoints' chain id and
    /// block.
    pub(crate) fn unpinned(&self) -> Self {
        Self { shared: self.shared.clone(), expected_identity: None }
    }

    pub(crate) fn endpoints(&self) -> &[UpstreamEndpoint] {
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
        let endpoint = self.endpoints().get(self.shared.preferred_endpoint.load(Ordering::Relaxed));
        endpoint.map_or_else(
            || "another member's upstream".to_owned(),
            |endpoint| endpoint.url.to_string(),
        )
    }

    /// Makes a JSON-RPC call to the upstream and decodes its result.
    pub async fn request<T: DeserializeOwned>(
        &self,
        method: &str,
        params: Value,
    ) -> Result<T, UpstreamError> {
        self.decode_result(
            self.call(UpstreamCall::new(method, params), UpstreamRetryPolicy::Full).await,
        )
    }

    /// Makes a JSON-RPC call to the upstream, and returns its result as raw JSON.
    pub async fn call(&self, call: UpstreamCall, retry: UpstreamRetryPolicy) -> UpstreamCallResult {
        call_rate_limit::spend_call_budget(1)?;
        self.call_all(&[call], retry).await.pop().expect("one outcome for each call")
    }

    /// Makes calls concurrently, in batches where the endpoint takes them, and returns an outcome
    /// for each.
    pub fn call_all<'a>(
        &'a self,
        calls: &'a [UpstreamCall],
        retry: UpstreamRetryPolicy,
    ) -> BoxFuture<'a, Vec<UpstreamCallResult>> {
        // Boxed, so that other crates do not compile the transports again.
        Box::pin(async move {
            match &self.shared.relay {
                Some(relay) => {
                    let batches = calls
                        .chunks(UPSTREAM_BATCH_LEN_MAX)
                        .map(|batch| self.relay_calls(relay, batch));
                    join_all(batches).await.into_iter().flatten().collect()
                }
                None if self.options().is_offline => vec![Err(UpstreamError::Offline); calls.len()],
                None => self.send_with_retries(calls, retry).await,
            }
        })
    }

    /// Subscribes to the headers of new blocks at the first endpoint. Returns `None` if that is no
    /// WebSocket, or refuses.
    pub fn subscribe_to_heads(&self) -> BoxFuture<'_, Option<BoxStream<'static, Box<RawValue>>>> {
        Box::pin(async { self.endpoints().first()?.subscribe_to_heads().await })
    }

    /// Decodes the result of a call.
    pub fn decode_result<T: DeserializeOwned>(
        &self,
        outcome: UpstreamCallResult,
    ) -> Result<T, UpstreamError> {
        serde_json::from_str(outcome?.get()).map_err(|error| {
            // The parser quotes the result, which may contain an API key.
            let reason = self
                .endpoints()
                .iter()
                .fold(error.to_string(), |text, endpoint| endpoint.redact(&text));
            UpstreamError::Malformed {
                host: self.host(),
                reason: sanitize_provider_message(&reason),
            }
        })
    }

    async fn relay_calls(
        &self,
        relay: &mpsc::Sender<RelayedUpstreamRequest>,
        calls: &[UpstreamCall],
    ) -> Vec<UpstreamCallResult> {
        let _permit =
            self.shared.request_permits.acquire().await.expect("the semaphore is never closed");
        let (response_sender, outcomes) = oneshot::channel();
        // Without a receiver, the response channel is dropped.
        let _ = relay.send((calls.to_vec(), response_sender)).await;
        let outcomes = outcomes.await.ok().filter(|outcomes| outcomes.len() == calls.len());
        outcomes.unwrap_or_else(|| vec![Err(UpstreamError::NoRelay); calls.len()])
    }

    async fn send_with_retries(
        &self,
        calls: &[UpstreamCall],
        retry: UpstreamRetryPolicy,
    ) -> Vec<UpstreamCallResult> {
        let plan = |endpoint: &UpstreamEndpoint| {
            RequestBatchingState::new(&endpoint.batch_limit.lock(), Instant::now())
        };
        let mut request = RetriedUpstreamRequest {
            calls,
            outcomes: vec![Err(UpstreamError::Offline); calls.len()],
            pending_calls: (0..calls.len()).collect(),
            batching_by_endpoint: self.endpoints().iter().map(plan).collect(),
        };
        let mut failures = 0_u32;
        let mut outages = 0_u32;
        loop {
            let round = self.send_round(&mut request).await;
            let Some(error) = round.transient_error else { break };
            if round.has_progress {
                failures = 0;
                outages = 0;
            } else if round.has_unbatched_failure {
                failures += 1;
                outages += u32::from(error.is_outage());
            }
            if failures > self.options().retry_count_max
                || (retry == UpstreamRetryPolicy::Brief && outages > 1)
            {
                break;
            }
            tracing::debug!(%error, failures, "retrying a request to the upstream");
            // A call that always fails must not block the others as their probe.
            request.pending_calls.rotate_left(1);
            let backoff = self
                .options()
                .initial_backoff
                .saturating_mul(1 << failures.saturating_sub(1).min(3));
            sleep(error.retry_after().unwrap_or(backoff).min(RETRY_DELAY_MAX)).await;
        }
        request.outcomes
    }

    /// Sends the pending calls to the preferred endpoint, and those that fail to the next one. A
    /// call stays pending if no endpoint served it and at least one failed transiently.
    async fn send_round(&self, request: &mut RetriedUpstreamRequest<'_>) -> EndpointFailoverResult {
        let first = self.shared.preferred_endpoint.load(Ordering::Relaxed);
        let count = self.endpoints().len();
        let mut round = EndpointFailoverResult::default();
        let mut is_retried = vec![false; request.calls.len()];
        for (attempt, at) in (first..first + count).map(|at| at % count).enumerate() {
            if request.pending_calls.is_empty() {
                break;
            }
            let offered = std::mem::take(&mut request.pending_calls);
            let calls: Vec<&UpstreamCall> =
                offered.iter().map(|index| &request.calls[*index]).collect();
            let (outcomes, has_single_failure) = self
                .attempt_endpoint(
                    &self.endpoints()[at],
                    &mut request.batching_by_endpoint[at],
                    &calls,
                )
                .await;
            round.has_unbatched_failure |= has_single_failure;
            for (index, outcome) in offered.into_iter().zip(outcomes) {
                let Some(error) = outcome.as_ref().err().filter(|error| !error.is_revert()) else {
                    round.has_progress = true;
                    if attempt > 0 {
                        self.shared.preferred_endpoint.store(at, Ordering::Relaxed);
                    }
                    request.outcomes[index] = outcome;
                    continue;
                };
                request.pending_calls.push(index);
                if error.is_transient() {
                    is_retried[index] = true;
                    round.transient_error = Some(error.clone());
                }
                // Keep the first JSON-RPC error, which is more informative than another endpoint's
                // failure.
                if attempt == 0
                    || request.outcomes[index]
                        .as_ref()
                        .is_err_and(|first| first.rpc_error().is_none())
                {
                    request.outcomes[index] = outcome;
                }
            }
        }
        request.pending_calls.retain(|index| is_retried[*index]);
        round.transient_error = round.transient_error.filter(|_| !request.pending_calls.is_empty());
        round
    }

    /// Sends calls to one endpoint until each has an outcome, or a transient error requires a
    /// backoff. See [`EndpointRequestAttempt::finish`].
    async fn attempt_endpoint(
        &self,
        endpoint: &UpstreamEndpoint,
        plan: &mut RequestBatchingState,
        calls: &[&UpstreamCall],
    ) -> (Vec<UpstreamCallResult>, bool) {
        if let Err(error) = self.verify_endpoint(endpoint).await {
            return (vec![Err(error); calls.len()], true);
        }
        let mut attempt = EndpointRequestAttempt::new(calls, plan);
        while let Some(wave) = attempt.next_wave() {
            let mut requests = Vec::new();
            for batch in &wave {
                requests.push(
                    self.send_once(endpoint, batch.iter().map(|index| calls[*index]).collect()),
                );
            }
            let outcomes = join_all(requests).await;
            attempt.record_wave(
                wave.into_iter().zip(outcomes),
                &mut endpoint.batch_limit.lock(),
                Instant::now(),
            );
        }
        attempt.finish()
    }

    /// Sends one request, subject to the concurrency limit and throttling.
    pub(crate) async fn send_once(
        &self,
        endpoint: &UpstreamEndpoint,
        calls: Vec<&UpstreamCall>,
    ) -> Vec<UpstreamCallResult> {
        let SharedUpstreamState { request_permits, throttle, .. } = &*self.shared;
        let _permit = request_permits.acquire().await.expect("the semaphore is never closed");
        if let Some(start) = throttle.reserve_send_time(calls.len() as u32, Instant::now()) {
            sleep_until(start).await;
        }
        let started_at = Instant::now();
        let outcomes = endpoint.send(&calls).await;
        metrics::histogram!("blockraft_fork_request_seconds").record(started_at.elapsed());
        for (call, outcome) in calls.iter().zip(&outcomes) {
            if outcome.as_ref().is_err_and(UpstreamError::is_rate_limit) {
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

    async fn provider() -> (TcpListener, UpstreamClient) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap()).parse().unwrap();
        let options = UpstreamOptions {
            uses_proxy: false,
            initial_backoff: Duration::ZERO,
            ..UpstreamOptions::default()
        };
        (listener, UpstreamClient::new(vec![url], options).unwrap())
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
                assert_eq!(upstream.shared.request_permits.available_permits(), 0);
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
