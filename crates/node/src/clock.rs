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
pub(crate) struct WallClockSample {
    /// Unix time at the start of the monotonic clock, in milliseconds.
    start_unix_ms: u64,
}

/// The clock for block timestamps: the last verified wall-clock reading plus the monotonic time
/// since. A wall-clock jump therefore does not affect the chain's time until it has been compared
/// with the other members' clocks.
#[derive(Clone, Debug)]
pub(crate) struct BlockTimestampClock {
    monotonic: MonotonicClock,
    /// The adopted Unix time at the start of the monotonic clock, in milliseconds.
    start_unix_ms: Arc<AtomicU64>,
}

impl BlockTimestampClock {
    pub(crate) fn start() -> Self {
        let clock = Self { monotonic: MonotonicClock::start(), start_unix_ms: Arc::default() };
        clock.adopt_reading(clock.read_wall_clock());
        clock
    }

    /// Reads the wall clock.
    pub(crate) fn read_wall_clock(&self) -> WallClockSample {
        let start_unix_ms = Self::wall_clock_ms().saturating_sub(self.monotonic.elapsed_ticks().0);
        WallClockSample { start_unix_ms }
    }

    /// Returns the current Unix time according to `reading`, in milliseconds.
    pub(crate) fn unix_ms(&self, reading: WallClockSample) -> u64 {
        reading.start_unix_ms + self.monotonic.elapsed_ticks().0
    }

    /// Adopts a verified wall-clock reading as the base of block timestamps.
    pub(crate) fn adopt_reading(&self, reading: WallClockSample) {
        self.start_unix_ms.store(reading.start_unix_ms, Ordering::Relaxed);
    }

    /// Returns the system's Unix time in milliseconds, or 0 before 1970.
    pub(crate) fn wall_clock_ms() -> u64 {
        SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
    }

    pub(crate) fn now(&self) -> ClockReading {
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
pub(crate) fn thread_cpu_time() -> Option<Duration> {
    ClockId::CLOCK_THREAD_CPUTIME_ID.now().ok().map(Duration::from)
}

/// Runs a function and measures its duration and the process's CPU usage.
pub(crate) fn measure_run_time<T>(run: impl FnOnce() -> T) -> (T, ExecutionTime) {
    let stopwatch = Stopwatch::start();
    let cpu_start = process_cpu_time();
    let result = run();
    let cpu = process_cpu_time().zip(cpu_start).map(|(end, start)| end.saturating_sub(start));
    let wall_ns = stopwatch.elapsed_ns();
    let cpu_permille = cpu.and_then(|cpu| (cpu.as_nanos() as u64 * 1000).checked_div(wall_ns));
    (result, ExecutionTime { wall_ns, cpu_permille: cpu_permille.unwrap_or(1000) })
}

/// Measures the time elapsed since its creation.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Stopwatch(std::time::Instant);

impl Stopwatch {
    pub(crate) fn start() -> Self {
        Self(std::time::Instant::now())
    }

    /// Returns the time since the start.
    pub(crate) fn elapsed(self) -> Duration {
        self.0.elapsed()
    }

    /// Returns the nanoseconds since the start.
    pub(crate) fn elapsed_ns(self) -> u64 {
        self.0.elapsed().as_nanos() as u64
    }

    /// Records the time since the start as a stage of the pipeline.
    pub(crate) fn record_stage(self, stage: &'static str) {
        metrics::histogram!("blockraft_pipeline_stage_duration_seconds", "stage" => stage)
            .record(self.0.elapsed().as_secs_f64());
    }
}
