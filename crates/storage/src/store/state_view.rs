//! A consistent, read-only view of the state at one block.

use crate::store::{Store, database::GenerationDatabase, head_value_cache::BlockValues};
use alloy_eips::eip2935;
use alloy_primitives::{Address, B256, Bytes, U256, map::U256Set};
use blockraft_keccak::keccak256_batch;
use blockraft_primitives::{
    Account, ChainRules, ForkedState, StateDiffIndex, StateReadError, StateReader,
    read_uncached_accounts,
};
use std::{fmt, sync::Arc};

/// Minimum number of accounts for which a batched read is faster than single reads.
const ACCOUNT_BATCH_LEN_MIN: usize = 8;
/// Number of addresses that are hashed in one batch. A batch of this size is hashed on the calling
/// thread.
const HASH_CHUNK_LEN: usize = 256;

/// A view of the state at one block, which stays consistent while other blocks are applied,
/// persisted or installed. It holds no MDBX transaction between calls, so it may be long-lived. It
/// returns [`StateReadError::Pruned`] once its block leaves the history window, and
/// [`StateReadError::UnknownBlock`] once its block is unwound.
#[derive(Clone)]
pub struct StateView {
    database: Arc<GenerationDatabase>,
    block_number: u64,
    /// The number of times that the chain had been unwound when this view was created.
    unwind_count: usize,
    /// Changes on top of the block, which a client of a development chain has made.
    edits: Option<Arc<StateDiffIndex>>,
    /// The state of the chain that a fork continues.
    fork_base: Option<Arc<dyn StateReader>>,
    /// Whether `has_storage` is always false. If so, storage does not prevent a deployment
    /// (EIP-7610).
    allows_creation_over_storage: bool,
    cached_values: Option<Arc<BlockValues>>,
}

impl StateView {
    pub(crate) fn new(
        database: Arc<GenerationDatabase>,
        block_number: u64,
        edits: Option<Arc<StateDiffIndex>>,
    ) -> Result<Self, StateReadError> {
        let unwind_count = database.unwind_tracker.count();
        database.ensure_state_available(block_number)?;
        let fork_base = database.fork_base.get().map(|fork_base| fork_base.0.clone());
        let ChainRules { allows_creation_over_storage, .. } =
            ChainRules::from_options(&database.genesis.options);
        Ok(Self {
            database,
            block_number,
            unwind_count,
            edits,
            fork_base,
            allows_creation_over_storage,
            cached_values: None,
        })
    }

    /// Returns the same view. It shares the stored values that it reads with other such views,
    /// until the head changes.
    pub fn with_shared_reads(self) -> Self {
        let head = self.database.live_state.read().head.clone();
        let is_visible = self.block_number <= head.number;
        Self {
            cached_values: is_visible.then(|| self.database.head_values.values_at(head)),
            ..self
        }
    }

    /// Returns the same view for applying the account edits of test RPC methods, which must see an
    /// account's storage under all rules.
    pub fn for_state_edits(self) -> Self {
        Self { allows_creation_over_storage: false, ..self }
    }

    /// Returns the hash of the block at which this view's chain was forked, if it is a fork.
    pub fn fork_block_hash(&self) -> Option<B256> {
        self.database.genesis.options.fork.as_ref().map(|forked| forked.hash)
    }

    /// Returns the same view of a fork with a different reader of its upstream state.
    pub fn with_fork_base(self, base: Arc<dyn StateReader>) -> Self {
        Self { fork_base: self.fork_base.and(Some(base)), ..self }
    }

    /// Returns the same view without a fork's upstream state, which leaves the local state that the
    /// trie commits to.
    pub fn local_state_only(self) -> Self {
        Self { fork_base: None, ..self }
    }

    /// Reads the stored state, ignoring the edits of test RPC methods, and falling back to the
    /// upstream state on a forked chain.
    fn read_stored<T>(
        &self,
        read: impl FnOnce(&dyn StateReader) -> Result<T, StateReadError>,
    ) -> Result<T, StateReadError> {
        let local_changes = StoredStateReader {
            database: &self.database,
            number: self.block_number,
            cache: self.cached_values.as_deref(),
        };
        match &self.fork_base {
            None => read(&local_changes),
            Some(base) => read(&ForkedState {
                local_changes,
                base,
                forked_block_number: self.database.genesis.header.number,
            }),
        }
    }

    /// Looks up a value in the account edits of test RPC methods, if there are any.
    fn read_edits<T>(&self, read: impl FnOnce(&StateDiffIndex) -> Option<T>) -> Option<T> {
        self.edits.as_deref().and_then(read)
    }

    /// Returns `read`, or an error if the view's block has been unwound.
    fn check_not_unwound<T>(&self, read: T) -> Result<T, StateReadError> {
        self.database.unwind_tracker.ensure_not_unwound(self.unwind_count, self.block_number)?;
        Ok(read)
    }

