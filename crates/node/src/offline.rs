//! Operations on a stopped data directory: scrubbing and repairing it, restoring it from a backup,
//! backing up a retired generation, resetting it, recovering its cluster, and taking its chain
//! over. The background tasks of a running member are in `maintenance`.
//!
//! MDBX has no checksums, so the state on disk is trusted only if it hashes to the header's state
//! root ([`scrub_state`]). If it does not, the shards are rebuilt from another member, a backup or
//! the genesis, and the blocks of the log ([`locate_state_damage`], [`repair_state`]), and compared
//! record by record to locate the damage.

mod auto_repair;
mod block_repair;
mod cluster_recovery;
mod peer_repair;
mod reset;
mod restore;
mod retired_backup;
mod shard_rebuild;
mod state_scrub;
mod take_over;

pub use auto_repair::auto_repair_state;
pub use block_repair::repair_stored_blocks;
pub use blockraft_storage::{
    DamageReport, MaintenanceStore, MdbxEnvironmentSize, StoreOptions, TableStats,
};
pub use cluster_recovery::{ClusterRecovery, MemberLogSummary, has_lost_log, read_log_summary};
pub use peer_repair::{RepairSourcePeer, repair_state_from_peer};
pub use reset::reset_to_genesis;
pub(crate) use restore::RestoredChainMarker;
pub use restore::{BackupRestoreReport, restore_from_backup};
pub use retired_backup::{RetiredGenerationBackup, back_up_retired_generation};
pub use shard_rebuild::{
    ShardRebuildSource, StateRepairReport, locate_state_damage, repair_state,
    repair_state_by_reexecution,
};
pub use state_scrub::{StateScrubProgress, StateScrubReport, scrub_state};
pub use take_over::{OfflineTakeOverError, take_over_stopped_directory};

#[cfg(test)]
mod tests;
