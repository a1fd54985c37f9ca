//! Injects the faults of a plan into a running cluster, and removes them again.

use super::{
    backup_checker::BackupChecker,
    cluster_address::ClusterAddress,
    data_directories::replace_dir_contents,
    disk_faults::MemberFileSystems,
    fake_clocks::{FakeWallClocks, remove_faketime_shared_memory},
    fault_plan::{FaultPlanStep, InjectedFault, OutageKind},
    feature_selection::ChaosClusterFeatures,
    flush_delays::FlushDelayInjector,
    network_proxies::{NetworkConditions, NetworkFaultProxies},
};
use anyhow::Context;
use blockraft_harness::{
    child_process::ChildProcess, cluster_harness::CLUSTER_SETTLE_TIMEOUT,
    local_cluster::LocalCluster,
};
use blockraft_storage::{list_retired_generations, remove_retired_generation};
use std::{fs, path::PathBuf, process::Command, time::Duration};

/// Timeout for a member with a wiped disk to download the state and become a voter again.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a member is cut off before an outage, so that clients are shown blocks that it lacks.
const LAG_DURATION: Duration = Duration::from_millis(2500);

/// Injects faults into a cluster's processes, network, disks and clocks.
#[derive(Debug)]
pub(crate) struct FaultInjector {
    pub(crate) cluster: LocalCluster,
    pub(crate) features: ChaosClusterFeatures,
    pub(crate) backups: BackupChecker,
    pub(crate) proxies: NetworkFaultProxies,
    pub(crate) address: ClusterAddress,
    pub(crate) disks: Option<MemberFileSystems>,
    pub(crate) clocks: Option<FakeWallClocks>,
    pub(crate) flush_delays: Option<FlushDelayInjector>,
    /// The program that members are upgraded to.
    pub(crate) binary: PathBuf,
    /// The older program that members are upgraded from.
    pub(crate) old_binary: Option<PathBuf>,
    /// The parent folder of the members' data directories.
    pub(crate) dir: PathBuf,
    /// Members that have lost their disk, and with it their Raft id; one entry for each loss.
    pub(crate) wiped_members: Vec<u64>,
}

impl FaultInjector {
    /// Returns whether the given fault can be injected on this machine.
    pub(crate) fn supports(&self, fault: &InjectedFault) -> bool {
        match fault {
            InjectedFault::FullDisk(_) => self.disks.is_some(),
            InjectedFault::PowerCut { .. } => {
                self.disks.as_ref().is_some_and(MemberFileSystems::can_lose_power)
            }
            InjectedFault::ClockJump { .. } => self.clocks.is_some(),
            InjectedFault::SlowDisk { .. } | InjectedFault::HangingDisk(_) => {
                self.flush_delays.is_some()
            }
            _ => true,
        }
    }

    /// Injects the faults of a step in order, waits for the step's duration, and then removes them.
    /// All faults must be supported.
    pub(crate) async fn run_step(&mut self, step: &FaultPlanStep) -> anyhow::Result<()> {
        self.remove_retired_archives()?;
        let members = self.cluster.running_member_ids();
        let mut exited_pids = self.cluster.pids();
        let mut network = NetworkConditions::default();
        for fault in &step.faults {
            self.cluster.ensure_running()?;
            match fault {
                InjectedFault::InboundBlocked(id) => {
                    _ = network.inbound_blocked_members.insert(*id)
                }
                InjectedFault::NetworkDelay(ms) => {
                    network.round_trip_delay = Duration::from_millis(*ms)
                }
                _ => network.blocked_links.extend(fault.blocked_links(&members)),
            }
            self.proxies.set_conditions(network.clone());
            self.inject_fault(fault).await?;
            tokio::time::sleep(step.delay_between_faults).await;
        }
        if let Some(fault) = step.address_fault {
            self.address.inject_fault(fault).await?;
        }
        tokio::time::sleep(step.duration).await;
        self.address.remove_faults()?;
        exited_pids.retain(|pid| !self.cluster.pids().contains(pid));
        exited_pids.into_iter().for_each(remove_faketime_shared_memory);
        self.proxies.set_conditions(NetworkConditions::default());
        step.faults.iter().try_for_each(|fault| self.remove_fault(fault))?;
        if let [InjectedFault::DiskWipe(id) | InjectedFault::TruncatedLog { id, .. }] =
            step.faults[..]
        {
            self.cluster.wait_until_voter(id, REJOIN_TIMEOUT).await?;
        }
        Ok(())
    }

