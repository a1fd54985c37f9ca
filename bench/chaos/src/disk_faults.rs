//! Small file systems, one for each member's data, that can be filled. They are in memory, or in
//! images that can also lose power. Mounting them needs root.

use anyhow::{Context, ensure};
use blockraft_storage::{disk_space, sync_dir};
use std::{
    fs,
    io::Write as _,
    path::{Path, PathBuf},
    process::Command,
};

const TMPFS_SIZE_OPTION: &str = "size=2g";
/// Free space that remains on a disk after it is shrunk, in bytes.
const SHRUNK_DISK_FREE_BYTES: u64 = 4 << 20;
const FILLER_FILE_NAME: &str = "filler";
const POWER_CUT_SCRIPT: &str = include_str!("../../assets/power_cut.py");
/// Exit code of the power cut script if it cannot mount an image.
const EXIT_UNSUPPORTED: i32 = 77;
/// Arguments of the power cut script that select which unflushed data survives.
const POWER_CUT_SURVIVAL_MODES: [&str; 3] = ["nothing", "names", "pages"];

/// The file systems that hold the members' data directories. They are unmounted on drop.
#[derive(Debug)]
pub(crate) struct MemberFileSystems {
    mount_points: Vec<PathBuf>,
    are_ext4_images: bool,
}

impl MemberFileSystems {
    /// Mounts a tmpfs at each path. Returns `None` if this process is not permitted to mount.
    pub(crate) fn mount_tmpfs(paths: &[PathBuf]) -> anyhow::Result<Option<Self>> {
        let mut disks = Self { mount_points: Vec::new(), are_ext4_images: false };
        for path in paths {
            fs::create_dir_all(path)?;
            let mut mount = Command::new("mount");
            mount.args(["-t", "tmpfs", "-o", TMPFS_SIZE_OPTION, "blockraft-chaos"]).arg(path);
            if !mount.output().is_ok_and(|output| output.status.success()) {
                return Ok(None);
            }
            disks.mount_points.push(path.clone());
        }
        Ok(Some(disks))
    }

    /// Mounts an ext4 image at each path, and checks that a power cut drops its unflushed writes.
    /// Returns `None` where this process may not mount them.
    pub(crate) fn mount_ext4_images(paths: &[PathBuf]) -> anyhow::Result<Option<Self>> {
        let mut disks = Self { mount_points: Vec::new(), are_ext4_images: true };
        for path in paths {
            let output = power_cut_script("create", path).output().ok();
            let Some(output) =
                output.filter(|output| output.status.code() != Some(EXIT_UNSUPPORTED))
            else {
                return Ok(None);
            };
            disks.mount_points.push(path.clone());
            ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        }
        Ok(Some(disks))
    }

    /// Returns whether the file systems can simulate a power cut with [`Self::cut_power`].
    pub(crate) fn can_lose_power(&self) -> bool {
        self.are_ext4_images
    }

    /// Drops unflushed writes from the disks of killed members. `seed` selects the writes that
    /// survive.
    pub(crate) async fn cut_power(&self, ids: &[u64], seed: u64) -> anyhow::Result<()> {
        let survival_mode =
            POWER_CUT_SURVIVAL_MODES[seed as usize % POWER_CUT_SURVIVAL_MODES.len()];
        let cuts = ids.iter().map(|id| {
            let mut script = power_cut_script("cut", self.mount_point(*id));
            script.arg(survival_mode).arg(seed.to_string());
            tokio::task::spawn_blocking(move || script.output())
        });
        for cut in cuts.collect::<Vec<_>>() {
            let output = cut.await??;
            let reason = String::from_utf8_lossy(&output.stderr);
            ensure!(output.status.success(), "cannot simulate a power cut: {reason}");
        }
        Ok(())
    }

    /// Fills a member's disk.
    pub(crate) async fn fill_disk(&self, id: u64) -> anyhow::Result<()> {
        let space = disk_space(self.mount_point(id))?;
        let path = self.mount_point(id).join(FILLER_FILE_NAME);
        let file = fs::File::options().create(true).append(true).open(&path);
        let mut file = file.with_context(|| format!("cannot open {}", path.display()))?;
        // Allocating or shrinking saves writing gigabytes. If it fails because the member has just
        // used the space, filling takes longer.
        if self.are_ext4_images {
            let length = space.free_bytes.saturating_sub(SHRUNK_DISK_FREE_BYTES).to_string();
            let _ = Command::new("fallocate").args(["--length", &length]).arg(&path).output();
        } else {
            self.resize(
                id,
                &format!("size={}", space.total_bytes - space.free_bytes + SHRUNK_DISK_FREE_BYTES),
            );
        }
        let block = vec![7; 1 << 20];
        // The loop ends with "no space left on device".
        Ok(tokio::task::spawn_blocking(move || while file.write_all(&block).is_ok() {}).await?)
    }

    /// Frees the space that [`Self::fill_disk`] used up.
    pub(crate) fn free_filled_space(&self, id: u64) -> anyhow::Result<()> {
        ensure!(
            self.are_ext4_images || self.resize(id, TMPFS_SIZE_OPTION),
            "cannot resize the test file system mounted at {}",
            self.mount_point(id).display()
        );
        let path = self.mount_point(id).join(FILLER_FILE_NAME);
        fs::remove_file(&path).with_context(|| format!("cannot remove {}", path.display()))?;
        // A power cut must not bring the file back.
        Ok(sync_dir(self.mount_point(id))?)
    }

    /// Changes the size of a disk. Returns whether that succeeded.
    fn resize(&self, id: u64, size: &str) -> bool {
        let mut mount = Command::new("mount");
        mount.arg("-o").arg(format!("remount,{size}")).arg(self.mount_point(id));
        mount.output().is_ok_and(|output| output.status.success())
    }

    fn mount_point(&self, id: u64) -> &Path {
        &self.mount_points[id as usize - 1]
    }
}

/// Returns the command that runs an action of the power cut script on the image of a mount point.
fn power_cut_script(action: &str, path: &Path) -> Command {
    let mut python = Command::new("python3");
    python.args(["-c", POWER_CUT_SCRIPT, action]).arg(path.with_extension("img")).arg(path);
    python
}

impl Drop for MemberFileSystems {
    fn drop(&mut self) {
        for path in &self.mount_points {
            // A mount that remains disappears at the next reboot.
            let _ = Command::new("umount").arg("-l").arg(path).status();
        }
    }
}
