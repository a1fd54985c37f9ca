//! Reads a fork's base values without asking its upstream.

use super::ForkBackend;
use crate::UpstreamStateKey;
use alloy_primitives::{Address, B256, Bytes, U256, map::U256Set};
use blockraft_primitives::{Account, StateReadError, StateReader};

/// The base values that a [`ForkBackend`] already has. Reading any other value fails with
/// [`StateReadError::Remote`].
#[derive(Debug)]
pub struct CachedForkStateReader(pub ForkBackend);

fn not_cached(key: UpstreamStateKey) -> StateReadError {
    StateReadError::Remote(format!("{key} of the forked chain has not been fetched"))
}

impl StateReader for CachedForkStateReader {
    fn account(&self, address: Address) -> Result<Option<Account>, StateReadError> {
        let account = self.0.values().account(address)?;
        account.ok_or_else(|| not_cached(UpstreamStateKey::Account(address)))
    }

    fn storage(&self, address: Address, slot: U256) -> Result<U256, StateReadError> {
        let value = self.0.values().slot(address, slot)?;
        value.ok_or_else(|| not_cached(UpstreamStateKey::Slot(address, slot)))
    }

    fn has_storage_except(
        &self,
        address: Address,
        cleared: &U256Set,
    ) -> Result<bool, StateReadError> {
        self.0.has_storage_except(address, cleared)
    }

    fn code(&self, code_hash: B256) -> Result<Bytes, StateReadError> {
        self.0.code(code_hash)
    }

    fn block_hash(&self, number: u64) -> Result<B256, StateReadError> {
        if number > self.0.origin().number {
            return Ok(B256::ZERO);
        }
        let hash = self.0.values().block_hash(number)?;
        hash.ok_or_else(|| not_cached(UpstreamStateKey::BlockHash(number)))
    }
}
