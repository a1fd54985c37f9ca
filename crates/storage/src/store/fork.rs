//! The store of a fork: its base, and the change to another chain.

use super::{Store, database::Database};
use crate::{AppliedStep, StorageError};
use blockraft_primitives::{ClusterGenesis, StateReader};
use std::{fmt, sync::Arc};

/// The state of the chain that a fork continues.
pub(crate) struct ForkBase(pub(crate) Arc<dyn StateReader>);

impl fmt::Debug for ForkBase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ForkBase")
    }
}

impl Store {
    /// Makes views read `base` wherever the store has neither a value nor a mark. Called once, before the first view.
    pub fn set_base(&self, base: Arc<dyn StateReader>) {
        self.database().base.set(ForkBase(base)).expect("a chain has one base");
    }

    /// Replaces the chain by a new one, on which `step` is applied. By the thread that calls [`Self::apply`] alone.
    ///
    /// # Panics
    /// If the store is durable: the directory does not open again, because it keeps its genesis file.
    pub fn restart(
        &self,
        genesis: ClusterGenesis,
        step: AppliedStep,
        base: Option<Arc<dyn StateReader>>,
    ) -> Result<(), StorageError> {
        let inner = &self.inner;
        assert!(!inner.options.is_durable, "only a temporary chain is replaced");
        let generation = self.next_generation();
        Database::create(&generation, &genesis, inner.options)?;
        let genesis = Arc::new(ClusterGenesis { accounts: Arc::default(), ..genesis });
        let mut new =
            Database::open(generation, genesis.clone(), inner.options, inner.lock.clone())?;
        new.base = base.map(ForkBase).map(Into::into).unwrap_or_default();
        new.apply(step);
        new.persist()?;
        self.install(self.stage_database(new, genesis)?)
    }
}
