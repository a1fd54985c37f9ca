//! A wall clock for each member, which can be set while the member runs. libfaketime reads its
//! offset from a file.

use blockraft_harness::local_cluster::EnvVariables;
use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

/// Path of the thread-safe libfaketime, relative to a system library directory.
const LIBFAKETIME_PATH: &str = "faketime/libfaketimeMT.so.1";

/// The adjustable wall clocks of all members.
#[derive(Debug)]
pub(crate) struct FakeWallClocks {
    library: PathBuf,
    dir: PathBuf,
}

impl FakeWallClocks {
    /// Creates clocks that show the true time; `None` if libfaketime is not installed or `binary`
    /// does not load it.
    pub(crate) fn new(
        dir: &Path,
        mut ids: impl Iterator<Item = u64>,
        binary: &Path,
    ) -> anyhow::Result<Option<Self>> {
        let debian = format!("/usr/lib/{}-linux-gnu", std::env::consts::ARCH);
        let paths = [&debian, "/usr/lib64", "/usr/lib", "/usr/local/lib"]
            .map(|folder| Path::new(folder).join(LIBFAKETIME_PATH));
        let library =
            paths.into_iter().find(|path| path.is_file() && can_preload_library(binary, path));
        let Some(library) = library else { return Ok(None) };
        let clocks = Self { library, dir: dir.to_owned() };
        ids.try_for_each(|id| clocks.set_offset(id, 0))?;
        Ok(Some(clocks))
    }

    /// Returns the environment that gives a member its clock. Monotonic time is not affected, as
    /// when a real clock is set.
    pub(crate) fn member_env(&self, id: u64) -> EnvVariables {
        vec![
            ("LD_PRELOAD", self.library.clone().into()),
            ("FAKETIME_TIMESTAMP_FILE", self.offset_file(id).into()),
            ("FAKETIME_NO_CACHE", "1".into()),
            ("FAKETIME_DONT_FAKE_MONOTONIC", "1".into()),
            ("NO_FAKE_STAT", "1".into()),
        ]
    }

    /// Sets a member's clock `ahead_s` seconds ahead of the true time.
    pub(crate) fn set_offset(&self, id: u64, ahead_s: i64) -> anyhow::Result<()> {
        // The member must never read half a file.
        let temporary_file = self.dir.join("next.clock");
        fs::write(&temporary_file, format!("{ahead_s:+}\n"))?;
        Ok(fs::rename(temporary_file, self.offset_file(id))?)
    }

    fn offset_file(&self, id: u64) -> PathBuf {
        self.dir.join(format!("node{id}.clock"))
    }
}

/// Removes the shared memory that libfaketime leaves behind in a killed process.
pub(crate) fn remove_faketime_shared_memory(pid: u32) {
    for name in ["faketime_shm", "sem.faketime_sem"] {
        // There is none without the library, or before it was loaded.
        let _ = fs::remove_file(format!("/dev/shm/{name}_{pid}"));
    }
}

/// Returns whether the dynamic loader preloads `library` into `binary`. A statically linked program
/// prints its version instead of its libraries.
pub(super) fn can_preload_library(binary: &Path, library: &Path) -> bool {
    let mut command = Command::new(binary);
    command.arg("--version").env("LD_PRELOAD", library).env("LD_TRACE_LOADED_OBJECTS", "1");
    let library = library.to_string_lossy();
    command.output().is_ok_and(|output| String::from_utf8_lossy(&output.stdout).contains(&*library))
}
