//! Rebuilds shards, to locate damage in the existing ones and to replace them.

use super::{
    DataCorruptionReport, MaintenanceStore, OfflineError, StateScrubProgress, StateScrubReport,
    scrub_state,
};
use alloy_consensus::Header;
use blockraft_execution::execute_block;
use blockraft_pipeline::ChainError;
use blockraft_primitives::{LogEntry, SealedBlock, StateDiff};
use blockraft_replica::ReplicaError;
use blockraft_storage::state_transfer::StateTransferProgress;
use serde::Serialize;
use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    sync::Arc,
};

/// The size in bytes of the log records that are read at once.
const LOG_READ_BYTES: usize = 16 << 20;
/// The number of changed keys that are written to the rebuilt shards at once.
const WRITE_BATCH_KEY_COUNT: usize = 200_000;

/// The source from which damaged state shards are rebuilt, besides the blocks of the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum ShardRebuildSource {
    /// The state at genesis.
    Genesis,
    /// A backup, or a snapshot that an earlier release left in the directory.
    Snapshot(PathBuf),
    /// The running member with this number.
    Peer(u64),
    /// The state that results from executing the stored blocks again from the genesis.
    Blocks,
}

/// The result of repairing a directory's state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct StateRepairReport {
    /// The indices of the shards that were replaced.
    pub shards: Vec<usize>,
    /// The source of the rebuilt shards; `None` if no shard needed repair.
    pub source: Option<ShardRebuildSource>,
    /// The final scrub report, of the state after the repair.
    pub report: StateScrubReport,
}

/// Locates the damage when a scrub found only a wrong root: rebuilds the shards beside the existing
/// ones and compares them. Adds the findings to `report` and leaves the directory unchanged.
pub fn locate_state_damage(
    maintenance: &mut MaintenanceStore,
    report: &mut StateScrubReport,
) -> Result<(), OfflineError> {
    if report.root_matches() {
        return Ok(());
    }
    let all: Vec<usize> = (0..maintenance.shard_count()).collect();
    match rebuild_shards(maintenance, &all, None) {
        Ok(_) => {
            let known: BTreeSet<String> = report.damage.iter().map(damage_location).collect();
            let found = all.iter().flat_map(|shard| maintenance.compare_with_rebuilt_shard(*shard));
            report.damage.extend(found.filter(|damage| !known.contains(&damage_location(damage))));
        }
        Err(error) => {
            let problem =
                format!("the state root is wrong, and the damage could not be located: {error}");
            report.damage.push(DataCorruptionReport::in_chain(problem));
        }
    }
    if report.damage.is_empty() {
        let problem = "the state root is wrong, even after rebuilding the state from the Raft log";
        report.damage.push(DataCorruptionReport::in_chain(problem));
    }
    maintenance.discard_rebuilt_shards()?;
    Ok(())
}

fn damage_location(damage: &DataCorruptionReport) -> String {
    DataCorruptionReport { problem: String::new(), ..damage.clone() }.to_string()
}

/// Replaces the shards that `report` names, or all if it names none and the root is wrong. The
/// rebuild starts from `backup`; without one, from an earlier release's snapshot in the directory,
/// or from the genesis.
///
/// # Errors
/// The log does not reach back to the starting point, or the result is not the chain's state. The
/// directory is then unchanged.
pub fn repair_state(
    maintenance: &mut MaintenanceStore,
    report: &StateScrubReport,
    backup: Option<&Path>,
    progress: &(dyn Fn(StateScrubProgress) + Sync),
) -> Result<StateRepairReport, OfflineError> {
    repair_state_with(maintenance, report, progress, |maintenance, shards| {
        rebuild_shards(maintenance, shards, backup)
    })
}

