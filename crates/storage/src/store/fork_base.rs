//! The store's support for forks of another chain: base values, and the reset to a new genesis.

use super::{
    Store, StoreInner,
    database::{ForkBaseReader, GenerationDatabase},
    state_transfer::StagedGeneration,
};
use crate::{StateMachineUpdate, StateView, StorageError, datadir::DataDir};
use alloy_primitives::{Address, B256, Bytes};
use blockraft_genesis::ClusterGenesis;
use blockraft_primitives::{ForkBaseValue, StateReadError, StateReader};
use std::sync::{Arc, Weak};

/// Reads the values of a fork's upstream state that are stored locally. It holds a weak reference,
/// because the store in turn owns the fork's base.
#[derive(Debug)]
pub struct StoredForkBaseValues(Weak<StoreInner>);

impl StoredForkBaseValues {
    /// Returns the value of a key in the fork's upstream state, if a log entry has stored one.
    pub fn get(&self, key: &B256) -> Result<Option<Bytes>, StateReadError> {
        let closed = || StateReadError::Remote("the node is stopping".to_owned());
        let store = Store { inner: self.0.upgrade().ok_or_else(closed)? };
        Ok(store.database().chain.base_value(key)?)
    }
}

impl Store {
    /// Returns a reader of the fork's upstream values that [`Self::add_fork_base_values`] has
    /// written.
    pub fn fork_base_values(&self) -> StoredForkBaseValues {
        StoredForkBaseValues(Arc::downgrade(&self.inner))
    }

    /// Returns the fork's stored upstream values with the lowest keys, about `bytes_max` bytes in
    /// total.
    pub fn first_fork_base_values(
        &self,
        bytes_max: usize,
    ) -> Result<Vec<ForkBaseValue>, StorageError> {
        Ok(self.database().chain.base_values(&B256::ZERO, bytes_max)?.0)
    }

    /// Durably stores values fetched from a fork's upstream, skipping keys that already have one.
    /// Only the thread that calls [`Self::apply`] may call this, before it applies the entry's
    /// step.
    pub fn add_fork_base_values(&self, values: &[ForkBaseValue]) -> Result<(), StorageError> {
        self.database().chain.add_base_values(values)
    }

    /// Returns those of `accounts` that the head's state has no local value for, so that reading
    /// them may need the fork's upstream state.
    pub fn accounts_without_local_state(
        &self,
        accounts: impl Iterator<Item = Address>,
    ) -> Vec<Address> {
        let local = self.state_view(self.head_number()).map(StateView::local_state_only);
        let is_local =
            |address| local.as_ref().is_ok_and(|view| matches!(view.account(address), Ok(Some(_))));
        accounts.filter(|address| !is_local(*address)).collect()
    }

    /// Returns whether this chain is a fork of another chain, and has been reset to fork from a
    /// different block.
    pub fn was_fork_reset(&self) -> bool {
        self.genesis().options.fork.as_ref().is_some_and(|forked| forked.first_hashes.is_some())
    }

    /// Sets the upstream state that views fall back to for keys that were neither written nor
    /// deleted locally. It must be called once, before the first view is created.
    pub fn set_fork_base(&self, base: Arc<dyn StateReader>) {
        self.database().fork_base.set(ForkBaseReader(base)).expect("a chain has one base");
    }

    /// Creates a new chain that starts at `genesis`, and applies `step` to it. Only the thread that
    /// calls [`Self::apply`] may call this, and a failed call may be repeated. In a durable
    /// directory, [`Self::install_generation`] then replaces the genesis file with the chain.
    pub fn stage_new_genesis(
        &self,
        genesis: &ClusterGenesis,
        step: StateMachineUpdate,
        base: Option<Arc<dyn StateReader>>,
    ) -> Result<StagedGeneration, StorageError> {
        let inner = &self.inner;
        self.transfers().discard_download()?;
        // The next number is skipped, because a state transfer may be writing or removing that
        // generation on another thread.
        let generation = inner.dir.generation(self.next_generation().number + 1);
        generation.remove()?;
        GenerationDatabase::create(&generation, genesis, inner.options)?;
        if inner.options.is_durable {
            DataDir::new(&generation.root).write_genesis(genesis)?;
        }
        let genesis = Arc::new(genesis.without_accounts());
        let mut database = GenerationDatabase::open(
            generation,
            genesis.clone(),
            inner.options,
            inner.dir_lock.clone(),
        )?;
        database.fork_base = base.map(ForkBaseReader).map(Into::into).unwrap_or_default();
        let memory_bytes = step.memory_bytes(&self.development_state());
        database.apply(step, memory_bytes);
        database.persist()?;
        self.stage_database(database, genesis)
    }
}
