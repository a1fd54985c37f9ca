//! Restores a data directory from a backup, as the first member of a new cluster.

use crate::offline::{
    ChainProtection, OfflineError, RestoreProgress, RestoredKeyPolicy, RunningClusterPolicy,
    restore_to_block::stage_up_to_target,
};
use alloy_consensus::{Header, Sealed, Transaction as _};
use blockraft_cluster::{
    health::FoundingRecord,
    membership::{advance_mark_if_unused, assign_new_raft_id, current_usage_mark},
};
use blockraft_genesis::ClusterGenesis;
use blockraft_membership::ClientActivityCounters;
use blockraft_pipeline::{clock::BlockTimestampClock, state_root};
use blockraft_primitives::NodeId;
use blockraft_raft::{MemberAddresses, applied_cluster_members, force_single_member_cluster};
use blockraft_storage::{
    MarkerFile, NodeIdentity, StagingDataDir, StorageError, Store, datadir_has_chain,
    state_transfer::{
        StagedGeneration,
        backup::{
            BackupReader, ChainCut, DroppedTransactionsFile, RestoreTarget, ensure_same_chain_rules,
        },
    },
};
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    ops::RangeInclusive,
    path::{Path, PathBuf},
};

/// The number of newest blocks that are searched for a chain id, if a backup has no genesis.
const CHAIN_ID_BLOCK_COUNT_MAX: usize = 10_000;

/// A record of the backup that a chain was restored from. It is stored in
/// [`MarkerFile::RestoredBackup`], because Raft replaces the backup's membership as soon as it
/// runs.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct RestoredChainMarker {
    /// The Raft id of the restored member.
    node_id: NodeId,
    /// The members of the cluster that the backup was taken in.
    pub(crate) members: BTreeMap<NodeId, MemberAddresses>,
    pub(crate) usage: ClientActivityCounters,
}

/// The operator's choices for a restore.
#[derive(Clone, Debug)]
pub struct BackupRestoreOptions {
    /// Whether the cluster of the backup may still be running.
    pub running_cluster: RunningClusterPolicy,
    /// The last block to restore, if not the backup's last with its pool.
    pub target: Option<RestoreTarget>,
    /// The keys and allowlists that replace the backup's.
    pub protection: Option<ChainProtection>,
    /// Whether the keys are kept, after that replacement.
    pub keys: RestoredKeyPolicy,
}

/// The result of restoring a data directory from a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupRestoreReport {
    /// The restored blocks, which begin with the genesis block if none is missing.
    pub blocks: RangeInclusive<u64>,
    /// The last restored block.
    pub head: Sealed<Header>,
    /// The parts of the backup that a target has dropped.
    pub cut: Option<ChainCut>,
    /// The file with the dropped transactions, if there were any.
    pub dropped_transactions_file: Option<PathBuf>,
    /// Whether an earlier call had already put the backup in place.
    pub was_already_restored: bool,
    /// The names of the keys that the restore has installed, whether or not they were kept.
    pub key_names: Vec<String>,
}

/// The record of a restore that has begun to replace the directory's content. It outlives the
/// restore.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct BackupRestoreIntent {
    node_id: NodeId,
    member: MemberAddresses,
    /// The end of the log, which moves when a node runs on the directory.
    last_log_index: Option<u64>,
    /// Whether the restore has a target, and so drops the pool.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    has_target: bool,
}

impl RestoredChainMarker {
    /// Returns the marker if the chain was restored from a backup and no client has used it since.
    /// Deletes an outdated marker.
    pub(crate) fn load(datadir: &Path, store: &Store) -> Result<Option<Self>, StorageError> {
        let current = Self::from_store(store)?;
        let has_run = current.members.is_empty() || current.members.contains_key(&current.node_id);
        if !has_run && FoundingRecord::load(datadir, current.node_id).get().is_none() {
            // Raft has not run yet. Earlier releases wrote no marker.
            return Ok(Some(current));
        }
        let Some(stored) = MarkerFile::RestoredBackup.read::<Self>(datadir) else {
            return Ok(None);
        };
        match advance_mark_if_unused(stored.usage, store)
            .filter(|_| stored.node_id == current.node_id)
        {
            Some(usage) => Ok(Some(Self { usage, ..stored })),
            None => MarkerFile::RestoredBackup.remove(datadir).map(|()| None),
        }
    }

    fn from_store(store: &Store) -> Result<Self, StorageError> {
        let node_id = store.identity().node_id;
        let members = applied_cluster_members(&store.applied_position())?;
        Ok(Self { node_id, members, usage: current_usage_mark(store) })
    }
}

impl BackupRestoreIntent {
    fn from_store(
        store: &Store,
        member: MemberAddresses,
        options: &BackupRestoreOptions,
    ) -> Result<Self, StorageError> {
        Ok(Self {
            node_id: store.identity().node_id,
            member,
            last_log_index: store.raft_log().bounds()?.last,
            has_target: options.target.is_some(),
        })
    }
}

impl BackupRestoreOptions {
    /// Gives a restored store its keys and allowlists, and returns the names of the keys.
    fn apply_protection(&self, store: &Store) -> Result<Vec<String>, StorageError> {
        if let Some(protection) = &self.protection {
            protection.install(store)?;
        }
        self.keys.apply(store)
    }
}

