//! Compares a member's head with a pulled chain. This decides a transfer if the member's position
//! is from before the cluster recorded leaderships, which it cannot do while it has a member of an
//! earlier release.

use blockraft_membership::HeadStatus;
use blockraft_storage::{StorageError, Store};

/// Relates the head of `own` to the blocks of `pulled`.
pub(crate) fn head_status(own: &Store, pulled: &Store) -> Result<HeadStatus, StorageError> {
    let head = own.head();
    if head.number == own.genesis().header.number {
        return Ok(HeadStatus::Continued);
    }
    // The reset of a fork replaces all blocks.
    if pulled.genesis().hash() != own.genesis().hash() || head.number > pulled.head_number() {
        return Ok(HeadStatus::Replaced);
    }
    match pulled.header(head.number) {
        Ok(Some(header)) if header.hash() == head.hash() => Ok(HeadStatus::Continued),
        Ok(Some(_)) => Ok(HeadStatus::Replaced),
        Ok(None) | Err(StorageError::BlockPruned { .. }) => Ok(HeadStatus::Unknown),
        Err(error) => Err(error),
    }
}
