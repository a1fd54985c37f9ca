//! The state at one block.

use crate::store::database::Database;
use alloy_primitives::{Address, B256, Bytes, U256};
use blockraft_primitives::{Account, DiffIndex, StateError, StateReader};
use std::{fmt, sync::Arc};

/// The state at one block, also while other blocks are applied, persisted or installed. It holds no MDBX transaction
/// between calls, so it may live long. Once its block falls out of the history window it returns
/// [`StateError::Pruned`], and [`StateError::UnknownBlock`] once the block was taken back.
#[derive(Clone)]
pub struct StateView {
    database: Arc<Database>,
    number: u64,
    /// Unwinds of the chain before this view.
    unwinds: usize,
    /// Changes on top of the block, which a client of a development chain has made.
    edits: Option<Arc<DiffIndex>>,
}

impl StateView {
    pub(crate) fn new(
        database: Arc<Database>,
        number: u64,
        edits: Option<Arc<DiffIndex>>,
    ) -> Result<Self, StateError> {
        let unwinds = database.unwinds.count();
        database.check_height(number)?;
        Ok(Self { database, number, unwinds, edits })
    }

    /// What the edits say, if there are any.
    fn read_edits<T>(&self, read: impl FnOnce(&DiffIndex) -> Option<T>) -> Option<T> {
        self.edits.as_deref().and_then(read)
    }

    /// The value read, or an error if the block was taken back meanwhile.
    fn check_not_unwound<T>(&self, read: T) -> Result<T, StateError> {
        self.database.unwinds.check(self.unwinds, self.number)?;
        Ok(read)
    }

    /// The block.
    pub fn number(&self) -> u64 {
        self.number
    }
}

impl fmt::Debug for StateView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StateView").field("number", &self.number).finish_non_exhaustive()
    }
}

impl StateReader for StateView {
    fn account(&self, address: Address) -> Result<Option<Account>, StateError> {
        if let Some(account) = self.read_edits(|edits| edits.account(&address)) {
            return self.check_not_unwound(account);
        }
        self.check_not_unwound(self.database.account(&address, self.number)?)
    }

    fn storage(&self, address: Address, slot: U256) -> Result<U256, StateError> {
        if let Some(value) = self.read_edits(|edits| edits.storage(&address, &slot)) {
            return self.check_not_unwound(value);
        }
        self.check_not_unwound(self.database.storage(&address, slot, self.number)?)
    }

    fn has_storage(&self, address: Address) -> Result<bool, StateError> {
        if let Some(holds) = self.read_edits(|edits| edits.has_storage(&address)) {
            return self.check_not_unwound(holds);
        }
        self.check_not_unwound(self.database.has_storage(&address, self.number)?)
    }

    fn code(&self, code_hash: B256) -> Result<Bytes, StateError> {
        let edited = self.read_edits(|edits| edits.code(&code_hash).cloned());
        edited.map_or_else(|| self.database.code(&code_hash), Ok)
    }

    fn block_hash(&self, number: u64) -> Result<B256, StateError> {
        if number > self.number {
            return Ok(B256::ZERO);
        }
        self.check_not_unwound(self.database.hash(number)?.unwrap_or_default())
    }
}
