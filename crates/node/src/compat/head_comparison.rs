//! Compares a member's head with a pulled chain. A state transfer relies on this comparison if the
//! member's position predates the recording of leaderships, which a cluster cannot start while it
//! has a member of an earlier release.

use blockraft_membership::HeadContinuity;
use blockraft_storage::{StorageError, Store};

/// Returns whether the `pulled` chain, downloaded from another member, continues or replaces the
/// head block of `local`.
pub(crate) fn compare_head_with_pulled_chain(
    local: &Store,
    pulled: &Store,
) -> Result<HeadContinuity, StorageError> {
    let head = local.head();
    if head.number == local.genesis().header.number {
        return Ok(HeadContinuity::Continued);
    }
    // The reset of a fork replaces all blocks.
    if pulled.genesis().hash() != local.genesis().hash() || head.number > pulled.head_number() {
        return Ok(HeadContinuity::Replaced);
    }
    match pulled.header(head.number) {
        Ok(Some(header)) if header.hash() == head.hash() => Ok(HeadContinuity::Continued),
        Ok(Some(_)) => Ok(HeadContinuity::Replaced),
        Ok(None) | Err(StorageError::BlockPruned { .. }) => Ok(HeadContinuity::Unknown),
        Err(error) => Err(error),
    }
}
