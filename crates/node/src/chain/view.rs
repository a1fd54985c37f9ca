//! Presents the store and the pool to the `replica` crate.

use super::Chain;
use alloy_consensus::{Header, Sealed};
use alloy_primitives::B256;
use blockraft_primitives::{
    AppliedPosition, ClusterGenesis, Development, DiffIndex, SealedBlock, Settings, StateError,
};
use blockraft_protocol::Pool;
use blockraft_replica::ChainView;
use blockraft_storage::{StateView, StorageError};
use std::{ops::Deref, sync::Arc};

impl ChainView for Chain {
    type State = StateView;

    fn applied(&self) -> AppliedPosition {
        self.store.applied()
    }

    fn genesis(&self) -> Arc<ClusterGenesis> {
        self.store.genesis()
    }

    fn settings(&self) -> Arc<Settings> {
        self.store.settings()
    }

    fn development(&self) -> Arc<Development> {
        self.store.development()
    }

    fn head(&self) -> Sealed<Header> {
        self.store.head()
    }

    fn header(&self, number: u64) -> Result<Option<Sealed<Header>>, StateError> {
        self.store.header(number).map_err(state_error)
    }

    fn block(&self, number: u64) -> Result<Option<Arc<SealedBlock>>, StateError> {
        self.store.block(number).map_err(state_error)
    }

    fn is_included(&self, hash: &B256) -> bool {
        matches!(self.store.transaction(hash), Ok(Some(_)))
    }

    fn state(&self, number: u64, edits: Option<Arc<DiffIndex>>) -> Result<StateView, StateError> {
        self.store.view_with(number, edits).map(StateView::for_edits)
    }

    fn pool(&self) -> impl Deref<Target = Pool> {
        self.pool.read()
    }

    fn is_fork(&self) -> bool {
        self.base.read().is_some()
    }
}

/// Converts a storage error. A pruned block stays recognizable, because a state transfer recovers from it (`gap.rs`).
fn state_error(error: StorageError) -> StateError {
    match error {
        StorageError::BlockPruned { number, first } => {
            StateError::Pruned { requested: number, oldest: first }
        }
        error => error.into(),
    }
}
