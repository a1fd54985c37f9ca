//! Middleware that counts and times calls by method.

use super::{InnerRpcService, method_routes::MethodRoutes};
use crate::response::CallResponse;
use alloy_primitives::map::HashMap;
use futures::FutureExt;
use jsonrpsee::{core::middleware::Batch, types::Request};
use metrics::{Counter, Histogram, counter, histogram};
use std::sync::{Arc, OnceLock};
use tokio::time::Instant;

#[derive(Clone)]
pub(super) struct MetricsLayer<S> {
    inner: S,
    /// The metrics of each RPC method. They are registered at its first call, so that unused
    /// methods stay off the metrics page.
    methods: Arc<HashMap<&'static str, OnceLock<Arc<MethodMetrics>>>>,
}

/// The metrics of one method.
struct MethodMetrics {
    method: &'static str,
    started: Counter,
    successful: Counter,
    duration: Histogram,
}

impl<S> MetricsLayer<S> {
    pub(super) fn new(inner: S, routes: &MethodRoutes) -> Self {
        let methods = routes.keys().map(|name| (*name, OnceLock::new())).collect();
        Self { inner, methods: Arc::new(methods) }
    }

    /// Counts the start of a call; `None` for a method that is not served.
    fn record_call_start(&self, method: &str) -> Option<Arc<MethodMetrics>> {
        let Some((&method, series)) = self.methods.get_key_value(method) else {
            counter!("blockraft_rpc_server_calls_unknown_total").increment(1);
            return None;
        };
        let series = series.get_or_init(|| Arc::new(MethodMetrics::new(method)));
        series.started.increment(1);
        Some(series.clone())
    }
}

impl MethodMetrics {
    fn new(method: &'static str) -> Self {
        Self {
            method,
            started: counter!("blockraft_rpc_server_calls_started_total", "method" => method),
            successful: counter!("blockraft_rpc_server_calls_successful_total", "method" => method),
            duration: histogram!("blockraft_rpc_server_call_duration_seconds", "method" => method),
        }
    }

    fn record_call_end(&self, response: &CallResponse, seconds: f64) {
        self.duration.record(seconds);
        if response.is_success() {
            self.successful.increment(1);
        } else {
            counter!("blockraft_rpc_server_calls_failed_total", "method" => self.method)
                .increment(1);
        }
    }
}

impl<S: InnerRpcService> InnerRpcService for MetricsLayer<S> {
    fn call<'a>(&self, request: Request<'a>) -> impl Future<Output = CallResponse> + Send + 'a {
        let series = self.record_call_start(&request.method);
        let started_at = Instant::now();
        self.inner.call(request).map(move |response| {
            if let Some(series) = series {
                series.record_call_end(&response, started_at.elapsed().as_secs_f64());
            }
            response
        })
    }

    fn batch<'a>(&self, batch: Batch<'a>) -> impl Future<Output = Vec<CallResponse>> + Send + 'a {
        let series: Vec<_> = batch
            .iter()
            .map(|entry| self.record_call_start(entry.as_ref().ok()?.method_name()))
            .collect();
        let started_at = Instant::now();
        self.inner.batch(batch).map(move |responses| {
            let seconds = started_at.elapsed().as_secs_f64();
            for (series, response) in series.into_iter().zip(&responses) {
                if let Some(series) = series {
                    series.record_call_end(response, seconds);
                }
            }
            responses
        })
    }
}
