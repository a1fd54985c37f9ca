//! Simulates disks that are slow or hang. A small library, compiled at the start and preloaded into
//! each member, delays its flushes.

use super::fake_clocks::can_preload_library;
use blockraft_harness::local_cluster::EnvVariables;
use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

/// Controls how long each member's disk flushes take.
#[derive(Debug)]
pub(crate) struct FlushDelayInjector {
    library: PathBuf,
    dir: PathBuf,
}

impl FlushDelayInjector {
    /// Compiles the preloaded library that delays disk flushes. Returns `None` without a C
    /// compiler, or if `binary` does not load the library.
    pub(crate) fn new(dir: &Path, binary: &Path) -> anyhow::Result<Option<Self>> {
        let source = dir.join("slow-disk.c");
        let library = dir.join("slow-disk.so");
        fs::write(&source, include_str!("../../assets/slow-disk.c"))?;
        let compiled =
            Command::new("cc").args(["-shared", "-fPIC", "-o"]).args([&library, &source]).output();
        let is_usable = compiled.is_ok_and(|output| output.status.success())
            && can_preload_library(binary, &library);
        Ok(is_usable.then(|| Self { library, dir: dir.to_owned() }))
    }

    /// Adds the variables that preload the flush-delaying library to a member's environment.
    pub(crate) fn add_to_env(&self, env: &mut EnvVariables, id: u64) {
        match env.iter_mut().find(|(name, _)| *name == "LD_PRELOAD") {
            Some((_, libraries)) => {
                libraries.push(":");
                libraries.push(&self.library);
            }
            None => env.push(("LD_PRELOAD", self.library.clone().into())),
        }
        env.push(("BLOCKRAFT_CHAOS_DISK", self.delay_file(id).into()));
    }

    /// Makes each disk flush of a member take `ms` milliseconds. With 0, every flush blocks until
    /// [`Self::clear_delay`].
    pub(crate) fn set_delay(&self, id: u64, ms: u64) -> anyhow::Result<()> {
        Ok(fs::write(self.delay_file(id), ms.to_string())?)
    }

    /// Stops delaying a member's disk flushes.
    pub(crate) fn clear_delay(&self, id: u64) -> anyhow::Result<()> {
        Ok(fs::remove_file(self.delay_file(id))?)
    }

    fn delay_file(&self, id: u64) -> PathBuf {
        self.dir.join(format!("node{id}.disk"))
    }
}
