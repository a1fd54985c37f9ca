//! Operations on a stopped data directory: scrubbing and repairing it, restoring it from a backup,
//! backing up a retired generation, resetting it, recovering its cluster, and taking its chain
//! over. The background tasks of a running member are in `maintenance`.
//!
//! MDBX has no checksums, so the state on disk is trusted only if it hashes to the header's state
//! root ([`scrub_state`]). If it does not, the shards are rebuilt from another member, a backup or
//! the genesis, and the blocks of the log ([`locate_state_damage`], [`repair_state`]), and compared
//! record by record to locate the damage.

mod auto_repair;
mod backup_restore;
mod block_repair;
mod chain_protection;
mod chain_take_over;
mod cluster_recovery;
mod cluster_restore;
mod datadir_reset;
mod error;
mod log_catch_up;
mod old_cluster_check;
mod repair_from_peer;
mod restore_to_block;
mod restored_keys;
mod retired_generation_backup;
mod shard_rebuild;
mod state_scrub;

pub use auto_repair::auto_repair_state;
pub(crate) use backup_restore::RestoredChainMarker;
pub use backup_restore::{BackupRestoreOptions, BackupRestoreReport, restore_from_backup};
pub use block_repair::repair_stored_blocks;
pub use blockraft_storage::{
    DataCorruptionReport, MaintenanceStore, MdbxEnvironmentSize, StoreOptions, TableStats,
};
pub use chain_protection::ChainProtection;
pub use chain_take_over::{OfflineChainTakeOverError, take_over_chain_offline};
pub use cluster_recovery::{
    ClusterRecovery, MemberRaftLogSummary, member_has_lost_raft_log, read_raft_log_summary,
};
pub use cluster_restore::{RestoredCluster, StagedMember, count_members, raft_addresses};
pub use datadir_reset::reset_to_genesis;
pub use error::OfflineError;
pub use log_catch_up::catch_up_with_log;
pub use old_cluster_check::RunningClusterPolicy;
pub use repair_from_peer::{RepairSourcePeer, repair_state_from_peer};
pub use restore_to_block::RestoreProgress;
pub use restored_keys::RestoredKeyPolicy;
pub use retired_generation_backup::{RetiredGenerationBackup, back_up_retired_generation};
pub use shard_rebuild::{
    ShardRebuildSource, StateRepairReport, locate_state_damage, repair_state,
    repair_state_by_reexecution,
};
pub use state_scrub::{StateScrubProgress, StateScrubReport, scrub_state};

#[cfg(test)]
mod tests;