    /// Returns whether a reset or a state transfer has replaced the database that this view reads.
    pub fn is_database_replaced(&self, store: &Store) -> bool {
        !Arc::ptr_eq(&self.database, &store.database())
    }

    /// Returns the number of the block whose state this view shows.
    pub fn block_number(&self) -> u64 {
        self.block_number
    }
}

impl fmt::Debug for StateView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StateView").field("number", &self.block_number).finish_non_exhaustive()
    }
}

impl StateReader for StateView {
    fn account(&self, address: Address) -> Result<Option<Account>, StateReadError> {
        if let Some(account) = self.read_edits(|edits| edits.account(&address)) {
            return self.check_not_unwound(account);
        }
        self.check_not_unwound(self.read_stored(|state| state.account(address))?)
    }

    fn accounts(&self, addresses: &[Address]) -> Result<Vec<Option<Account>>, StateReadError> {
        if addresses.len() < ACCOUNT_BATCH_LEN_MIN
            || self.edits.is_some()
            || self.fork_base.is_some()
        {
            return addresses.iter().map(|address| self.account(*address)).collect();
        }
        let database = &self.database;
        let number = self.block_number;
        let known = database.overlay.accounts(addresses, number);
        let accounts = read_uncached_accounts(addresses, known, |missing| {
            let hash = |chunk| {
                keccak256_batch(chunk, |it: &Address, out| out.extend_from_slice(it.as_slice()))
            };
            let hashes = missing.chunks(HASH_CHUNK_LEN).flat_map(hash);
            hashes
                .map(|hashed| database.shard_of_key(&hashed).account_at(&hashed, number))
                .collect()
        });
        self.check_not_unwound(accounts?)
    }

    fn storage(&self, address: Address, slot: U256) -> Result<U256, StateReadError> {
        if let Some(value) = self.read_edits(|edits| edits.storage(&address, &slot)) {
            return self.check_not_unwound(value);
        }
        self.check_not_unwound(self.read_stored(|state| state.storage(address, slot))?)
    }

    fn has_storage_except(
        &self,
        address: Address,
        cleared: &U256Set,
    ) -> Result<bool, StateReadError> {
        if self.allows_creation_over_storage {
            return Ok(false);
        }
        // A slot that the edits clear counts until the next block. Whether a further edit deletes
        // the account depends on that, and members of all releases must agree on it.
        let edited =
            self.read_edits(|edits| edits.has_storage_except(&address, &mut cleared.clone()));
        if let Some(has_storage) = edited {
            return self.check_not_unwound(has_storage);
        }
        self.check_not_unwound(
            self.read_stored(|state| state.has_storage_except(address, cleared))?,
        )
    }

    fn code(&self, code_hash: B256) -> Result<Bytes, StateReadError> {
        let edited = self.read_edits(|edits| edits.code(&code_hash).cloned());
        edited.map_or_else(|| self.read_stored(|state| state.code(code_hash)), Ok)
    }

    fn block_hash(&self, number: u64) -> Result<B256, StateReadError> {
        if number > self.block_number {
            return Ok(B256::ZERO);
        }
        self.check_not_unwound(self.read_stored(|state| state.block_hash(number))?)
    }
}

/// The state that a database has at one block.
struct StoredStateReader<'a> {
    database: &'a GenerationDatabase,
    number: u64,
    cache: Option<&'a BlockValues>,
}

impl StateReader for StoredStateReader<'_> {
    fn account(&self, address: Address) -> Result<Option<Account>, StateReadError> {
        let load = || self.database.account(&address, self.number);
        self.cache.map_or_else(load, |cache| cache.account(address, self.number, load))
    }

    fn storage(&self, address: Address, slot: U256) -> Result<U256, StateReadError> {
        let load = || self.database.storage(&address, slot, self.number);
        let span =
            self.cache.map_or_else(load, |cache| cache.slot(address, slot, self.number, load));
        Ok(span?.value)
    }

    fn has_storage_except(
        &self,
        address: Address,
        cleared: &U256Set,
    ) -> Result<bool, StateReadError> {
        self.database.has_storage_except(&address, cleared.clone(), self.number)
    }

    fn code(&self, code_hash: B256) -> Result<Bytes, StateReadError> {
        self.database.code(&code_hash)
    }

    fn block_hash(&self, number: u64) -> Result<B256, StateReadError> {
        let genesis = &self.database.genesis;
        if number >= genesis.header.number || genesis.options.first_header.is_none() {
            return Ok(self.database.block_hash(number)?.unwrap_or_default());
        }
        if number + 1 == genesis.header.number {
            return Ok(genesis.header.parent_hash);
        }
        // A chain that begins with a dump has no earlier headers. From Prague on, its state has
        // their hashes.
        let slot = U256::from(number % eip2935::HISTORY_SERVE_WINDOW as u64);
        Ok(self.storage(eip2935::HISTORY_STORAGE_ADDRESS, slot)?.into())
    }
}
