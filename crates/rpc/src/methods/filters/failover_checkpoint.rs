//! The chain position from which another member continues a filter.

use crate::context::shared_state::RpcApi;
use alloy_primitives::B256;
use serde::{Deserialize, Serialize};

/// A position in the chain below which a filter's client has received all events.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct FilterCheckpoint {
    /// The lowest block that the filter has covered.
    pub(super) first_block: u64,
    pub(super) next_block: u64,
    /// The hash of the block before `next_block`.
    pub(super) parent: Option<B256>,
}

/// Returns the hash of the block before `number`, if this member has it.
pub(super) fn parent_hash(api: &RpcApi, number: u64) -> Option<B256> {
    Some(api.store.header(number.checked_sub(1)?).ok()??.hash())
}
