//! The time limits of `debug_trace*`: the client's `timeout` for each transaction, within the
//! operator's maximum for the request.

use crate::{
    context::{RpcApi, workers::CancelToken},
    error::{RpcError, RpcResult},
};
use alloy_rpc_types_trace::geth::{GethDebugTracerType, GethDebugTracingOptions};
use blockraft_primitives::limits::{
    RPC_DEVELOPMENT_TRACE_TIMEOUT_MS, RPC_EVM_TIMEOUT_MS, RPC_READ_TIMEOUT_MS, RPC_TRACE_TIMEOUT_MS,
};
use std::time::Duration;

/// geth's error for a transaction whose trace exceeds `timeout`.
pub(super) const EXECUTION_TIMEOUT: &str = "execution timeout";

/// The time limits of one `debug_trace*` request. Waiting for a worker thread does not count.
#[derive(Clone, Debug)]
pub(super) struct TraceTimeouts {
    pub(super) cancel: CancelToken,
    per_transaction: Duration,
    pub(super) per_request: Duration,
}

impl TraceTimeouts {
    /// Starts a trace request's time limits, which replace the default limit of an EVM call.
    pub(super) fn start(
        api: &RpcApi,
        options: &GethDebugTracingOptions,
        cancel: &CancelToken,
    ) -> RpcResult<Self> {
        let is_script = matches!(options.tracer, Some(GethDebugTracerType::JsTracer(_)));
        let per_transaction = match &options.timeout {
            Some(text) => parse_go_duration(text).ok_or_else(|| {
                RpcError::server(format!(
                    "time: invalid duration {text:?}: write a timeout as \"10s\" or \"1m30s\""
                ))
            })?,
            None if api.rules.calls.has_extended_timeout && !is_script => {
                Duration::from_millis(RPC_READ_TIMEOUT_MS)
            }
            None => Duration::from_millis(RPC_EVM_TIMEOUT_MS),
        };
        let default_ms = if api.has_test_methods() {
            RPC_DEVELOPMENT_TRACE_TIMEOUT_MS
        } else {
            RPC_TRACE_TIMEOUT_MS
        };
        let per_request = api.trace_timeout.unwrap_or_else(|| Duration::from_millis(default_ms));
        let timeouts = Self { cancel: cancel.clone(), per_transaction, per_request };
        timeouts.set_request_deadline();
        Ok(timeouts)
    }

    /// Runs the trace of one transaction. The request fails if the trace exceeds `timeout`.
    pub(super) fn run_with_transaction_timeout<T>(&self, trace: impl FnOnce() -> T) -> T {
        let deadline = self.cancel.deadline_after(self.per_transaction);
        if deadline < self.per_request {
            self.cancel.set_deadline(deadline, RpcError::server(EXECUTION_TIMEOUT));
        }
        let traced = trace();
        self.set_request_deadline();
        traced
    }

    /// Starts the `timeout` of one transaction, and returns a function that reports whether it has
    /// expired.
    pub(super) fn start_transaction_timer(&self) -> impl Fn() -> bool {
        let deadline = self.cancel.deadline_after(self.per_transaction);
        move || self.cancel.running_time() >= deadline
    }

    fn set_request_deadline(&self) {
        let text = format!(
            "{EXECUTION_TIMEOUT}: this node allows {:?} for a request (--rpc.trace-timeout)",
            self.per_request
        );
        self.cancel.set_deadline(self.per_request, RpcError::server(text));
    }
}

/// Parses a duration in the syntax of Go's `time.ParseDuration`, except for negative ones.
fn parse_go_duration(text: &str) -> Option<Duration> {
    let is_numeric = |c: char| c.is_ascii_digit() || c == '.';
    let mut rest = text.strip_prefix('+').unwrap_or(text);
    let mut seconds = 0.0;
    if rest == "0" {
        return Some(Duration::ZERO);
    }
    loop {
        let (number, tail) = rest.split_at(rest.find(|c| !is_numeric(c))?);
        let (unit, tail) = tail.split_at(tail.find(is_numeric).unwrap_or(tail.len()));
        let unit_seconds = match unit {
            "ns" => 1e-9,
            "us" | "\u{b5}s" | "\u{3bc}s" => 1e-6,
            "ms" => 1e-3,
            "s" => 1.0,
            "m" => 60.0,
            "h" => 3600.0,
            _ => return None,
        };
        seconds += number.parse::<f64>().ok()? * unit_seconds;
        if tail.is_empty() {
            return Duration::try_from_secs_f64(seconds).ok();
        }
        rest = tail;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trace_timeouts_parse_as_go_durations() {
        for (text, micros) in [
            ("0", 0),
            ("300ms", 300_000),
            ("+1m30s", 90_000_000),
            (".5h", 1_800_000_000),
            ("2µs1000ns", 3),
        ] {
            assert_eq!(parse_go_duration(text), Some(Duration::from_micros(micros)), "{text}");
        }
        for text in ["", "5", "s", "-1s", "1 s", "1d", "1s2", "1.2.3s", "99999999999999999999999h"]
        {
            assert_eq!(parse_go_duration(text), None, "{text}");
        }
    }
}
