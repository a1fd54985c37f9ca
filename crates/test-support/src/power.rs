//! A file system on which tests simulate power loss.

use crate::skip;
use std::{
    io,
    path::{Path, PathBuf},
    process::{Command, Output},
};
use tempfile::TempDir;

const SCRIPT: &str = include_str!("../../../bench/assets/power_cut.py");
/// The exit code of `power_cut.py` if it cannot mount an image.
const EXIT_UNSUPPORTED: i32 = 77;

/// An ext4 image on which a test can simulate power loss. It stays mounted until it is dropped.
#[derive(Debug)]
pub struct PowerDisk {
    folder: PathBuf,
    dir: TempDir,
}

impl PowerDisk {
    /// Mounts a new image, and checks that a cut drops its unflushed writes. Reports the test as
    /// skipped and returns `None` where this process may not mount it.
    pub fn mount() -> Option<Self> {
        let dir = TempDir::new().unwrap();
        let disk = Self { folder: dir.path().join("mount"), dir };
        match disk.script("create", &[]) {
            Ok(output) if output.status.code() != Some(EXIT_UNSUPPORTED) => {
                assert!(output.status.success(), "{output:?}");
                Some(disk)
            }
            _ => {
                skip("root, python3, mkfs.ext4 and a loop device, for power cuts", None);
                None
            }
        }
    }

    /// Returns the mount point.
    pub fn path(&self) -> &Path {
        &self.folder
    }

    /// Drops all unflushed writes, and mounts the image again. No file on it may be open.
    pub fn cut(&self) {
        self.cut_keeping("nothing", 0);
    }

    /// Cuts the power, but keeps all names and sizes and a random half of the unflushed pages.
    pub fn cut_during_write_back(&self, seed: u64) {
        self.cut_keeping("pages", seed);
    }

    fn cut_keeping(&self, keep: &str, seed: u64) {
        let output = self.script("cut", &[keep, &seed.to_string()]).unwrap();
        assert!(output.status.success(), "{output:?}");
    }

    fn script(&self, action: &str, args: &[&str]) -> io::Result<Output> {
        let mut python = Command::new("python3");
        python.args(["-c", SCRIPT, action]).arg(self.dir.path().join("image"));
        python.arg(&self.folder).args(args).output()
    }
}

impl Drop for PowerDisk {
    fn drop(&mut self) {
        // This fails if the image was never mounted.
        let _ = Command::new("umount").arg("-l").arg(&self.folder).output();
    }
}
