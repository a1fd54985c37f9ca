//! Compares a member's head with a pulled chain. A state transfer relies on this comparison if the
//! member's position predates the recording of leaderships, which a cluster cannot start while it
//! has a member of an earlier release.

use blockraft_membership::HeadStatus;
use blockraft_storage::{StorageError, Store};

/// Returns whether the `pulled` chain continues or replaces the head block of `local`.
pub(crate) fn head_status(local: &Store, pulled: &Store) -> Result<HeadStatus, StorageError> {
    let head = local.head();
    if head.number == local.genesis().header.number {
        return Ok(HeadStatus::Continued);
    }
    // The reset of a fork replaces all blocks.
    if pulled.genesis().hash() != local.genesis().hash() || head.number > pulled.head_number() {
        return Ok(HeadStatus::Replaced);
    }
    match pulled.header(head.number) {
        Ok(Some(header)) if header.hash() == head.hash() => Ok(HeadStatus::Continued),
        Ok(Some(_)) => Ok(HeadStatus::Replaced),
        Ok(None) | Err(StorageError::BlockPruned { .. }) => Ok(HeadStatus::Unknown),
        Err(error) => Err(error),
    }
}