/// Creates a data directory from a backup, for the only member of a new cluster. The call can
/// be repeated until a node has run on the directory.
///
/// # Errors
/// The directory holds a chain already, the backup is damaged, does not match `genesis` or does not
/// reach the target, or its cluster still runs. Nothing has changed then, and no new directory is
/// left behind.
pub fn restore_from_backup(
    datadir: &Path,
    genesis: &ClusterGenesis,
    identity: &NodeIdentity,
    mut backup: BackupReader,
    member: MemberAddresses,
    options: &BackupRestoreOptions,
    progress: &mut dyn FnMut(RestoreProgress),
) -> Result<BackupRestoreReport, OfflineError> {
    let has_rules = backup
        .genesis()
        .map(|backup_genesis| ensure_same_chain_rules(backup_genesis, genesis))
        .transpose()?
        .is_some();
    if let Some(protection) = &options.protection {
        protection.ensure_same_chain(genesis)?;
    }
    if datadir_has_chain(datadir) {
        // A directory that was initialised for this restore and never used may be replaced.
        blockraft_storage::init_datadir(datadir, genesis, identity)?;
        let store = Store::open(datadir)?;
        let intent = BackupRestoreIntent::from_store(&store, member.clone(), options)?;
        if MarkerFile::CommandIntent.read(datadir) == Some(intent) {
            return repeat_restore(datadir, &store, genesis, backup, options, progress);
        }
        if store.head().number > 0 || store.raft_log().bounds()?.last.is_some() {
            return Err(OfflineError::DirectoryHasChain(datadir.to_owned()));
        }
    }

    let staging = StagingDataDir::create_for_restore(datadir, genesis, identity, &mut backup)?;
    let mut store = Store::open(staging.path())?;
    assign_new_raft_id(&mut store)?;
    let (staged, cut_and_file) = match options.target {
        Some(target) => {
            let mut file = DroppedTransactionsFile::begin(datadir)?;
            let now_ms = BlockTimestampClock::wall_clock_ms();
            let (staged, cut) =
                stage_up_to_target(&store, backup, target, now_ms, Some(&mut file), progress)?;
            (staged, Some((cut, file)))
        }
        None => (stage_whole_backup(&store, backup, progress)?, None),
    };
    if !has_rules {
        verify_chain_id(staged.store())?;
    }
    let applied = staged.store().applied_position();
    options.running_cluster.check(&member, &applied_cluster_members(&applied)?)?;

    store.install_generation(staged)?;
    let key_names = options.apply_protection(&store)?;
    let node_id = store.identity().node_id;
    force_single_member_cluster(&store.raft_log(), &applied, node_id, member.clone())?;

    let (cut, file) = cut_and_file.unzip();
    let head = store.head();
    let report = BackupRestoreReport {
        blocks: store.first_available_block()?..=head.number,
        dropped_transactions_file: file.map(|file| file.publish(&head)).transpose()?.flatten(),
        head,
        cut,
        was_already_restored: false,
        key_names,
    };
    FoundingRecord::create(datadir, node_id)?;
    MarkerFile::RestoredBackup.write(datadir, &RestoredChainMarker::from_store(&store)?)?;
    let intent = BackupRestoreIntent::from_store(&store, member, options)?;
    MarkerFile::CommandIntent.write(datadir, &intent)?;
    drop(store);
    staging.install()?;
    Ok(report)
}

/// Stages a backup with its pool, and verifies the state root of its last block.
pub(super) fn stage_whole_backup(
    store: &Store,
    backup: BackupReader,
    progress: &mut dyn FnMut(RestoreProgress),
) -> Result<StagedGeneration, OfflineError> {
    let staged = store
        .backups()
        .stage_backup(backup, &mut |copied| progress(RestoreProgress::Copying(copied)))?;
    state_root::build_trie_table(staged.store())?;
    Ok(staged)
}

/// Checks that a directory holds the result of this very restore, and applies its options again.
fn repeat_restore(
    datadir: &Path,
    store: &Store,
    genesis: &ClusterGenesis,
    backup: BackupReader,
    options: &BackupRestoreOptions,
    progress: &mut dyn FnMut(RestoreProgress),
) -> Result<BackupRestoreReport, OfflineError> {
    let (verified, preview) =
        backup.verify_restore(Some(genesis), options.target, &mut |read| {
            progress(RestoreProgress::Copying(read));
        })?;
    let cut = preview.and_then(|preview| preview.cut);
    let head = store.head();
    // Backups with one head may differ in the pool or the settings.
    if cut.as_ref().map_or(verified.head.1, |cut| cut.header.hash()) != head.hash()
        || verified.applied_position != store.applied_position().position
    {
        return Err(OfflineError::DirectoryHasChain(datadir.to_owned()));
    }

    blockraft_storage::sync_dir(datadir)?;
    let file = DroppedTransactionsFile::published_path(datadir, &head);
    Ok(BackupRestoreReport {
        blocks: store.first_available_block()?..=head.number,
        dropped_transactions_file: (cut.is_some() && file.exists()).then_some(file),
        head,
        cut,
        was_already_restored: true,
        key_names: options.apply_protection(store)?,
    })
}

/// Compares the chain id of the genesis with that of the newest transaction: a backup of an earlier
/// release has no other record of it. A development chain may have changed its id.
fn verify_chain_id(store: &Store) -> Result<(), StorageError> {
    let genesis = store.genesis();
    if genesis.options.development {
        return Ok(());
    }
    for number in
        (store.first_available_block()?..=store.head_number()).rev().take(CHAIN_ID_BLOCK_COUNT_MAX)
    {
        let Some(block) = store.block(number)? else { continue };
        let Some(got) = block.transactions.iter().find_map(|tx| tx.chain_id()) else { continue };
        if got == genesis.spec.chain_id {
            break;
        }
        let differences = format!("config.chainId: {got}, not {}", genesis.spec.chain_id);
        return Err(StorageError::BackupRulesMismatch { differences });
    }
    Ok(())
}
