//! Memory and disk statistics from the operating system. The size of the memory is known on Linux
//! and macOS, and is `None` on other systems.

use crate::{StorageError, datadir::disk_space::disk_space};
use nix::sys::resource::{UsageWho, getrusage};
use std::{
    path::{Path, PathBuf},
    process::Command,
    sync::LazyLock,
};

/// Reads a kernel information file, such as one in `/proc`.
#[cfg(all(target_os = "linux", not(portable)))]
fn read_kernel_file(path: impl AsRef<Path>) -> Option<String> {
    std::fs::read_to_string(path).ok()
}

/// Returns `None`, because only Linux has these files.
#[cfg(not(all(target_os = "linux", not(portable))))]
fn read_kernel_file(_path: impl AsRef<Path>) -> Option<String> {
    None
}

/// Parses the number that follows `name` at the beginning of a line.
fn parse_named_number(text: &str, name: &str) -> Option<u64> {
    let line = text.lines().find_map(|line| line.strip_prefix(name))?;
    line.split_whitespace().next()?.parse().ok()
}

/// Returns the number of bytes that this user can still write to the disk that contains `path`,
/// which must exist.
pub fn free_disk_bytes(path: &Path) -> Result<u64, StorageError> {
    Ok(disk_space(path)?.free_bytes)
}

/// Returns the number of major page faults of this process so far, or 0 if it is unavailable.
pub(crate) fn major_page_fault_count() -> u64 {
    getrusage(UsageWho::RUSAGE_SELF).map_or(0, |usage| usage.major_page_faults().unsigned_abs())
}

/// Returns the number of pages that the calling thread has read or requested from disk so far.
/// Where the system does not count them by thread, it is that of the process.
pub fn thread_page_read_count() -> u64 {
    /// The system counts blocks of 512 bytes, if it counts any.
    const BLOCKS_PER_PAGE: u64 = 8;

    #[cfg(target_os = "linux")]
    let who = UsageWho::RUSAGE_THREAD;
    #[cfg(not(target_os = "linux"))]
    let who = UsageWho::RUSAGE_SELF;
    getrusage(who).map_or(0, |usage| {
        let requested = usage.block_reads().unsigned_abs() / BLOCKS_PER_PAGE;
        requested.max(usage.major_page_faults().unsigned_abs())
    })
}

/// Returns the memory limit of this process in bytes: the machine's memory, or a lower cgroup limit
/// such as a container's.
pub fn memory_limit_bytes() -> Option<u64> {
    let machine = machine_memory_bytes()?;
    let groups = read_kernel_file("/proc/self/cgroup").unwrap_or_default();
    let limits = cgroup_limit_files(&groups).into_iter().filter_map(|file| {
        // The value "max", which means no limit, fails to parse.
        read_kernel_file(file)?.trim().parse::<u64>().ok()
    });
    Some(limits.fold(machine, u64::min))
}

fn machine_memory_bytes() -> Option<u64> {
    /// The memory of a Mac. The system call needs unsafe code, so the program `sysctl` is run.
    static MACOS_MEMORY_BYTES: LazyLock<Option<u64>> = LazyLock::new(|| {
        read_printed_number(Command::new("/usr/sbin/sysctl").args(["-n", "hw.memsize"]))
    });
    if cfg!(target_os = "macos") {
        return *MACOS_MEMORY_BYTES;
    }
    Some(parse_named_number(&read_kernel_file("/proc/meminfo")?, "MemTotal:")? * 1024)
}

/// Runs a program that prints one number. Returns `None` if it fails or prints anything else.
fn read_printed_number(command: &mut Command) -> Option<u64> {
    let output = command.output().ok().filter(|output| output.status.success())?;
    std::str::from_utf8(&output.stdout).ok()?.trim().parse().ok()
}

/// Returns the files that may limit the memory of a process in these cgroups: those of its own
/// group and of its ancestors. In a container the paths may be the host's, of which only the root
/// of the mount exists.
fn cgroup_limit_files(groups: &str) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for line in groups.lines() {
        let mut parts = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(path)) = (parts.next(), parts.next()) else { continue };
        let (mount, names): (_, &[_]) = match controllers {
            // Above `memory.high`, the kernel throttles a process instead of killing it.
            "" => ("/sys/fs/cgroup", &["memory.max", "memory.high"]),
            _ if controllers.split(',').any(|name| name == "memory") => {
                ("/sys/fs/cgroup/memory", &["memory.limit_in_bytes"])
            }
            _ => continue,
        };
        for group in Path::new(path.trim_start_matches('/')).ancestors() {
            files.extend(names.iter().map(|name| Path::new(mount).join(group).join(name)));
        }
    }
    files
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_limit_lookup_covers_all_ancestor_cgroups() {
        let files = |groups| -> Vec<String> {
            cgroup_limit_files(groups).iter().map(|file| file.display().to_string()).collect()
        };
        assert_eq!(
            files("0::/a/b\n"),
            [
                "/sys/fs/cgroup/a/b/memory.max",
                "/sys/fs/cgroup/a/b/memory.high",
                "/sys/fs/cgroup/a/memory.max",
                "/sys/fs/cgroup/a/memory.high",
                "/sys/fs/cgroup/memory.max",
                "/sys/fs/cgroup/memory.high",
            ]
        );
        assert_eq!(
            files("5:cpu,cpuacct:/x\n4:memory:/a\n"),
            [
                "/sys/fs/cgroup/memory/a/memory.limit_in_bytes",
                "/sys/fs/cgroup/memory/memory.limit_in_bytes",
            ]
        );
        assert_eq!(files("nonsense\n"), Vec::<String>::new());
    }

    #[test]
    fn number_is_read_only_from_a_program_that_succeeds() {
        for (script, expected) in
            [("echo 17179869184", Some(16 << 30)), ("echo 1; exit 1", None), ("echo unknown", None)]
        {
            assert_eq!(read_printed_number(Command::new("sh").args(["-c", script])), expected);
        }
        assert_eq!(read_printed_number(&mut Command::new("/not/there")), None);
    }

    #[test]
    fn host_resources_are_detected() {
        let is_known = cfg!(any(all(target_os = "linux", not(portable)), target_os = "macos"));
        assert_eq!(memory_limit_bytes().is_some_and(|bytes| bytes > 0), is_known);
        assert!(free_disk_bytes(Path::new("/")).is_ok());
        assert!(free_disk_bytes(Path::new("/not/there")).is_err());
    }
}
