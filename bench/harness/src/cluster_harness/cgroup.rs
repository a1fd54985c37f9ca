//! Control groups that limit each process to a share of a core, or to an amount of memory. They are
//! removed on drop, or by the next run if this one is killed.
//!
//! Supports cgroup v1 (a hierarchy for each controller) and v2 (a unified hierarchy). A
//! short period makes a small quota behave like a slow processor, and not like one that stalls for
//! most of every 100 ms.

use anyhow::Context;
use procfs_core::{FromRead, MountEntry, ProcessCGroups};
use std::{
    fs,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

/// Length of the period over which a CPU quota is enforced, in microseconds.
pub const CPU_QUOTA_PERIOD_US: u64 = 10_000;
/// The smallest CPU quota per period that the kernel accepts, in microseconds. A tiny share
/// therefore needs a longer period.
const CPU_QUOTA_US_MIN: u64 = 1_000;
/// Name prefix of the parent cgroup; this process's id follows.
const PARENT_CGROUP_PREFIX: &str = "blockraft-scale-";
/// How long a cgroup may stay busy after its last process has ended.
const CGROUP_REMOVAL_TIMEOUT: Duration = Duration::from_secs(5);

/// The version of the kernel's cgroup interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CgroupVersion {
    V1,
    V2,
}

/// The control groups of one run, under a common parent. Dropping the value moves this process back
/// to its original group and removes them.
#[derive(Debug)]
pub struct CgroupTree {
    version: CgroupVersion,
    /// The parent cgroup of all groups of this run.
    parent_path: PathBuf,
    /// The cgroup that this process was in originally.
    original_path: PathBuf,
    child_paths: Vec<PathBuf>,
}

/// A control group that limits the CPU time or the memory of its processes.
#[derive(Clone, Debug)]
pub struct Cgroup {
    version: CgroupVersion,
    path: PathBuf,
}

impl CgroupTree {
    /// Creates the parent group for CPU quotas.
    pub fn new() -> anyhow::Result<Self> {
        Self::with_controller("cpu", "pass --quota 0 to run without quotas")
    }

    /// Finds a controller, removes the groups that killed runs left behind, and creates the parent
    /// group. Errors end with `remedy`.
    pub fn with_controller(controller: &str, remedy: &str) -> anyhow::Result<Self> {
        let mounts = Vec::<MountEntry>::from_file("/proc/mounts")?;
        let (version, root) = find_controller(controller, &mounts).with_context(|| {
            format!("this system has no {controller} cgroup controller: {remedy}")
        })?;
        remove_stale_cgroups(&root);
        let parent_path = root.join(format!("{PARENT_CGROUP_PREFIX}{}", std::process::id()));
        fs::create_dir(&parent_path).with_context(|| {
            format!("cannot create the cgroup {}: run as root, or {remedy}", parent_path.display())
        })?;
        let groups = Self {
            version,
            original_path: current_cgroup_dir(controller, version, &root),
            parent_path,
            child_paths: Vec::new(),
        };
        if version == CgroupVersion::V2 {
            for parent in [root.as_path(), &groups.parent_path] {
                fs::write(parent.join("cgroup.subtree_control"), format!("+{controller}")).with_context(|| {
                    format!("the {controller} cgroup controller is not available under {}: enable it, or {remedy}", parent.display())
                })?;
            }
        }
        Ok(groups)
    }

    /// Creates a child control group without a limit.
    pub fn create_child(&mut self, name: &str) -> anyhow::Result<Cgroup> {
        let path = self.parent_path.join(name);
        fs::create_dir(&path).with_context(|| format!("cannot create {}", path.display()))?;
        self.child_paths.push(path.clone());
        Ok(Cgroup { version: self.version, path })
    }

    /// Moves this process into the given cgroup.
    pub(crate) fn enter(&self, group: &Cgroup) -> anyhow::Result<()> {
        join_cgroup(&group.path)
    }

    /// Moves this process back to its original control group.
    pub(crate) fn leave(&self) -> anyhow::Result<()> {
        join_cgroup(&self.original_path)
    }

