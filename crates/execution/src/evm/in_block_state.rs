//! The state of a running block, as transactions read it.

use super::database::DatabaseError;
use crate::rwset::TxWriteSet;
use alloy_primitives::{Address, B256, U256};
use blockraft_primitives::Account;
use revm::state::Bytecode;

/// The parent state plus the block's changes so far, as seen by a speculative worker or by the
/// thread that commits transactions in block order.
///
/// A read also returns whether the value is still that of the parent state.
pub(crate) trait PendingBlockState {
    fn account(&self, address: Address) -> Result<(Option<Account>, bool), DatabaseError>;
    fn slot(&self, address: Address, slot: U256) -> Result<(U256, bool), DatabaseError>;
    /// Returns whether an account without nonce and code has storage.
    fn has_storage(&self, address: Address) -> Result<bool, DatabaseError>;
    fn code(&self, code_hash: B256) -> Result<Bytecode, DatabaseError>;
    fn block_hash(&self, number: u64) -> Result<B256, DatabaseError>;
    /// Applies the writes of a transaction or a system call.
    fn write(&self, writes: &TxWriteSet);
}
