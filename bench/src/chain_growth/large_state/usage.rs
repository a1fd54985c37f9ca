//! Reads the kernel's counters of a node's CPU time, and of the work of its disk.

use anyhow::Context;
use blockraft_harness::cpu_time::process_cpu_ms;
use procfs_core::{DiskStats, FromRead, process::Io};
use serde::Serialize;
use std::{os::unix::fs::MetadataExt, path::Path};

/// The unit of `/proc/diskstats`, on any device.
const SECTOR_BYTES: f64 = 512.0;

/// The resources that a node has used.
#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ResourceUsage {
    pub(super) cpu_us: f64,
    /// The write operations of the whole disk.
    pub(super) writes: f64,
    /// The bytes that the whole disk has received.
    pub(super) written_bytes: f64,
    /// The bytes that the node has dirtied. The kernel counts a whole folio for a changed page.
    pub(super) dirtied_bytes: f64,
    /// The read operations of the whole disk.
    pub(super) reads: f64,
    /// The bytes that the node has read from the disk.
    pub(super) read_bytes: f64,
}

impl ResourceUsage {
    /// Reads the totals of a process, and of the disk that holds `datadir`.
    pub(super) fn read(pid: u32, datadir: &Path) -> anyhow::Result<Self> {
        let device = datadir.metadata()?.dev();
        let number = (nix::libc::major(device as _) as i32, nix::libc::minor(device as _) as i32);
        let DiskStats(disks) = DiskStats::from_file("/proc/diskstats")?;
        let disk = disks.iter().find(|disk| (disk.major, disk.minor) == number);
        let disk = disk.context("the folder is not on a block device: pass another --dir")?;
        let io = Io::from_file(format!("/proc/{pid}/io"))?;
        Ok(Self {
            cpu_us: process_cpu_ms(pid)? as f64 * 1e3,
            writes: disk.writes as f64,
            written_bytes: disk.sectors_written as f64 * SECTOR_BYTES,
            dirtied_bytes: io.write_bytes as f64,
            reads: disk.reads as f64,
            read_bytes: io.read_bytes as f64,
        })
    }

    /// Returns the usage for each of the `calls` since `before`.
    pub(super) fn per_call_since(&self, before: &Self, calls: u64) -> Self {
        let per_call = |field: fn(&Self) -> f64| (field(self) - field(before)) / calls as f64;
        Self {
            cpu_us: per_call(|usage| usage.cpu_us),
            writes: per_call(|usage| usage.writes),
            written_bytes: per_call(|usage| usage.written_bytes),
            dirtied_bytes: per_call(|usage| usage.dirtied_bytes),
            reads: per_call(|usage| usage.reads),
            read_bytes: per_call(|usage| usage.read_bytes),
        }
    }
}
