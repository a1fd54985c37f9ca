//! A file system on which tests simulate power loss.

use crate::report_skipped_test;
use std::{
    io,
    path::{Path, PathBuf},
    process::{Command, Output},
};
use tempfile::TempDir;

const POWER_CUT_SCRIPT: &str = include_str!("../../../bench/assets/power_cut.py");
/// The exit code of `power_cut.py` if it cannot mount an image.
const MOUNT_UNSUPPORTED_EXIT_CODE: i32 = 77;

/// An ext4 image on which a test can simulate power loss. It stays mounted until it is dropped.
#[derive(Debug)]
pub struct PowerLossDisk {
    mount_point: PathBuf,
    dir: TempDir,
}

impl PowerLossDisk {
    /// Mounts a new image, and checks that a simulated power cut drops its unflushed writes.
    /// Reports the test as skipped and returns `None` where this process may not mount it.
    pub fn mount() -> Option<Self> {
        let dir = TempDir::new().unwrap();
        let disk = Self { mount_point: dir.path().join("mount"), dir };
        match disk.run_power_cut_script("create", &[]) {
            Ok(output) if output.status.code() != Some(MOUNT_UNSUPPORTED_EXIT_CODE) => {
                assert!(output.status.success(), "{output:?}");
                Some(disk)
            }
            _ => {
                report_skipped_test(
                    "root, python3, mkfs.ext4 and a loop device, for power cuts",
                    None,
                );
                None
            }
        }
    }

    /// Returns the mount point.
    pub fn path(&self) -> &Path {
        &self.mount_point
    }

    /// Drops all unflushed writes, and mounts the image again. No file on it may be open.
    pub fn cut_power(&self) {
        self.cut_power_retaining("nothing", 0);
    }

    /// Simulates a power cut that keeps all file names and sizes and a random half of the unflushed
    /// pages.
    pub fn cut_power_during_write_back(&self, seed: u64) {
        self.cut_power_retaining("pages", seed);
    }

    fn cut_power_retaining(&self, keep: &str, seed: u64) {
        let output = self.run_power_cut_script("cut", &[keep, &seed.to_string()]).unwrap();
        assert!(output.status.success(), "{output:?}");
    }

    fn run_power_cut_script(&self, action: &str, args: &[&str]) -> io::Result<Output> {
        let mut python = Command::new("python3");
        python.args(["-c", POWER_CUT_SCRIPT, action]).arg(self.dir.path().join("image"));
        python.arg(&self.mount_point).args(args).output()
    }
}

impl Drop for PowerLossDisk {
    fn drop(&mut self) {
        // This fails if the image was never mounted.
        let _ = Command::new("umount").arg("-l").arg(&self.mount_point).output();
    }
}
