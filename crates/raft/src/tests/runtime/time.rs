//! The clock and timers for tests: simulated on a simulator's thread, and real on any other.

use crate::{
    runtime_abstraction::system,
    tests::sim::executor::{self, SimTimer, is_simulated},
};
use futures::{FutureExt, future::Either};
use std::{
    io,
    ops::{Add, AddAssign, Sub, SubAssign},
    pin::Pin,
    sync::LazyLock,
    task::{Context, Poll},
    time::Duration,
};

/// The instant at which every simulation begins.
static SIMULATION_EPOCH: LazyLock<system::Instant> = LazyLock::new(system::Instant::now);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Instant(system::Instant);

impl Instant {
    pub(crate) fn now() -> Self {
        Self(if is_simulated() {
            *SIMULATION_EPOCH + executor::now()
        } else {
            system::Instant::now()
        })
    }

    pub(crate) fn elapsed(&self) -> Duration {
        Self::now() - *self
    }
}

impl openraft::Instant for Instant {
    fn now() -> Self {
        Self::now()
    }

    fn checked_add(&self, duration: Duration) -> Option<Self> {
        self.0.checked_add(duration).map(Self)
    }

    fn checked_sub(&self, duration: Duration) -> Option<Self> {
        self.0.checked_sub(duration).map(Self)
    }
}

impl Add<Duration> for Instant {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        Self(self.0 + duration)
    }
}

impl AddAssign<Duration> for Instant {
    fn add_assign(&mut self, duration: Duration) {
        self.0 += duration;
    }
}

impl Sub<Duration> for Instant {
    type Output = Self;

    fn sub(self, duration: Duration) -> Self {
        Self(self.0 - duration)
    }
}

impl SubAssign<Duration> for Instant {
    fn sub_assign(&mut self, duration: Duration) {
        self.0 -= duration;
    }
}

impl Sub for Instant {
    type Output = Duration;

    fn sub(self, earlier: Self) -> Duration {
        self.0 - earlier.0
    }
}

pub(crate) type SleepFuture = Either<SimTimer, Pin<Box<tokio::time::Sleep>>>;

pub(crate) fn sleep(duration: Duration) -> SleepFuture {
    if is_simulated() {
        Either::Left(SimTimer::at(executor::now() + duration))
    } else {
        Either::Right(Box::pin(system::sleep(duration)))
    }
}

pub(crate) struct TimeoutFuture<F> {
    future: Pin<Box<F>>,
    deadline: SleepFuture,
}

pub(crate) fn timeout<F: Future>(duration: Duration, future: F) -> TimeoutFuture<F> {
    TimeoutFuture { future: Box::pin(future), deadline: sleep(duration) }
}

pub(crate) fn timeout_at<F: Future>(deadline: Instant, future: F) -> TimeoutFuture<F> {
    timeout(deadline - Instant::now(), future)
}

impl<F: Future> Future for TimeoutFuture<F> {
    type Output = io::Result<F::Output>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        if let Poll::Ready(output) = self.future.poll_unpin(cx) {
            return Poll::Ready(Ok(output));
        }
        self.deadline.poll_unpin(cx).map(|()| Err(io::ErrorKind::TimedOut.into()))
    }
}
