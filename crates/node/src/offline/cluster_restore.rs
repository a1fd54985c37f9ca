//! Restores all members of a new cluster from one backup, on one machine.
//!
//! Each member gets the same state and the same membership entry, already applied. So the cluster
//! starts with all of its voters, and none knows an address of the cluster that was saved.

use crate::offline::{
    OfflineError, RestoreProgress, RestoredKeyPolicy, backup_restore::stage_whole_backup,
    restore_to_block::stage_up_to_target,
};
use alloy_primitives::B256;
use blockraft_cluster::membership::random_raft_id;
use blockraft_genesis::ClusterGenesis;
use blockraft_pipeline::clock::BlockTimestampClock;
use blockraft_primitives::{
    AppliedLogPosition, NodeId, StateMachineUpdate, node_number_from_raft_id,
};
use blockraft_raft::{MemberAddresses, applied_cluster_members, force_membership};
use blockraft_storage::{
    NodeIdentity, StagingDataDir, Store,
    state_transfer::backup::{BackupReader, ChainCut, DroppedTransactionsFile, RestoreTarget},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

/// The identity and the voters of a cluster whose members are being restored.
#[derive(Debug)]
pub struct RestoredCluster {
    cluster_id: B256,
    voters: BTreeMap<NodeId, MemberAddresses>,
    target: Option<RestoreTarget>,
    /// The time of the restore in milliseconds, from which every member derives the chain's clock.
    now_ms: u64,
}

/// A member's restored chain, which is not in its directory yet.
#[derive(Debug)]
pub struct StagedMember {
    /// The complete directory.
    pub staging: StagingDataDir,
    /// The position of the backup. No member may start unless all have the same.
    pub saved_position: AppliedLogPosition,
    /// The parts of the backup that a target has dropped.
    pub cut: Option<ChainCut>,
    /// The file with the dropped transactions, which only the first member gets.
    pub dropped_transactions_file: Option<PathBuf>,
}

impl RestoredCluster {
    /// Draws a Raft id for each of the members, which are given by their numbers. They are
    /// restored up to `target`, or else to the end of the backup.
    pub fn new(
        cluster_id: B256,
        members: Vec<(u64, MemberAddresses)>,
        target: Option<RestoreTarget>,
    ) -> Result<Self, OfflineError> {
        let mut voters = BTreeMap::new();
        for (number, addresses) in members {
            voters.insert(random_raft_id(number)?, addresses);
        }
        Ok(Self { cluster_id, voters, target, now_ms: BlockTimestampClock::wall_clock_ms() })
    }

    /// Stages a backup without its keys in a member's directory.
    ///
    /// # Panics
    /// If `number` is not that of a member.
    pub fn stage_member(
        &self,
        number: u64,
        datadir: &Path,
        genesis: &ClusterGenesis,
        mut backup: BackupReader,
        progress: &mut dyn FnMut(RestoreProgress),
    ) -> Result<StagedMember, OfflineError> {
        let node_id = self.voters.keys().find(|id| node_number_from_raft_id(**id) == number);
        let node_id = *node_id.expect("the caller has listed this member");
        let identity = NodeIdentity { cluster_id: self.cluster_id, node_id };
        let staging = StagingDataDir::create_for_restore(datadir, genesis, &identity, &mut backup)?;

        let store = Store::open(staging.path())?;
        let is_first = self.voters.keys().all(|id| node_number_from_raft_id(*id) >= number);
        let mut file = (is_first && self.target.is_some())
            .then(|| DroppedTransactionsFile::begin(datadir))
            .transpose()?;
        let (staged, cut) = match self.target {
            Some(target) => {
                stage_up_to_target(&store, backup, target, self.now_ms, file.as_mut(), progress)
                    .map(|(staged, cut)| (staged, Some(cut)))?
            }
            None => (stage_whole_backup(&store, backup, progress)?, None),
        };
        let saved = staged.store().applied_position();
        store.install_generation(staged)?;
        RestoredKeyPolicy::Forget.apply(&store)?;

        let applied = force_membership(&store.raft_log(), &saved, node_id, self.voters.clone())?;
        store.apply(StateMachineUpdate::applied_position_only(applied));
        store.persist()?;
        let published = file.map(|file| file.publish(&store.head())).transpose()?;
        drop(store);

        Ok(StagedMember {
            staging,
            saved_position: saved,
            cut,
            dropped_transactions_file: published.flatten(),
        })
    }
}

/// Returns the number of machines in the membership of a position.
pub fn count_members(applied: &AppliedLogPosition) -> Result<usize, OfflineError> {
    let ids = applied_cluster_members(applied)?.into_keys();
    Ok(ids.map(node_number_from_raft_id).collect::<BTreeSet<_>>().len())
}

/// Returns the Raft addresses in the membership of a position.
pub fn raft_addresses(applied: &AppliedLogPosition) -> Result<BTreeSet<String>, OfflineError> {
    Ok(applied_cluster_members(applied)?.into_values().map(|member| member.raft_addr).collect())
}
