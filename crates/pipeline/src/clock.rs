//! The node's clocks, read here and passed on as arguments.
#![expect(clippy::disallowed_methods, reason = "this is the place where clocks are read")]

use blockraft_primitives::MonotonicMillis;
use blockraft_replica::ClockReading;
use blockraft_scheduler::{ExecutionTime, MonotonicMicros};
use nix::time::ClockId;
use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, SystemTime, UNIX_EPOCH},
};
use tokio::time::Instant;

/// A monotonic clock that starts at its creation.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MonotonicClock {
    started_at: Instant,
}

impl MonotonicClock {
    pub(crate) fn start() -> Self {
        Self { started_at: Instant::now() }
    }

    /// Returns the milliseconds since the clock started.
    fn elapsed_ticks(&self) -> MonotonicMillis {
        MonotonicMillis(self.started_at.elapsed().as_millis() as u64)
    }

    /// Returns the microseconds since the clock started.
    pub(crate) fn elapsed_micros(&self) -> MonotonicMicros {
        MonotonicMicros(self.started_at.elapsed().as_micros() as u64)
    }

    /// Returns the instant at which this clock shows `at`.
    pub(crate) fn instant_at(&self, at: MonotonicMicros) -> std::time::Instant {
        (self.started_at + Duration::from_micros(at.0)).into_std()
    }
}

/// One reading of the wall clock, stored as its offset from the monotonic clock.
#[derive(Clone, Copy, Debug)]
pub struct WallClockSample {
    /// Unix time at the start of the monotonic clock, in milliseconds.
    start_unix_ms: u64,
}

impl WallClockSample {
    /// Returns the reading of a clock that is `ahead_ms` milliseconds ahead of this one.
    #[must_use]
    pub const fn shifted_by(self, ahead_ms: i64) -> Self {
        Self { start_unix_ms: self.start_unix_ms.saturating_add_signed(ahead_ms) }
    }
}

/// The clock for block timestamps: the last verified wall-clock reading plus the monotonic time
/// since. A wall-clock jump therefore does not affect the chain's time until it has been compared
/// with the other members' clocks. A follower adopts its leader's time, so that its forecasts match
/// the leader's blocks.
#[derive(Clone, Debug)]
pub struct BlockTimestampClock {
    monotonic: MonotonicClock,
    /// The adopted Unix time at the start of the monotonic clock, in milliseconds.
    start_unix_ms: Arc<AtomicU64>,
}

impl BlockTimestampClock {
    /// Starts the clock at the current wall-clock time.
    pub fn start() -> Self {
        let clock = Self { monotonic: MonotonicClock::start(), start_unix_ms: Arc::default() };
        clock.adopt_reading(clock.read_wall_clock());
        clock
    }

    /// Reads the wall clock.
    pub fn read_wall_clock(&self) -> WallClockSample {
        let start_unix_ms = Self::wall_clock_ms().saturating_sub(self.monotonic.elapsed_ticks().0);
        WallClockSample { start_unix_ms }
    }

    /// Returns the current Unix time according to `reading`, in milliseconds.
    pub fn unix_ms(&self, reading: WallClockSample) -> u64 {
        reading.start_unix_ms + self.monotonic.elapsed_ticks().0
    }

    /// Adopts a verified wall-clock reading as the base of block timestamps.
    pub fn adopt_reading(&self, reading: WallClockSample) {
        self.start_unix_ms.store(reading.start_unix_ms, Ordering::Relaxed);
    }

    /// Returns the system's Unix time in milliseconds, or 0 before 1970.
    pub fn wall_clock_ms() -> u64 {
        SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
    }

    /// Returns the monotonic time and the adopted Unix time.
    pub fn now(&self) -> ClockReading {
        let monotonic = self.monotonic.elapsed_ticks();
        ClockReading {
            monotonic,
            unix_ms: self.start_unix_ms.load(Ordering::Relaxed) + monotonic.0,
        }
    }

    /// Returns the instant at which the monotonic clock reaches `tick`.
    pub(crate) fn instant_at_tick(&self, tick: MonotonicMillis) -> Instant {
        self.monotonic.started_at + Duration::from_millis(tick.0)
    }
}

/// A monotonic clock in microseconds. It starts at 1, so that 0 can mean "not measured".
#[derive(Clone, Copy, Debug)]
pub(crate) struct MicrosecondClock {
    started_at: std::time::Instant,
    started_unix_micros: u64,
}

