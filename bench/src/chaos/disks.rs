//! Small file systems in memory, one for each member's data, that can be filled. Mounting them needs root.

use anyhow::{Context, ensure};
use blockraft_storage::disk_space;
use std::{
    fs,
    io::Write as _,
    path::{Path, PathBuf},
    process::Command,
};

const SIZE: &str = "size=2g";
/// Space that a disk keeps when it is shrunk, bytes.
const SPARE_BYTES: u64 = 4 << 20;
const FILLER: &str = "filler";

/// The mounted file systems, unmounted when dropped.
#[derive(Debug)]
pub(crate) struct Disks(Vec<PathBuf>);

impl Disks {
    /// Mounts one at each path; `None` where this process may not.
    pub(crate) fn mount(paths: &[PathBuf]) -> anyhow::Result<Option<Self>> {
        let mut disks = Self(Vec::new());
        for path in paths {
            fs::create_dir_all(path)?;
            let mut mount = Command::new("mount");
            mount.args(["-t", "tmpfs", "-o", SIZE, "blockraft-chaos"]).arg(path);
            if !mount.output().is_ok_and(|output| output.status.success()) {
                return Ok(None);
            }
            disks.0.push(path.clone());
        }
        Ok(Some(disks))
    }

    /// Fills a member's disk.
    pub(crate) async fn fill(&self, id: u64) -> anyhow::Result<()> {
        let space = disk_space(self.path(id))?;
        // Shrinking saves writing gigabytes. If it fails because the member has just used the space, filling takes longer.
        self.resize(id, &format!("size={}", space.total - space.free + SPARE_BYTES));
        let path = self.path(id).join(FILLER);
        let mut file = fs::File::create(&path).with_context(|| path.display().to_string())?;
        let block = vec![7; 1 << 20];
        // The loop ends with "no space left on device".
        Ok(tokio::task::spawn_blocking(move || while file.write_all(&block).is_ok() {}).await?)
    }

    /// Frees the space that `fill` took.
    pub(crate) fn free(&self, id: u64) -> anyhow::Result<()> {
        ensure!(
            self.resize(id, SIZE),
            "cannot resize the test file system mounted at {}",
            self.path(id).display()
        );
        let path = self.path(id).join(FILLER);
        fs::remove_file(&path).with_context(|| path.display().to_string())
    }

    /// Changes the size of a disk. Returns whether that succeeded.
    fn resize(&self, id: u64, size: &str) -> bool {
        let mut mount = Command::new("mount");
        mount.arg("-o").arg(format!("remount,{size}")).arg(self.path(id));
        mount.output().is_ok_and(|output| output.status.success())
    }

    fn path(&self, id: u64) -> &Path {
        &self.0[id as usize - 1]
    }
}

impl Drop for Disks {
    fn drop(&mut self) {
        for path in &self.0 {
            // A mount that remains is only in memory, so it disappears at the next reboot.
            let _ = Command::new("umount").arg("-l").arg(path).status();
        }
    }
}
