//! The database that calls and traces read: the state after a block, and optionally the system
//! calls or the first transactions of the next one.

pub(crate) mod system_calls;

use super::RpcApi;
use alloy_primitives::{
    Address, B256, U256,
    map::{AddressMap, B256Map, U256Map},
};
use blockraft_execution::{CodeCache, DatabaseError, RING_BUFFER_CONTRACTS, StateDatabase};
use blockraft_storage::StateView;
use parking_lot::RwLock;
use revm::{
    DatabaseRef,
    database::{AccountState, Cache},
    primitives::hardfork::SpecId,
    state::{AccountInfo, Bytecode, EvmState},
};
use std::sync::Arc;
use system_calls::DeferredSystemCalls;

/// The read-only revm database of calls and traces.
#[derive(Clone, Debug)]
pub struct CallDatabase {
    state: StateDatabase<StateView>,
    code_cache: Option<CodeCache>,
    /// The writes of the block that is being re-executed on this state, and the number of its
    /// transactions that are visible.
    block_writes: Option<(Arc<RwLock<BlockWrites>>, usize)>,
    /// The system calls of the next block, if this is the state of a forecast.
    pub(crate) system_calls: Option<Arc<DeferredSystemCalls>>,
}

impl CallDatabase {
    pub(crate) fn new(api: &RpcApi, view: StateView, spec_id: SpecId) -> Self {
        // A forked chain must observe every read, to fetch and log the values that a transaction
        // needs.
        let code_cache = view.fork_block_hash().is_none().then(|| api.caches.code.clone());
        Self {
            state: StateDatabase::new(view.with_shared_reads(), spec_id),
            code_cache,
            block_writes: None,
            system_calls: None,
        }
    }

    /// Returns the underlying stored state, without the writes of re-executed transactions.
    pub(crate) fn reader(&self) -> &StateView {
        self.state.reader()
    }

    /// Makes the first `count` transactions of `writes` visible.
    pub(crate) fn set_block_writes(&mut self, writes: Arc<RwLock<BlockWrites>>, tx_count: usize) {
        self.block_writes = Some((writes, tx_count));
    }

    /// Looks up a value in the writes of the block after the stored state. `is_ring_buffer_slot`
    /// marks a value that the standard system calls may write.
    fn read_block_writes<T>(
        &self,
        is_ring_buffer_slot: bool,
        read: impl FnOnce(&BlockWrites, usize) -> Option<T>,
    ) -> Result<Option<T>, DatabaseError> {
        if let Some((writes, tx_count)) = &self.block_writes {
            return Ok(read(&writes.read(), *tx_count));
        }
        match &self.system_calls {
            Some(calls) if is_ring_buffer_slot || calls.may_change_any_account() => {
                Ok(read(calls.writes(|| Self { system_calls: None, ..self.clone() })?, 0))
            }
            _ => Ok(None),
        }
    }
}

impl DatabaseRef for CallDatabase {
    type Error = DatabaseError;

    fn basic_ref(&self, address: Address) -> Result<Option<AccountInfo>, DatabaseError> {
        let written = self.read_block_writes(false, |writes, tx_count| {
            Some(writes.accounts.get(&address)?.info.visible_after(tx_count)?.1.clone())
        })?;
        written.map_or_else(|| self.state.basic_ref(address), Ok)
    }

    fn code_by_hash_ref(&self, hash: B256) -> Result<Bytecode, DatabaseError> {
        let written =
            self.read_block_writes(false, |writes, _| writes.codes.get(&hash).cloned())?;
        match (written, &self.code_cache) {
            (Some(code), _) => Ok(code),
            (None, Some(cache)) => cache.get_or_load(self.reader(), hash),
            (None, None) => self.state.code_by_hash_ref(hash),
        }
    }

    fn storage_ref(&self, address: Address, slot: U256) -> Result<U256, DatabaseError> {
        let is_ring_buffer_slot = RING_BUFFER_CONTRACTS.contains(&address);
        let written = self.read_block_writes(is_ring_buffer_slot, |writes, tx_count| {
            writes.accounts.get(&address)?.slot_after(&slot, tx_count)
        })?;
        written.map_or_else(|| self.state.storage_ref(address, slot), Ok)
    }

    fn block_hash_ref(&self, number: u64) -> Result<B256, DatabaseError> {
        self.state.block_hash_ref(number)
    }
}