    /// Deletes the retired databases of archive members, as an operator would. These are replaced
    /// databases that a member keeps to preserve its history. Otherwise these members would reach
    /// the limit of retired databases and never become ready.
    pub(crate) fn remove_retired_archives(&self) -> anyhow::Result<()> {
        for datadir in self.cluster.running_member_ids().into_iter().map(|id| self.datadir(id)) {
            // The listing fails while a member initialises its directory or retires a database.
            let retired_databases = list_retired_generations(&datadir).unwrap_or_default();
            for retired in retired_databases {
                if retired.chain_info().is_some_and(|chain| chain.reason.ends_with("no divergence"))
                {
                    remove_retired_generation(&datadir, &retired.name)?;
                }
            }
        }
        Ok(())
    }

    async fn inject_fault(&mut self, fault: &InjectedFault) -> anyhow::Result<()> {
        match fault {
            InjectedFault::Crash(ids) => {
                ids.iter().try_for_each(|id| self.cluster.kill_member(*id))
            }
            InjectedFault::PowerCut { ids, seed } => {
                ids.iter().try_for_each(|id| self.cluster.kill_member(*id))?;
                self.disks().cut_power(ids, *seed).await
            }
            InjectedFault::DiskWipe(id) => {
                self.wiped_members.push(*id);
                self.cluster.wipe_member(*id)
            }
            InjectedFault::TruncatedLog { id, retained_percent } => {
                self.wiped_members.push(*id);
                // A clean stop persists every applied entry, so the log is truncated below the
                // persisted index.
                self.wait_until_caught_up(*id).await?;
                self.cluster.stop_member(*id).await?;
                self.truncate_raft_log(*id, *retained_percent)
            }
            InjectedFault::LongAbsence(id) => {
                self.cluster.kill_member(*id)?;
                let (leader, _) = self.cluster.wait_for_leader(CLUSTER_SETTLE_TIMEOUT).await?;
                self.restart_member(leader).await
            }
            InjectedFault::Compaction(id) => {
                self.cluster.stop_member(*id).await?;
                let mut compact = Command::new(&self.binary);
                compact.args(["db", "compact", "--datadir"]).arg(self.datadir(*id));
                let log = self.dir.join("compactions.log");
                ChildProcess::start(&mut compact, &log)?
                    .wait_for_success(CLUSTER_SETTLE_TIMEOUT)
                    .await?;
                self.cluster.start_member(*id)
            }
            InjectedFault::Backup(id) => self.backups.save_and_restore(*id).await.map(drop),
            InjectedFault::Restart(id) => self.restart_member(*id).await,
            InjectedFault::Upgrade(id) => {
                self.cluster.stop_member(*id).await?;
                replace_dir_contents(&self.datadir(*id), &self.pre_upgrade_datadir(*id))?;
                self.cluster.set_binary(*id, &self.binary);
                self.cluster.start_member(*id)
            }
            InjectedFault::Pause(id) => self.cluster.signal_member(*id, "STOP"),
            InjectedFault::FullDisk(id) => {
                // A node refuses to start on a full disk.
                self.cluster.wait_until_started(*id).await?;
                self.disks().fill_disk(*id).await
            }
            InjectedFault::ClockJump { id, ahead_s } => self.clocks().set_offset(*id, *ahead_s),
            InjectedFault::SlowDisk { id, ms } => self.flush_delays().set_delay(*id, *ms),
            InjectedFault::HangingDisk(id) => self.flush_delays().set_delay(*id, 0),
            InjectedFault::Outage(kind, id) => self.begin_outage(*kind, *id).await,
            InjectedFault::NetworkPartition(_)
            | InjectedFault::OneWayPartition(..)
            | InjectedFault::InboundBlocked(_)
            | InjectedFault::NetworkDelay(_) => Ok(()),
        }
    }

