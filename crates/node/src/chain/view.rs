//! Presents the store and the pool to the `replica` crate.

use super::Chain;
use crate::observe::serial::TimedGuard;
use alloy_consensus::{Header, Sealed};
use alloy_primitives::B256;
use blockraft_primitives::{
    AppliedPosition, ClusterGenesis, Development, DiffIndex, SealedBlock, Settings, StateError,
};
use blockraft_replica::{ChainView, SerialStage};
use blockraft_storage::{StateView, StorageError};
use blockraft_txpool::{Pool, PoolWorkers};
use std::{ops::Deref, sync::Arc};

impl ChainView for Chain {
    type State = StateView;

    fn applied(&self) -> AppliedPosition {
        self.store.applied()
    }

    fn applied_index(&self) -> Option<u64> {
        self.store.applied_index()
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

    fn head(&self) -> Arc<Sealed<Header>> {
        self.store.shared_head()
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

    fn pool_for(&self, stage: SerialStage) -> impl Deref<Target = Pool> {
        TimedGuard::new(self.pool.read(), stage)
    }

    fn pool_workers(&self, tx_count: usize) -> Option<&dyn PoolWorkers> {
        self.pool_threads.as_ref()?.for_entry(tx_count)
    }

    fn is_fork(&self) -> bool {
        self.base.read().is_some()
    }
}

/// Converts a storage error. A pruned block stays recognizable, because a state transfer recovers
/// from it (`skipped_entries.rs`).
fn state_error(error: StorageError) -> StateError {
    match error {
        StorageError::BlockPruned { number, first } => {
            StateError::Pruned { requested: number, oldest: first }
        }
        error => error.into(),
    }
}
