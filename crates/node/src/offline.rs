//! Operations on a stopped data directory: scrubbing and repairing it, restoring it from a backup,
//! backing up a retired generation, resetting it, recovering its cluster, and taking its chain
//! over. The background tasks of a running member are in `maintenance`.
//!
//! MDBX has no checksums, so the state on disk is trusted only if it hashes to the header's state
//! root ([`scrub`]). If it does not, the shards are rebuilt from another member, a backup or the
//! genesis, and the blocks of the log ([`locate`], [`repair`]), and compared record by record to
//! locate the damage.

mod blocks;
mod fetch;
mod heal;
mod rebuild;
mod reset;
mod restore;
mod retired;
mod scrub;
mod survivor;
mod take_over;

pub use blockraft_storage::{Damage, EnvironmentSize, Maintenance, StoreOptions, TableSizes};
pub use blocks::repair_blocks;
pub use fetch::{SnapshotPeer, repair_from_peer};
pub use heal::heal;
pub use rebuild::{RepairReport, Source, locate, repair, repair_by_replay};
pub use reset::reset_to_genesis;
pub(crate) use restore::Restored;
pub use restore::{RestoreReport, restore};
pub use retired::{SavedRetired, save_retired};
pub use scrub::{Progress, ScrubReport, scrub};
pub use survivor::{Recovery, Survivor, has_lost_log, survey};
pub use take_over::{TakeOverError, take_over};

#[cfg(test)]
mod tests;
