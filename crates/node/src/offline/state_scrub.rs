//! Scrubs the state of a stopped data directory: rehashes every subtree from the flat state and
//! compares the root with the header's.

use super::{DataCorruptionReport, MaintenanceStore, OfflineError};
use alloy_primitives::B256;
use blockraft_storage::{PagePrefetcher, StateRecordCounts};
use blockraft_trie::{StreamingSubtrieHasher, SubtrieRoot, assemble_state_root};
use parking_lot::Mutex;
use rayon::prelude::*;
use serde::Serialize;

/// The number of state partitions, one for each first byte of a hashed address.
const PARTITION_COUNT: usize = 256;

/// The progress of an offline state scrub.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StateScrubProgress {
    /// The number of finished partitions, out of 256.
    pub partitions: usize,
    /// The number of accounts hashed so far.
    pub accounts: usize,
    /// The number of storage slots hashed so far.
    pub slots: usize,
}

/// The result of an offline state scrub.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct StateScrubReport {
    /// The number of the block whose state was read.
    pub block: u64,
    /// The state root computed from the flat state.
    pub state_root: B256,
    /// The state root in the block's header.
    pub expected_state_root: B256,
    /// The number of accounts that were hashed.
    pub accounts: usize,
    /// The number of storage slots that were hashed.
    pub slots: usize,
    /// All damage that was found; empty if the state is intact.
    pub damage: Vec<DataCorruptionReport>,
}

impl StateScrubReport {
    /// Returns whether the flat state hashes to the header's root.
    pub fn root_matches(&self) -> bool {
        self.state_root == self.expected_state_root
    }

    /// Returns whether the state root matches and no damage was found.
    pub fn is_clean(&self) -> bool {
        self.root_matches() && self.damage.is_empty()
    }
}

/// Verifies all shards and recomputes the state root, on the caller's rayon pool. `progress` is
/// called after each partition.
///
/// # Errors
/// Damage on disk is not an error: it is listed in the report.
pub fn scrub_state(
    maintenance: &MaintenanceStore,
    progress: &(dyn Fn(StateScrubProgress) + Sync),
) -> Result<StateScrubReport, OfflineError> {
    let done = Mutex::new(StateScrubProgress::default());
    let prefetcher = PagePrefetcher::for_bulk_scan();
    let scan = |prefix: u8| {
        let scanned = scan_partition(maintenance, prefix, &prefetcher);
        let mut done = done.lock();
        done.partitions += 1;
        done.accounts += scanned.counts.accounts;
        done.slots += scanned.counts.slots;
        progress(*done);
        scanned
    };
    let shards = (0..maintenance.shard_count()).into_par_iter();
    // One large contract occupies one thread in each of the two scans, so they run side by side.
    let (partitions, rest): (Vec<StatePartitionScanResult>, Vec<_>) = rayon::join(
        || (0..=u8::MAX).into_par_iter().map(scan).collect(),
        || shards.map(|shard| maintenance.scan_codes_and_history(shard)).collect(),
    );
    assert_eq!(partitions.len(), PARTITION_COUNT, "every first byte is a partition");

    let mut damage = maintenance.quick_damage_check();
    let mut counts = vec![StateRecordCounts::default(); maintenance.shard_count()];
    let mut roots = Vec::with_capacity(PARTITION_COUNT);
    for (prefix, partition) in (0..=u8::MAX).zip(partitions) {
        counts[maintenance.shard_of_partition(prefix)] += partition.counts;
        damage.extend(partition.damage);
        roots.push(partition.root);
    }
    for (shard, (rest, sum)) in rest.into_iter().zip(&counts).enumerate() {
        damage.extend(rest);
        damage.extend(maintenance.check_record_counts(shard, *sum));
    }
    let head = maintenance.head();
    let report = StateScrubReport {
        block: head.number,
        state_root: assemble_state_root(&roots)?,
        expected_state_root: head.state_root,
        accounts: counts.iter().map(|sum| sum.accounts).sum(),
        slots: counts.iter().map(|sum| sum.slots).sum(),
        damage,
    };
    Ok(report)
}

struct StatePartitionScanResult {
    root: SubtrieRoot,
    counts: StateRecordCounts,
    damage: Vec<DataCorruptionReport>,
}

fn scan_partition(
    maintenance: &MaintenanceStore,
    prefix: u8,
    prefetcher: &PagePrefetcher,
) -> StatePartitionScanResult {
    let mut damage = Vec::new();
    let mut stream = StreamingSubtrieHasher::new(prefix);
    // An account's slots may come in several calls: it is added when the next account begins.
    let mut current_account = None;
    let mut added = Ok(());
    let counts = maintenance.scan_partition(
        prefix,
        prefetcher,
        &mut |hashed, account, slots| {
            let finished =
                current_account.replace((hashed, account)).filter(|(last, _)| *last != hashed);
            if added.is_ok() {
                added = finished
                    .map_or(Ok(()), |(last, account)| stream.add_account(last, &account))
                    .and_then(|()| {
                        slots.into_iter().try_for_each(|(slot, value)| stream.add_slot(slot, value))
                    });
            }
        },
        &mut damage,
    );
    let add_last =
        |()| current_account.map_or(Ok(()), |(last, account)| stream.add_account(last, &account));
    if let Err(error) = added.and_then(add_last) {
        let shard = maintenance.shard_of_partition(prefix);
        damage.push(DataCorruptionReport {
            partition: Some(prefix),
            ..DataCorruptionReport::in_shard(shard, error.to_string())
        });
    }
    StatePartitionScanResult { root: stream.finish(), counts, damage }
}
