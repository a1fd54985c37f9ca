//! The store of a fork: its base, and the change to another chain.

use super::{Inner, Store, database::Database};
use crate::{AppliedStep, StateView, StorageError, datadir::DataDir};
use alloy_primitives::{Address, B256, Bytes};
use blockraft_primitives::{BaseValue, ClusterGenesis, StateError, StateReader};
use std::{
    fmt,
    sync::{Arc, Weak},
};

/// The state of the chain that a fork continues.
#[derive(Clone)]
pub(crate) struct ForkBase(pub(crate) Arc<dyn StateReader>);

impl fmt::Debug for ForkBase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ForkBase")
    }
}

/// Reads the base values that a store holds. The store holds its base, so this does not keep the
/// store open.
#[derive(Debug)]
pub struct StoredBaseValues(Weak<Inner>);

impl StoredBaseValues {
    /// Returns the value of a key, if the log has brought one.
    pub fn get(&self, key: &B256) -> Result<Option<Bytes>, StateError> {
        let closed = || StateError::Remote("the node is stopping".to_owned());
        let store = Store { inner: self.0.upgrade().ok_or_else(closed)? };
        Ok(store.database().chain.base_value(key)?)
    }
}

impl Store {
    /// Returns the reader of what [`Self::add_base_values`] has written.
    pub fn base_values(&self) -> StoredBaseValues {
        StoredBaseValues(Arc::downgrade(&self.inner))
    }

    /// Returns about `bytes_max` of the base values that the log has brought: those with the lowest
    /// keys.
    pub fn first_base_values(&self, bytes_max: usize) -> Result<Vec<BaseValue>, StorageError> {
        Ok(self.database().chain.base_values(&B256::ZERO, bytes_max)?.0)
    }

    /// Adds the values whose keys have none, durably. By the thread that calls [`Self::apply`]
    /// alone, before the entry's step.
    pub fn add_base_values(&self, values: &[BaseValue]) -> Result<(), StorageError> {
        self.database().chain.add_base_values(values)
    }

    /// Returns those of `accounts` that the head's state has no local value for, so that reading
    /// them may need the base.
    pub fn non_local_accounts(&self, accounts: impl Iterator<Item = Address>) -> Vec<Address> {
        let local = self.view(self.head_number()).map(StateView::without_base);
        let is_local =
            |address| local.as_ref().is_ok_and(|view| matches!(view.account(address), Ok(Some(_))));
        accounts.filter(|address| !is_local(*address)).collect()
    }

    /// Returns whether this is a fork that has been reset to another block.
    pub fn was_fork_reset(&self) -> bool {
        self.genesis().options.fork.as_ref().is_some_and(|forked| forked.first_hashes.is_some())
    }

    /// Makes views read `base` wherever the store has neither a value nor a mark. Called once,
    /// before the first view.
    pub fn set_base(&self, base: Arc<dyn StateReader>) {
        self.database().base.set(ForkBase(base)).expect("a chain has one base");
    }

    /// Replaces the chain by a new one, on which `step` is applied. By the thread that calls
    /// [`Self::apply`] alone. A durable directory gets the new genesis file together with the new
    /// chain, whenever the process dies.
    pub fn restart(
        &self,
        genesis: ClusterGenesis,
        step: AppliedStep,
        base: Option<Arc<dyn StateReader>>,
    ) -> Result<(), StorageError> {
        let inner = &self.inner;
        self.discard_download()?;
        // The next number is skipped, because a transfer may be writing or removing that generation
        // on another thread.
        let generation = inner.dir.generation(self.next_generation().number + 1);
        generation.remove()?;
        Database::create(&generation, &genesis, inner.options)?;
        if inner.options.is_durable {
            DataDir::new(&generation.root).write_genesis(&genesis)?;
        }
        let genesis = Arc::new(ClusterGenesis { accounts: Arc::default(), ..genesis });
        let mut new =
            Database::open(generation, genesis.clone(), inner.options, inner.lock.clone())?;
        new.base = base.map(ForkBase).map(Into::into).unwrap_or_default();
        new.apply(step);
        new.persist()?;
        self.install(self.stage_database(new, genesis)?)
    }
}