/// Replaces damaged shards like [`repair_state`], by executing all stored blocks again. It takes
/// about as long as an import of the chain.
///
/// # Errors
/// Old blocks are pruned, or test methods have changed the state outside the blocks.
pub fn repair_state_by_reexecution(
    maintenance: &mut MaintenanceStore,
    report: &StateScrubReport,
    on_execute_progress: &mut dyn FnMut(StateTransferProgress),
    on_scrub_progress: &(dyn Fn(StateScrubProgress) + Sync),
) -> Result<StateRepairReport, OfflineError> {
    let total = maintenance.head().number;
    repair_state_with(maintenance, report, on_scrub_progress, |maintenance, shards| {
        maintenance.rebuild_by_execution::<OfflineError>(
            shards,
            &mut |settings, block, state| {
                let SealedBlock { header, transactions, ommers, withdrawals, .. } = block;
                let withdrawals = withdrawals.as_ref().map_or(&[][..], |list| list.as_slice());
                on_execute_progress(StateTransferProgress { done: header.number, total });
                let spec = settings.spec();
                Ok(execute_block(spec, state, header, transactions, ommers, withdrawals)?.diff)
            },
        )?;
        Ok(ShardRebuildSource::Blocks)
    })
}

/// Replaces damaged shards like [`repair_state`], with those that `build_shards` builds up to the
/// chain's head.
pub(super) fn repair_state_with(
    maintenance: &mut MaintenanceStore,
    report: &StateScrubReport,
    progress: &(dyn Fn(StateScrubProgress) + Sync),
    build_shards: impl FnOnce(
        &mut MaintenanceStore,
        &[usize],
    ) -> Result<ShardRebuildSource, OfflineError>,
) -> Result<StateRepairReport, OfflineError> {
    let damaged: BTreeSet<usize> = report.damage.iter().filter_map(|damage| damage.shard).collect();
    let mut shards: Vec<usize> = damaged.into_iter().collect();
    if shards.is_empty() && !report.root_matches() {
        shards = (0..maintenance.shard_count()).collect();
    }
    if shards.is_empty() {
        return Ok(StateRepairReport { shards, source: None, report: report.clone() });
    }
    let source = match build_shards(maintenance, &shards) {
        Ok(source) => source,
        Err(error) => {
            maintenance.discard_rebuilt_shards()?;
            return Err(error);
        }
    };
    // Check only the rebuilt shards: damage to the block data cannot be repaired here and was
    // already reported.
    let after = scrub_state(maintenance, progress)?;
    if let Some(damage) = after.damage.iter().find(|d| d.shard.is_some_and(|s| shards.contains(&s)))
    {
        let problem = format!("the rebuilt state is damaged as well: {damage}");
        maintenance.discard_rebuilt_shards()?;
        return Err(OfflineError::NoRebuildSource(problem));
    }
    if !after.root_matches() {
        maintenance.discard_rebuilt_shards()?;
        return Err(ChainError::StateRootMismatch {
            number: after.block,
            got: after.state_root,
            expected: after.expected_state_root,
        }
        .into());
    }
    maintenance.install_rebuilt_shards()?;
    let report = scrub_state(maintenance, progress)?;
    Ok(StateRepairReport { shards, source: Some(source), report })
}

/// Builds replacement state shards and brings them to the chain's head.
fn rebuild_shards(
    maintenance: &mut MaintenanceStore,
    shards: &[usize],
    backup: Option<&Path>,
) -> Result<ShardRebuildSource, OfflineError> {
    let files: Vec<Option<PathBuf>> = match backup {
        Some(file) => vec![Some(file.to_owned())],
        None => maintenance.legacy_snapshot_paths()?.into_iter().map(Some).chain([None]).collect(),
    };
    let mut problems = Vec::new();
    for file in files {
        let built = maintenance.rebuild_shards(shards, file.as_deref()).map_err(OfflineError::from);
        let built = built.and_then(|position| {
            roll_forward_from_log(
                maintenance,
                position.position.map_or(0, |position| position.index),
            )
        });
        match (built, file) {
            (Ok(()), file) => {
                return Ok(file.map_or(ShardRebuildSource::Genesis, ShardRebuildSource::Snapshot));
            }
            (Err(error), None) => problems.push(format!("from the genesis: {error}")),
            (Err(error), Some(file)) => problems.push(format!("from {}: {error}", file.display())),
        }
    }
    maintenance.discard_rebuilt_shards()?;
    Err(OfflineError::NoRebuildSource(problems.join("; ")))
}