    /// Removes a cgroup whose processes have exited.
    pub fn remove(&mut self, group: &Cgroup) -> anyhow::Result<()> {
        self.child_paths.retain(|path| *path != group.path);
        remove_cgroup(&group.path)
    }
}

impl Drop for CgroupTree {
    fn drop(&mut self) {
        // Cleanup is best effort. The next run removes any leftovers.
        let _ = self.leave();
        for path in &self.child_paths {
            let _ = remove_cgroup(path);
        }
        let _ = remove_cgroup(&self.parent_path);
    }
}

impl Cgroup {
    /// Returns the path of `cgroup.procs`, to which a process id is written to join the group.
    pub fn procs_file(&self) -> PathBuf {
        self.path.join("cgroup.procs")
    }

    /// Sets the cgroup's CPU quota in percent of one core. `None` removes the limit.
    pub fn set_cpu_quota(&self, percent: Option<u64>) -> anyhow::Result<()> {
        let (period, quota) = period_and_quota(percent);
        match self.version {
            CgroupVersion::V1 => {
                self.write("cpu.cfs_period_us", &period.to_string())?;
                let quota = quota.map_or_else(|| "-1".to_owned(), |quota| quota.to_string());
                self.write("cpu.cfs_quota_us", &quota)
            }
            CgroupVersion::V2 => {
                let quota = quota.map_or_else(|| "max".to_owned(), |quota| quota.to_string());
                self.write("cpu.max", &format!("{quota} {period}"))
            }
        }
    }

    /// Limits the memory of the cgroup, including its page cache.
    pub fn set_memory_limit(&self, mib: u64) -> anyhow::Result<()> {
        let file = match self.version {
            CgroupVersion::V1 => "memory.limit_in_bytes",
            CgroupVersion::V2 => "memory.max",
        };
        self.write(file, &(mib << 20).to_string())
    }

    /// Returns the number of periods in which the cgroup was throttled by its CPU quota.
    pub fn throttled_periods(&self) -> anyhow::Result<u64> {
        let path = self.path.join("cpu.stat");
        let text =
            fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
        parse_throttled_periods(&text).with_context(|| {
            format!("the cgroup statistics in {} have no nr_throttled field", path.display())
        })
    }

    fn write(&self, file: &str, text: &str) -> anyhow::Result<()> {
        let path = self.path.join(file);
        fs::write(&path, text).with_context(|| format!("cannot write {text} to {}", path.display()))
    }
}

fn period_and_quota(percent: Option<u64>) -> (u64, Option<u64>) {
    let Some(percent) = percent else { return (CPU_QUOTA_PERIOD_US, None) };
    let period = CPU_QUOTA_PERIOD_US.max(CPU_QUOTA_US_MIN * 100 / percent.max(1));
    (period, Some((period * percent / 100).max(CPU_QUOTA_US_MIN)))
}

fn join_cgroup(group: &Path) -> anyhow::Result<()> {
    let path = group.join("cgroup.procs");
    fs::write(&path, std::process::id().to_string())
        .with_context(|| format!("cannot move the process into cgroup {}", group.display()))
}

/// Removes a control group, with retries, because a process that was just killed keeps its group
/// busy for a moment.
fn remove_cgroup(path: &Path) -> anyhow::Result<()> {
    let deadline = Instant::now() + CGROUP_REMOVAL_TIMEOUT;
    loop {
        match fs::remove_dir(path) {
            Err(_) if Instant::now() < deadline && path.exists() => {
                std::thread::sleep(Duration::from_millis(20));
            }
            Err(error) if path.exists() => {
                return Err(error).with_context(|| format!("cannot remove {}", path.display()));
            }
            _ => return Ok(()),
        }
    }
}

/// Removes the cgroups of killed runs, which are empty and whose owning process no longer exists.
fn remove_stale_cgroups(root: &Path) {
    for entry in fs::read_dir(root).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let Some(pid) = name.to_str().and_then(|name| name.strip_prefix(PARENT_CGROUP_PREFIX))
        else {
            continue;
        };
        if Path::new("/proc").join(pid).exists() {
            continue;
        }
        let children = fs::read_dir(entry.path()).into_iter().flatten().flatten();
        for child in children.filter(|child| child.path().is_dir()) {
            // A group that still has a process remains, for an operator to inspect.
            let _ = fs::remove_dir(child.path());
        }
        let _ = fs::remove_dir(entry.path());
    }
}

