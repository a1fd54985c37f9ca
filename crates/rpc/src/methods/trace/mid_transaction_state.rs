//! Reads the state and the memory during a transaction, without warming or expanding anything.

use alloy_evm::eth::EthEvmContext;
use alloy_primitives::{Address, Bytes, KECCAK256_EMPTY, U256};
use blockraft_primitives::limits::RPC_TRACE_PADDING_BYTES_MAX;
use revm::{
    Database,
    state::{AccountInfo, EvmState},
};
use std::ops::Range;

/// The state during a transaction: the accounts that it has loaded, layered over the state before
/// it.
pub(super) struct InFlightTxState<'a, DB> {
    pub(super) loaded_accounts: &'a EvmState,
    pub(super) database: &'a mut DB,
}

impl<'a, DB: Database> InFlightTxState<'a, DB> {
    pub(super) fn from_context(context: &'a mut EthEvmContext<DB>) -> Self {
        let journal = &mut context.journaled_state;
        Self { loaded_accounts: &journal.inner.state, database: &mut journal.database }
    }

    /// Returns an account, or `None` if it does not exist.
    pub(super) fn account(&mut self, address: Address) -> Result<Option<AccountInfo>, DB::Error> {
        let Some(account) = self.loaded_accounts.get(&address) else {
            return self.database.basic(address);
        };
        let is_absent =
            account.is_loaded_as_not_existing() && account.is_empty() && !account.is_created();
        Ok((!is_absent).then(|| account.info.clone()))
    }

    pub(super) fn code(&mut self, address: Address) -> Result<Bytes, DB::Error> {
        Ok(match self.account(address)?.filter(|info| info.code_hash != KECCAK256_EMPTY) {
            None => Bytes::new(),
            Some(AccountInfo { code: Some(code), .. }) => code.original_bytes(),
            Some(info) => self.database.code_by_hash(info.code_hash)?.original_bytes(),
        })
    }

    pub(super) fn storage(&mut self, address: Address, slot: U256) -> Result<U256, DB::Error> {
        if let Some(account) = self.loaded_accounts.get(&address) {
            if let Some(slot) = account.storage.get(&slot) {
                return Ok(slot.present_value);
            }
            if account.is_created() || account.is_loaded_as_not_existing() {
                return Ok(U256::ZERO);
            }
        }
        self.database.storage(address, slot)
    }
}

/// Copies a range of memory, padded with zeros beyond its end. Returns `None` if the padding would
/// exceed its limit.
pub(super) fn copy_memory_padded(memory: &[u8], range: Range<usize>) -> Option<Vec<u8>> {
    if range.end.saturating_sub(memory.len()) > RPC_TRACE_PADDING_BYTES_MAX {
        return None;
    }
    let mut bytes =
        memory.get(range.start..range.end.min(memory.len())).unwrap_or_default().to_vec();
    bytes.resize(range.len(), 0);
    Some(bytes)
}
