//! Connection draining between the stop signal and shutdown: `/readyz` returns 503 so that load
//! balancers send clients elsewhere, while all other requests are still served.

use parking_lot::Mutex;
use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The reason that a draining port gives. The shipped configuration of HAProxy matches on it.
pub const STOPPING_REASON: &str = "this node is stopping";

/// Minimum time for which a stopping node keeps serving, when `/readyz` is being probed. It covers
/// two probes of most load balancers.
const ADAPTIVE_DRAIN_MIN: Duration = Duration::from_secs(1);
/// Maximum time for which a stopping node keeps serving, when `/readyz` is being probed.
const ADAPTIVE_DRAIN_MAX: Duration = Duration::from_secs(10);
/// The longest interval between `/readyz` probes that still counts as periodic.
const PROBE_INTERVAL_MAX: Duration = Duration::from_secs(30);
/// How late a periodic `/readyz` probe may arrive before it counts as overdue.
const PROBE_DELAY_TOLERANCE: Duration = Duration::from_millis(300);

/// How long a stopping node keeps serving requests, with `/readyz` returning 503, before it shuts
/// down.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ShutdownDrainPolicy {
    /// Drains for two probe intervals, between 1 and 10 s, if `/readyz` is probed regularly.
    /// Otherwise no delay.
    #[default]
    Adaptive,
    /// Drains for a fixed duration.
    Fixed(Duration),
}

/// The cancellation tokens for the stages of a port's shutdown. Each stage includes those before
/// it.
#[derive(Clone, Debug)]
pub struct ShutdownTokens {
    /// Cancelled to close all WebSockets and refuse new ones.
    pub websockets: CancellationToken,
    /// Cancelled to stop accepting requests.
    pub requests: CancellationToken,
    /// Cancelled to close all connections.
    pub connections: CancellationToken,
}

impl Default for ShutdownTokens {
    fn default() -> Self {
        let connections = CancellationToken::new();
        let requests = connections.child_token();
        Self { websockets: requests.child_token(), requests, connections }
    }
}

impl ShutdownTokens {
    /// Runs a task that the port needs until the port closes. If the task ends or panics first, the
    /// port closes.
    pub fn run_critical<F: Future<Output = ()> + Send>(
        &self,
        task: F,
    ) -> impl Future<Output = ()> + Send + use<F> {
        let requests = self.requests.clone();
        async move {
            let _closes = requests.drop_guard_ref();
            requests.run_until_cancelled(task).await;
        }
    }
}

/// The state behind `/readyz`: whether the node is stopping, and how often it is probed.
#[derive(Debug, Default)]
pub struct DrainState {
    stopping: AtomicBool,
    last_probe: Mutex<Option<ReadinessProbe>>,
}

#[derive(Clone, Copy, Debug)]
struct ReadinessProbe {
    received_at: Instant,
    /// The estimated probe interval: the time since the previous probe, or slightly less than an
    /// earlier, longer interval, because several load balancers may probe.
    interval: Duration,
}

impl DrainState {
    /// Records a probe of `/readyz`, and updates the estimated probe interval.
    pub fn record_probe(&self, received_at: Instant) {
        let mut last = self.last_probe.lock();
        let interval = last.map_or(PROBE_INTERVAL_MAX, |previous| {
            let since = received_at.duration_since(previous.received_at);
            if previous.interval < PROBE_INTERVAL_MAX {
                since.max(previous.interval * 3 / 4)
            } else {
                since
            }
        });
        *last = Some(ReadinessProbe { received_at, interval });
    }

    /// Makes `/readyz` return 503, and returns how long the node should keep serving.
    pub fn start_drain(&self, drain: ShutdownDrainPolicy, now: Instant) -> Duration {
        self.stopping.store(true, Ordering::Relaxed);
        match drain {
            ShutdownDrainPolicy::Fixed(time) => time,
            ShutdownDrainPolicy::Adaptive => {
                self.last_probe.lock().map_or(Duration::ZERO, |last| last.drain_duration(now))
            }
        }
    }

    /// Returns whether draining has begun.
    pub fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Relaxed)
    }
}

impl ReadinessProbe {
    /// Returns how long a stopping node must keep serving to see two more `/readyz` probes; zero if
    /// probes are overdue or not periodic.
    fn drain_duration(self, now: Instant) -> Duration {
        let two_intervals = self.interval * 2 + PROBE_DELAY_TOLERANCE;
        if now.duration_since(self.received_at) > two_intervals
            || self.interval >= PROBE_INTERVAL_MAX
        {
            return Duration::ZERO;
        }
        two_intervals.clamp(ADAPTIVE_DRAIN_MIN, ADAPTIVE_DRAIN_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the drain time in milliseconds at `now_ms`, after probes at these times.
    fn drain_ms_after_probes(probe_times_ms: &[u64], now_ms: u64) -> u128 {
        let start = Instant::now();
        let probes = DrainState::default();
        let received_at = |ms| start + Duration::from_millis(ms);
        probe_times_ms.iter().for_each(|ms| probes.record_probe(received_at(*ms)));
        let time = probes.start_drain(ShutdownDrainPolicy::Adaptive, received_at(now_ms));
        assert!(probes.is_stopping());
        time.as_millis()
    }

    #[test]
    fn graceful_shutdown_keeps_serving_for_two_observed_readiness_probe_intervals() {
        let rows: [(&[u64], u64, u128); 8] = [
            (&[], 5_000, 0),
            (&[100], 200, 0),
            // A balancer every 500 ms and one every 2 s.
            (&[0, 500, 1_000], 1_400, 1_300),
            (&[0, 2_000, 4_000], 5_900, 4_300),
            // A script that waited for the start, and has gone.
            (&[0, 100, 200], 300, 1_000),
            (&[0, 100, 200], 3_000, 0),
            // Two balancers, a moment apart.
            (&[0, 10, 500, 510, 1_000, 1_010], 1_200, 1_035),
            (&[0, 10_000, 20_000], 29_000, 10_000),
        ];
        for (probe_times_ms, now_ms, expected) in rows {
            assert_eq!(
                drain_ms_after_probes(probe_times_ms, now_ms),
                expected,
                "{probe_times_ms:?} at {now_ms}"
            );
        }
    }

    #[test]
    fn configured_drain_duration_is_honoured() {
        let time = Duration::from_millis(7);
        assert_eq!(
            DrainState::default().start_drain(ShutdownDrainPolicy::Fixed(time), Instant::now()),
            time
        );
    }
}