/// Returns the mount point of a controller's cgroup v1 hierarchy, or else of the cgroup v2
/// hierarchy.
fn find_controller(controller: &str, mounts: &[MountEntry]) -> Option<(CgroupVersion, PathBuf)> {
    let v1_mount = mounts
        .iter()
        .find(|mount| mount.fs_vfstype == "cgroup" && mount.fs_mntops.contains_key(controller));
    let v2_mount = || mounts.iter().find(|mount| mount.fs_vfstype == "cgroup2");
    v1_mount
        .map(|mount| (CgroupVersion::V1, mount.fs_file.clone().into()))
        .or_else(|| v2_mount().map(|mount| (CgroupVersion::V2, mount.fs_file.clone().into())))
}

fn current_cgroup_dir(controller: &str, version: CgroupVersion, root: &Path) -> PathBuf {
    let groups = ProcessCGroups::from_file("/proc/self/cgroup").ok();
    let path = groups.and_then(|groups| find_cgroup_path(controller, version, groups));
    root.join(path.unwrap_or_default().trim_start_matches('/'))
}

/// Returns the path of a process's group in the hierarchy of a controller.
fn find_cgroup_path(
    controller: &str,
    version: CgroupVersion,
    groups: ProcessCGroups,
) -> Option<String> {
    let group = groups.into_iter().find(|group| match version {
        CgroupVersion::V1 => group.controllers.iter().any(|name| name == controller),
        CgroupVersion::V2 => group.hierarchy == 0,
    });
    group.map(|group| group.pathname)
}

fn parse_throttled_periods(stat: &str) -> Option<u64> {
    stat.lines().find_map(|line| line.strip_prefix("nr_throttled ")?.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_controller_is_found_in_cgroup_v1_and_v2() {
        let find = |text: &str| {
            find_controller("cpu", &Vec::<MountEntry>::from_read(text.as_bytes()).unwrap())
        };
        let both = "cgroup /sys/fs/cgroup/cpu,cpuacct cgroup rw,cpu,cpuacct 0 0\n\
                    cgroup2 /sys/fs/cgroup/unified cgroup2 rw 0 0\n";
        let found = find(both);
        assert_eq!(found, Some((CgroupVersion::V1, "/sys/fs/cgroup/cpu,cpuacct".into())));
        let found = find("cgroup2 /sys/fs/cgroup cgroup2 rw,nosuid 0 0\n");
        assert_eq!(found, Some((CgroupVersion::V2, "/sys/fs/cgroup".into())));
        assert_eq!(find("proc /proc proc rw 0 0\n"), None);
    }

    #[test]
    fn small_cpu_quota_uses_a_longer_cgroup_period() {
        assert_eq!(period_and_quota(None), (10_000, None));
        assert_eq!(period_and_quota(Some(20)), (10_000, Some(2_000)));
        assert_eq!(period_and_quota(Some(300)), (10_000, Some(30_000)));
        assert_eq!(period_and_quota(Some(1)), (100_000, Some(1_000)));
    }

    #[test]
    fn cgroup_path_and_throttle_count_are_parsed() {
        let text = "5:cpuset:/\n4:cpu,cpuacct:/a/b\n0::/c\n";
        let find = |version| {
            find_cgroup_path("cpu", version, ProcessCGroups::from_read(text.as_bytes()).unwrap())
        };
        assert_eq!(find(CgroupVersion::V1).unwrap(), "/a/b");
        assert_eq!(find(CgroupVersion::V2).unwrap(), "/c");
        assert_eq!(
            parse_throttled_periods("nr_periods 10\nnr_throttled 7\nthrottled_time 5\n"),
            Some(7)
        );
        assert_eq!(parse_throttled_periods(""), None);
    }
}
