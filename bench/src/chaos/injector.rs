//! Injects the faults of a plan into a running cluster, and removes them again.

use super::{
    backups::Backups,
    clocks::{Clocks, remove_shared_memory},
    directories::copy,
    disks::Disks,
    features::Features,
    flushes::Flushes,
    plan::{Fault, Step},
    proxies::{Conditions, Proxies},
};
use crate::{
    cluster::{Cluster, Environment},
    process::Process,
    scenario::SETTLED_WITHIN,
};
use anyhow::Context;
use blockraft_storage::{list_retired, remove_retired};
use std::{fs, path::PathBuf, process::Command, time::Duration};

/// The time that a member with an empty disk has to pull the state and to get its vote back.
const REJOINED_WITHIN: Duration = Duration::from_secs(60);

/// Injects faults into a cluster's processes, network, disks and clocks.
#[derive(Debug)]
pub(crate) struct Injector {
    pub(crate) cluster: Cluster,
    pub(crate) features: Features,
    pub(crate) backups: Backups,
    pub(crate) proxies: Proxies,
    pub(crate) disks: Option<Disks>,
    pub(crate) clocks: Option<Clocks>,
    pub(crate) flushes: Option<Flushes>,
    /// The program that members are upgraded to.
    pub(crate) binary: PathBuf,
    /// The older program that members are upgraded from.
    pub(crate) earlier_binary: Option<PathBuf>,
    /// The parent folder of the members' data directories.
    pub(crate) dir: PathBuf,
    /// Environment variables that shorten the Raft log. Members get them once all are upgraded.
    pub(crate) short_log: Environment,
    /// Members that have lost their disk, and with it their Raft id; one entry for each loss.
    pub(crate) wiped: Vec<u64>,
}

impl Injector {
    /// Whether the fault is possible on this machine.
    pub(crate) fn supports(&self, fault: &Fault) -> bool {
        match fault {
            Fault::FullDisk(_) => self.disks.is_some(),
            Fault::PowerCut { .. } => self.disks.as_ref().is_some_and(Disks::can_lose_power),
            Fault::ClockJump { .. } => self.clocks.is_some(),
            Fault::SlowDisk { .. } | Fault::HangingDisk(_) => self.flushes.is_some(),
            _ => true,
        }
    }

    /// Injects the faults of a step in order, waits for the step's duration, and then removes them.
    /// All faults must be supported.
    pub(crate) async fn run(&mut self, step: &Step) -> anyhow::Result<()> {
        self.remove_retired_archives()?;
        let members = self.cluster.running();
        let mut exited_pids = self.cluster.pids();
        let mut network = Conditions::default();
        for fault in &step.faults {
            self.cluster.ensure_running()?;
            match fault {
                Fault::Undialable(id) => _ = network.undialable.insert(*id),
                Fault::Delay(ms) => network.round_trip = Duration::from_millis(*ms),
                _ => network.cut.extend(fault.links(&members)),
            }
            self.proxies.set(network.clone());
            self.begin(fault).await?;
            tokio::time::sleep(step.gap).await;
        }
        tokio::time::sleep(step.length).await;
        exited_pids.retain(|pid| !self.cluster.pids().contains(pid));
        exited_pids.into_iter().for_each(remove_shared_memory);
        self.proxies.set(Conditions::default());
        step.faults.iter().try_for_each(|fault| self.end(fault))?;
        if let [Fault::Wipe(id) | Fault::ShortLog { id, .. }] = step.faults[..] {
            self.cluster.wait_until_it_votes(id, REJOINED_WITHIN).await?;
        }
        Ok(())
    }

    /// Deletes the old databases that archive members have retired to preserve their history, as an
    /// operator would. Otherwise these members would reach the limit of retired databases and never
    /// become ready.
    pub(crate) fn remove_retired_archives(&self) -> anyhow::Result<()> {
        for datadir in self.cluster.running().into_iter().map(|id| self.datadir(id)) {
            // The listing fails while a member initialises its directory or retires a database.
            let retired_databases = list_retired(&datadir).unwrap_or_default();
            for retired in retired_databases {
                if retired.chain().is_some_and(|chain| chain.reason.ends_with("no divergence")) {
                    remove_retired(&datadir, &retired.name)?;
                }
            }
        }
        Ok(())
    }

