//! Spaces requests out after a provider has reported a rate limit.

use parking_lot::Mutex;
use std::time::Duration;
use tokio::time::Instant;

/// The compute units that providers charge for a read, on average.
const COMPUTE_UNITS_PER_CALL: u32 = 17;
/// How long throttling lasts after the last rate-limit response.
const THROTTLE_DURATION: Duration = Duration::from_secs(10);

pub(crate) struct RateLimitThrottle {
    /// The rate limit in compute units per second. `None` disables throttling.
    compute_units_per_second: Option<u32>,
    /// The earliest time of the next request, and the time at which throttling ends.
    schedule: Mutex<Option<(Instant, Instant)>>,
}

impl RateLimitThrottle {
    pub(crate) fn new(compute_units_per_second: Option<u32>) -> Self {
        Self { compute_units_per_second, schedule: Mutex::default() }
    }

    /// Starts or extends the throttling of upstream requests after a rate-limit response.
    pub(crate) fn start(&self, now: Instant) {
        *self.schedule.lock() = Some((now, now + THROTTLE_DURATION));
    }

    /// Returns the time at which a request of `count` calls may be sent, while requests are
    /// throttled.
    pub(crate) fn reserve_send_time(&self, count: u32, now: Instant) -> Option<Instant> {
        let units_per_second = self.compute_units_per_second?.max(1);
        let mut schedule = self.schedule.lock();
        let (next, until) = schedule.as_mut().filter(|(_, until)| now < *until)?;
        let start = (*next).clamp(now, *until);
        *next =
            start + Duration::from_secs(1) * (count * COMPUTE_UNITS_PER_CALL) / units_per_second;
        Some(start)
    }
}
