//! Adapts the flat state to revm's database interface.

use super::create_collision::{self, STORAGE_ONLY_CODE_HASH, has_no_nonce_or_code};
use crate::rwset::analyze_bytecode;
use alloy_consensus::Header;
use alloy_primitives::{Address, B256, U256};
use blockraft_primitives::{Account, StateReadError, StateReader};
use revm::{
    context::DBErrorMarker,
    database_interface::DatabaseRef,
    primitives::hardfork::SpecId,
    state::{AccountInfo, Bytecode},
};
use std::sync::Arc;

/// An error in reading the state for the EVM. It is reference-counted, because revm takes its
/// database's errors by value while the block's state keeps the first one.
#[derive(Clone, Debug, thiserror::Error)]
#[error(transparent)]
pub struct DatabaseError(DatabaseErrorKind);

#[derive(Clone, Debug, thiserror::Error)]
enum DatabaseErrorKind {
    #[error(transparent)]
    State(Arc<StateReadError>),
    #[error("the transaction exceeded its execution time limit")]
    TxTimeout,
}

impl DatabaseError {
    /// The error that aborts a transaction that exceeded its time limit. A database error is the
    /// only typed error that an instruction can raise.
    pub(super) const TX_TIMEOUT: Self = Self(DatabaseErrorKind::TxTimeout);

    /// Returns the failed state read, unless a transaction has exceeded its time limit.
    pub fn state_error(&self) -> Option<&StateReadError> {
        match &self.0 {
            DatabaseErrorKind::State(error) => Some(error),
            DatabaseErrorKind::TxTimeout => None,
        }
    }

    pub(super) fn is_tx_timeout(&self) -> bool {
        matches!(self.0, DatabaseErrorKind::TxTimeout)
    }
}

impl DBErrorMarker for DatabaseError {}

impl From<StateReadError> for DatabaseError {
    fn from(error: StateReadError) -> Self {
        Self(DatabaseErrorKind::State(Arc::new(error)))
    }
}

/// The number and hash of the parent of the block being executed. BLOCKHASH needs its hash before
/// any store has it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ParentBlock {
    number: u64,
    hash: B256,
}

impl ParentBlock {
    /// Returns the parent of the block with this header.
    pub(crate) fn from_child_header(header: &Header) -> Self {
        Self { number: header.number.saturating_sub(1), hash: header.parent_hash }
    }

    /// Returns the hash of block `number`: the parent's own hash, or an older one from `reader`.
    pub(crate) fn block_hash(
        self,
        reader: &dyn StateReader,
        number: u64,
    ) -> Result<B256, DatabaseError> {
        if number == self.number { Ok(self.hash) } else { Ok(reader.block_hash(number)?) }
    }
}

/// A [`StateReader`] as a read-only revm database without a cache. Read-only calls run on it
/// through revm's `CacheDB` or `State`.
#[derive(Clone, Copy, Debug)]
pub struct StateDatabase<S> {
    reader: S,
    /// Whether existing storage prevents contract creation (EIP-7610).
    storage_prevents_creation: bool,
}

impl<S> StateDatabase<S> {
    /// Creates the database for an EVM that runs `hardfork`.
    pub fn new(reader: S, hardfork: SpecId) -> Self {
        Self {
            reader,
            storage_prevents_creation: create_collision::storage_prevents_creation(hardfork),
        }
    }

    /// Returns the underlying state reader.
    pub fn reader(&self) -> &S {
        &self.reader
    }
}

impl<S: StateReader> DatabaseRef for StateDatabase<S> {
    type Error = DatabaseError;

    fn basic_ref(&self, address: Address) -> Result<Option<AccountInfo>, Self::Error> {
        let Some(account) = self.reader.account(address)? else { return Ok(None) };
        let has_storage_only = self.storage_prevents_creation
            && has_no_nonce_or_code(&account)
            && self.reader.has_storage(address)?;
        Ok(Some(to_account_info(account, has_storage_only)))
    }

    fn code_by_hash_ref(&self, code_hash: B256) -> Result<Bytecode, Self::Error> {
        Ok(analyze_bytecode(self.reader.code(code_hash)?))
    }

    fn storage_ref(&self, address: Address, slot: U256) -> Result<U256, Self::Error> {
        Ok(self.reader.storage(address, slot)?)
    }

    fn block_hash_ref(&self, number: u64) -> Result<B256, Self::Error> {
        Ok(self.reader.block_hash(number)?)
    }
}

/// Converts an account to revm's type, without its code, which revm loads by hash.
/// `has_storage_only` means that storage alone prevents a creation at this address.
pub(crate) fn to_account_info(account: Account, has_storage_only: bool) -> AccountInfo {
    AccountInfo {
        balance: account.balance,
        nonce: account.nonce,
        code_hash: if has_storage_only { STORAGE_ONLY_CODE_HASH } else { account.code_hash },
        account_id: None,
        code: None,
    }
}

/// Converts revm's account to an [`Account`], dropping the code.
pub(crate) fn from_account_info(info: &AccountInfo) -> Account {
    Account {
        nonce: info.nonce,
        balance: info.balance,
        code_hash: create_collision::real_code_hash(info),
    }
}