/// Applies the blocks of the log after entry `index` up to the chain's head.
pub(super) fn roll_forward_from_log(
    maintenance: &MaintenanceStore,
    index: u64,
) -> Result<(), OfflineError> {
    let head = maintenance.head().number;
    let Some(mut reached) = maintenance.rebuilt_head_number()? else { return Ok(()) };
    let end = maintenance.applied_position().position.map_or(0, |position| position.index) + 1;
    let first = maintenance.raft_log().bounds()?.first.unwrap_or(0);
    let mut next = first.max(index + 1);
    let mut pending = Vec::new();
    let mut keys = 0;
    while reached < head && next < end {
        let records = maintenance.raft_log().read(next..end, LOG_READ_BYTES)?;
        let Some(last) = records.last() else { break };
        next = last.index + 1;
        for record in &records {
            for (header, diff) in blocks_in_log_record(record.index, &record.bytes)? {
                let hash = maintenance.genesis().spec.hash_header(&header);
                // Skip blocks that are in the log but not in the chain: rejected ones, and those
                // unwound by a consensus client.
                if header.number != reached + 1
                    || maintenance.block_hash(header.number)? != Some(hash)
                {
                    continue;
                }
                reached += 1;
                keys += diff.key_count();
                pending.push((reached, hash, diff));
            }
            if keys >= WRITE_BATCH_KEY_COUNT {
                maintenance.apply_diffs_to_rebuilt_shards(&pending)?;
                pending.clear();
                keys = 0;
            }
            if reached == head {
                break;
            }
        }
    }
    maintenance.apply_diffs_to_rebuilt_shards(&pending)?;
    if reached == head {
        return Ok(());
    }
    let problem = format!(
        "blocks {} to {head} are no longer in the Raft log: specify a newer backup with --from, or \
         a running member with --peer",
        reached + 1
    );
    Err(OfflineError::NoRebuildSource(problem))
}

/// Returns the header and state diff of each block in a log record, in order.
fn blocks_in_log_record(
    index: u64,
    record: &bytes::Bytes,
) -> Result<Vec<(Header, StateDiff)>, OfflineError> {
    let entry = blockraft_raft::decode_application_payload(record)
        .map_err(|source| ChainError::UndecodableLogEntry { index, source })?;
    let Some(entry) = entry else { return Ok(Vec::new()) };
    Ok(blocks_in_log_entry(LogEntry::decode(&entry).map_err(ReplicaError::from)?))
}

/// Returns the header and state diff of each block in a log entry, in order.
pub(super) fn blocks_in_log_entry(entry: LogEntry) -> Vec<(Header, StateDiff)> {
    match entry {
        LogEntry::Block(entry) => vec![(entry.header, Arc::unwrap_or_clone(entry.diff))],
        LogEntry::InstantBlock(entry) => {
            vec![(entry.block.header, Arc::unwrap_or_clone(entry.block.diff))]
        }
        LogEntry::Payload(entry) => vec![(entry.header, entry.diff)],
        LogEntry::NewHead(entry) => {
            let payloads = entry.payloads.into_iter().map(Arc::unwrap_or_clone);
            payloads.map(|payload| (payload.header, payload.diff)).collect()
        }
        LogEntry::Admit(_)
        | LogEntry::Forkchoice(_)
        | LogEntry::Settings(_)
        | LogEntry::SubmittedPayload(_)
        | LogEntry::Development(_)
        | LogEntry::ExpireTransactions { .. }
        | LogEntry::BaseValues(_)
        | LogEntry::Leadership { .. }
        | LogEntry::EvictTransactions { .. } => Vec::new(),
    }
}