impl MicrosecondClock {
    pub(crate) fn start() -> Self {
        let unix = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Self { started_at: std::time::Instant::now(), started_unix_micros: unix.as_micros() as u64 }
    }

    pub(crate) fn now(&self) -> u64 {
        1 + self.started_at.elapsed().as_micros() as u64
    }

    /// Converts a time of this clock to Unix microseconds.
    pub(crate) fn unix_micros(&self, at: u64) -> u64 {
        self.started_unix_micros + at
    }
}

/// Returns the current Unix time in seconds.
pub fn unix_now_seconds() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

/// Returns the CPU time that all threads of this process have used.
pub(crate) fn process_cpu_time() -> Option<Duration> {
    ClockId::CLOCK_PROCESS_CPUTIME_ID.now().ok().map(Duration::from)
}

/// Returns the CPU time that the calling thread has used.
pub fn thread_cpu_time() -> Option<Duration> {
    ClockId::CLOCK_THREAD_CPUTIME_ID.now().ok().map(Duration::from)
}

/// Runs a function on one of a block's `threads` threads, and measures the time that it would have
/// taken without the process's other work.
pub(crate) fn measure_run_time<T>(threads: usize, run: impl FnOnce() -> T) -> (T, ExecutionTime) {
    let stopwatch = Stopwatch::start();
    let read_clocks = || thread_cpu_time().zip(process_cpu_time());
    let start = read_clocks();
    let result = run();
    let clocks = start.zip(read_clocks());
    let elapsed = stopwatch.elapsed();

    let (thread_cpu, process_cpu) = match clocks {
        Some((start, end)) => (end.0.saturating_sub(start.0), end.1.saturating_sub(start.1)),
        None => (elapsed, elapsed),
    };
    (result, undisturbed_time(elapsed, thread_cpu, process_cpu, threads))
}

/// Returns the time that a thread would have needed if the block's `threads` threads had got all of
/// the process's CPU time.
fn undisturbed_time(
    elapsed: Duration,
    thread_cpu: Duration,
    process_cpu: Duration,
    threads: usize,
) -> ExecutionTime {
    let [elapsed, thread_cpu, process_cpu] =
        [elapsed, thread_cpu, process_cpu].map(|time| time.as_nanos().max(1));
    let wall_ns =
        (elapsed * thread_cpu * threads as u128 / process_cpu).max(thread_cpu).min(elapsed);
    let cpu_permille = (thread_cpu * 1000 / wall_ns).clamp(1, 1000);
    ExecutionTime { wall_ns: wall_ns as u64, cpu_permille: cpu_permille as u64 }
}

/// Measures the time elapsed since its creation.
#[derive(Clone, Copy, Debug)]
pub struct Stopwatch(std::time::Instant);

impl Stopwatch {
    /// Starts measuring.
    pub fn start() -> Self {
        Self(std::time::Instant::now())
    }

    /// Returns the time since the start.
    pub fn elapsed(self) -> Duration {
        self.0.elapsed()
    }

    /// Returns the nanoseconds since the start.
    pub(crate) fn elapsed_ns(self) -> u64 {
        self.0.elapsed().as_nanos() as u64
    }

    /// Records the time since the start as a stage of the pipeline.
    pub fn record_stage(self, stage: &'static str) {
        record_stage_time(stage, self.elapsed());
    }
}

/// Records the duration of a stage of the pipeline.
pub(crate) fn record_stage_time(stage: &'static str, time: Duration) {
    metrics::histogram!("blockraft_pipeline_stage_duration_seconds", "stage" => stage)
        .record(time.as_secs_f64());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn run_time_excludes_other_threads_but_not_a_cpu_quota() {
        // Elapsed time, CPU time of the thread and of the process, threads; time and CPU share.
        let rows = [
            ((100, 100, 100, 1), (100, 1000)),
            ((100, 100, 180, 1), (100, 1000)),
            ((100, 50, 100, 1), (50, 1000)),
            ((100, 25, 25, 1), (100, 250)),
            ((100, 10, 25, 1), (40, 250)),
            ((100, 10, 20, 2), (100, 100)),
            ((100, 100, 100, 8), (100, 1000)),
        ];
        for ((elapsed, thread, process, threads), (wall_ms, cpu_permille)) in rows {
            let [elapsed, thread, process] = [elapsed, thread, process].map(Duration::from_millis);
            assert_eq!(
                undisturbed_time(elapsed, thread, process, threads),
                ExecutionTime { wall_ns: wall_ms * 1_000_000, cpu_permille }
            );
        }
    }
}
