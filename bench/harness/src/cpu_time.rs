//! CPU time of processes.

use anyhow::Context;
use nix::time::{ClockId, clock_gettime};
use procfs_core::{FromRead, process::Stat};

/// Milliseconds in a clock tick of `/proc/PID/stat`: `sysconf(_SC_CLK_TCK)` is 100 on every Linux.
const PROC_STAT_TICK_MS: u64 = 10;

/// Returns the user and system CPU time that all threads of a process have used so far, in
/// milliseconds. Fails if there is no such process.
pub fn process_cpu_ms(pid: u32) -> anyhow::Result<u64> {
    if !cfg!(target_os = "linux") {
        return cpu_ms_from_ps(pid);
    }
    let stat = Stat::from_file(format!("/proc/{pid}/stat"))?;
    Ok((stat.utime + stat.stime) * PROC_STAT_TICK_MS)
}

/// Returns the CPU time of a process in milliseconds, without the 10 ms granularity of
/// [`process_cpu_ms`]. Returns `None` if the process has exited, or the system has no such clock.
pub fn precise_cpu_ms(pid: u32) -> Option<f64> {
    #[cfg(all(target_os = "linux", not(portable)))]
    let clock = ClockId::pid_cpu_clock_id(nix::unistd::Pid::from_raw(pid as i32)).ok();
    #[cfg(any(not(target_os = "linux"), portable))]
    let clock = (pid == std::process::id())
        .then_some(ClockId::from_raw(nix::libc::CLOCK_PROCESS_CPUTIME_ID));
    let time = clock?.now().ok()?;
    Some(time.tv_sec() as f64 * 1e3 + time.tv_nsec() as f64 / 1e6)
}

/// Returns the CPU time of each process in milliseconds, as precisely as the system allows.
pub(crate) fn read_cpu_times_ms(pids: &[u32]) -> anyhow::Result<Vec<f64>> {
    let read = |pid: &u32| match precise_cpu_ms(*pid) {
        Some(ms) => Ok(ms),
        None => Ok(process_cpu_ms(*pid)? as f64),
    };
    pids.iter().map(read).collect()
}

/// Returns the current reading of a clock, in seconds.
pub fn clock_seconds(clock: ClockId) -> f64 {
    let time = clock_gettime(clock).expect("the clock exists");
    time.tv_sec() as f64 + time.tv_nsec() as f64 / 1e9
}

/// Calls `run`, and returns the seconds that it took on `clock`, and its result.
pub fn measure_seconds<T>(clock: ClockId, run: impl FnOnce() -> T) -> (f64, T) {
    let start = clock_seconds(clock);
    let result = run();
    (clock_seconds(clock) - start, result)
}

/// Queries `ps` for the CPU time of a process, on systems without `/proc`.
fn cpu_ms_from_ps(pid: u32) -> anyhow::Result<u64> {
    let output =
        std::process::Command::new("ps").args(["-o", "time=", "-p", &pid.to_string()]).output();
    parse_ps_time(&String::from_utf8_lossy(&output.context("cannot run ps")?.stdout))
        .with_context(|| format!("ps reports no CPU time for process {pid}"))
}

/// Converts `[hours:]minutes:seconds[.fraction]` to milliseconds.
fn parse_ps_time(text: &str) -> Option<u64> {
    let seconds = text
        .trim()
        .split(':')
        .try_fold(0.0, |sum, part| Some(sum * 60.0 + part.parse::<f64>().ok()?))?;
    Some((seconds * 1e3).round() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn measured_process_cpu_time_matches_its_cpu_clock() {
        let pid = std::process::id();
        let clock_ms = || precise_cpu_ms(pid).unwrap() as u64;
        while clock_ms() < 10 * PROC_STAT_TICK_MS {}
        let before = clock_ms();
        let reading = process_cpu_ms(pid).unwrap();
        let after = clock_ms();
        // User time and system time are each rounded down to a tick, and either source may lag by a
        // scheduler tick.
        let expected = before - 5 * PROC_STAT_TICK_MS..=after + 5 * PROC_STAT_TICK_MS;
        assert!(expected.contains(&reading), "{reading} ms, expected {expected:?}");
        assert!(process_cpu_ms(u32::MAX).is_err());
    }

    #[test]
    fn ps_times_are_converted_to_milliseconds() {
        assert_eq!(
            ["  1:02.35\n", "01:00:02", ""].map(parse_ps_time),
            [Some(62_350), Some(3_602_000), None]
        );
    }
}