/// The versioned writes of a block's first transactions, from which the state before any one of
/// them can be read.
#[derive(Debug, Default)]
pub(crate) struct BlockWrites {
    /// The number of recorded transactions.
    pub(crate) tx_count: usize,
    /// The estimated memory use of the recorded writes, in bytes.
    pub(crate) bytes: usize,
    accounts: AddressMap<AccountWrites>,
    codes: B256Map<Bytecode>,
}

#[derive(Debug, Default)]
struct AccountWrites {
    info: TxVersionedValue<Option<AccountInfo>>,
    /// The creations and destructions of the account, which clear its storage.
    storage_wipes: TxVersionedValue<()>,
    slots: U256Map<TxVersionedValue<U256>>,
}

/// The successive values of one state key within a block, each with the number of transactions
/// after which it is visible.
#[derive(Debug, Default)]
struct TxVersionedValue<T>(Vec<(usize, T)>);

impl BlockWrites {
    /// Creates a block's writes from the state that the system calls before its first transaction
    /// have left in `cache`.
    pub(crate) fn new(cache: &Cache) -> Self {
        let mut writes = Self::default();
        for (address, account) in &cache.accounts {
            let is_wiped = matches!(
                account.account_state,
                AccountState::StorageCleared | AccountState::NotExisting
            );
            let slots = account.storage.iter().map(|(slot, value)| (*slot, *value));
            writes.record_account(*address, account.info().as_ref(), is_wiped, slots);
        }
        writes
    }

    /// Records the state changes of the block's next transaction.
    pub(crate) fn push(&mut self, changes: &EvmState) {
        self.tx_count += 1;
        for (address, account) in changes.iter().filter(|(_, account)| account.is_touched()) {
            if account.is_selfdestructed() {
                self.record_account(*address, None, true, std::iter::empty());
            } else {
                let slots = account
                    .changed_storage_slots()
                    .map(|(slot, value)| (*slot, value.present_value()));
                self.record_account(*address, Some(&account.info), account.is_created(), slots);
            }
        }
    }

    fn record_account(
        &mut self,
        address: Address,
        info: Option<&AccountInfo>,
        is_wiped: bool,
        slots: impl Iterator<Item = (U256, U256)>,
    ) {
        if let Some(AccountInfo { code_hash, code: Some(code), .. }) = info
            && !code.is_empty()
            && self.codes.insert(*code_hash, code.clone()).is_none()
        {
            self.bytes += code.len();
        }
        let account = self.accounts.entry(address).or_insert_with(|| {
            self.bytes += 2 * size_of::<(Address, AccountWrites)>();
            AccountWrites::default()
        });
        let info = info.map(|info| AccountInfo { code: None, ..info.clone() });
        if account.info.0.last().is_none_or(|(_, last)| *last != info) {
            self.bytes += account.info.push(self.tx_count, info);
        }
        if is_wiped {
            self.bytes += account.storage_wipes.push(self.tx_count, ());
        }
        let capacity = account.slots.capacity();
        for (slot, value) in slots {
            self.bytes += account.slots.entry(slot).or_default().push(self.tx_count, value);
        }
        self.bytes +=
            (account.slots.capacity() - capacity) * size_of::<(U256, TxVersionedValue<U256>)>();
    }
}

impl AccountWrites {
    /// Returns a storage slot's value after `tx_count` transactions; `None` if they have not
    /// changed it.
    fn slot_after(&self, slot: &U256, tx_count: usize) -> Option<U256> {
        let wiped = self.storage_wipes.visible_after(tx_count).map(|(version, ())| *version);
        match self.slots.get(slot).and_then(|versions| versions.visible_after(tx_count)) {
            Some((version, value)) if Some(*version) >= wiped => Some(*value),
            _ => wiped.map(|_| U256::ZERO),
        }
    }
}

impl<T> TxVersionedValue<T> {
    /// Returns the last value that the block's first `tx_count` transactions have written.
    fn visible_after(&self, tx_count: usize) -> Option<&(usize, T)> {
        self.0[..self.0.partition_point(|(version, _)| *version <= tx_count)].last()
    }

    /// Appends a value that is visible after `version` transactions, and returns the bytes that
    /// this has allocated.
    fn push(&mut self, version: usize, value: T) -> usize {
        let capacity = self.0.capacity();
        if capacity == 0 {
            // Most keys are written once.
            self.0.reserve_exact(1);
        }
        self.0.push((version, value));
        (self.0.capacity() - capacity) * size_of::<(usize, T)>()
    }
}