    async fn begin(&mut self, fault: &Fault) -> anyhow::Result<()> {
        match fault {
            Fault::Crash(ids) => ids.iter().try_for_each(|id| self.cluster.kill_member(*id)),
            Fault::PowerCut { ids, seed } => {
                ids.iter().try_for_each(|id| self.cluster.kill_member(*id))?;
                self.disks().cut_power(ids, *seed).await
            }
            Fault::Wipe(id) => {
                self.wiped.push(*id);
                self.cluster.wipe_member(*id)
            }
            Fault::ShortLog { id, kept_percent } => {
                self.wiped.push(*id);
                // A clean stop persists every applied entry, so the log is truncated below the
                // persisted index.
                self.wait_until_caught_up(*id).await?;
                self.cluster.stop_member(*id).await?;
                self.shorten_log(*id, *kept_percent)
            }
            Fault::Absence(id) => {
                self.cluster.kill_member(*id)?;
                let (leader, _) = self.cluster.wait_for_leader(SETTLED_WITHIN).await?;
                self.restart(leader).await
            }
            Fault::Compaction(id) => {
                self.cluster.stop_member(*id).await?;
                let mut compact = Command::new(&self.binary);
                compact.args(["db", "compact", "--datadir"]).arg(self.datadir(*id));
                let log = self.dir.join("compactions.log");
                Process::start(&mut compact, &log)?.succeed(SETTLED_WITHIN).await?;
                self.cluster.start_member(*id)
            }
            Fault::Backup(id) => self.backups.save_and_restore(*id).await.map(drop),
            Fault::Restart(id) => self.restart(*id).await,
            Fault::Upgrade(id) => {
                self.cluster.stop_member(*id).await?;
                copy(&self.datadir(*id), &self.image_before_upgrade(*id))?;
                self.cluster.set_binary(*id, &self.binary);
                self.cluster.add_member_env(*id, self.features.voters[*id as usize - 1].env());
                self.cluster.start_member(*id)
            }
            Fault::Pause(id) => self.cluster.signal_member(*id, "STOP"),
            Fault::FullDisk(id) => {
                // A node refuses to start on a full disk.
                self.cluster.wait_until_started(*id).await?;
                self.disks().fill(*id).await
            }
            Fault::ClockJump { id, ahead_s } => self.clocks().set(*id, *ahead_s),
            Fault::SlowDisk { id, ms } => self.flushes().delay(*id, *ms),
            Fault::HangingDisk(id) => self.flushes().delay(*id, 0),
            Fault::Partition(_) | Fault::OneWay(..) | Fault::Undialable(_) | Fault::Delay(_) => {
                Ok(())
            }
        }
    }

    fn end(&mut self, fault: &Fault) -> anyhow::Result<()> {
        match fault {
            Fault::Crash(ids) | Fault::PowerCut { ids, .. } => {
                ids.iter().try_for_each(|id| self.cluster.start_member(*id))
            }
            Fault::Wipe(id) | Fault::ShortLog { id, .. } | Fault::Absence(id) => {
                self.cluster.start_member(*id)
            }
            Fault::Pause(id) => self.cluster.signal_member(*id, "CONT"),
            Fault::FullDisk(id) => self.disks().free(*id),
            Fault::ClockJump { id, .. } => self.clocks().set(*id, 0),
            Fault::SlowDisk { id, .. } | Fault::HangingDisk(id) => self.flushes().release(*id),
            Fault::Restart(_)
            | Fault::Compaction(_)
            | Fault::Backup(_)
            | Fault::Upgrade(_)
            | Fault::Partition(_)
            | Fault::OneWay(..)
            | Fault::Undialable(_)
            | Fault::Delay(_) => Ok(()),
        }
    }

    async fn restart(&mut self, id: u64) -> anyhow::Result<()> {
        self.cluster.stop_member(id).await?;
        self.cluster.start_member(id)
    }

    async fn wait_until_caught_up(&mut self, id: u64) -> anyhow::Result<()> {
        let height = self.cluster.highest_head().await + 5;
        self.cluster.wait_for_member(id, height, SETTLED_WITHIN).await
    }

    /// Truncates a stopped member's last Raft log file to a percentage of its used bytes.
    fn shorten_log(&self, id: u64, kept_percent: u64) -> anyhow::Result<()> {
        let files = fs::read_dir(self.datadir(id).join("log"))?.map(|entry| Ok(entry?.path()));
        let mut files = files.collect::<anyhow::Result<Vec<_>>>()?;
        files.retain(|path| path.extension().is_some_and(|extension| extension == "wal"));
        let last = files.iter().max().context("the node's data directory has no Raft log file")?;
        let used = fs::read(last)?.iter().rposition(|byte| *byte != 0).unwrap_or(0) as u64;
        Ok(fs::File::options().write(true).open(last)?.set_len(used * kept_percent / 100)?)
    }

    /// Returns the path of a member's data directory.
    pub(crate) fn datadir(&self, id: u64) -> PathBuf {
        self.dir.join(format!("node{id}"))
    }

    /// Returns the path of the copy of a member's data directory that was taken before its upgrade.
    pub(crate) fn image_before_upgrade(&self, id: u64) -> PathBuf {
        self.dir.join(format!("node{id}.before-upgrade"))
    }

    fn flushes(&self) -> &Flushes {
        self.flushes.as_ref().expect("the fault is supported")
    }

    fn disks(&self) -> &Disks {
        self.disks.as_ref().expect("the fault is supported")
    }

    fn clocks(&self) -> &Clocks {
        self.clocks.as_ref().expect("the fault is supported")
    }
}
