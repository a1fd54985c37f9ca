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
/// It holds a [`PositionMiss`].
pub const BEHIND_HEADER: HeaderName = HeaderName::from_static("x-blockraft-behind");

/// The longest wait of one attempt for a position, in milliseconds. It is shorter than a write's
/// deadline, which probes extend only once the request runs.
pub const POSITION_WAIT_MS_MAX: u64 = 2_000;

/// The log entry that a member must have applied before it serves a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MinPosition {
    /// The index of the entry.
    pub index: u64,
    /// The id of the entry's leadership. Without one, a member also serves the request after a read
    /// barrier.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leadership: Option<u64>,
    /// How long the member waits before it returns the request.
    pub wait_ms: u64,
}

/// The reason why a member does not serve a request with a [`MinPosition`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum PositionMiss {
    /// The member has not reached the position in time, or is in quarantine.
    #[default]
    Behind,
    /// The member lacks the entry after a read barrier, so the cluster has lost it.
    Lost,
}

impl MinPosition {
    /// The position that demands a read barrier, because no log reaches it.
    pub const READ_BARRIER: Self =
        Self { index: u64::MAX, leadership: None, wait_ms: POSITION_WAIT_MS_MAX };

    /// Returns the end of the wait of a request that arrived at this time.
    pub fn deadline(self, arrived_at: Instant) -> Instant {
        arrived_at + Duration::from_millis(self.wait_ms.min(POSITION_WAIT_MS_MAX))
    }
}
