//! Compares a member's head with a pulled chain, for a state transfer in which no other member has
//! confirmed that head.

use blockraft_membership::TransferredChainContinuity;
use blockraft_storage::{StorageError, Store};

/// Returns whether the `pulled` chain, downloaded from another member, continues or replaces the
/// head block of `local`.
pub(crate) fn compare_head_with_pulled_chain(
    local: &Store,
    pulled: &Store,
) -> Result<TransferredChainContinuity, StorageError> {
    let head = local.head();
    if head.number == local.genesis().header.number {
        return Ok(TransferredChainContinuity::Continued);
    }
    // The reset of a fork replaces all blocks.
    if pulled.genesis().hash() != local.genesis().hash() || head.number > pulled.head_number() {
        return Ok(TransferredChainContinuity::Replaced);
    }
    match pulled.header(head.number) {
        Ok(Some(header)) if header.hash() == head.hash() => {
            Ok(TransferredChainContinuity::Continued)
        }
        Ok(Some(_)) => Ok(TransferredChainContinuity::Replaced),
        Ok(None) | Err(StorageError::BlockPruned { .. }) => Ok(TransferredChainContinuity::Unknown),
        Err(error) => Err(error),
    }
}