    async fn begin_outage(&mut self, kind: OutageKind, id: u64) -> anyhow::Result<()> {
        let mut others = self.other_members(id);
        match kind {
            OutageKind::CutOff => {
                tokio::time::sleep(LAG_DURATION).await;
                self.address.stall_links(others.collect());
                Ok(())
            }
            OutageKind::LaggingSurvivor => {
                tokio::time::sleep(LAG_DURATION).await;
                others.try_for_each(|other| self.cluster.kill_member(other))
            }
            OutageKind::LoneRestart => {
                self.cluster.kill_member(id)?;
                others.try_for_each(|other| self.cluster.kill_member(other))?;
                self.address.abandon_polls().await;
                self.cluster.start_member(id)
            }
        }
    }

    fn other_members(&self, id: u64) -> impl Iterator<Item = u64> + use<> {
        (1..=self.cluster.endpoints().len() as u64).filter(move |other| *other != id)
    }

    fn remove_fault(&mut self, fault: &InjectedFault) -> anyhow::Result<()> {
        match fault {
            InjectedFault::Crash(ids) | InjectedFault::PowerCut { ids, .. } => {
                ids.iter().try_for_each(|id| self.cluster.start_member(*id))
            }
            InjectedFault::DiskWipe(id)
            | InjectedFault::TruncatedLog { id, .. }
            | InjectedFault::LongAbsence(id) => self.cluster.start_member(*id),
            InjectedFault::Pause(id) => self.cluster.signal_member(*id, "CONT"),
            InjectedFault::FullDisk(id) => self.disks().free_filled_space(*id),
            InjectedFault::ClockJump { id, .. } => self.clocks().set_offset(*id, 0),
            InjectedFault::SlowDisk { id, .. } | InjectedFault::HangingDisk(id) => {
                self.flush_delays().clear_delay(*id)
            }
            InjectedFault::Outage(OutageKind::LaggingSurvivor | OutageKind::LoneRestart, id) => {
                self.other_members(*id).try_for_each(|other| self.cluster.start_member(other))
            }
            InjectedFault::Outage(OutageKind::CutOff, _)
            | InjectedFault::Restart(_)
            | InjectedFault::Compaction(_)
            | InjectedFault::Backup(_)
            | InjectedFault::Upgrade(_)
            | InjectedFault::NetworkPartition(_)
            | InjectedFault::OneWayPartition(..)
            | InjectedFault::InboundBlocked(_)
            | InjectedFault::NetworkDelay(_) => Ok(()),
        }
    }

    async fn restart_member(&mut self, id: u64) -> anyhow::Result<()> {
        self.cluster.stop_member(id).await?;
        self.cluster.start_member(id)
    }

    async fn wait_until_caught_up(&mut self, id: u64) -> anyhow::Result<()> {
        let height = self.cluster.highest_head_number().await + 5;
        self.cluster.wait_for_member_height(id, height, CLUSTER_SETTLE_TIMEOUT).await
    }

    /// Truncates a stopped member's last Raft log file to a percentage of its used bytes.
    fn truncate_raft_log(&self, id: u64, kept_percent: u64) -> anyhow::Result<()> {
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
    pub(crate) fn pre_upgrade_datadir(&self, id: u64) -> PathBuf {
        self.dir.join(format!("node{id}.before-upgrade"))
    }

    fn flush_delays(&self) -> &FlushDelayInjector {
        self.flush_delays.as_ref().expect("the fault is supported")
    }

    fn disks(&self) -> &MemberFileSystems {
        self.disks.as_ref().expect("the fault is supported")
    }

    fn clocks(&self) -> &FakeWallClocks {
        self.clocks.as_ref().expect("the fault is supported")
    }
}
