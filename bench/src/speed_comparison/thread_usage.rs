//! The CPU time and file traffic of each thread of a process, from Linux's `/proc`.

use anyhow::Context;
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
    let read = |file: &str| fs::read_to_string(task.join(file)).ok();
    parse_thread(&read("comm")?, &read("schedstat")?, &read("io").unwrap_or_default())
}

fn parse_thread(comm: &str, schedstat: &str, io: &str) -> Option<ThreadUsage> {
    let bytes = |key: &str| io.lines().find_map(|line| line.strip_prefix(key)?.parse().ok());
    Some(ThreadUsage {
        name: comm.trim_end().to_owned(),
        cpu_ns: schedstat.split_ascii_whitespace().next()?.parse().ok()?,
        read_bytes: bytes("rchar: ").unwrap_or(0),
        written_bytes: bytes("wchar: ").unwrap_or(0),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usage_counts_from_the_earlier_reading_or_the_start_of_the_thread() {
        let thread = |schedstat, io| parse_thread("block-0\n", schedstat, io).unwrap();
        let earlier =
            [("1", thread("10 2 7\n", "rchar: 1\nwchar: 2\n")), ("2", thread("9 9 9", ""))];
        let later = [("1", thread("30 5 9\n", "rchar: 5\nwchar: 7\n")), ("3", thread("4 1 1", ""))];
        let [earlier, later] = [earlier, later]
            .map(|threads| ProcessThreads(threads.map(|(id, usage)| (id.into(), usage)).into()));

        let name = "block-0".to_owned();
        let new = ThreadUsage { name: name.clone(), cpu_ns: 4, ..Default::default() };
        let old = ThreadUsage { name, cpu_ns: 20, read_bytes: 4, written_bytes: 5 };
        assert_eq!(later.since(&earlier), [old, new]);
    }
}
