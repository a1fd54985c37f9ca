//! What the operating system says of this process and of the machine it runs on: memory, disk, threads and files.
//! Systems other than Linux have `None` for what Linux says in `/proc`.

use crate::{StorageError, datadir::disk::disk_space};
use std::{
    fs,
    path::{Path, PathBuf},
};

/// Clock ticks of a second in `/proc`, on every architecture that Linux runs on here.
const TICKS_PER_SECOND: f64 = 100.0;

/// What a process uses now.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct ProcessUse {
    /// Processor time since it started, of all threads, seconds.
    pub cpu_seconds: f64,
    /// When it started, seconds since 1970.
    pub started_unix_seconds: f64,
    /// Memory that is in use, bytes.
    pub resident_bytes: u64,
    /// Memory in use that no file stands behind, bytes.
    pub anonymous_bytes: u64,
    /// Address space, bytes.
    pub virtual_bytes: u64,
    /// Threads.
    pub threads: u64,
    /// Open files and sockets.
    pub open_files: u64,
    /// Files and sockets that it may open.
    pub open_files_max: u64,
}

impl ProcessUse {
    /// What this process uses; `None` where there is no `/proc`.
    pub fn of_this_process() -> Option<Self> {
        let read = |name| kernel_file(format!("/proc/self/{name}"));
        let machine = kernel_file("/proc/stat")?;
        let open_files = fs::read_dir("/proc/self/fd").ok()?.count() as u64;
        Self::parse(&read("stat")?, &read("status")?, &read("limits")?, &machine, open_files)
    }

    fn parse(
        stat: &str,
        status: &str,
        limits: &str,
        machine: &str,
        open_files: u64,
    ) -> Option<Self> {
        // The program's name stands in brackets and may hold anything; the third field follows it.
        let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
        let ticks = |field: usize| fields.get(field - 3)?.parse::<f64>().ok();
        let kilobytes = |name| Some(value(status, name)? * 1024);
        let booted = machine.lines().find_map(|line| line.strip_prefix("btime "))?;
        let booted: f64 = booted.trim().parse().ok()?;
        let open_files_max = limits.lines().find_map(|line| line.strip_prefix("Max open files"));
        Some(Self {
            cpu_seconds: (ticks(14)? + ticks(15)?) / TICKS_PER_SECOND,
            started_unix_seconds: booted + ticks(22)? / TICKS_PER_SECOND,
            resident_bytes: kilobytes("VmRSS:")?,
            anonymous_bytes: kilobytes("RssAnon:")?,
            virtual_bytes: kilobytes("VmSize:")?,
            threads: value(status, "Threads:")?,
            open_files,
            // "unlimited" is no number.
            open_files_max: open_files_max?.split_whitespace().next()?.parse().unwrap_or(u64::MAX),
        })
    }
}

/// The text of a file in which Linux says something of itself.
#[cfg(all(target_os = "linux", not(portable)))]
fn kernel_file(path: impl AsRef<Path>) -> Option<String> {
    fs::read_to_string(path).ok()
}

/// Other systems have no such files.
#[cfg(not(all(target_os = "linux", not(portable))))]
fn kernel_file(_path: impl AsRef<Path>) -> Option<String> {
    None
}

/// The number behind a name at the beginning of a line.
fn value(text: &str, name: &str) -> Option<u64> {
    let line = text.lines().find_map(|line| line.strip_prefix(name))?;
    line.split_whitespace().next()?.parse().ok()
}

/// Bytes that this user can still write to the disk of `path`, which must exist.
pub fn free_disk_bytes(path: &Path) -> Result<u64, StorageError> {
    Ok(disk_space(path)?.free)
}

/// Memory that this process may use at most, bytes: the machine's, or less where a control group (a container's, say)
/// has a limit.
pub fn memory_limit_bytes() -> Option<u64> {
    let machine = kernel_file("/proc/meminfo")?;
    let machine = value(&machine, "MemTotal:")? * 1024;
    let groups = kernel_file("/proc/self/cgroup").unwrap_or_default();
    let limits = group_files(&groups).into_iter().filter_map(|file| {
        // "max" is no number.
        kernel_file(file)?.trim().parse::<u64>().ok()
    });
    Some(limits.fold(machine, u64::min))
}

/// The files that may limit the memory of a process with these control groups: its own group's, and those of the
/// groups around it. Within a container the paths may be those of the machine, where only the mount's root is there.
fn group_files(groups: &str) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for line in groups.lines() {
        let mut parts = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(path)) = (parts.next(), parts.next()) else { continue };
        let (mount, file) = match controllers {
            "" => ("/sys/fs/cgroup", "memory.max"),
            _ if controllers.split(',').any(|name| name == "memory") => {
                ("/sys/fs/cgroup/memory", "memory.limit_in_bytes")
            }
            _ => continue,
        };
        let path = Path::new(path.trim_start_matches('/'));
        files.extend(path.ancestors().map(|group| Path::new(mount).join(group).join(file)));
    }
    files
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_process_uses_is_read_from_its_files() {
        let mut stat = "42 (a name) with) S".to_owned();
        (4..=52).for_each(|field| stat += &format!(" {field}00"));
        let status =
            "Name:\ta\nVmSize:\t    2048 kB\nVmRSS:\t 1024 kB\nRssAnon:\t 512 kB\nThreads:\t7\n";
        let limits = "Limit  Soft Limit  Hard Limit  Units\nMax open files  1024  4096  files\n";
        let machine = "cpu 1 2 3\nbtime 1700000000\n";
        let expected = ProcessUse {
            cpu_seconds: 29.0,
            started_unix_seconds: 1_700_000_022.0,
            resident_bytes: 1 << 20,
            anonymous_bytes: 1 << 19,
            virtual_bytes: 1 << 21,
            threads: 7,
            open_files: 5,
            open_files_max: 1024,
        };
        let read = |stat: &str| ProcessUse::parse(stat, status, limits, machine, 5);
        assert_eq!(read(&stat), Some(expected));
        assert_eq!(read("42 (a name"), None);
    }

    #[test]
    fn a_groups_limit_is_looked_for_in_all_groups_around_it() {
        let files = |groups| -> Vec<String> {
            group_files(groups).iter().map(|file| file.display().to_string()).collect()
        };
        assert_eq!(
            files("0::/a/b\n"),
            [
                "/sys/fs/cgroup/a/b/memory.max",
                "/sys/fs/cgroup/a/memory.max",
                "/sys/fs/cgroup/memory.max",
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
    fn this_machine_says_what_it_has() {
        let used = ProcessUse::of_this_process();
        let has_files = cfg!(all(target_os = "linux", not(portable)));
        assert_eq!((used.is_some(), memory_limit_bytes().is_some()), (has_files, has_files));
        if let Some(used) = used {
            assert!(used.resident_bytes >= used.anonymous_bytes && used.threads > 0, "{used:?}");
            assert!(memory_limit_bytes() > Some(used.anonymous_bytes));
        }
        assert!(free_disk_bytes(Path::new("/")).is_ok());
        assert!(free_disk_bytes(Path::new("/not/there")).is_err());
    }
}
