//! The system calls that precede a block's transactions, for calls that run in that block.
//!
//! Most calls read nothing that the system calls write, so a forecast makes them only at the first
//! read that they may affect.

use super::{BlockWrites, CallDatabase};
use alloy_consensus::Header;
use alloy_evm::{EvmFactory, eth::EthEvmFactory};
use alloy_primitives::U256;
use blockraft_execution::{
    BlockExecutionError, DatabaseError, apply_pre_execution_changes, evm_env,
    has_custom_ring_buffer_code, has_irregular_state_changes, slots_overwritten_by_system_calls,
};
use blockraft_primitives::{ChainSpec, StateReadError};
use blockraft_storage::StateView;
use revm::database::CacheDB;
use std::sync::{Arc, OnceLock};

/// The system calls of a block that is not built yet, which are made when a call needs their
/// writes.
#[derive(Debug)]
pub(crate) struct DeferredSystemCalls {
    spec: Arc<ChainSpec>,
    header: Header,
    may_change_any_account: bool,
    writes: OnceLock<Result<BlockWrites, DatabaseError>>,
}

impl DeferredSystemCalls {
    /// Defers the system calls of the block with this header, whose parent has the state `view`.
    pub(crate) fn new(
        spec: Arc<ChainSpec>,
        header: Header,
        view: &StateView,
    ) -> Result<Self, StateReadError> {
        // On a fork, other code may read slots that only the upstream has, for every call.
        let is_fork = view.fork_block_hash().is_some();
        let may_change_any_account = has_irregular_state_changes(&spec, header.number)
            || (!is_fork && has_custom_ring_buffer_code(view)?);
        Ok(Self { spec, header, may_change_any_account, writes: OnceLock::new() })
    }

    /// Returns whether the calls may change more than the storage of the ring buffer contracts.
    pub(crate) fn may_change_any_account(&self) -> bool {
        self.may_change_any_account
    }

    /// Returns the writes of the calls. The first use makes them on the state that `parent_state`
    /// returns.
    pub(super) fn writes(
        &self,
        parent_state: impl FnOnce() -> CallDatabase,
    ) -> Result<&BlockWrites, DatabaseError> {
        let writes = self.writes.get_or_init(|| {
            let mut state = CacheDB::new(parent_state());
            apply_system_calls(&self.spec, &mut state, &self.header)
                .map_err(|error| StateReadError::Database(error.to_string()))?;
            Ok(BlockWrites::new(&state.cache))
        });
        writes.as_ref().map_err(Clone::clone)
    }
}

/// Makes the changes that precede the transactions of a block, on the state of its parent.
pub(crate) fn apply_system_calls(
    spec: &ChainSpec,
    state: &mut CacheDB<CallDatabase>,
    header: &Header,
) -> Result<(), BlockExecutionError> {
    let view = state.db.reader();
    if view.fork_block_hash().is_some() {
        // As when the block is built: the old values of these slots are not fetched.
        let parent = header.number.saturating_sub(1);
        for (address, slot) in
            slots_overwritten_by_system_calls(view, spec, parent, header.timestamp)
        {
            state
                .insert_account_storage(address, slot, U256::MAX)
                .map_err(BlockExecutionError::msg)?;
        }
    }

    let mut evm = EthEvmFactory::default().create_evm(state, evm_env(spec, header));
    apply_pre_execution_changes(spec, &mut evm, header)
}
