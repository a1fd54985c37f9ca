//! The timeouts of an RPC port.

use blockraft_primitives::limits::{
    RPC_BATCH_TIMEOUT_MS, RPC_IDLE_TIMEOUT_MS, RPC_REQUEST_READ_TIMEOUT_MS,
    RPC_WRITE_STALL_TIMEOUT_MS,
};
use std::time::Duration;

/// The timeouts of an RPC port.
#[derive(Clone, Copy, Debug)]
pub struct RpcTimeouts {
    /// Maximum time from the end of one request to the end of the next request's headers.
    pub idle: Duration,
    /// Maximum time to receive a request body.
    pub request_body: Duration,
    /// Maximum time for which a client may read none of its pending responses.
    pub write_stall: Duration,
    /// Maximum time to execute a whole JSON-RPC batch.
    pub batch: Duration,
}

impl Default for RpcTimeouts {
    fn default() -> Self {
        Self {
            idle: Duration::from_millis(RPC_IDLE_TIMEOUT_MS),
            request_body: Duration::from_millis(RPC_REQUEST_READ_TIMEOUT_MS),
            write_stall: Duration::from_millis(RPC_WRITE_STALL_TIMEOUT_MS),
            batch: Duration::from_millis(RPC_BATCH_TIMEOUT_MS),
        }
    }
}
