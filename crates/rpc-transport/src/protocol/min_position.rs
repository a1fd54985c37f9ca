//! The log positions with which the cluster address keeps reads from going back (decision 0033).
//!
//! A member reports its position with each response. The forwarder sends the highest that it has
//! passed on with each request, and the member applies that position before it serves the request.

use http::HeaderName;
use serde::{Deserialize, Serialize};
use std::time::Duration;
use tokio::time::Instant;

/// The response header with a member's [`VisibleLogPosition`](super::VisibleLogPosition).
pub const POSITION_HEADER: HeaderName = HeaderName::from_static("x-blockraft-position");
/// The request header with a [`MinPosition`].
pub const MIN_POSITION_HEADER: HeaderName = HeaderName::from_static("x-blockraft-min-position");
/// The response header of a member that has not reached a [`MinPosition`], and has run no call.
pub const BEHIND_HEADER: HeaderName = HeaderName::from_static("x-blockraft-behind");

/// The longest wait of one attempt for a position, in milliseconds. It is shorter than a write's
/// deadline, which probes extend only once the request runs.
pub const POSITION_WAIT_MS_MAX: u64 = 2_000;

/// The log entry that a member must have applied before it serves a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MinPosition {
    /// The index of the entry.
    pub index: u64,
    /// How long the member waits before it returns the request.
    pub wait_ms: u64,
}

impl MinPosition {
    /// Returns the end of a wait that starts now.
    pub fn deadline(self) -> Instant {
        Instant::now() + Duration::from_millis(self.wait_ms.min(POSITION_WAIT_MS_MAX))
    }
}
