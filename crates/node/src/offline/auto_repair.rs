//! Offline self-repair of a node whose state differs from the chain's: from its log, else from
//! another member, else by re-executing its blocks. An archive re-executes them before it asks
//! another member, which may have pruned the old states.

use super::{
    MaintenanceStore, RepairSourcePeer, StateRepairReport, StateScrubReport, StoreOptions,
    locate_state_damage, read_raft_log_summary, repair_state, repair_state_by_reexecution,
    repair_state_from_peer, scrub_state,
};
use crate::{config::NodeServicesConfig, offline::OfflineError};
use blockraft_membership::PeerAddressHistory;
use blockraft_pipeline::run_blocking_task;
use blockraft_primitives::node_number_from_raft_id;
use blockraft_storage::{MarkerFile, StorageError, state_transfer};
use std::{collections::BTreeSet, path::Path, thread, time::Duration};
use tokio::runtime::Handle;

/// The interval between attempts to open a directory whose lock the stopping node still holds.
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(50);
const LOCK_RETRIES_MAX: usize = 200;

/// The data from which an automatic repair rebuilds shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RepairSource {
    Log,
    Peers,
    Blocks,
}

/// Checks the whole state on disk and rebuilds the damaged shards. If none is damaged, the fault
/// was in memory, and the trie is rebuilt when the node starts.
///
/// # Errors
/// Neither this directory nor any other member has the data to rebuild the state.
pub async fn auto_repair_state(
    config: NodeServicesConfig,
) -> Result<StateRepairReport, OfflineError> {
    let runtime = Handle::current();
    run_blocking_task(move || auto_repair_blocking(&config, &runtime)).await
}

fn auto_repair_blocking(
    config: &NodeServicesConfig,
    runtime: &Handle,
) -> Result<StateRepairReport, OfflineError> {
    let mut maintenance = open_for_repair(&config.datadir)?;
    let mut report = scrub_state(&maintenance, &|_| {})?;
    locate_state_damage(&mut maintenance, &mut report)?;
    for damage in &report.damage {
        tracing::error!(%damage, "the state on disk is damaged; attempting an automatic repair");
    }

    let mut problems = Vec::new();
    for source in repair_sources(&maintenance) {
        let repaired = match source {
            RepairSource::Log => repair_state(&mut maintenance, &report, None, &|_| {})
                .map_err(|error| error.to_string()),
            RepairSource::Peers => repair_from_any_peer(&mut maintenance, &report, config, runtime),
            RepairSource::Blocks => repair_from_blocks(&mut maintenance, &report),
        };
        match repaired {
            Ok(repaired) => return Ok(repaired),
            Err(problem) => problems.push(problem),
        }
    }
    Err(OfflineError::NoRebuildSource(problems.join("; ")))
}

/// Returns the sources of a repair in the order in which they are tried.
pub(super) fn repair_sources(maintenance: &MaintenanceStore) -> [RepairSource; 3] {
    // Test methods change a development chain's state outside its blocks.
    if maintenance.is_archive() && !maintenance.genesis().options.development {
        return [RepairSource::Log, RepairSource::Blocks, RepairSource::Peers];
    }
    [RepairSource::Log, RepairSource::Peers, RepairSource::Blocks]
}

/// Pulls the state from the first member that supplies it, or returns the problem of each.
fn repair_from_any_peer(
    maintenance: &mut MaintenanceStore,
    report: &StateScrubReport,
    config: &NodeServicesConfig,
    runtime: &Handle,
) -> Result<StateRepairReport, String> {
    let local_id = node_number_from_raft_id(maintenance.identity().node_id);
    // Try the members' addresses from the log as well as those from the configuration.
    let summary = read_raft_log_summary(maintenance).map_err(|error| error.to_string())?;
    let members = summary.cluster_members.into_iter();
    let members = members.map(|(id, member)| (node_number_from_raft_id(id), member.raft_addr));
    let configured = config.raft.members.iter().map(|(id, member)| (*id, member.raft_addr.clone()));
    let mut peers: BTreeSet<(u64, String)> = members.chain(configured).collect();
    // The original of a copied cluster may run at its former addresses.
    if let Some(history) = MarkerFile::PeerAddresses.read::<PeerAddressHistory>(&config.datadir) {
        peers.retain(|(_, address)| !history.former.contains(address));
    }

    let mut problems = vec!["no other member has supplied the state".to_owned()];
    for (id, address) in peers.into_iter().filter(|(id, _)| *id != local_id) {
        tracing::info!(
            peer = id,
            address,
            "downloading the state from a peer to repair this member"
        );
        let peer = RepairSourcePeer { id, address };
        let security = config.raft.security.clone();
        let mut log = progress_logger("pulling the state");
        match repair_state_from_peer(
            maintenance,
            report,
            &peer,
            security,
            runtime,
            &mut log,
            &|_| {},
        ) {
            Ok(repaired) => return Ok(repaired),
            Err(error) => problems.push(format!("from node {id}: {error}")),
        }
    }
    Err(problems.join("; "))
}

fn repair_from_blocks(
    maintenance: &mut MaintenanceStore,
    report: &StateScrubReport,
) -> Result<StateRepairReport, String> {
    tracing::info!("rebuilding the state by re-executing the stored blocks");
    let mut log = progress_logger("re-executing the stored blocks");
    repair_state_by_reexecution(maintenance, report, &mut log, &|_| {})
        .map_err(|error| format!("re-executing the stored blocks also failed: {error}"))
}

/// Returns a callback that logs every tenth of the work.
fn progress_logger(work: &'static str) -> impl FnMut(state_transfer::StateTransferProgress) + Send {
    let mut tenth = 0;
    move |progress| {
        let percent = progress.percent();
        if std::mem::replace(&mut tenth, percent / 10) < percent / 10 {
            tracing::info!(percent, "{work}");
        }
    }
}

fn open_for_repair(datadir: &Path) -> Result<MaintenanceStore, OfflineError> {
    let (maintenance, damage) = retry_while_locked(|| {
        MaintenanceStore::open_for_recovery(datadir, StoreOptions::default())
    })?;
    if let Some(error) = damage {
        tracing::warn!(%error, "the state cannot be rebuilt from the genesis");
    }
    Ok(maintenance)
}

/// Opens a directory once the node that has just stopped has released its lock.
pub(super) fn retry_while_locked<T>(
    open: impl Fn() -> Result<T, StorageError>,
) -> Result<T, StorageError> {
    for _ in 0..LOCK_RETRIES_MAX {
        match open() {
            Err(StorageError::DataDirLocked { .. }) => thread::sleep(LOCK_RETRY_INTERVAL),
            opened => return opened,
        }
    }
    open()
}
