//! Waits for a condition, with a deadline.

use std::{
    thread,
    time::{Duration, Instant},
};

/// How long a test waits for a condition before it fails. It is long enough for a busy machine.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Blocks until `probe` returns a value. Panics after [`WAIT_TIMEOUT`].
#[track_caller]
pub fn wait_until<T>(what: &str, probe: impl FnMut() -> Option<T>) -> T {
    let Some(value) = try_wait_until(probe) else { panic!("{what}: not within {WAIT_TIMEOUT:?}") };
    value
}

/// Polls until `probe` returns a value. Panics after `timeout`.
#[allow(clippy::future_not_send, reason = "the future is `Send` if the probe is")]
pub async fn eventually<T>(
    what: &str,
    timeout: Duration,
    mut probe: impl AsyncFnMut() -> Option<T>,
) -> T {
    let deadline = Instant::now() + timeout;
    loop {
        if let Some(value) = probe().await {
            return value;
        }
        assert!(Instant::now() < deadline, "{what}: not within {timeout:?}");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Blocks until `probe` returns a value. Returns `None` after [`WAIT_TIMEOUT`].
pub(crate) fn try_wait_until<T>(mut probe: impl FnMut() -> Option<T>) -> Option<T> {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        let value = probe();
        if value.is_some() || Instant::now() >= deadline {
            return value;
        }
        thread::sleep(POLL_INTERVAL);
    }
}
