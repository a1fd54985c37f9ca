//! Starts the programs that are compared, and reads their CPU time.

use super::Bench;
use crate::{
    accounts::{DEV_ACCOUNT_COUNT, DEV_MNEMONIC},
    cluster::{Cluster, ClusterPlan},
    cpu::precise_cpu_ms,
    genesis::CHAIN_ID,
    launcher::{NodeLauncher, RunningNode},
    rpc::Client,
    scenario::SETTLED_WITHIN,
};
use anyhow::Context;
use std::{
    fmt,
    path::{Path, PathBuf},
    process::Command,
};

/// Seconds between blocks under a load.
pub(super) const BLOCK_TIME: f64 = 0.25;

/// The role of a program in a comparison. The baseline and anvil are displayed as the flags that
/// provide them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    Tested,
    Baseline,
    Anvil,
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Tested => "tested",
            Self::Baseline => "baseline",
            Self::Anvil => "anvil",
        })
    }
}

/// A program that is measured.
#[derive(Clone, Debug)]
pub(super) struct Program {
    pub(super) role: Role,
    pub(super) path: PathBuf,
}

impl fmt::Display for Program {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.role.fmt(f)
    }
}

/// Returns the CPU time that the processes have used so far, in microseconds.
pub(super) fn cpu_us(pids: &[u32]) -> anyhow::Result<f64> {
    let read = |pid: &u32| {
        precise_cpu_ms(*pid).with_context(|| format!("cannot read the CPU time of process {pid}"))
    };
    Ok(pids.iter().map(read).sum::<anyhow::Result<f64>>()? * 1e3)
}

impl Bench<'_> {
    /// Starts `blockraft dev` on `datadir`, which may hold a chain already. Its log is beside that
    /// directory.
    pub(super) async fn start_dev(
        &self,
        program: &Program,
        datadir: &Path,
        block_time: f64,
    ) -> anyhow::Result<RunningNode> {
        let mut command = Command::new(&program.path);
        command.args(["dev", "--block-time", &block_time.to_string()]);
        command.arg("--genesis").arg(self.genesis_path()).arg("--datadir").arg(datadir);
        self.start(command, &datadir.with_extension("log")).await
    }

    /// Starts anvil or `blockraft anvil`, with more arguments.
    pub(super) async fn start_anvil(
        &self,
        program: &Program,
        dir: &Path,
        arguments: &[&str],
    ) -> anyhow::Result<RunningNode> {
        let mut command = Command::new(&program.path);
        if program.role != Role::Anvil {
            command.arg("anvil");
        }
        command.args(["--hardfork", "shanghai", "--mnemonic", DEV_MNEMONIC]);
        command.args(["--accounts", &DEV_ACCOUNT_COUNT.to_string()]);
        command.args(["--chain-id", &CHAIN_ID.to_string()]).args(arguments);
        self.start(command, &dir.join("anvil.log")).await
    }

    async fn start(&self, mut command: Command, log: &Path) -> anyhow::Result<RunningNode> {
        let port = self.args.port;
        // With any `RUST_LOG`, anvil logs every call.
        command.env_remove("RUST_LOG").args(["--silent", "--port", &port.to_string()]);
        NodeLauncher::new(command, port).launch(log).await
    }

    /// Starts three members, and returns them with a client of their leader.
    pub(super) async fn start_cluster(
        &self,
        program: &Program,
        dir: &Path,
        block_time: f64,
    ) -> anyhow::Result<(Cluster, Client)> {
        let mut cluster = Cluster::start(&ClusterPlan {
            binary: &program.path,
            genesis: &self.genesis_path(),
            dir,
            count: 3,
            port: self.args.port,
            raft_proxy: None,
            env: Vec::new(),
            settings: &format!("block-time = {block_time:?}\n"),
            join: Vec::new(),
        })
        .await?;
        let (leader, _) = cluster.wait_for_leader(SETTLED_WITHIN).await?;
        let leader = Client::new(cluster.endpoints().swap_remove(leader as usize - 1));
        Ok((cluster, leader))
    }
}
