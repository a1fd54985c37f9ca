//! The CPU time and file traffic of each thread of a process, from Linux's `/proc`.

use anyhow::Context;
use procfs_core::{
    FromRead,
    process::{Io, Schedstat, Stat},
};
use std::{collections::BTreeMap, ffi::OsString, fs, path::Path};

/// The counters of one thread.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ThreadUsage {
    pub(super) name: String,
    pub(super) cpu_ns: u64,
    pub(super) read_bytes: u64,
    pub(super) written_bytes: u64,
}

/// The counters of a process's threads, by thread id.
#[derive(Debug)]
pub(super) struct ProcessThreads(BTreeMap<OsString, ThreadUsage>);

impl ProcessThreads {
    pub(super) fn read(pid: u32) -> anyhow::Result<Self> {
        let path = format!("/proc/{pid}/task");
        let mut threads = BTreeMap::new();
        for task in fs::read_dir(&path).with_context(|| format!("cannot read {path}"))? {
            let task = task?;
            // A thread may have exited since the listing.
            if let Some(usage) = read_thread(&task.path()) {
                threads.insert(task.file_name(), usage);
            }
        }
        Ok(Self(threads))
    }

    /// Returns what each running thread has used since an earlier reading.
    pub(super) fn since(self, earlier: &Self) -> Vec<ThreadUsage> {
        let mut threads = Vec::new();
        for (id, mut usage) in self.0 {
            if let Some(earlier) = earlier.0.get(&id) {
                usage.cpu_ns = usage.cpu_ns.saturating_sub(earlier.cpu_ns);
                usage.read_bytes = usage.read_bytes.saturating_sub(earlier.read_bytes);
                usage.written_bytes = usage.written_bytes.saturating_sub(earlier.written_bytes);
            }
            threads.push(usage);
        }
        threads
    }
}

fn read_thread(task: &Path) -> Option<ThreadUsage> {
    let io = Io::from_file(task.join("io")).ok();
    Some(ThreadUsage {
        name: Stat::from_file(task.join("stat")).ok()?.comm,
        cpu_ns: Schedstat::from_file(task.join("schedstat")).ok()?.sum_exec_runtime,
        read_bytes: io.map_or(0, |io| io.rchar),
        written_bytes: io.map_or(0, |io| io.wchar),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usage_counts_from_the_earlier_reading_or_the_start_of_the_thread() {
        let thread = |cpu_ns, read_bytes, written_bytes| ThreadUsage {
            name: "block-0".to_owned(),
            cpu_ns,
            read_bytes,
            written_bytes,
        };
        let earlier = [("1", thread(10, 1, 2)), ("2", thread(9, 0, 0))];
        let later = [("1", thread(30, 5, 7)), ("3", thread(4, 0, 0))];
        let [earlier, later] = [earlier, later]
            .map(|threads| ProcessThreads(threads.map(|(id, usage)| (id.into(), usage)).into()));

        assert_eq!(later.since(&earlier), [thread(20, 4, 5), thread(4, 0, 0)]);
    }
}
