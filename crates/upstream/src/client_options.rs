//! The options of the upstream's JSON-RPC client: headers, timeouts, retries and rate limits.

use std::{fmt, time::Duration};

/// How long a failing call is retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UpstreamRetryPolicy {
    /// Retries every transient failure according to the options.
    Full,
    /// A broken connection or an HTTP server error is retried only once. For calls that have a
    /// fallback.
    Brief,
}

/// The options of an [`UpstreamClient`](crate::UpstreamClient). The defaults are anvil's.
#[derive(Clone)]
pub struct UpstreamOptions {
    /// The HTTP headers that are sent with every request, each as `Name: value`.
    pub headers: Vec<String>,
    /// The timeout of one attempt of a request.
    pub timeout: Duration,
    /// The number of retries after a transient failure. An attempt in which any call is served does
    /// not count.
    pub retry_count_max: u32,
    /// The delay before the first retry. Later delays double.
    pub initial_backoff: Duration,
    /// The provider's limit in compute units per second. `None` disables throttling.
    pub compute_units_per_second: Option<u32>,
    /// Whether every request fails without being sent.
    pub is_offline: bool,
    /// Whether state requests identify the block by number instead of by hash.
    pub reads_state_by_number: bool,
    /// Whether HTTP requests use the proxy that environment variables configure.
    pub uses_proxy: bool,
    /// Whether the user has specified the chain id, so that only the block hash of an
    /// [`UpstreamChainIdentity`](crate::UpstreamChainIdentity) is checked.
    pub trusts_chain_id: bool,
}

impl Default for UpstreamOptions {
    fn default() -> Self {
        Self {
            headers: Vec::new(),
            timeout: Duration::from_secs(45),
            retry_count_max: 5,
            initial_backoff: Duration::from_secs(1),
            compute_units_per_second: Some(330),
            is_offline: false,
            reads_state_by_number: false,
            uses_proxy: true,
            trusts_chain_id: false,
        }
    }
}

impl fmt::Debug for UpstreamOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("UpstreamOptions").field("timeout", &self.timeout).finish_non_exhaustive()
    }
}
